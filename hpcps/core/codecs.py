"""The codec registry. The settings and policies import it, so it imports neither numpy nor torch.

To add a codec, write a module in `hpcps.compression` with two functions, and add a `CodecEntry` that names it below::

    def encode(values: Floats, keep: int) -> Bytes: ...    # finite float32 in, at most wire_bytes out
    def decode(payload: Bytes, numel: int) -> Floats: ...  # raises ValueError for an invalid payload

Both must be deterministic and thread-safe, and must not modify their arguments. A payload may be unaligned. ``keep`` is
0 unless the entry has a ``default_keep_frac``. `hpcps.compression.dispatch` adds error feedback and handles non-finite
values. Such a codec always runs on the host, and needs no member in `Codec`.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass

from hpcps.errors import ConfigError

__all__ = ["CODECS", "NONE", "Codec", "CodecEntry", "CodecSpec", "codec_names", "register"]


class Codec(enum.IntEnum):
    """The wire number of a codec.

    The members are the codecs of `hpcps.kernels`; ``cuda_src/elements.h`` defines their formats. ``Codec(number)``
    also accepts the number of any other registered codec.
    """

    NONE = 0
    """Uncompressed, in the shard's dtype."""
    FP32 = 1
    FP16 = 2
    BF16 = 3
    INT8 = 4
    ONEBIT = 5
    TOPK = 6

    @classmethod
    def _missing_(cls, value: object) -> Codec | None:
        if not isinstance(value, int) or value not in CODECS:
            return None
        codec = int.__new__(cls, value)  # a pseudo-member, as in enum.IntFlag
        codec._name_ = CODECS[value].name.upper()
        codec._value_ = value
        return codec

    def __reduce_ex__(self, _: object) -> tuple[type[Codec], tuple[int]]:
        return Codec, (int(self),)  # some Python versions pickle by name, which fails for pseudo-members


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecEntry:
    """The definition of a codec.

    Args:
        name: lowercase identifier, as in ``--compression NAME``.
        number: identifies the codec in message headers, 0 to 255.
        wire_bytes: maps ``(numel, itemsize, keep)`` to the maximum payload size.
        module: full dotted name of the module with ``encode`` and ``decode``, imported on first use; empty for
            `hpcps.kernels`.
        default_keep_frac: above 0 for a sparse codec, which is written ``NAME`` or ``NAME:FRACTION``.
        needs_feedback: the codec is too lossy to train without its error-feedback residual.
        response_codec: number of the codec for parameter deltas in pull responses to workers that push with this one.
            Deltas underflow fp16, and with top-k or one bit most parameters would lag by many steps.
        row_codec: none, fp16, bf16 or int8; replaces this codec for embedding rows, which have no error feedback.
    """

    name: str
    number: int
    wire_bytes: Callable[[int, int, int], int]
    module: str = ""
    default_keep_frac: float = 0.0
    needs_feedback: bool = False
    response_codec: int = Codec.INT8
    row_codec: Codec = Codec.INT8


CODECS: dict[int, CodecEntry] = {}
"""All codecs by wire number."""


def register(entry: CodecEntry) -> None:
    """Add a codec. All ranks must register the same codecs before they read the settings.

    Raises:
        ConfigError: the entry is invalid, or its name or number is taken.
    """
    names = {"auto", *(each.name for each in CODECS.values())}
    response = {**CODECS, entry.number: entry}.get(entry.response_codec)
    needs = {
        "an unused lowercase name": entry.name.isidentifier() and entry.name.islower() and entry.name not in names,
        "an unused number up to 255": 0 <= entry.number <= 255 and entry.number not in CODECS,
        "a module with encode and decode": bool(entry.module) or entry.number < len(Codec),
        "a registered, dense response_codec": response is not None and not response.default_keep_frac,
        "none, fp16, bf16 or int8 as row_codec": entry.row_codec in (Codec.NONE, Codec.FP16, Codec.BF16, Codec.INT8),
    }
    for need, is_met in needs.items():
        if not is_met:
            raise ConfigError(f"cannot register codec {entry.name!r} as {entry.number}: need {need}; fix its entry")
    CODECS[entry.number] = entry


