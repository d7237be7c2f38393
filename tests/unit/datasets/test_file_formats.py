"""A ``FileDataset`` reads every spelling of a table alike, and names the row of a damaged one."""

from __future__ import annotations

import gzip
import itertools
import shutil
import sys
import uuid
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

import hpcps.torch as ht
from hpcps.datasets.files import text
from hpcps.errors import DataError, NotBuiltError

BIG = 2**62 + 1
COLUMNS = {
    "click": "label",
    "price": ht.Column("price", "float", fill=-1),
    "user": "int",
    "city": "hash",
    "ad": "hex",
    "seen": ht.Column("seen", "int", split="|"),
}
PLAIN = f"click,price,user,city,ad,seen\n1,0.5,{BIG},Zürich,68fd1e64,1|2|3\n0,,,,,\n0,2,7,New York City,a,4\n"
STORED = {
    "seen": [[1, 2, 3], None, [4]],
    "click": [True, False, False],
    "price": [0.5, float("nan"), 2],
    "user": [BIG, None, 7],
    "city": ["Zürich", None, "New York City"],
    "ad": ["68fd1e64", "", "0xA"],
}


def reference_hash(text: str) -> int:
    data = text.encode()
    state = len(data) * 0x9E3779B97F4A7C15 % 2**64
    for start in range(0, len(data), 8):
        state ^= int.from_bytes(data[start : start + 8], "little")
        state = (state ^ state >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        state = (state ^ state >> 27) * 0x94D049BB133111EB % 2**64
        state ^= state >> 31
    return state >> 1


WANTED = {
    "click": [1, 0, 0],
    "price": [0.5, -1, 2],
    "user": [BIG, 0, 7],
    "city": [reference_hash("Zürich"), 0, reference_hash("New York City")],
    "ad": [0x68FD1E64, 0, 10],
    "seen": [[1, 2, 3, 4], [0, 3, 3], [3, 0, 1]],
}


def parquet(columns: dict[str, Any], **options: Any) -> bytes:
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table(columns), sink, **options)
    return sink.getvalue().to_pybytes()


def read(folder: Path, content: str | bytes, columns: Any = COLUMNS, **options: Any) -> dict[str, Any]:
    (folder / "log").write_bytes(content.encode() if isinstance(content, str) else content)
    (batch,) = ht.FileDataset(folder / "log", columns, **options).batches(10**6)
    return {
        key: [x.tolist() for x in each] if isinstance(each, tuple) else each.tolist() for key, each in batch.items()
    }


def by_line(change: Any) -> str:
    return "".join(",".join(change(line.split(","))) + "\n" for line in PLAIN.splitlines())


SPELLINGS = {
    "plain": PLAIN,
    "tabs": PLAIN.replace(",", "\t"),
    "semicolons": "sep=;\n" + PLAIN.replace(",", ";"),
    "spaces": PLAIN.replace(",", " , "),
    "CRLF and BOM": "\ufeff" + PLAIN.replace("\n", "\r\n"),
    "CR": PLAIN.replace("\n", "\r"),
    "UTF-16": PLAIN.encode("utf-16"),
    "title": "Clicks, by day\n\n" + PLAIN,
    "blank rows": PLAIN.replace("\n", "\n,,,,,\n \n"),
    "no last newline": PLAIN[:-1],
    "capitals": PLAIN.replace("click,price", "Click,PRICE"),
    "quotes": by_line(lambda cells: [f'"{cell}"' for cell in cells]),
    "other order": by_line(reversed),
    "a note over two lines": by_line(lambda cells: [*cells, "note" if "ad" in cells else '"a ""b"",\n\nc"']),
    "inches": by_line(lambda cells: ['5" disk', *cells]),
    "pandas": PLAIN.replace(",7,", ",7.0,").replace("0,,,,,", "False,NaN,NA,,,[]").replace("1|2|3", "[1| 2| 3]"),
    "gzip": gzip.compress(PLAIN[:50].encode()) + gzip.compress(PLAIN[50:].encode()),
    "Parquet": parquet(STORED),
    "row groups": parquet(STORED, row_group_size=1),
    "categories": parquet(STORED | {"city": pa.array(STORED["city"]).dictionary_encode()}),
    "large types": parquet(STORED | {"seen": pa.array(STORED["seen"], pa.large_list(pa.uint8()))}),
    "gzipped Parquet": gzip.compress(parquet(STORED)),
}


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_spellings_are_read_alike(tmp_path: Path, spelling: str) -> None:
    assert read(tmp_path, SPELLINGS[spelling]) == WANTED


