"""Headers and frames: valid ones round-trip, and invalid ones are rejected before use."""

from __future__ import annotations

import dataclasses
import struct

import pytest

from hpcps.core.codecs import Codec
from hpcps.errors import ProtocolError
from hpcps.protocol.messages import HEADER_BYTES, MAGIC, PROTOCOL_VERSION, FrameShape, Kind, PushHeader, ResponseHeader

HEADER = PushHeader(
    kind=Kind.GRADIENT,
    codec=Codec.NONE,
    key=3,
    route_epoch=1,
    generation=2,
    group=4,
    num_groups=5,
    sender=6,
    clock=70,
    since_clock=8,
    base_version=68,
    weight=12.5,
    share_frac=0.25,
    numel=100,
    meta_bytes=41,
    payload_bytes=400,
    checksum=-123456789012345,
)


def test_a_header_round_trips() -> None:
    data = HEADER.pack()
    assert len(data) == HEADER_BYTES
    assert data[:4] == b"1SPH"
    assert PushHeader.unpack(data) == HEADER
    first = dataclasses.replace(HEADER, kind=Kind.INIT, clock=0, since_clock=1, weight=0.0)
    assert PushHeader.unpack(first.pack()) == first


@pytest.mark.parametrize("length", [0, 1, 40, 95])
def test_a_truncated_header_is_refused(length: int) -> None:
    with pytest.raises(ProtocolError, match=f"cannot read a push header: .*actual buffer size is {length}"):
        PushHeader.unpack(HEADER.pack()[:length])


@pytest.mark.parametrize(
    ("at", "code", "value", "match"),
    [
        (0, "<I", MAGIC + 1, "got magic 0x48505332 version 4, need 0x48505331 version 4"),
        (4, "<H", PROTOCOL_VERSION + 1, "got magic 0x48505331 version 5"),
        (6, "<B", 9, "Invalid enum value 9 - at `..kind"),
        (7, "<B", 9, "Invalid enum value 9 - at `..codec"),
    ],
)
def test_magic_version_kind_and_codec_are_checked(at: int, code: str, value: int, match: str) -> None:
    data = bytearray(HEADER.pack())
    struct.pack_into(code, data, at, value)
    with pytest.raises(ProtocolError, match=match):
        PushHeader.unpack(bytes(data))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("key", -1),
        ("generation", -1),
        ("group", -1),
        ("group", 5),
        ("num_groups", 0),
        ("sender", -2),
        ("clock", -1),
        ("clock", 0),
        ("clock", 7),
        ("since_clock", 0),
        ("since_clock", 71),
        ("weight", -0.5),
        ("weight", float("nan")),
        ("weight", float("inf")),
        ("share_frac", -0.1),
        ("share_frac", 1.1),
        ("share_frac", float("nan")),
        ("numel", -1),
        ("meta_bytes", -1),
        ("payload_bytes", -1),
    ],
)
def test_fields_out_of_range_are_refused(field: str, value: float) -> None:
    data = dataclasses.replace(HEADER, **{field: value}).pack()
    with pytest.raises(ProtocolError, match=f"cannot read a push header: .*(at `..{field}`|contradict)") as caught:
        PushHeader.unpack(data)
    assert caught.value.op == "push"


RESPONSE = ResponseHeader(kind=Kind.GRADIENT, key=3, clock=70, version=1 << 40)


def test_a_response_header_round_trips() -> None:
    for kind in Kind:
        header = dataclasses.replace(RESPONSE, kind=kind)
        assert ResponseHeader.unpack(header.pack()) == header
    assert RESPONSE.pack()[:4] == b"1SPH"
    assert len(RESPONSE.pack()) == 32


@pytest.mark.parametrize("change", [{"key": -1}, {"clock": -1}, {"version": -1}])
def test_a_response_out_of_range_is_refused(change: dict[str, int]) -> None:
    with pytest.raises(ProtocolError, match="cannot read a response header: got .*; run the same hpcps") as caught:
        ResponseHeader.unpack(dataclasses.replace(RESPONSE, **change).pack())  # type: ignore[arg-type]
    assert caught.value.op == "response"


@pytest.mark.parametrize(("at", "value"), [(0, MAGIC + 1), (4, PROTOCOL_VERSION + 1), (6, 9), (6, 0)])
def test_magic_version_and_kind_of_a_response_are_checked(at: int, value: int) -> None:
    data = bytearray(RESPONSE.pack())
    struct.pack_into("<H" if at else "<I", data, at, value)
    with pytest.raises(ProtocolError, match="cannot read a response header"):
        ResponseHeader.unpack(bytes(data))


@pytest.mark.parametrize("data", [b"", RESPONSE.pack()[:-1], RESPONSE.pack() + b"\0", HEADER.pack()])
def test_a_response_header_of_another_length_is_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError, match="cannot read a response header"):
        ResponseHeader.unpack(data)


# options, pieces; meta bytes
SHAPES = [(0, 0, 0), (0, 1, 1), (7, 8, 64), (8, 1, 65)]


@pytest.mark.parametrize(("options", "pieces", "meta"), SHAPES)
def test_options_and_presence_round_trip(options: int, pieces: int, meta: int) -> None:
    shape = FrameShape(num_options=options, num_pieces=pieces)
    assert shape.meta_bytes == meta
    values, presence = tuple(float(n) for n in range(options)), bytes(n % 2 for n in range(pieces))
    packed = shape.pack_meta(values, presence)
    assert len(packed) == meta
    assert shape.unpack_meta(packed) == (values, presence)


def test_metas_that_do_not_fit_are_refused() -> None:
    shape = FrameShape(num_options=2, num_pieces=1)
    with pytest.raises(ProtocolError, match="got 1 options and 1 presence bytes, need 2 and 1"):
        shape.pack_meta((1.0,), b"\1")
    with pytest.raises(ProtocolError, match="got 2 options and 2 presence bytes, need 2 and 1"):
        shape.pack_meta((1.0, 2.0), b"\1\1")
    with pytest.raises(ProtocolError, match="cannot read a frame: got 16 bytes of options, need 17"):
        shape.unpack_meta(bytes(16))
