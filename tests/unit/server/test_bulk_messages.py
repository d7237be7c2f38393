"""Bulk messages between servers round-trip, and corruption raises an error instead of yielding wrong arrays."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from hpcps.checkpoint.replicas import FileTransfer, pack_file, unpack_file
from hpcps.errors import ProtocolError
from hpcps.files.hdf5_file import FileInfo
from hpcps.server.bulk_messages import (
    BulkKind,
    ShardArrays,
    ShardTransfer,
    pack_frame,
    pack_shard,
    unpack_head,
    unpack_shard,
)
from hpcps.server.key_state import KeyState

STATE = KeyState(
    version=3,
    generation=0,
    num_groups=2,
    since_clock=1,
    received=[(0, 3), (1, 4)],
    window=[(1, 3, 4)],
    weight=2.0,
    decayed=1.0,
    share_frac=0.5,
    window_age_s=0.125,
    missed=[0],
    missed_age_s=0.5,
)
ARRAYS: dict[str, np.ndarray] = {
    "values": np.arange(5, dtype=np.float32),
    "sum": np.array([1, np.nan, np.inf, -0.0, 1e-40], np.float32),
    "rule/0/step": np.array(7.0, np.float32),
    "rule/0/exp_avg": np.linspace(0, 1, 17),
    "rule/1/count": np.array([1 << 40], np.int64),
    "rule/1/flag": np.array([True, False]),
    "rule/1/empty": np.zeros(0),
}


def bulk_message_of(arrays: dict[str, np.ndarray], **fields: Any) -> ShardTransfer:
    given = ShardArrays(arrays=arrays, presence=[1, 0], options=[0.1, 1e-300], options_clock=4, window_bytes=80)
    made = ShardTransfer(key=2, epoch=7, spent_s=0.25, state=STATE, data=given)
    return replace(made, **fields)


def test_a_shard_round_trips() -> None:
    sent = bulk_message_of(ARRAYS)
    head, body = pack_shard(sent)
    kind, rest = unpack_head(head)
    assert kind is BulkKind.SHARD
    got = unpack_shard(rest, body)
    assert list(got.data.arrays) == list(ARRAYS)
    for name, array in ARRAYS.items():
        assert (got.data.arrays[name].dtype, got.data.arrays[name].shape) == (array.dtype, array.shape)
        assert got.data.arrays[name].tobytes() == array.tobytes(), name
    assert replace(got, data=replace(got.data, arrays={})) == replace(sent, data=replace(sent.data, arrays={}))


def test_array_slices_round_trip() -> None:
    """What a rule gives may be a piece of a larger array, or one that is not contiguous."""
    whole = np.arange(24.0).reshape(4, 6)
    head, body = pack_shard(bulk_message_of({"values": whole[:, 1], "sum": whole[1]}))
    got = unpack_shard(head[1:], body).data.arrays
    assert got["values"].tolist() == [1.0, 7.0, 13.0, 19.0]
    assert got["sum"].tolist() == whole[1].tolist()


def test_a_frame_keeps_its_header() -> None:
    assert unpack_head(pack_frame(b"head")) == (BulkKind.FRAME, b"head")


@pytest.mark.parametrize("head", [b"", b"\0", b"\x7f{}"])
def test_an_unknown_kind_is_refused(head: bytes) -> None:
    with pytest.raises(ProtocolError, match="cannot read a bulk message"):
        unpack_head(head)


def test_a_file_keeps_its_metadata() -> None:
    facts = FileInfo(name="server-1.h5", num_bytes=7, checksum="00ff")
    sent = FileTransfer(server=1, place="step-00000007-1.partial", facts=facts)
    kind, head = unpack_head(pack_file(sent))
    assert (kind, unpack_file(head)) == (BulkKind.FILE, sent)
    astray = head.replace(b"step-", b"../a/")
    for damaged in (head[:-1], b"{}", astray):
        with pytest.raises(ProtocolError, match="cannot read a bulk message"):
            unpack_file(damaged)


def test_an_unsupported_array_is_refused() -> None:
    with pytest.raises(ProtocolError, match="cannot send 'values' to another rank: its dtype is complex128"):
        pack_shard(bulk_message_of({"values": np.zeros(2, np.complex128)}))


# field of the head, or of the state; its value; the message
DAMAGE: list[tuple[str, Any, str]] = [
    ("key", -1, "Expected .* at .*key"),
    ("epoch", -1, "Expected .* at .*epoch"),
    ("window_bytes", -1, "Expected .* at .*window_bytes"),
    ("options_clock", -2, "Expected .* at .*options_clock"),
    ("assigned_at", {2: [1, 1]}, r"pieces \[2\] are not below 2"),
    ("spent_s", float("nan"), "Expected .* at .*spent_s"),
    ("options", [0.1, float("inf")], "Expected .* at .*options"),
    ("names", ["values"], "1 names, 7 dtypes and 7 shapes"),
    ("names", ["values"] * 7, "7 names, 7 dtypes"),
    ("dtypes", ["object"] * 7, "array 'values' of object"),
    ("dtypes", ["float32", "float32", "float32", "float32", "int64", "bool", "float64"], "704 bytes of arrays|need"),
    ("shapes", [[5], [5], [], [17], [1], [2], [-1]], "array 'rule/1/empty' of float64"),
    ("shapes", [[5], [5], [], [17], [1], [2], [1 << 60]], "ends at byte"),
    ("shapes", [[5, 1 << 40], [5], [], [17], [1], [2], [0]], "array 'values' ends at byte"),
    ("version", -5, "Expected `int` >= -1"),
    ("received", 3, "Expected `array`, got `int`"),
    ("received", [[0, 3], [0, 4]], r"groups \[0, 0\] repeat"),
    ("window", [[1, 3]], "Expected `array` of length 3"),
    ("presence", ["1"], r"Expected `int`, got `str` - at `\$\[0\]\.data\.presence"),
]


@pytest.mark.parametrize(("field", "value", "message"), DAMAGE)
def test_corruption_is_refused(field: str, value: Any, message: str) -> None:
    head, body = pack_shard(bulk_message_of(ARRAYS))
    bulk, *lists = msgspec.msgpack.decode(head[1:])
    described = dict(zip(("names", "dtypes", "shapes"), lists, strict=True))
    (target,) = (each for each in (bulk, bulk["state"], bulk["data"], described) if field in each)
    target[field] = value
    with pytest.raises(ProtocolError, match=message):
        unpack_shard(msgspec.msgpack.encode([bulk, *described.values()]), body)


@pytest.mark.parametrize("text", [b"", b"[]", b"{}", b"[1, 2]", b"\xff\xfe", b"[" * 100_000])
def test_an_invalid_header_is_refused(text: bytes) -> None:
    with pytest.raises(ProtocolError, match="cannot read a bulk message"):
        unpack_shard(text, np.zeros(64, np.uint8))


@pytest.mark.parametrize("change", [-64, -1, 1, 64])
def test_a_body_of_another_length_is_refused(change: int) -> None:
    head, body = pack_shard(bulk_message_of(ARRAYS))
    other = np.resize(body, body.size + change)
    with pytest.raises(ProtocolError, match="cannot read a bulk message"):
        unpack_shard(head[1:], other)


def test_any_changed_header_byte_gives_an_error_or_a_valid_message() -> None:
    head, body = pack_shard(bulk_message_of(ARRAYS))
    rng = random.Random(1)
    refused = 0
    for _ in range(2000):
        text = bytearray(head[1:])
        text[rng.randrange(len(text))] = rng.randrange(256)
        try:
            unpack_shard(bytes(text), body)
        except ProtocolError:
            refused += 1
    assert refused > 1000
