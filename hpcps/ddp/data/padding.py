"""The workers' agreement on whether a loader's batches are split by length (``lengths.py``), from its first batches.

A split by length changes how far each sample is padded, so it is safe only if the loss ignores the padding. The workers
look for that in the gradients of their first batches (`ObservedBatch`), and pool the evidence. The lengths must also be
readable from the dataset quickly and without side effects. One worker's objection keeps the split by speed alone for
all.
"""

from __future__ import annotations

import itertools
import math
import sys
from collections.abc import Callable, Sequence
from typing import NamedTuple

from hpcps.ddp.data.datasets import probe_lengths
from hpcps.ddp.data.lengths import LengthSplit
from hpcps.ddp.data.loaders import ScriptLoader
from hpcps.torch.trace.padding_check import ObservedBatch
from hpcps.worker.client import Array
from hpcps.worker.context import WorkerContext

__all__ = ["Padding", "agree_on_padding"]

_MAX_READ_FRAC = 0.05
_FREE_READ_S = 1e-3
"""Every worker reads each global batch for its lengths. That may take this much of a step, or this long."""
_UNREADABLE = "reading a sample draws random numbers or changes the dataset"
_NO_LENGTH = "the samples do not show their lengths before they are collated"
_IN_LOSS = "hpcps cannot confirm that the loss ignores the padding, which must be masked and follow each sample"
_SLOW = "reading each global batch for its lengths would take too long"
_REASONS = ("", _SLOW, _IN_LOSS, _NO_LENGTH, _UNREADABLE)


class Padding(NamedTuple):
    """What all workers know about the shapes of a loader's batches.

    Args:
        is_uniform: all samples have had the same number of input elements.
        split: None if the batches are split by speed alone.
        reason: why that is so although they are padded.
    """

    is_uniform: bool
    split: LengthSplit | None = None
    reason: str = ""


def agree_on_padding(
    worker: WorkerContext, loader: ScriptLoader, *, exchange: Callable[[Sequence[float]], Array]
) -> Padding:
    """Judge the batches that the workers have observed. Collective over the workers."""
    batches = loader.observed
    elems = [each.row_elems for each in batches] or [0.0]
    widths = [each.width for each in batches] or [0]
    most_elems = max((each.width * len(each.indices) for each in batches), default=0)
    rows = exchange([min(elems), max(elems), min(widths), max(widths), math.gcd(*widths), most_elems])
    min_elems, max_elems, min_widths, max_widths, multiples, batch_elems = rows.T
    is_uniform = bool(min_elems.min() == max_elems.max())
    if not 0 < min_widths.min() < max_widths.max() or not _is_wanted(worker):
        return Padding(is_uniform)
    multiple = math.gcd(*map(int, multiples))
    with worker.metrics.waiting():
        reason, has_evidence, read_s = _judge(loader, multiple)
    step_s = min((later.began_s - each.began_s for each, later in itertools.pairwise(batches)), default=0.0)
    reasons, evidence, reads_s, steps_s = exchange([_REASONS.index(reason), has_evidence, read_s, step_s]).T
    reason = _REASONS[int(reasons.max())] or ("" if evidence.any() else _IN_LOSS)
    if not reason and reads_s.max() > max(_FREE_READ_S, _MAX_READ_FRAC * steps_s.min()):
        reason = _SLOW
    if reason:
        return Padding(is_uniform, reason=reason)
    limits = worker.config.partition
    caps = [min(each or sys.maxsize, limits.max_batch_size or sys.maxsize) for each in limits.caps or [0] * len(rows)]
    return Padding(is_uniform, LengthSplit(multiple=multiple, known_elems=int(batch_elems.max()), caps=tuple(caps)))


def _is_wanted(worker: WorkerContext) -> bool:
    """Padding must cost the device time, and a probe or a reference run needs the sizes that it asks for."""
    purpose = worker.config.capacity.purpose
    is_measured = purpose.is_reference or purpose.alternates_sizes
    return worker.metrics.device.timed_elems(1) > 0 and not (is_measured or worker.config.partition.multiple > 1)


def _judge(loader: ScriptLoader, multiple: int) -> tuple[str, bool, float]:
    """Return a reason against the split, whether some padding was seen to be ignored, and the time to read a batch."""
    batches = loader.observed
    if all(each.extents() is None for each in batches):
        return "", False, 0.0
    probe = probe_lengths(loader.dataset, [index for each in batches for index in each.indices], loader.child_context)
    if probe is None:
        return _UNREADABLE, False, 0.0
    remaining = iter(probe.lengths)
    lengths = [[next(remaining) for _ in each.indices] for each in batches]
    if any(each.width >= max(own) + multiple for each, own in zip(batches, lengths, strict=True)):
        return _NO_LENGTH, False, 0.0
    found = [each for each in map(_ignores_padding, batches, lengths) if each is not None]
    # One width may divide a constant of the model by chance.
    is_harmful = not all(found) or all(each.divides_by_width for each in batches if each.extents() is not None)
    return _IN_LOSS if found and is_harmful else "", bool(found), probe.sample_s * loader.global_batch


def _ignores_padding(batch: ObservedBatch, lengths: Sequence[int]) -> bool | None:
    """Return None if a batch does not show it. The last position may be unused in every row, padded or not."""
    extents = batch.extents()
    if extents is None:
        return None
    if any(extent > length for extent, length in zip(extents, lengths, strict=True)):
        return False
    return True if min(lengths) < batch.width - 1 else None
