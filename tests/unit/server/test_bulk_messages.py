"""Bulk messages between servers round-trip, and corruption raises an error instead of yielding wrong arrays."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import numpy as np
import pytest

from hpcps.checkpoint.replicas import FileTransfer, pack_file, unpack_file
from hpcps.errors import ProtocolError
from hpcps.files.hdf5_file import FileInfo
from hpcps.protocol.arrays import pack_arrays
from hpcps.protocol.messages import BulkKind, read_head
from hpcps.server.parts import ShardTransfer
from hpcps.server.shard_state import KeyState, Window
from hpcps.server.shard_store import WindowContents

STATE = KeyState(2, 0, 3, 0, 2, received={0: 3, 1: 4}, window=Window(-0.125, {1: (3, 4)}, {4}, 2.0, 1.0, 0.5))
CONTENTS = WindowContents(bytearray([1, 0]), 80, (0.1, 1e-300), 4, {1: (0, 2)})
ARRAYS: dict[str, np.ndarray] = {
    "values": np.arange(5, dtype=np.float32),
    "sum": np.array([1, np.nan, np.inf, -0.0, 1e-40], np.float32),
    "rule/0/step": np.array(7.0, np.float32),
    "rule/0/exp_avg": np.linspace(0, 1, 17),
    "rule/1/count": np.array([1 << 40], np.int64),
    "rule/1/flag": np.array([True, False]),
    "rule/1/empty": np.zeros(0),
}


def pack_shard(arrays: dict[str, np.ndarray]) -> tuple[bytes, np.ndarray]:
    described, body = pack_arrays(arrays)
    sent = ShardTransfer(key=2, sender=0, described=described, epoch=7, spent_s=0.25, state=STATE, contents=CONTENTS)
    return sent.pack(), body


def unpack_shard(head: bytes, body: np.ndarray) -> dict[str, np.ndarray]:
    return read_head(head, ShardTransfer).arrays(body)


def test_a_shard_round_trips() -> None:
    head, body = pack_shard(ARRAYS)
    got = unpack_shard(head[1:], body)
    assert list(got) == list(ARRAYS)
    for name, array in ARRAYS.items():
        assert (got[name].dtype, got[name].shape, got[name].tobytes()) == (array.dtype, array.shape, array.tobytes())
    transfer = read_head(head[1:], ShardTransfer)
    assert (transfer.key, transfer.epoch, transfer.state, transfer.contents) == (2, 7, STATE, CONTENTS)


def test_array_slices_round_trip() -> None:
    """What a rule gives may be a piece of a larger array, or one that is not contiguous."""
    whole = np.arange(24.0).reshape(4, 6)
    head, body = pack_shard({"values": whole[:, 1], "sum": whole[1]})
    got = unpack_shard(head[1:], body)
    assert got["values"].tolist() == [1.0, 7.0, 13.0, 19.0]
    assert got["sum"].tolist() == whole[1].tolist()


def test_a_file_keeps_its_metadata() -> None:
    facts = FileInfo(name="server-1.h5", num_bytes=7, checksum="00ff")
    sent = FileTransfer(server=1, place="step-00000007-1.partial", facts=facts)
    kind, head = pack_file(sent)[0], pack_file(sent)[1:]
    assert (kind, unpack_file(head)) == (BulkKind.FILE, sent)
    astray = head.replace(b"step-", b"../a/")
    for damaged in (head[:-1], b"{}", astray):
        with pytest.raises(ProtocolError, match="cannot read (a header|the arrays)"):
            unpack_file(damaged)


def test_an_unsupported_array_is_refused() -> None:
    with pytest.raises(ProtocolError, match="cannot send 'values' to another rank: its dtype is complex128"):
        pack_shard({"values": np.zeros(2, np.complex128)})


# field of the head, or of the state; its value; the message
DAMAGE: list[tuple[str, Any, str]] = [
    ("key", -1, "Expected .* >= 0"),
    ("epoch", -1, "Expected .* >= 0"),
    ("num_bytes", -1, "Expected .* at .*num_bytes"),
    ("options_clock", -2, "Expected .* at .*options_clock"),
    ("assigned_at", {2: [1, 1]}, r"pieces \[2\] are not below 2"),
    ("spent_s", float("nan"), "Expected `float`"),
    ("options", [0.1, float("inf")], "Expected .* at .*options"),
    ("names", ["values"], "1 names, 7 dtypes and 7 shapes"),
    ("names", ["values"] * 7, "7 names, 7 dtypes"),
    ("dtypes", ["object"] * 7, "array 'values' of object"),
    ("dtypes", ["float32", "float32", "float32", "float32", "int64", "bool", "float64"], "704 bytes of arrays|need"),
    ("shapes", [[5], [5], [], [17], [1], [2], [-1]], "array 'rule/1/empty' of float64"),
    ("shapes", [[5], [5], [], [17], [1], [2], [1 << 60]], "ends at byte"),
    ("shapes", [[5, 1 << 40], [5], [], [17], [1], [2], [0]], "array 'values' ends at byte"),
    ("version", -5, "Expected `int` >= -1"),
    ("received", 3, "Expected `object`, got `int`"),
    ("received", {2: 3}, "groups are not below 2"),
    ("presence", ["1"], "Expected `bytes`, got `array`"),
]


@pytest.mark.parametrize(("field", "value", "message"), DAMAGE)
def test_corruption_is_refused(field: str, value: Any, message: str) -> None:
    head, body = pack_shard(ARRAYS)
    tag, *values = msgspec.msgpack.decode(head[1:])
    fields = dict(zip(ShardTransfer.__struct_fields__, values, strict=True))
    described = dict(zip(("names", "dtypes", "shapes"), fields["described"], strict=True))
    next(each for each in (fields, fields["state"], fields["contents"], described) if field in each)[field] = value
    fields["described"] = list(described.values())
    with pytest.raises(ProtocolError, match=message):
        unpack_shard(msgspec.msgpack.encode([tag, *fields.values()]), body)


@pytest.mark.parametrize("text", [b"", b"[]", b"{}", b"[1, 2]", b"\xff\xfe", b"[" * 100_000])
def test_an_invalid_header_is_refused(text: bytes) -> None:
    with pytest.raises(ProtocolError, match="cannot read (a header|the arrays)"):
        unpack_shard(text, np.zeros(64, np.uint8))


@pytest.mark.parametrize("change", [-64, -1, 1, 64])
def test_a_body_of_another_length_is_refused(change: int) -> None:
    head, body = pack_shard(ARRAYS)
    other = np.resize(body, body.size + change)
    with pytest.raises(ProtocolError, match="cannot read (a header|the arrays)"):
        unpack_shard(head[1:], other)


def test_any_changed_header_byte_gives_an_error_or_a_valid_message() -> None:
    head, body = pack_shard(ARRAYS)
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
