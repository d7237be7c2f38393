"""Compares each worker's samples with those of the first worker. No worker waits for the comparison.

A worker keeps only its slice of every global batch, so data that the script has split by worker would lose samples.
Such a stream is refused at the next batch that no worker has, where all raise the error. If some worker will not get
there, the coordinator raises it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from hpcps.coordinator.batches import Pass
from hpcps.coordinator.sample_match import Match, SampleMatch
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import AssignmentRequest
from hpcps.protocol.order_messages import SampleSketch, StreamRefusal
from hpcps.protocol.sample_numbers import unpack_numbers

__all__ = ["SampleChecks"]

_REMEDY = (
    "do not split the data by worker: give every worker all samples in the same order, from one seed, or pass all files"
    " to ht.FileDataset, of which each worker reads only its part"
)
_OVERRIDE = "If they differ only by random augmentation, pass check_samples=False"


@dataclass(slots=True)
class _Comparison:
    """The state of one pass."""

    sketches: dict[tuple[int, bool], dict[int, SampleSketch]] = field(default_factory=lambda: defaultdict(dict))
    """By position, by ``is_early``, and by rank, until all workers have reported."""
    matches: dict[int, SampleMatch] = field(default_factory=lambda: defaultdict(SampleMatch))
    latest: dict[int, tuple[SampleSketch, SampleSketch]] = field(default_factory=dict)
    """By rank, the last pair that was compared."""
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
            if other is not first and (text := self._compare(first, other, state)):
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
            DataError: a worker leaves a refused pass without having raised the error, or the last samples differ.
        """
        if not request.leaves or (state := self._passes.get((request.loader, request.epoch))) is None:
            return
        if state.refusal and request.rank not in state.raised:
            raise DataError(state.refusal, rank=request.rank)
        if request.done:
            state.left.add(request.rank)
        if len(state.left) == len(self._workers):
            del self._passes[request.loader, request.epoch]
            for rank, pair in () if state.refusal else state.latest.items():
                if text := self._report(*pair, state.matches[rank], state.matches[rank].leave()):
                    raise DataError(text, rank=rank)

    def _compare(self, first: SampleSketch, other: SampleSketch, state: _Comparison) -> str:
        """Return the error; empty if there is none."""
        if first.count != other.count:
            short, long = sorted((first, other), key=lambda each: each.count)
            return (
                f"{_refusal(first)}: it ends after {short.start + short.count} samples on rank {short.rank}, and"
                f" continues on rank {long.rank}; {_REMEDY}"
            )
        if first.is_early:
            return ""
        match = state.matches[other.rank]
        state.latest[other.rank] = first, other
        has_own_files = first.files and other.files and set(first.files).isdisjoint(other.files)
        match.is_random |= first.randomness != other.randomness and not has_own_files
        # A dataset leaves out its random fields, whereas a field that a stream lacks is a difference.
        zeros = {name: bytes(len(data)) for name, data in (first.fields | other.fields).items() if first.is_stream}
        verdict = match.add(
            unpack_numbers(zeros | first.fields), unpack_numbers(zeros | other.fields), is_last=first.is_last
        )
        return self._report(first, other, match, verdict)

    def _report(self, first: SampleSketch, other: SampleSketch, match: SampleMatch, verdict: Match) -> str:
        """Warn of augmentation, or return the error."""
        found = f"ranks {first.rank} and {other.rank} have other values in {', '.join(match.differing[:3])}"
        if first.is_stream:
            found += f" within the first {first.start + first.count} samples of epoch {first.epoch + 1}"
        if verdict is Match.AUGMENTED and first.loader not in self._warned:
            self._warned.add(first.loader)
            cause = "It draws random numbers of its own" if match.is_random else "The differences are small"
            self._warn(
                f"{_subject(first)} differs between workers: {found}. {cause}, so this may be augmentation. If it is"
                f" not, samples are being dropped; {_REMEDY}. {_OVERRIDE}"
            )
        return f"{_refusal(first)}: {found}; {_REMEDY}. {_OVERRIDE}" if verdict is Match.DIFFERENT else ""


def _subject(sketch: SampleSketch) -> str:
    return f"the {'stream' if sketch.is_stream else 'dataset'} of loader {sketch.loader}"


def _refusal(sketch: SampleSketch) -> str:
    return f"cannot split {_subject(sketch)}: it differs between workers, so samples would be dropped"
