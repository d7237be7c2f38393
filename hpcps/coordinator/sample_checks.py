"""Compares each worker's samples with those of the first worker. No worker waits for the comparison.

A worker keeps only its slice of every global batch, so data that the script has split by worker would lose samples.
Such a stream is refused at the next batch that no worker has, where all raise the error. If some worker will not get
there, the coordinator raises it.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from hpcps.coordinator.batches import Pass
from hpcps.coordinator.sample_match import Match, SampleMatch
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import AssignmentRequest
from hpcps.protocol.order_messages import SampleSketch, StreamRefusal

__all__ = ["SampleChecks"]

_REMEDY = (
    "give every worker all samples in the same order, from one seed, or pass all files to ht.FileDataset, of which each"
    " worker reads only its part"
)
_OVERRIDE = "If they differ only by random augmentation, pass check_samples=False"


@dataclass(slots=True)
class _Comparison:
    """The state of one pass."""

    sketches: dict[tuple[int, bool], dict[int, SampleSketch]] = field(default_factory=lambda: defaultdict(dict))
    """By position, by ``is_early``, and by rank, until all workers have reported."""
    matches: dict[int, SampleMatch] = field(default_factory=lambda: defaultdict(SampleMatch))
    left: set[int] = field(default_factory=set)
    refusal: str = ""
    raised: set[int] = field(default_factory=set)


class SampleChecks:
    """The sample comparisons of a job.

    Args:
        workers: world ranks of the workers.
        warn: logs a warning.
    """

    def __init__(self, workers: Sequence[int], *, warn: Callable[[str], None]) -> None:
        self._workers = workers
        self._warn = warn
        self._warned: set[int] = set()
        self._passes: dict[tuple[int, int], _Comparison] = defaultdict(_Comparison)

    def on_sketch(self, sketch: SampleSketch, pass_: Pass) -> list[StreamRefusal]:
        """Compare a worker's samples once those of the first worker are known.

        Raises:
            DataError: they differ, and the workers cannot raise that together.
        """
        state = self._passes[sketch.loader, sketch.epoch]
        key = sketch.start, sketch.is_early
        arrived = state.sketches[key]
        arrived[sketch.rank] = sketch
        if len(arrived) == len(self._workers):
            del state.sketches[key]
        first = arrived.get(self._workers[0])
        if first is None or state.refusal:
            return []
        for other in arrived.values() if sketch is first else [sketch]:
            if other is not first and (text := self._compare(first, other, state.matches[other.rank])):
                if pass_.left or first.is_last or other.is_last:
                    raise DataError(text, rank=other.rank)
                state.refusal = text
                return [
                    StreamRefusal(rank=rank, loader=sketch.loader, epoch=sketch.epoch, index=pass_.num_made, text=text)
                    for rank in self._workers
                ]
        return []

    def on_raised(self, refusal: StreamRefusal) -> None:
        """A worker has raised the error."""
        self._passes[refusal.loader, refusal.epoch].raised.add(refusal.rank)

    def on_request(self, request: AssignmentRequest) -> None:
        """Forget a pass that all workers have left.

        Raises:
            DataError: a worker leaves a refused pass without having raised the error.
        """
        if not request.leaves or (state := self._passes.get((request.loader, request.epoch))) is None:
            return
        if state.refusal and request.rank not in state.raised:
            raise DataError(state.refusal, rank=request.rank)
        if request.done:
            state.left.add(request.rank)
        if len(state.left) == len(self._workers):
            del self._passes[request.loader, request.epoch]

    def _compare(self, first: SampleSketch, other: SampleSketch, match: SampleMatch) -> str:
        """Return the error; empty if there is none."""
        subject = f"the {'stream' if first.is_stream else 'dataset'} of loader {first.loader}"
        refusal = f"cannot split {subject}: it differs between workers, so samples would be dropped"
        if first.count != other.count:
            short, long = sorted((first, other), key=lambda each: each.count)
            return (
                f"{refusal}: it ends after {short.start + short.count} samples on rank {short.rank}, and continues on"
                f" rank {long.rank}; {_REMEDY}"
            )
        if first.is_early:
            return ""
        verdict = match.add(_numbers(first), _numbers(other), is_last=first.is_last)
        found = f"ranks {first.rank} and {other.rank} have other values in {', '.join(match.differing[:3])}"
        if first.is_stream:
            found += f" within the first {first.start + first.count} samples of epoch {first.epoch + 1}"
        if verdict is Match.AUGMENTED and first.loader not in self._warned:
            self._warned.add(first.loader)
            self._warn(
                f"{subject} differs between workers: {found}. The rest agrees, so training continues. {_OVERRIDE}."
                f" Otherwise samples are being dropped: {_REMEDY}"
            )
        return f"{refusal}: {found}; {_REMEDY}. {_OVERRIDE}" if verdict is Match.DIFFERENT else ""


def _numbers(sketch: SampleSketch) -> dict[str, tuple[float, ...]]:
    return {name: struct.unpack(f"<{len(data) // 8}d", data) for name, data in sketch.fields.items()}