def test_options_for_text(tmp_path: Path) -> None:
    assert read(tmp_path, PLAIN.encode("cp1252"), encoding="cp1252") == WANTED
    assert read(tmp_path, PLAIN.replace(",", ";").replace(".", ","), decimal=",") == WANTED
    rows = PLAIN.partition("\n")[2]
    for content in (rows, "\ufeff" + rows, PLAIN, "a,b,c,d,e,f\n" + rows, SPELLINGS["other order"]):
        assert read(tmp_path, content, names=list(COLUMNS)) == WANTED
    with pytest.raises(DataError, match="cannot tell whether line 1 of .* is a header"):
        read(tmp_path, "price,b,c,d,e,f\n" + rows, names=list(COLUMNS))


def test_parquet_types_give_the_kinds(tmp_path: Path) -> None:
    found = read(tmp_path, parquet(STORED), None)
    assert found == WANTED | {"price": [0.5, 0, 2], "ad": list(map(reference_hash, STORED["ad"]))}


@pytest.mark.parametrize("gap", [0.0, None, float("nan")])
def test_columns_form_a_matrix(tmp_path: Path, gap: float | None) -> None:
    stored = {"a": [1.5, gap], "b": [2.5, 3.5], "c": [BIG, 2], "d": [3, 4]}
    found = read(tmp_path, parquet(stored), {"x": ht.Column(["b", "a"], "double"), "ids": ht.Column(["c", "d"])})
    assert found == {"x": [[2.5, 1.5], [3.5, 0]], "ids": [[BIG, 3], [2, 4]]}


def test_an_id_does_not_depend_on_the_stored_type(tmp_path: Path) -> None:
    stored = {"a": [10**15, None], "b": [1e15, float("nan")], "c": [str(10**15), ""], "d": [None, None]}
    found = read(tmp_path, parquet(stored), {"ids": ht.Column(list(stored), "hash", modulo=[7, 1000, 1000, 5])})
    wanted = reference_hash(str(10**15))
    assert found["ids"] == [[wanted % 7, wanted % 1000, wanted % 1000, 0], [0] * 4]
    texts = ["é" * size + "x" * (size % 3) for size in range(30)]
    assert ht.FileDataset.hash(texts).tolist() == list(map(reference_hash, texts))


def test_an_id_survives_a_gap_in_a_pandas_column(tmp_path: Path) -> None:
    found = read(tmp_path, "n,user\n0,5.0\n1,\n2,-70.0\n3,1.5.0\n4,v5.0\n5,5.05\n", {"user": "hash"})
    assert found["user"] == list(map(reference_hash, ["5", "", "-70", "1.5.0", "v5.0", "5.05"]))


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (PLAIN + "\n1,2\n", "line 6 of .*log: it has 2 fields separated by ',', need 6"),
        (PLAIN + PLAIN, "line 5 of .*: column 'click' is 'click', need 0 or 1"),
        (PLAIN + ",1,,,,\n", "line 5 of .*: column 'click' is empty"),
        (PLAIN.replace(",7,", ",7.5,"), "line 4 of .*: column 'user' is '7.5', need a whole number"),
        (PLAIN.replace("68fd", "68fg"), "line 2 of .*: column 'ad' is '68fg1e64'"),
        (PLAIN.replace("|3", "|x"), r"line 2 of .*: column 'seen' is '1\|2\|x', need a sequence"),
        (PLAIN.replace("Z", '"Z').replace("New York City", '"NY"'), "line 2 of .*: a quote is not closed"),
        (PLAIN.encode("cp1252"), "line 2 of .*: column 'city' .* pass its encoding="),
        (PLAIN.replace("user", "buyer"), "it has no columns named 'user'"),
        (gzip.compress(PLAIN.encode())[:-14], "log: Compressed file ended .*; copy the file again"),
        (parquet(STORED)[:-9], "log: .*; copy or write the file again"),
        (parquet(STORED | {"user": [1, 2, 2.5]}, row_group_size=2), "row 3 of .*: column 'user' is 2.5"),
        ("", "all files are empty"),
    ],
    ids=range(13),
)
def test_damage_is_named(tmp_path: Path, content: str | bytes, said: str) -> None:
    with pytest.raises(DataError, match=said):
        read(tmp_path, content)


