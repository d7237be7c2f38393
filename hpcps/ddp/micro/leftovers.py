"""Observes whether a micro-batch leaves anything behind but its gradient. Only then may it run on another worker.

Whatever a micro-batch makes or writes must be gone when the next one has ended, and the next one must not read it. That
covers an update in place (``average.lerp_(weight, 0.01)``), a rebinding (``total = total + loss``) and a survivor
(``outputs.append(y)``) alike, while a loop's variables pass, because the next iteration replaces them. The last
micro-batch of a step may leave anything: every worker has exactly one.

These are no leftovers: a cache, which does not depend on the batch; the running statistics of BatchNorm, which differ
between ranks under torchrun too; and the buffers that DDP broadcasts.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import torch

from hpcps.ddp.loss.inspection import BatchNorm
from hpcps.ddp.micro.flow import BATCH, LOSS, MODEL, produced
from hpcps.ddp.micro.objections import Finding, Objection
from hpcps.torch.trace.op_trace import Op, View, untraced, views_in

__all__ = ["Leftovers"]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Write:
    """The latest write of a storage.

    Attributes:
        index: the micro-batch of the step that made it.
        site: the script's file and line.
        is_new: that micro-batch has made the storage.
        has_batch: the values are computed from a batch.
        has_parameters: they are computed from trained parameters.
        is_single: it wrote a single value.
    """

    index: int
    site: str
    is_new: bool
    has_batch: bool
    has_parameters: bool
    is_single: bool


class Leftovers:
    """The observation of one step.

    Args:
        models: the script's DDP models.
        is_alive: whether a storage of the trace still exists.
        allows_totals: the script has asked for reassignment, so it may add up single values, such as its losses.
        cache_sites: the script's lines whose copies of parameters a later micro-batch has used; it adds to them.

    Attributes:
        own: the storages of the trained parameters, and of the statistics of BatchNorm.
        findings: what is left behind.
        total_site: where the script keeps an allowed total; "" if nowhere.
    """

    def __init__(
        self,
        models: Sequence[torch.nn.Module],
        *,
        is_alive: Callable[[int], bool],
        allows_totals: bool,
        cache_sites: set[str],
    ) -> None:
        layers = [layer for model in models for layer in model.modules()]
        self._layers = [each for each in layers if not isinstance(each, BatchNorm)]
        self._trained = [param for model in models for param in model.parameters() if param.requires_grad]
        self._parameters = _storages(self._trained)
        self._statistics = _storages(
            buffer for each in layers if isinstance(each, BatchNorm) for buffer in each.buffers()
        )
        self.own = self._parameters | self._statistics
        self.findings: list[Finding] = []
        self.total_site = ""
        self._is_alive = is_alive
        self._allows_totals = allows_totals
        self._cache_sites = cache_sites
        self._writes: dict[int, _Write] = {}
        self._gradients: set[int] = set()
        """Every storage that has held a gradient in this step."""
        self._dense: set[int] = set()
        """Those of the dense gradients at the end of the latest backward pass."""
        self._accumulated: set[int] = set()
        """Those at the end of the previous micro-batch."""
        self._broadcast: set[int] = set()
        self._versions: list[tuple[int, int]] = []
        self._has_backward = False
        self._site = ""
        """Where the latest backward pass started."""

    def begin_forward(self) -> None:
        """Run before a forward pass. Compiled code shows its writes only by the versions of the tensors."""
        self._versions = self._state_versions()

    def end_forward(self, site: str) -> None:
        """Run after it, unless DDP may have broadcast its buffers in it."""
        if self._versions != self._state_versions():
            self.findings.append(Finding(Objection.WRITES, site))

    def begin_backward(self, site: str) -> None:
        """Run before a backward pass."""
        self._site = site
        if not self._dense <= _storages(param.grad for param in self._trained):  # dropped or replaced
            self.findings.append(Finding(Objection.GRADIENT, site))

    def end_backward(self) -> None:
        """Run at the end of a backward pass."""
        gradients = [param.grad for param in self._trained if param.grad is not None]
        self._dense = _storages(gradients)
        with untraced():
            parts = [part for each in gradients if each.is_sparse for part in (each._indices(), each._values())]
        self._gradients |= self._dense | _storages(parts)

    def end_batch(self, ops: Iterable[Op], *, index: int, is_last: bool) -> None:
        """Follow the operators of a micro-batch, if it was traced, and judge what the earlier ones have left."""
        read: dict[int, _Write] = {}
        is_reduced = False
        for op in ops:
            is_reduced |= is_last and op.name == LOSS
            self._has_backward |= op.name == LOSS
            inputs = list(views_in(op.args.values()))
            if not is_reduced:
                self._check_gradient(op, inputs)
            for view in inputs:
                write = self._writes.get(view.storage)
                if write is not None and write.index < index:
                    read.setdefault(view.storage, write)
            if not is_last:
                self._follow(op, inputs, index=index)
        self._accumulated = self._dense
        earlier = {storage: write for storage, write in self._writes.items() if write.index < index}
        for storage, write in read.items():
            # A cache is read again too, but then stays; a state is replaced by its successor.
            if not _is_cache(write) or not self._is_alive(storage):
                self._report(write, Objection.WRITES)
            elif write.has_parameters:
                self._cache_sites.add(write.site)
        kept = [storage for storage, write in earlier.items() if not self._may_stay(write) and self._is_alive(storage)]
        if kept:
            gc.collect()  # a reference cycle may hold them
        for storage in filter(self._is_alive, kept):
            self._report(earlier[storage], Objection.KEEPS if earlier[storage].is_new else Objection.WRITES)

    def _may_stay(self, write: _Write) -> bool:
        """A copy of the parameters that no micro-batch uses is a record, and not a cache."""
        return _is_cache(write) and (not write.has_parameters or write.site in self._cache_sites)

    def _check_gradient(self, op: Op, inputs: Sequence[View]) -> None:
        if op.is_backward:  # a hook may clip what has been accumulated
            is_touched = op.name != "add" and any(view.storage in self._accumulated for view in op.written)
        else:
            is_touched = self._has_backward and any(view.storage in self._gradients for view in inputs)
        if is_touched:
            self.findings.append(Finding(Objection.GRADIENT, op.site or self._site))

    def _follow(self, op: Op, inputs: Sequence[View], *, index: int) -> None:
        outputs = op.outputs
        if op.name not in (BATCH, MODEL):
            outputs = [] if op.name.startswith("<") else produced(op)
        is_copy = op.name == "copy" and any(view.storage in self._broadcast for view in inputs)
        if is_copy or (op.is_collective and op.name == "broadcast"):
            self._broadcast.update(view.storage for view in outputs)
            return
        sources = [self._writes[view.storage] for view in inputs if view.storage in self._writes]
        has_batch = op.name == BATCH or any(each.has_batch for each in sources)
        has_parameters = any(view.storage in self._parameters for view in inputs)
        has_parameters |= any(each.has_parameters for each in sources)
        if op.name == "_to_copy" and op.node >= 0 and inputs[0].storage in self._parameters:
            self._cache_sites.add(op.site)  # autocast keeps it, also for a layer that only one micro-batch uses
        written = {view.storage for view in op.written}
        for view in outputs:
            last = self._writes.get(view.storage)
            is_counter = op.is_backward and not view.dtype.is_floating_point  # DDP marks the used parameters
            is_passed_on = op.name == MODEL and (last is not None or view.storage in self._parameters)
            if view.storage in self._gradients or view.storage in self._statistics or is_counter or is_passed_on:
                continue
            if op.name == MODEL and not view.requires_grad:  # it may be a buffer
                continue
            self._writes[view.storage] = _Write(
                index=index,
                site=op.site or op.args.get("site") or "",
                is_new=view.storage not in written or (last is not None and last.index == index and last.is_new),
                has_batch=has_batch,
                has_parameters=has_parameters,
                is_single=all(length == 1 for length in view.shape),
            )

    def _report(self, write: _Write, objection: Objection) -> None:
        site = write.site or self._site
        if not (write.has_batch and write.is_single):
            self.findings.append(Finding(objection, site))
        elif self._allows_totals:
            self.total_site = site
        else:
            self.findings.append(Finding(Objection.TOTAL if objection is Objection.WRITES else objection, site))

    def _state_versions(self) -> list[tuple[int, int]]:
        state = (
            each for layer in self._layers for kind in (layer._parameters, layer._buffers) for each in kind.values()
        )
        return [(id(each), each._version) for each in state if each is not None and not each.is_inference()]


def _is_cache(write: _Write) -> bool:
    """Autocast, for one, keeps its copies of the parameters from the first micro-batch on."""
    return write.is_new and not write.has_batch and not (write.has_parameters and write.index)


def _storages(tensors: Iterable[torch.Tensor | None]) -> set[int]:
    return {each.untyped_storage()._cdata for each in tensors if each is not None and each.layout is torch.strided}