def _num_blocks(numel: int) -> int:
    """Number of scales of int8 and onebit: one per 256 elements."""
    return -(-numel // 256)


def _topk_bytes(numel: int, _: int, keep: int) -> int:
    """A 16-byte header, the index gaps and the fp16 values, for 2 % more elements than requested."""
    count = keep * 51 // 50
    return 16 + min(5 * count, count + numel // 127) + 2 * count


def _cast(codec: Codec, itemsize: int, *, response: Codec, row: Codec) -> CodecEntry:
    """A codec that sends each element in ``itemsize`` bytes; 0: in its own size."""
    return CodecEntry(
        name=codec.name.lower(),
        number=codec,
        wire_bytes=lambda numel, own_itemsize, _: (itemsize or own_itemsize) * numel,
        response_codec=response,
        row_codec=row,
    )


for _entry in (
    _cast(Codec.NONE, 0, response=Codec.NONE, row=Codec.NONE),
    _cast(Codec.FP32, 4, response=Codec.NONE, row=Codec.NONE),
    _cast(Codec.BF16, 2, response=Codec.BF16, row=Codec.BF16),
    _cast(Codec.FP16, 2, response=Codec.BF16, row=Codec.FP16),
    CodecEntry(name="int8", number=Codec.INT8, wire_bytes=lambda numel, *_: _num_blocks(numel) + numel),
    CodecEntry(
        name="onebit",
        number=Codec.ONEBIT,
        wire_bytes=lambda numel, *_: 4 * _num_blocks(numel) + -(-numel // 8),
        needs_feedback=True,
    ),
    CodecEntry(name="topk", number=Codec.TOPK, wire_bytes=_topk_bytes, default_keep_frac=0.01, needs_feedback=True),
):
    register(_entry)


def codec_names() -> dict[str, Codec]:
    """Return all registered codecs by name, in the order of their wire numbers."""
    return {entry.name: Codec(number) for number, entry in sorted(CODECS.items())}


@dataclass(frozen=True, slots=True, kw_only=True)
class CodecSpec:
    """A codec and its parameter.

    Args:
        codec: a registered codec.
        keep_frac: fraction of the elements that a sparse codec such as top-k sends, in (0, 1]; 0 for dense codecs.
    """

    codec: Codec
    keep_frac: float = 0.0

    def __post_init__(self) -> None:
        entry = CODECS[self.codec]
        if not (0 < self.keep_frac <= 1 if entry.default_keep_frac else self.keep_frac == 0):
            raise ConfigError(
                f"cannot use codec {entry.name} with fraction {self.keep_frac:g}: need one in (0, 1] for a sparse codec"
                " and none for a dense one; write for example topk:0.01"
            )

    @classmethod
    def parse(cls, text: str) -> CodecSpec:
        """Parse ``NAME`` or ``NAME:FRACTION``, such as ``int8``, ``topk`` or ``topk:0.05``.

        Raises:
            ConfigError: the name is unknown or the fraction is invalid.
        """
        name, colon, fraction = text.strip().lower().partition(":")
        try:
            entry = next(entry for entry in CODECS.values() if entry.name == name)
            keep_frac = float(fraction) if colon else entry.default_keep_frac
        except (StopIteration, ValueError):
            names = ", ".join(codec_names())
            raise ConfigError(f"cannot read codec {text!r}: need one of {names}; write for example topk:0.01") from None
        return cls(codec=Codec(entry.number), keep_frac=keep_frac)

    def __str__(self) -> str:
        name = CODECS[self.codec].name
        return f"{name}:{self.keep_frac!r}" if self.keep_frac else name

    @property
    def lossless(self) -> bool:
        """Whether decoding restores the input bit for bit (for fp32: of a float32 shard)."""
        return self.codec in (Codec.NONE, Codec.FP32)

    def keep(self, numel: int) -> int:
        """Return how many elements a sparse codec sends: at least 1 of a non-empty array; 0 for dense codecs."""
        return min(numel, max(1, round(self.keep_frac * numel))) if self.keep_frac else 0

    def wire_bytes(self, numel: int, itemsize: int = 4) -> int:
        """Return the maximum payload size for ``numel`` elements; only ``none`` depends on ``itemsize``."""
        entry = CODECS[self.codec]
        return entry.wire_bytes(numel, itemsize, self.keep(numel)) + bool(entry.module)  # the status byte of `dispatch`


NONE = CodecSpec(codec=Codec.NONE)
