"""Frames and response headers: valid ones round-trip, and invalid ones are rejected before use."""

from __future__ import annotations

import msgspec
import numpy as np
import pytest
from pushes import push_header

from hpcps.core.codecs import Codec
from hpcps.errors import ProtocolError
from hpcps.protocol.arrays import describe_arrays, pack_arrays, write_arrays
from hpcps.protocol.messages import BulkKind, Download, Kind, Pull, PushHeader, ResponseHeader, Upload, read_head

FRAMES = PushHeader | Pull | Upload | Download
HEADER = push_header(
    4, 70, num_groups=5, since_clock=8, weight=12.5, checksum=-123456789012345, options=(0.1, 1e-300), presence=b"\1\0"
)
RESPONSE = ResponseHeader(kind=Kind.GRADIENT, key=3, clock=70, version=1 << 40)


def changed(header: msgspec.Struct, **changes: object) -> bytes:
    """What a sender without any check would write."""
    fields = msgspec.structs.asdict(header) | changes
    tags = [tag] if (tag := header.__struct_config__.tag) else []
    return msgspec.msgpack.encode([*tags, *fields.values()])


@pytest.mark.parametrize("frame", [HEADER, Pull(key=1, sender=2, clock=3), Download(key=1, sender=2, wants="values")])
def test_a_frame_round_trips(frame) -> None:
    head = frame.pack()
    assert head[0] == BulkKind.FRAME
    assert read_head(head[1:], FRAMES) == read_head(changed(frame), FRAMES) == frame


def test_numpy_numbers_are_sent_as_numbers() -> None:
    assert read_head(push_header(weight=np.float32(2.5)).pack()[1:], FRAMES).weight == 2.5


@pytest.mark.parametrize("length", [0, 1, 20, -1])
def test_a_truncated_header_is_refused(length: int) -> None:
    with pytest.raises(ProtocolError, match="cannot read a header of .* truncated; run the same hpcps"):
        read_head(HEADER.pack()[1:][:length], FRAMES)


@pytest.mark.parametrize(
    "change",
    [
        {"key": -1},
        {"codec": 9},
        {"generation": -1},
        {"group": -1},
        {"group": 5},
        {"num_groups": 0},
        {"sender": -2},
        {"clock": -1},
        {"clock": 0},
        {"clock": 7},
        {"since_clock": 0},
        {"since_clock": 71},
        {"weight": -0.5},
        {"weight": float("nan")},
        {"weight": float("inf")},
        {"share_frac": -0.1},
        {"share_frac": 1.1},
        {"share_frac": float("nan")},
        {"numel": -1},
        {"payload_bytes": -1},
        {"assigns": True},
        {"assigns": True, "is_change": True, "codec": Codec.INT8},
        {"options": ["1"]},
    ],
)
def test_fields_out_of_range_are_refused(change: dict[str, object]) -> None:
    with pytest.raises(ProtocolError, match="cannot read a header .*(Expected|Invalid enum|contradict)"):
        read_head(changed(HEADER, **change), FRAMES)


def test_the_stored_form_of_arrays_is_their_header_and_their_padded_bytes() -> None:
    arrays = {"one": np.array(True), "none": np.zeros((0, 2)), "strided": np.arange(128, dtype=np.uint8)[::2]}
    header = b'[["one","none","strided"],["bool","float64","uint8"],[[],[0,2],[64]]]\n'
    body = b"\1" + bytes(63) + bytes(range(0, 128, 2))
    assert write_arrays(arrays) == header + body
    assert pack_arrays(arrays)[1].tobytes() == body
    assert pack_arrays({})[1].size == 0


def test_an_upload_has_packed_arrays_or_one_array_as_it_is() -> None:
    arrays = {"0/step": np.array(3.0), "0/sum": np.arange(5, dtype=np.float32)}
    described, body = pack_arrays(arrays)
    upload = read_head(Upload(key=0, sender=1, described=described).pack()[1:], FRAMES)
    np.testing.assert_equal(upload.arrays(body), arrays)
    alone = Upload(key=0, sender=1, described=describe_arrays({"values": arrays["0/sum"]}))
    assert np.shares_memory(alone.arrays(arrays["0/sum"].view(np.uint8))["values"], arrays["0/sum"])
    for size in (19, 21):
        with pytest.raises(ProtocolError, match="cannot read the arrays of shard 0"):
            alone.arrays(np.zeros(size, np.uint8))


@pytest.mark.parametrize("change", [{}, {"kind": Kind.ASK}, {"codec": Codec.INT8, "base_version": 5}])
def test_a_response_header_round_trips(change: dict[str, object]) -> None:
    header = msgspec.structs.replace(RESPONSE, **change)
    assert read_head(header.pack(), ResponseHeader) == header


@pytest.mark.parametrize(
    "change",
    [
        {"key": -1},
        {"clock": -1},
        {"version": -1},
        {"kind": 9},
        {"base_version": 5},
        {"codec": 1, "base_version": 1 << 40},
    ],
)
def test_a_response_out_of_range_is_refused(change: dict[str, int]) -> None:
    with pytest.raises(ProtocolError, match="cannot read a header .*; run the same hpcps"):
        read_head(changed(RESPONSE, **change), ResponseHeader)


@pytest.mark.parametrize("data", [b"", RESPONSE.pack()[:-1], RESPONSE.pack() + b"\0", HEADER.pack()[1:]])
def test_a_response_header_of_another_length_is_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError, match="cannot read a header"):
        read_head(data, ResponseHeader)