def test_a_damaged_page_is_named_with_its_rows(tmp_path: Path) -> None:
    content = bytearray(parquet({"n": np.arange(3000)}, row_group_size=1000, write_page_checksum=True))
    content[len(content) // 2] ^= 1
    with pytest.raises(DataError, match="rows 1001 to 2000 of .*log"):
        read(tmp_path, bytes(content), ["n"])


@pytest.mark.parametrize("note", ["x" * 24, '"' + "x" * 21 + '\n"', "y" * 30], ids=["aligned", "two lines", "plain"])
def test_a_large_text_file_has_each_row_once_and_the_right_line_numbers(tmp_path: Path, note: str) -> None:
    content = "n,note\n" + "".join(f"{n:06},{note}\n" for n in range(40_000))
    assert read(tmp_path, content, {"n": "int"})["n"] == list(range(40_000))
    line = content[: content.index("039000")].count("\n") + 1
    with pytest.raises(DataError, match=f"line {line} of"):
        read(tmp_path, content.replace("039000", "oops"), {"n": "int"})


def test_directories_splits_and_digests(tmp_path: Path) -> None:
    day = tmp_path / "monday"
    day.mkdir()
    for name, content in {"p10": "n\n5\n6\n", "p2": "n\n0\n1\n2\n3\n4\n", "p3": "", "p4": "n", "_log": "x"}.items():
        (day / name).write_text(content)
    dataset = ht.FileDataset(day)
    train, test = dataset.split(3)
    parts = (dataset, train, test, *train.split(2))
    assert [next(each.batches(9))["n"].tolist() for each in parts] == [
        [*range(7)],
        [1, 2, 4, 6],
        [0, 3, 5],
        [2],
        [1, 4, 6],
    ]
    assert len({each.digest() for each in parts}) == 5
    assert ht.FileDataset(shutil.copytree(day, tmp_path / "copy") / "*").digest() == dataset.digest()
    (day / "p10").write_text("n\n5\n7\n")
    assert ht.FileDataset(day).digest() != dataset.digest()
    (day / "p10").unlink()
    with pytest.raises(DataError, match="p10: it was changed or removed"):
        list(dataset.batches(9))


@pytest.mark.parametrize("pattern", ["_logs", "_logs/**", "_logs/**/*.csv", "_l*/*/*.csv"])
def test_a_pattern_skips_the_leftovers_of_a_writer(tmp_path: Path, pattern: str) -> None:
    for name in ("monday", "_temporary"):
        (tmp_path / "_logs" / name).mkdir(parents=True)
        (tmp_path / "_logs" / name / "part.csv").write_text("n\n1\n")
    assert ht.FileDataset(tmp_path / pattern).files == [tmp_path / "_logs" / "monday" / "part.csv"]


def values_of(paths: Any, columns: Any = None, **options: Any) -> dict[str, Any]:
    (batch,) = ht.FileDataset(paths, columns, **options).batches(10**6)
    return {key: each.tolist() for key, each in batch.items()}


USER = uuid.UUID("0a20ff00-1234-5678-9abc-def012345620")
NOON = datetime(2024, 5, 1, 12)
NOON_NS = 1_714_564_800 * 10**9
TIMES = [pa.timestamp("ms"), pa.timestamp("us", "Asia/Tokyo"), pa.timestamp("ns")]
DECIMALS = [pa.decimal32(6, 2), pa.decimal128(38, 10), pa.decimal256(50, 1)]


@pytest.mark.parametrize(
    ("spelled", "value", "types"),
    [
        ("500", 500, [pa.int16(), pa.uint64(), pa.float32(), pa.float64(), pa.decimal128(38, 0), *DECIMALS]),
        ("0", 0, [pa.float64(), *DECIMALS]),
        ("-2.5", Decimal("-2.5"), DECIMALS),
        ("-2.5", -2.5, [pa.float32(), pa.float64()]),
        (str(USER), USER.bytes, [pa.uuid()]),
        ("abc", b"abc", [pa.binary(), pa.binary(3), pa.large_binary(), pa.large_string()]),
        ("2024-05-01 12:00:00", NOON, TIMES),
        ("2024-05-01 12:00:00.25", NOON.replace(microsecond=250_000), TIMES),
        ("2024-05-01", NOON.date(), [pa.date32(), pa.date64()]),
        ("2024-05-01", NOON.replace(hour=0), TIMES),
        ("12:00:00.25", time(12, 0, 0, 250_000), [pa.time32("ms"), pa.time64("ns")]),
        ("60000000000", timedelta(minutes=1), [pa.duration("s"), pa.duration("ns")]),
        ("true", True, [pa.bool_()]),
    ],
)
def test_a_value_has_one_hash_in_every_format(tmp_path: Path, spelled: str, value: Any, types: list[Any]) -> None:
    wanted = [0, reference_hash(spelled), 0]
    assert read(tmp_path, f"n,id\n1,\n2,{spelled}\n3,\n", {"id": "hash"})["id"] == wanted
    for stored in types:
        assert read(tmp_path, parquet({"id": pa.array([None, value, None], stored)}), {"id": "hash"})["id"] == wanted


WRITTEN = {
    "true": ["True", "TRUE"],
    "false": ["False", "FALSE"],
    "2024-05-01": ["2024-05-01 00:00:00", "2024-05-01T00:00:00.000", "2024-04-30T20:00:00.000-04:00"],
    "2024-05-10 12:00:00": ["2024-05-10 12:00:00.000000Z", "2024-05-10 12:00:00+00", "2024-05-10 21:00:00+09:00"],
    "2024-05-01 12:00:00.25": ["2024-05-01 12:00:00.250", "2024-05-01T17:30:00.250000000+0530"],
    "12:00:00": ["12:00:00.000000"],
    "12:00:00.25": ["12:00:00.250000"],
    "3000000001": ["3000000001.0", "3.000000001E9", "3.000000001e+9"],
    "100000": ["1e+05"],
    "0.00001": ["1e-05", "1.0E-5"],
    "0": ["-0.0", "0.00"],
}
"""By the text of a typed value, how pandas, pyarrow, Polars, DuckDB, Spark, R and Excel write it."""


def test_the_spellings_of_a_value_have_its_id(tmp_path: Path) -> None:
    texts = [text for spellings in WRITTEN.values() for text in spellings]
    wanted = [reference_hash(value) for value, spellings in WRITTEN.items() for _ in spellings]
    for content in ("\n".join(["id", *texts]), parquet({"id": texts})):
        assert read(tmp_path, content, {"id": "hash"})["id"] == wanted
    assert [ht.FileDataset.hash([None, text]).tolist() for text in texts] == [[0, each] for each in wanted]


def test_floats_in_text_are_the_same_ids(tmp_path: Path) -> None:
    assert read(tmp_path, "id\n3.000000001E9\n1e+05\n", {"id": "int"})["id"] == [3_000_000_001, 100_000]
    found = read(tmp_path, "n;id\n1;5,0\n2;5,5\n3;a,0\n", {"id": "hash"}, decimal=",")
    assert found["id"] == list(map(reference_hash, ["5", "5.5", "a,0"]))


def test_text_stays_text(tmp_path: Path) -> None:
    texts = ["007", "7", "1.10", "1.1", "1e3", "NA", "null", "Yes", "tRue", "True love", "0x1F", "2024-05-01T12:00"]
    texts += ["12e45678", "6.02E23", "00:00:00", "0000-00-00 00:00:00", "2024-05-01 24:00:00", "at 12:00:00.50"]
    found = read(tmp_path, "\n".join(["id", *texts, "5.00"]), {"id": "hash"})
    assert found["id"] == list(map(reference_hash, [*texts, "5"]))


@pytest.mark.parametrize("stored", [pa.binary(), pa.binary(3)])
def test_bytes_are_hashed_as_they_are(tmp_path: Path, stored: Any) -> None:
    ids = [b"\xff\0a", b"\0\0\t", b"\0\0\n", b" 5 ", b"5.0"]
    assert len(set(read(tmp_path, parquet({"id": pa.array([*ids, None], stored)}), None)["id"])) == 6


def test_a_moment_is_one_number_in_all_files(tmp_path: Path) -> None:
    for stored in TIMES:
        content = parquet({"at": pa.array([NOON.replace(tzinfo=timezone.utc)], stored), "on": [date(1970, 1, 3)]})
        assert read(tmp_path, content, None) == {"at": [NOON_NS], "on": [2]}
    never = parquet({"at": [NOON, datetime(9999, 1, 1)]}, use_deprecated_int96_timestamps=True, store_schema=False)
    assert read(tmp_path, never, {"at": "double"})["at"] == pytest.approx([NOON_NS, 253_370_764_800e9], rel=1e-15)
    with pytest.raises(DataError, match="row 2 of .*'9999-01-01 .* fits int64"):
        read(tmp_path, never, None)


@pytest.mark.parametrize("other", [1_714_564_800, NOON.date()])
def test_a_time_that_another_file_stores_otherwise_is_refused(tmp_path: Path, other: Any) -> None:
    (tmp_path / "a").write_bytes(parquet({"at": [NOON]}))
    (tmp_path / "b").write_bytes(parquet({"at": [other]}))
    with pytest.raises(DataError, match="'at': it is a date or time in .*, but has another type in"):
        ht.FileDataset(tmp_path, {"at": "int"})


def test_files_may_store_ids_in_different_types(tmp_path: Path) -> None:
    users = [[None], pa.array([5], pa.int8()), [BIG], [3e9 + 1, None], [Decimal("7.00")], ["8"]]
    for at, each in enumerate(users):
        (tmp_path / str(at)).write_bytes(parquet({"user": each}))
    assert values_of(tmp_path, {"user": "int"}) == {"user": [0, 5, BIG, 3_000_000_001, 0, 7, 8]}
    with pytest.raises(DataError, match="'user' without a kind: there is text in .*5, and a number in .*; pass the"):
        ht.FileDataset(tmp_path)


@pytest.mark.parametrize(
    ("contents", "wanted"),
    [
        ([parquet({"a": [BIG]}), parquet({"a": [3e9 + 1]}), parquet({"a": [None]})], [BIG, 3_000_000_001, 0]),
        ([parquet({"a": [BIG]}), parquet({"a": [Decimal("7.00")]}), b"a\n8.0\n"], [BIG, 7, 8]),
        ([parquet({"a": ["x"]}), b"a\n7\n", parquet({"a": np.zeros(0)})], [reference_hash("x"), reference_hash("7")]),
        ([parquet({"a": [1]}), parquet({"a": [1.5]})], 'is 1.5, need a whole number .* pass the kind "double"'),
        ([parquet({"a": [1]}), parquet({"a": [float(BIG)]})], "has lost digits"),
        ([parquet({"a": ["7"]}), parquet({"a": [np.nan]})], "without a kind: there is text in"),
        ([parquet({"a": [1]}), parquet({"a": [1], "b": [2]})], "it has no columns named 'b'"),
    ],
    ids=range(7),
)
def test_the_order_of_files_does_not_change_the_defaults(tmp_path: Path, contents: list[bytes], wanted: Any) -> None:
    for at, content in enumerate(contents):
        (tmp_path / str(at)).write_bytes(content)
    for paths in itertools.permutations(tmp_path.iterdir()):
        if isinstance(wanted, str):
            with pytest.raises(DataError, match=wanted):
                values_of(paths)
        else:
            assert sorted(values_of(paths)["a"]) == sorted(wanted)


@pytest.mark.parametrize(
    ("content", "kind", "said"),
    [
        (f"id\n1\n{2**24 + 1}\n", None, r"line 3 of .*'id' is '16777217', need a number below 2\*\*24"),
        (f"id\n1\n{-BIG}\n", None, "float32 would round it"),
        (parquet({"id": [None, 3e9 + 1]}), None, "row 2 of .* float32 would round it"),
        (parquet({"id": [Decimal(3 * 10**9 + 1)]}), None, "float32 would round it"),
        ("id\n1e39\n", "float", "need a number that fits float32"),
        (parquet({"id": [None, float(BIG)]}), "int", "row 2 of .* has lost digits"),
        (parquet({"id": np.float32([1, 2**24])}), "hash", "row 2 of .* has lost digits"),
        (parquet({"id": [Decimal("5.50")]}), "int", "need a whole number"),
        (parquet({"id": np.uint64([2**63])}), "int", "fits int64"),
        (f"id\n1.0\n{float(2**60 + 1)}\n", "hash", "line 3 of .* has lost digits"),
        (f"id\n1.0\n{float(2**60 + 1)}\n", "int", "line 3 of .* has lost digits"),
        (f"id\n1.0\n{float(2**53 + 1)}\n", "int", "line 3 of .* has lost digits"),
        ("id\n1\n1.15292E+18\n", "hash", "line 3 of .* has lost digits"),
        ("n;id\n1;1,15292E+18\n", "hash", "line 2 of .* has lost digits"),
        ("id\n1\n1.152921504606847E18\n", "hash", "line 3 of .* has lost digits"),
    ],
    ids=range(15),
)
def test_a_value_that_would_change_is_refused(tmp_path: Path, content: str | bytes, kind: Any, said: str) -> None:
    with pytest.raises(DataError, match=said):
        read(tmp_path, content, {"id": ht.Column("id", kind)})


def test_large_numbers_are_read_if_their_kind_says_how(tmp_path: Path) -> None:
    kinds = {kind: ht.Column("n", kind) for kind in ("int", "double", "float")}
    for content in (f"n\n{2**24 + 1}.0\n", parquet({"n": [2.0**24 + 1]})):
        assert read(tmp_path, content, kinds) == {"int": [2**24 + 1], "double": [2**24 + 1], "float": [2**24]}
    assert read(tmp_path, parquet({"a": np.float32([2**30]), "b": [np.inf]}), None) == {"a": [2**30], "b": [np.inf]}


@pytest.mark.parametrize("pattern", ["", "day=*/*/*"])
def test_folder_names_give_columns(tmp_path: Path, pattern: str) -> None:
    for folder, content in {
        "day=10/zip=a%2Fb": b"click,day\n1,10\n",
        "day=3000000000/zip=__HIVE_DEFAULT_PARTITION__": b"click\n1\n",
        "day=9/zip=007": parquet({"click": [0.0, 1]}),
    }.items():
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "part=0").write_bytes(content)
    wanted = {"day": [9, 9, 10, 3 * 10**9], "zip": list(map(reference_hash, ["007", "007", "a/b", ""]))}
    assert values_of(tmp_path / pattern, {"click": "label", "day": "int", "zip": "hash"}) == wanted | {
        "click": [0, 1, 1, 1]
    }
    assert values_of(tmp_path / "day=9") == {"click": [0, 1], "zip": [7, 7]}
    assert values_of(tmp_path / pattern) == wanted | {"click": [0, 1, 1, 1]}
    assert values_of(tmp_path / "day=10", {"Zip": "hash"}) == {"Zip": [reference_hash("a/b")]}
    assert values_of(tmp_path / "day=9", {"zip": "hash"}) == {"zip": [reference_hash("007")] * 2}


