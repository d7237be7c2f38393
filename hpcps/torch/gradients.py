"""Joins autograd to the group: hooks gather a worker's gradients, and after backward ``p.grad`` is the group's mean.

    backward   each parameter's hook: gradient times (my samples / group's samples) into the reducer's buffer;
               buckets that are complete leave at once
    its end    the other buckets, and the summary

`StepState` decides, a `Reducer` sums; this module keeps ``p.grad`` as plain PyTorch would have it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Protocol

import torch

from hpcps.embedding.client import Ids
from hpcps.embedding.gradients import RowGradients
from hpcps.embedding.staging import RowGradient
from hpcps.errors import DataError
from hpcps.torch.autograd import add_weighted_, at_end_of_backward, uncompiled
from hpcps.torch.inflight_gradient import InflightGradient
from hpcps.torch.precision import Precision
from hpcps.torch.reducer import Reducer
from hpcps.torch.sharded_gradient import ShardedGradient
from hpcps.torch.sparse_gradients import SparseGradients
from hpcps.worker.buckets import Readiness
from hpcps.worker.client import Array
from hpcps.worker.step_state import BatchShare, Phase, StepState
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["GroupGradients", "Trainer"]


class Trainer(Protocol):
    """Who steps with the gradients."""

    def find_parameters(self) -> None:
        """Call `GroupGradients.add_parameters` for those that the script has begun to train."""

    def name_of(self, param: torch.Tensor) -> str:
        """For errors."""

    def begin_sum(self) -> list[float]:
        """This member is about to wait for its group. Returns numbers for the others, as many on all members."""


class GroupGradients:
    """Gradients of one worker and its group.

    Args:
        reducer: sums them.
        loop: of this worker.
        trainer: steps with them.
        precision: that the script computes in, and what it scales its loss by.
        owned: each member keeps only the part that it pushes.
        adds: losses are sums over samples, not means: so is the gradient.

    Attributes:
        state: of the step; others read it, and tell it of the script's settings and of optimizer steps.
        present: by parameter, whether any member had a gradient in the last sum.
        waited_s: what this worker waited for that sum.
    """

    def __init__(
        self, reducer: Reducer, loop: TrainingLoop, *, trainer: Trainer, precision: Precision, owned: bool, adds: bool
    ) -> None:
        self.reducer = reducer
        self.state = StepState(loop.rank, adds=adds)
        self.rows = RowGradients()
        self.sparse = SparseGradients(loop.client)
        self.present: Sequence[bool] = ()
        self.waited_s = 0.0
        self._loop = loop
        self._trainer = trainer
        self._precision = precision
        self._owned = owned
        self._readiness = Readiness()
        self._lock = threading.RLock()  # autograd has a thread for each device
        self._by_job = False
        """The backward under way came by ``job.backward``."""
        self._syncs = True
        """It ends with a sum."""
        self._shown = _Shown()
        self._hooks: list[Any] = []
        self._watched: dict[int, Any] = {}
        self._hook_new()
        self.start_step()

    @property
    def is_between_steps(self) -> bool:
        """True if there is no gradient that a step is still to come for."""
        return self.state.is_between_steps and not self._shown.is_restored

    def use(self, reducer: Reducer) -> None:
        """Another reducer sums the same parameters from the next step on; this one's is over."""
        self.reducer.wait_free()
        self.reducer.close()
        self.reducer = reducer
        self._readiness.reset(reducer.buckets)

    def add_parameters(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        """Train more of them, each under a compression rule."""
        self.reducer.add(params, codecs)
        self._hook_new()

    def watch(self, frozen: Sequence[torch.nn.Parameter]) -> None:
        """Notice a backward also if only parameters that are frozen now get gradients in it."""
        for param in frozen:
            if id(param) not in self._watched and (param.is_floating_point() or param.is_complex()):
                param.requires_grad_(True)  # torch takes hooks only then, and keeps them
                self._watched[id(param)] = param.register_post_accumulate_grad_hook(self._on_unfrozen)  # type: ignore[no-untyped-call]
                param.requires_grad_(False)

    def detach(self) -> None:
        """Leave the parameters alone: another optimizer may train them."""
        self.reducer.close()
        for hook in (*self._hooks, *self._watched.values()):
            hook.remove()
        for param in self.reducer.params:
            if isinstance(param.grad, InflightGradient):
                param.grad = param.grad.held

    # --- between backwards -----------------------------------------------------------------------------

    def start_step(self, *, kept: bool = False, is_lost: bool = False) -> None:
        """Nothing is accumulated; a gradient that no step took is discarded, unless the script keeps it to add to."""
        is_dropped = self.state.phase is Phase.REDUCED
        if is_dropped:
            self._loop.client.drop_step(self.state.num_summed, adds=kept)
        self.reducer.decisions.end(commits=False)
        self.reducer.wait_idle()
        self.reducer.reset(discarded=is_dropped and not kept)
        self.state.reset(is_lost=is_lost)
        self._readiness.reset(self.reducer.buckets)
        self.rows.reset([], lacking=self.rows.lacking if kept else set())
        self.sparse.reset()
        self._shown = _Shown()

    def give_up(self) -> bool:
        """If the script caught an error in the middle of a backward, such as too little memory, its batch is lost.

        Where parts of its gradient are summed already, the step goes on without the rest.

        Returns:
            True if the group still waits for this member's part of the step.
        """
        if self.state.phase is Phase.BACKWARD:
            num_started = self._readiness.num_started
            self.state.abort_backward(syncs=self._syncs, num_started=num_started)
            if num_started:
                self.reducer.clear(num_started)
            else:
                self.start_step()
        return self.state.phase is Phase.FAILED

    def take_given(self, params: Sequence[torch.nn.Parameter]) -> None:
        """The script made gradients by itself, without a backward: what stands in ``p.grad`` counts."""
        state = self.state
        made_none = state.phase is Phase.APPLIED or not (state.gradient.computed or state.is_lost)
        if made_none and not self._owned and any(param.grad is not None for param in params):
            self._begin()
            self._loop.metrics.end_compute()

    def forget(self, params: Collection[int], tables: Collection[int] = ()) -> None:
        """The script cleared the gradients of some parameters and tables; those of the others stay."""
        self.rows.forget(tables, params)
        for index in params:
            if self.state.is_reduced:
                self._shown.tensors.pop(index, None)
            else:
                self.state.set_present(index, False)
        if not (self.state.is_reduced or any(self.state.gradient.present)):
            self.start_step()

    def release_cleared(self) -> None:
        """Hold no gradient that the script has cleared."""
        params, shown = self.reducer.params, self._shown.tensors
        self._shown.tensors = {index: grad for index, grad in shown.items() if params[index].grad is grad}

    def discard_summed(self) -> None:
        """A gradient that is summed and has made no step can make none any more."""
        if self.state.phase is Phase.REDUCED:
            self.start_step(is_lost=True)

    def copy_shown(self) -> dict[int, torch.Tensor]:
        """By parameter: the group's gradient that no step has taken, where the script left it in ``p.grad``."""
        shown = {} if self._owned or self.is_between_steps else self._shown.tensors
        return {index: grad.clone() for index, grad in shown.items() if self.reducer.params[index].grad is grad}

    def show_again(self, kept: dict[int, torch.Tensor]) -> None:
        """If no member made anything of a batch, what the script had before stands in ``p.grad`` again."""
        if not any(self.state.last.computed):
            for index, grad in kept.items():
                self.show(index, grad)
            self._shown.is_restored = bool(kept)

    def show(self, index: int, gradient: torch.Tensor) -> None:
        """Put the group's gradient, or what stands for it, into ``p.grad``."""
        self.reducer.params[index].grad = self._shown.tensors[index] = gradient

    def finish_backward(self) -> None:
        """Make sure that the group's gradient is there, also where nothing was computed."""
        if self.state.phase is Phase.APPLIED:
            self.reducer.wait_free()
            self.start_step()
        if not self.state.is_reduced:
            self._trainer.find_parameters()
            self.state.join_without_gradient(self._batch().group_samples)
            self._reduce()

    def take_rows(self, tables: Collection[int] | None) -> list[tuple[int, Ids, Array]]:
        """The gradients of the rows of some tables, or of all: the members' add up to the group's mean."""
        last = self.state.last
        return self.rows.take(tables, divisor=last.divisor if last.total_weight > 0 else 0.0)

    # --- backward --------------------------------------------------------------------------------------

    @contextmanager
    def scaled(self) -> Iterator[None]:
        """A backward inside is one of a scaled loss: its gradients are scaled back before autograd adds them up."""
        self._trainer.find_parameters()
        factor = 1 / self._precision.scale
        hooks = [
            param.register_hook(lambda gradient: gradient * factor)  # type: ignore[no-untyped-call]
            for param in self.reducer.params
            if factor != 1 and param.requires_grad
        ]
        self._by_job = True
        try:
            yield
        finally:
            self._by_job = False
            for hook in hooks:
                hook.remove()

    def add_rows(self, table: int, ids: Ids, fetch: Callable[[], Array]) -> None:
        """Rows of an embedding table have a gradient, which may still be on its way."""
        with self._lock:
            self._enter_backward()
            if scale := self.state.gradient.scale:
                self.rows.add(RowGradient(table, ids, fetch, scale / (self._precision.scale if self._by_job else 1.0)))

    def _hook_new(self) -> None:
        first, params = len(self._hooks), self.reducer.params
        self.state.add_parameters(len(params) - first)
        for index, param in enumerate(params[first:], first):
            hook = partial(self._on_gradient, index)
            self._hooks.append(param.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]

    def _batch(self) -> BatchShare:
        metrics, num_members = self._loop.metrics, len(self._loop.client.group.workers)
        if metrics.order is None:
            return BatchShare(samples=1.0, group_samples=float(num_members), num_members=num_members)
        return BatchShare(
            samples=float(metrics.order.count),
            group_samples=float(metrics.order.group_count),
            share_frac=metrics.order.share_frac,
            place=metrics.place,
            num_members=num_members,
        )

    def _begin(self) -> None:
        """First gradient of a batch: buffers must be free, and its weight is known."""
        self._loop.begin_gradient()
        if self.give_up():
            raise DataError(
                f"cannot compute a batch again at rank {self._loop.rank}: an earlier backward failed when parts of"
                " its gradient had been summed; go on with the next batch"
            )
        self._trainer.find_parameters()
        state, batch, params = self.state, self._batch(), self.reducer.params
        # the last gradient stands in p.grad, where the script left it to add to, or took it away
        kept = {index for index, shown in self._shown.tensors.items() if params[index].grad is shown}
        was_applied = state.phase is Phase.APPLIED
        is_discarded = state.gradient.is_discarded and not was_applied and bool(kept)
        closes = (state.adds and batch.num_members > 1) or (state.custom_weight is not None and not was_applied)
        if was_applied:
            self.reducer.wait_free()
            self.start_step()
            if self.rows.is_used:
                self.rows.reset([], lacking={index for index in kept if params[index].grad.any()})  # type: ignore[union-attr]
        elif state.is_reduced:
            self._add_to_summed(bool(kept))
        self._shown.kept, self._shown.closed = kept, kept if closes else set()
        self._syncs = state.syncs
        state.begin_gradient(batch, is_scaled=self._by_job and self._precision.scales, is_discarded=is_discarded)

    def _add_to_summed(self, is_kept: bool) -> None:
        """A gradient begins after one that made no step."""
        if is_kept and not all(self.state.last.computed):
            raise DataError(
                f"cannot add to the gradient at rank {self._loop.rank}: another worker skipped a batch of it; put all"
                " backward calls of a step but the last into optimizer.no_sync(), or skip a batch on all workers,"
                " by job.any(flag)"
            )
        adds = is_kept or not any(param.numel() for param in self.reducer.params)
        earlier = self.take_rows(None) if adds else []
        self.start_step(kept=is_kept)
        self.rows.reset(earlier, lacking=self.rows.lacking)

    def _enter_backward(self) -> None:
        """A gradient comes, perhaps the first one of a backward."""
        if self.state.phase is Phase.BACKWARD:
            return
        if self._precision.is_used and not self._by_job:
            raise DataError(
                f"cannot take a gradient at rank {self._loop.rank}: the script computes in job.autocast(), and some"
                " devices need a scaled loss then; write job.backward(loss) for loss.backward()"
            )
        self._begin()
        self.state.enter_backward()
        at_end_of_backward(self._end_backward)

    @uncompiled
    def _on_gradient(self, index: int, param: torch.nn.Parameter) -> None:
        with self._lock:
            self._enter_backward()
            if param.grad is None:
                return
            if index in self._shown.closed:
                raise DataError(
                    f"cannot add to a gradient at rank {self._loop.rank} that is the sum or the weighted mean of its"
                    " group's; put all backward calls of a step but the last into optimizer.no_sync()"
                )
            if self._readiness.is_late(index):
                raise DataError(
                    f"cannot sum gradients at rank {self._loop.rank}: {self._trainer.name_of(param)} got one more"
                    " than in earlier steps; use torch.utils.checkpoint with use_reentrant=False"
                )
            gradient, given = self.state.gradient, param.grad
            self._take(index, param, gradient.scale)
            if self._syncs and not gradient.is_plain:
                stop = self._readiness.note(index)
                if not gradient.is_scaled and self.reducer.may_overlap:
                    self._start(stop)
            del given  # only now: freeing a large tensor would delay its chunks

    @uncompiled
    def _on_unfrozen(self, _: torch.Tensor) -> None:
        with self._lock:
            self._enter_backward()

    def _take(self, index: int, param: torch.nn.Parameter, scale: float) -> None:
        """Move what stands in ``p.grad`` into the reducer's buffer, weighted."""
        given, gradient = param.grad, self.state.gradient
        assert given is not None
        # where p.grad was shown, all that counts stands in it, and the script may have changed it
        is_first = self._shown.tensors.pop(index, None) is not None or not gradient.present[index]
        self.state.set_present(index)
        if gradient.is_plain and self.reducer.leaves_plain:
            self.show(index, given.to_dense() if given.is_sparse and id(param) not in self.sparse.kept else given)
            return
        if given.is_sparse and scale:
            self.sparse.note(index, param, given)
        view = self.reducer.view(index)
        add_weighted_(view, given, scale, is_first=is_first)
        param.grad = None
        if gradient.is_plain and param.dtype == view.dtype and param.device == view.device:
            self.show(index, view)

    def _start(self, stop: int) -> None:
        begin = self._readiness.num_started
        if stop > begin:
            self._readiness.start(stop)
            self.reducer.start(begin, stop)

    def _end_backward(self) -> None:
        """Wait for the group and show its mean gradient, unless the script only accumulates."""
        self.state.leave_backward(syncs=self._syncs)
        self._loop.metrics.end_compute()
        if self._syncs:
            self._reduce()
        self._loop.metrics.resume()

    # --- group -----------------------------------------------------------------------------------------

    def _reduce(self) -> None:
        """Sum the group's gradients, and who has any."""
        began_s, metrics, client, reducer = time.monotonic(), self._loop.metrics, self._loop.client, self.reducer
        members, state = client.group.workers, self.state
        self._complete()
        self._readiness.end_backward()
        client.sum_after(metrics.place)
        reducer.prepare(self._readiness.arrivals)
        if len(members) > 1 or not state.gradient.is_plain or self._owned:
            self._start(reducer.buckets.count)
        own = self._trainer.begin_sum()
        row, num_shared = [*own, self.sparse.has_any, *reducer.facts()], reducer.num_shared
        sparse_column, place = len(own), members.index(client.rank)
        summary = state.summary(row, place=metrics.place, member=place, num_members=len(members), num_shared=num_shared)
        has_left = reducer.wait([client.allreduce(summary), *self.rows.beside_sums()])
        own_s = metrics.catch_up() if has_left else 0.0
        self.waited_s = max(0.0, time.monotonic() - began_s - own_s)  # the device has a clock of its own
        summed = state.on_summary(summary, num_members=len(members), num_shared=num_shared)
        reducer.note_present(state.gradient.present)
        self.present = reducer.finish(summed, computed=state.gradient.computed)
        reducer.decisions.begin(num_computing=sum(summed.computed), computes=state.gradient.computed)
        if not (state.gradient.is_plain and reducer.leaves_plain):
            self._show_means()
        if summed.rows[:, sparse_column].any():
            for index in self.sparse.restore(reducer.params):
                self._shown.tensors[index] = reducer.params[index].grad  # type: ignore[assignment]

    def _complete(self) -> None:
        """Fill in the parameters that got no gradient from a hook, and discard all if a scaled loss overflowed."""
        gradient, reducer = self.state.gradient, self.reducer
        for index, param in enumerate(reducer.params):
            is_unweighted = reducer.leaves_plain and not gradient.is_plain and index in self._shown.tensors
            if gradient.present[index] and not is_unweighted:
                continue
            if gradient.computed and not self._owned and param.grad is not None:  # left from an earlier backward
                is_sum = self.state.adds and index in self._shown.kept
                self._take(index, param, 1 / len(self._loop.client.group.workers) if is_sum else gradient.scale)
            elif not (reducer.leaves_plain or self._readiness.is_late(index)):
                reducer.view(index).zero_()
        overflowed = gradient.is_scaled and self._precision.learn(
            is_finite=reducer.is_finite() and self.rows.is_finite()
        )
        if self.state.on_overflow(overflowed):
            reducer.clear(self._readiness.num_started)
            self.rows.discard()
            for shown in self._shown.tensors.values():
                shown.zero_()

    def _show_means(self) -> None:
        with torch.no_grad():
            for index, (param, present) in enumerate(zip(self.reducer.params, self.present, strict=True)):
                if not present:
                    param.grad = None
                elif self._owned:
                    self.show(index, ShardedGradient(param, index, self.reducer.decisions.unscale))
                else:
                    self.show(index, self.reducer.shown(index))


class _Shown:
    """What the script has seen of the gradient under way."""

    __slots__ = ("closed", "is_restored", "kept", "tensors")

    def __init__(self) -> None:
        self.tensors: dict[int, torch.Tensor] = {}
        """By parameter: what stood in ``p.grad`` when the script last got hold of it."""
        self.kept: set[int] = set()
        """Parameters whose last gradient, the group's, the script had not cleared when this one began."""
        self.closed: set[int] = set()
        """Those of them to which this one must not add: the old part and the new one would have to count unlike."""
        self.is_restored = False
        """What stands in ``p.grad`` is from before a batch that all members skipped."""
