"""Compares each worker's samples with those of the first worker. No worker waits for the comparison.

A worker keeps only its slice of every global batch, so data that the script has split by worker would lose samples.
Such a stream is refused at the next batch that no worker has, where all raise the error. If some worker will not get
there, the coordinator raises it.

Workers report a few means per batch and field, which cover every sample. Different means show different data, whatever
other fields agree, with two exceptions:

- Every difference is noise, which is small beside the differences between neighboring samples.
- The streams were seen to draw different random numbers. As that may also shuffle them, some field must show that the
  samples at the same position belong together.
"""

from __future__ import annotations

import enum
import itertools
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from hpcps.coordinator.batches import Pass
from hpcps.errors import DataError
from hpcps.protocol.batch_messages import AssignmentRequest
from hpcps.protocol.order_messages import SampleSketch, StreamRefusal
from hpcps.protocol.sample_numbers import count_differences, unpack_numbers, varies

__all__ = ["Match", "SampleChecks"]

_REMEDY = (
    "do not split the data by worker: give every worker all samples in the same order, from one seed, or pass all files"
    " to ht.FileDataset, of which each worker reads only its part"
)
_OVERRIDE = "If they differ only by random augmentation, pass check_samples=False"
_FIRST_WINDOW = 32
_WINDOW = 1024
"""The latest numbers of a field, on which a verdict rests."""
_MIN_CHANGES = 3
"""Consecutive changes of a field. The mean of samples at the border of two sorted classes makes two."""
_SHIFT_FRAC = 0.8
"""Mean difference over its root mean square. Of 16 samples with Gaussian noise, one set in 10,000 reaches this."""
_NOISE_FRAC = 0.2
"""Squared differences between workers over those between neighbors, which is 1 for unrelated samples."""
_MIN_SCORE = 4.5
"""A correlation times the root of its sample size. Unrelated fields reach this about once in 40,000 times."""


class Match(enum.Enum):
    """A verdict."""

    SAME = enum.auto()
    AUGMENTED = enum.auto()
    DIFFERENT = enum.auto()


class _Field:
    """The latest numbers of a field on both workers."""

    def __init__(self) -> None:
        self.differs = False
        self._varies = False
        self._ours: deque[float] = deque(maxlen=_WINDOW)
        self._theirs: deque[float] = deque(maxlen=_WINDOW)

    def add(self, ours: Sequence[float], theirs: Sequence[float]) -> None:
        before = list(itertools.islice(reversed(self._ours), _MIN_CHANGES))[::-1]
        self._ours.extend(ours)
        self._theirs.extend(theirs)
        self.differs = self.differs or count_differences(ours, theirs) > 0
        self._varies = self._varies or (varies(latest := [*before, *ours]) and _tells_neighbors_apart(latest))

    def is_shifted(self) -> bool:
        gaps = sum(self._theirs) - sum(self._ours)
        return abs(gaps) > _SHIFT_FRAC * math.sqrt(len(self._ours)) * math.dist(self._ours, self._theirs)

    def is_close(self, frac: float) -> bool:
        steps = sum((after - before) ** 2 for before, after in itertools.pairwise(self._ours))
        return math.dist(self._ours, self._theirs) ** 2 < frac * steps and not self.is_shifted()

    def is_noise(self, frac: float) -> bool:
        return self.is_close(frac) and 2 * count_differences(self._ours, self._theirs) > len(self._ours)

    def is_related(self, min_score: float) -> bool:
        """Whether it varies, and rises and falls together on both workers."""
        if not (self.differs and self._varies):
            return self._varies and not _counts_samples(self._ours)
        signs = [[(b > a) - (b < a) for a, b in itertools.pairwise(each)] for each in (self._ours, self._theirs)]
        is_defined = all(len(set(each)) > 1 for each in signs)
        score = statistics.correlation(*signs) * math.sqrt(len(self._ours)) if is_defined else 0.0
        return score > min_score or self.is_close(_NOISE_FRAC)


class SampleMatch:
    """The comparison of one pass on two workers.

    Attributes:
        is_random: their streams draw different random numbers.
    """

    def __init__(self) -> None:
        self.is_random = False
        self._fields: dict[str, _Field] = defaultdict(_Field)
        self._size = 0
        self._due = _FIRST_WINDOW
        self._slack = 1
        """2 once differences have been accepted, so that chance does not end a long job."""

    @property
    def differing(self) -> list[str]:
        """The fields that have differed."""
        return [name for name, field in self._fields.items() if field.differs]

    def add(
        self, ours: Mapping[str, Sequence[float]], theirs: Mapping[str, Sequence[float]], *, is_last: bool
    ) -> Match:
        """Compare further samples. The verdict is ``SAME`` while no other is due."""
        for name in sorted(ours.keys() & theirs.keys()):
            if len(ours[name]) == len(theirs[name]):
                self._fields[name].add(ours[name], theirs[name])
        self._size += max(map(len, ours.values()), default=0)
        if not self.differing or (self._size < self._due and not is_last):
            return Match.SAME
        self._due = self._size + min(self._size, _WINDOW)
        return self._judge(is_final=is_last or self._size >= _WINDOW)

    def leave(self) -> Match:
        """Judge a pass that the script has left. A label that has been constant so far might still have varied."""
        if not self.differing:
            return Match.SAME
        return self._judge(is_final=len(self.differing) == len(self._fields) and self._size >= _FIRST_WINDOW)

    def _judge(self, *, is_final: bool) -> Match:
        differing = [self._fields[name] for name in self.differing]
        if not self.is_random:
            is_accepted = all(each.is_noise(_NOISE_FRAC * self._slack) for each in differing)
        elif self._size >= _FIRST_WINDOW and any(each.is_shifted() for each in differing):
            is_accepted = False
        elif not is_final:
            return Match.AUGMENTED
        else:
            is_accepted = any(each.is_related(_MIN_SCORE / self._slack**2) for each in self._fields.values())
        self._slack = 2
        return Match.AUGMENTED if is_accepted else Match.DIFFERENT


def _counts_samples(numbers: Iterable[float]) -> bool:
    """Whether a field mostly grows by one amount, as that of ``enumerate``, which agrees whatever the samples are."""
    steps = [after - before for before, after in itertools.pairwise(numbers)]
    usual = statistics.median(steps)
    return usual != 0 and 2 * sum(math.isclose(step, usual, rel_tol=0.01) for step in steps) > len(steps)


def _tells_neighbors_apart(numbers: Sequence[float]) -> bool:
    """Whether a field turns back at once or keeps changing. Sorted labels do neither, and agree in a split stream."""
    signs = [(b > a) - (b < a) if varies((a, b)) else 0 for a, b in itertools.pairwise(numbers)]
    turns = any(one * other < 0 for one, other in itertools.pairwise(signs))
    return turns or any(changes and len(list(run)) >= _MIN_CHANGES for changes, run in itertools.groupby(signs, bool))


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
    """The sample comparisons of the workers, by world rank."""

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
        match.is_random |= first.randomness != other.randomness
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