@pytest.mark.parametrize("name", ["lr=0.1,size=32", "share=50%", "=", "n=2", "a=1/a=2"])
def test_the_folders_above_the_data_may_have_any_name(tmp_path: Path, name: str) -> None:
    (tmp_path / name).mkdir(parents=True)
    (tmp_path / name / "log").write_text("n\n1\n")
    assert values_of(tmp_path / name) == {"n": [1]}


@pytest.mark.parametrize("log", ["_delta_log/0.json", "metadata/v1.metadata.json", ".hoodie/a", "_spark_metadata/0"])
def test_a_table_folder_is_refused_but_its_files_can_be_listed(tmp_path: Path, log: str) -> None:
    table = tmp_path / "clicks"
    for path in (table / log, table / "data" / "old.parquet", table / "data" / "new.parquet"):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(parquet({"n": [1]}))
    for given in (tmp_path, table, table / "data", table / "**" / "*.parquet"):
        with pytest.raises(DataError, match="clicks is a table of .* pass a list of its current files"):
            ht.FileDataset(given)
    assert values_of([table / "data" / "new.parquet"]) == {"n": [1]}


def test_a_broken_link_in_a_folder_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("n\n1\n")
    (tmp_path / "monday").mkdir()
    (tmp_path / "monday" / "b.csv").symlink_to(tmp_path / "purged")
    with pytest.raises(DataError, match="b.csv: need a regular file"):
        ht.FileDataset(tmp_path)


