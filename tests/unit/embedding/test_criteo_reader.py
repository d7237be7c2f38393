"""The reader of examples/ctr.py gives the same ids for every spelling of a click log, and names a malformed line."""

from __future__ import annotations

import gzip
import runpy
from pathlib import Path
from typing import Any

import pytest

import hpcps.torch as ht
from hpcps.errors import DataError

EXAMPLE = runpy.run_path(str(Path(__file__).parents[3] / "examples" / "ctr.py"))


def line(count: str = "5", *, click: str = "1", last: str = "68fd1e64") -> str:
    return "\t".join([click, count, "", *["7"] * 11, *["0a"] * 25, last]) + "\n"


def read(folder: Path, content: str | bytes) -> list[Any]:
    """The ids and clicks for training, then those for the test."""
    path = folder / "clicks.txt"
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    splits = EXAMPLE["open_clicks"](path).split(10)
    return [each.tolist() for part in splits for batch in part.batches(99) for each in EXAMPLE["to_ids"](batch)]


PLAIN = line(click="0") + line("100", last="") + line("-1") * 10
SPELLINGS = {
    "commas": PLAIN.replace("\t", ","),
    "NaN for a gap": PLAIN.replace("\t\t", "\tnan\t"),
    "CRLF": PLAIN.replace("\n", "\r\n"),
    "blank lines": "\n" + PLAIN.replace("\n", "\n\r\n"),
    "no last newline": PLAIN[:-1],
    "header": "label" + "\tI1" * 39 + "\n" + PLAIN,
    "quoted header": '"label"' + '\t"I1"' * 39 + "\n" + PLAIN,
    "byte order mark": "\ufeff" + PLAIN,
    "floats": line("5.0", click="0.0") + line("1e2", last="") + line("-1.0") * 10,
    "gzip by another name": gzip.compress(PLAIN.encode()),
}


@pytest.mark.parametrize("spelling", SPELLINGS)
def test_spellings_give_the_same_ids(tmp_path: Path, spelling: str) -> None:
    wanted = read(tmp_path, PLAIN)
    assert (wanted[1], wanted[3]) == ([1.0] * 10, [0.0, 1.0])
    assert read(tmp_path, SPELLINGS[spelling]) == wanted


def test_the_preset_reads_hexadecimal_ids(tmp_path: Path) -> None:
    (tmp_path / "day_0").write_text(PLAIN)
    batch = next(ht.FileDataset.criteo(tmp_path, modulo=2**16).batches(2))
    assert batch["label"].tolist() == [0, 1]
    assert batch["dense"].tolist() == [[count, 0, *[7] * 11] for count in (5, 100)]
    assert batch["sparse"].tolist() == [[*[10] * 25, last] for last in (0x1E64, 0)]


def test_counts_of_another_sign_or_size_have_other_ids(tmp_path: Path) -> None:
    counts = ["", "0", "1", "-1", "2", "-2", "4"]
    ids = read(tmp_path, line() + "".join(map(line, counts)))[0]
    assert len({row[0] for row in ids}) == len(counts)


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (line() + line()[:20], "line 2 of .*clicks.txt: it has 11 fields separated by .*, need 40"),
        (line().replace("\t", ":"), "line 1 of .*: it has 1 fields, need 40"),
        (line() + "\n" + line("many"), "line 3 of .*: column 'I1' is 'many', need a number"),
        (line() + line(click="label"), "line 2 of .*: column 'label' is 'label', need 0 or 1"),
        (line(click="-1"), "line 1 of .*: column 'label' is '-1'"),
        (gzip.compress(PLAIN.encode())[:-20], r"clicks.txt: Compressed file ended .*; copy the file again"),
    ],
    ids=["cut", "colons", "count", "second header", "click", "cut gzip"],
)
def test_a_malformed_line_is_named(tmp_path: Path, content: str | bytes, said: str) -> None:
    with pytest.raises(DataError, match=said):
        read(tmp_path, content)