QUOTED = {
    "none": ('n\tq\n1\t"best\n2\tlid\n3\tpan 12"\n', ['"best', "lid", 'pan 12"']),
    "none, with semicolons": ('n;q\n1;"best\n2;pan 12"\n', ['"best', 'pan 12"']),
    "none, in one column": ('q\n"Hello.\nGoodbye."\n', ['"Hello.', 'Goodbye."']),
    "none, on one line": ('n,q\r\n1,"best" pan\r\n2,"lid"\r\n', ['"best" pan', '"lid"']),
    "backslash": ('n,q\n1,"a \\"b\\",\nc"\n2,"12\\""\n3,"d,\\\\"\n4,\\\\e\n', ['a "b",\nc', '12"', "d,\\", "\\\\e"]),
    "csv": ('n\tq\n1\t"a\n2\t""b"""\n', ['a\n2\t"b"']),
}


@pytest.mark.parametrize("piece_bytes", [3, 1000])
@pytest.mark.parametrize("name", QUOTED)
def test_doubtful_quotes_are_refused_until_their_rule_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, piece_bytes: int
) -> None:
    monkeypatch.setattr(text, "_PIECE_BYTES", piece_bytes)
    content, cells = QUOTED[name]
    with pytest.raises(DataError, match="line 2 of .* pass quoting="):
        read(tmp_path, content, {"q": "hash"})
    assert read(tmp_path, content, {"q": "hash"}, quoting=name.split(",")[0])["q"] == list(map(reference_hash, cells))


def test_a_tsv_file_may_quote_as_pandas_does(tmp_path: Path) -> None:
    found = read(tmp_path, 'n\tq\n1\t"a\tb"\n2\t"c\nd"\n3\t"12"""\n', {"q": "hash"})
    assert found["q"] == list(map(reference_hash, ["a\tb", "c\nd", '12"']))


def test_the_first_column_of_a_quoted_header_is_not_the_whole_line(tmp_path: Path) -> None:
    assert read(tmp_path, '"user","n"\n7,1\n7,2\n', {"user": "hash"})["user"] == [reference_hash("7")] * 2


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
@pytest.mark.parametrize("num_before", [1, 30_000])
def test_a_row_past_the_limit_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pack: Any, num_before: int
) -> None:
    monkeypatch.setattr(text, "_MAX_ROW_BYTES", 1 << 20)

    def read_row(num_bytes: int) -> list[int]:
        content = b"n,note\n" + b"0,a\n" * num_before + b"1,".ljust(num_bytes - 1, b"x") + b"\n2,b\n"
        return read(tmp_path, pack(content), {"n": "int"})["n"]

    assert read_row(1 << 20) == [0] * num_before + [1, 2]
    for num_bytes in ((1 << 20) + 1, 1 << 22):
        with pytest.raises(DataError, match=f"line {num_before + 2} of .* longer than 1 MiB"):
            read_row(num_bytes)


def test_padding_keeps_the_latest_items() -> None:
    ids, mask = ht.Jagged(*map(torch.tensor, WANTED["seen"])).padded(2, fill=9)
    assert ids.tolist() == [[2, 3], [9, 9], [4, 9]]
    assert torch.equal(mask, ids != 9)


def test_without_pyarrow_the_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(NotBuiltError, match=r"hpcps\[files\]"):
        ht.FileDataset("any")
