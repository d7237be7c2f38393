"""Connects autograd to the group: hooks collect the gradients, and after backward ``p.grad`` is the group's mean.

    backward   each parameter's hook writes gradient * (local samples / group samples) to the reducer's buffer;
               complete buckets are sent at once
    its end    the remaining buckets and the summary are sent

`StepState` decides, a `Collector` copies and a `Reducer` sums, so that ``p.grad`` is as plain PyTorch would have it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import torch

from hpcps.errors import DataError
from hpcps.torch.device.precision import Precision
from hpcps.torch.gradient.collector import Collector
from hpcps.torch.gradient.exposed import Exposed, InflightGradient, SavedGradient
from hpcps.torch.gradient.hooks import GradientHooks, Trainer
from hpcps.torch.gradient.local import LocalGradients, is_buffered
from hpcps.torch.gradient.parameter_hooks import ParameterHooks, scaled_gradients
from hpcps.torch.gradient.sparse import SparseGradients
from hpcps.torch.intercept.autograd import at_end_of_backward, scale_after_hooks, uncompiled, will_accumulate
from hpcps.torch.loss.weights import LossWeights
from hpcps.torch.reduce.reducer import Reducer
from hpcps.worker.buckets import Readiness
from hpcps.worker.context import WorkerContext
from hpcps.worker.step_share import StepShare
from hpcps.worker.step_state import Phase, StepState

__all__ = ["GroupGradients", "Trainer"]


class GroupGradients:
    """The gradients of one worker and its group.

    Args:
        reducer: sums them over the group.
        worker: this worker.
        trainer: owns the parameters.
        precision: the compute dtype and loss scale.
        sharded: each member keeps only the part of the gradient that it pushes.
        sums_loss: the loss is a sum over samples, not a mean, and so is the gradient.

    Attributes:
        state: the state of the step. Other objects read it, and report the script's settings and optimizer steps to it.
        losses: finds the weight of each backward pass.
        local: shows the script a gradient that is not reduced yet.
        hooks: the hooks of the features that hold further gradients.
        present: per parameter, whether any member had a gradient in the last reduction.
        waited_s: how long this worker waited for that reduction.
        is_assigned: the last gradient came from `begin_assigned`.
        share: how much the last reduced gradient counts among those of all groups.
    """

    def __init__(
        self,
        reducer: Reducer,
        worker: WorkerContext,
        *,
        trainer: Trainer,
        precision: Precision,
        sharded: bool,
        sums_loss: bool,
    ) -> None:
        self.reducer = reducer
        self.state = StepState(worker.rank, sums_loss=sums_loss)
        self.hooks: list[GradientHooks] = []
        self.sparse = SparseGradients(worker.client)
        self.collector = Collector(reducer, self.state, self.sparse, sharded)
        self.share = StepShare(worker)
        self.local = LocalGradients(self.collector, self.hooks, self.start_step, self.share)
        self.losses = LossWeights(worker, self.state, reducer, self.local.take_changes, is_buffered)
        self.present: Sequence[bool] = ()
        self.waited_s = 0.0
        self.is_assigned = False
        self._worker = worker
        self._trainer = trainer
        self._precision = precision
        self._sharded = sharded
        self._may_split = worker.config.sync_mode != "sync" and worker.num_workers > 1
        """There may be several groups. Only then does it matter what weight a zeroed gradient has."""
        self._readiness = Readiness()
        self._lock = threading.RLock()  # autograd has a thread for each device
        self._by_job = False
        """The running backward pass was started by ``job.backward``."""
        self._syncs = True
        """It ends with a reduction."""
        self._parameter_hooks = ParameterHooks()
        self._hook_new()
        self.start_step()

    @property
    def is_between_steps(self) -> bool:
        """True if no gradient is waiting for a step."""
        self.local.take_changes()
        if self.state.phase is not Phase.RESTORED:
            return self.state.is_between_steps
        self._check_zeroed()
        return not self._carries(bool(self._find_kept()))

    def add_parameters(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        """Train more parameters, each with its compression rule."""
        self.reducer.add(params, codecs)
        self._hook_new()

    def hook_frozen(self, frozen: Sequence[torch.nn.Parameter]) -> None:
        """Hook frozen parameters, to detect a backward pass that reaches only parameters that were unfrozen since."""
        self._parameter_hooks.add_frozen(frozen, self._on_unfrozen)

    def detach(self) -> None:
        """Remove all hooks from the parameters, so that another optimizer can train them."""
        self.local.withdraw()
        self.reducer.close()
        self.losses.close()
        self._parameter_hooks.remove()
        for param in self.reducer.params:
            if isinstance(param.grad, InflightGradient):
                param.grad = param.grad.held

    # --- between backwards -----------------------------------------------------------------------------

    def start_step(self, *, kept: bool = False, carries: bool = False, is_lost: bool = False) -> None:
        """Begin a new gradient, and discard an unapplied one unless it is ``kept``; see `GradientHooks.start_step`."""
        self.local.withdraw()
        is_dropped = self.state.phase is Phase.REDUCED
        if is_dropped:
            self._worker.client.drop_step(self.state.num_reduced, adds=kept)
        self.reducer.reset(discarded=is_dropped and not kept)
        kept_weight = self.share.kept_weight(self.state.last.step_weight) if carries else 0.0
        self.share.start(carries=carries)
        self.state.reset(kept_weight=kept_weight, is_lost=is_lost)
        self._readiness.reset(self.reducer.buckets)
        for hook in self.hooks:
            hook.start_step(kept=kept, carries=carries)
        self.sparse.reset()
        self._exposed = self.collector.exposed = Exposed()

    def abort_failed_backward(self) -> bool:
        """Drop the batch of a backward pass that raised, e.g. an out-of-memory error that the script caught.

        If some buckets were already sent, the step continues with zeros for the rest.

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

    def begin_assigned(self) -> None:
        """Begin a gradient that consists of the values in ``p.grad``, which the script has set without a backward."""
        self._check_zeroed()
        self._begin(is_assigned=True)
        self._worker.metrics.end_compute()

    def zero_grad(self, optimizer_index: int, params: Collection[int]) -> None:
        """Drop the gradients of one of several optimizers, whose parameters have these indices."""
        for hook in self.hooks:
            hook.zero_grad(optimizer_index, params)
        for index in params:
            if self.state.is_reduced or self.state.is_restored:
                self._exposed.tensors.pop(index, None)
            else:
                self.state.set_present(index, False)
        if not (self.state.is_reduced or self.state.is_restored or any(self.state.gradient.present)):
            self.start_step()

    def expose_local(self) -> None:
        """Let the script see the gradient of a batch that has ended without a reduction."""
        # The factor of a later batch must not apply to this one, and a buffer of another dtype needs the proxies.
        if self._may_split or len(self._exposed.tensors) < sum(self.state.gradient.present):
            self.collector.take_plain()
        self._parameter_hooks.add_before(self.reducer.params, self._before_adding)
        self.local.expose()

    def release_cleared(self) -> None:
        """Release the references to gradients that the script has cleared."""
        self._exposed.tensors = self._exposed.find_uncleared(self.reducer.params)

    def discard_reduced(self) -> None:
        """Discard a reduced gradient that no step has applied."""
        if self.state.phase is Phase.REDUCED:
            self.start_step(is_lost=True)

    def save_unapplied(self) -> SavedGradient:
        """Copy the unapplied ``p.grad`` that the script has not cleared, and take the features' part of it."""
        state = self.state
        is_unapplied = state.is_restored or not state.is_between_steps
        uncleared = self._exposed.find_uncleared(self.reducer.params) if is_unapplied and not self._sharded else {}
        self._check_zeroed()
        is_kept = bool(uncleared) and not self._exposed.is_zeroed
        carries = (state.phase is Phase.REDUCED or state.is_restored) and self._carries(is_kept)
        with torch.inference_mode(False):  # an evaluation loop may end the step, and autograd must add to the copies
            tensors = {index: grad.clone() for index, grad in uncleared.items()}
        return SavedGradient(
            tensors=tensors,
            weight=state.last.step_weight if carries else 0.0,
            features=[hook.save_unapplied() for hook in self.hooks] if carries else (),
            is_zeroed=self._exposed.is_zeroed,
            is_abandoned=state.phase is Phase.ABANDONED,
        )

    def restore(self, saved: SavedGradient, *, is_lost: bool = False) -> None:
        """End the group's step and restore a saved gradient, for the script to add to, step with or clear."""
        if self.state.phase is Phase.APPLIED:
            self.reducer.wait_free()
        self.start_step(is_lost=is_lost)
        if saved.is_empty:
            return
        for index, grad in saved.tensors.items():
            self.collector.expose(index, grad)
        self._exposed.is_zeroed = saved.is_zeroed
        if self._may_split:
            self._exposed.watch()
        saved.restore_features()
        self.state.restore(saved.weight, is_abandoned=saved.is_abandoned)

    def abandon_step(self, *, is_lost: bool = False) -> None:
        """End the group's step without an update, and keep its gradient for a script that continues to add to it."""
        self.restore(replace(self.save_unapplied(), is_abandoned=True), is_lost=is_lost)

    def finish_backward(self) -> None:
        """Make sure that the gradient is reduced, even if this worker computed none."""
        self.local.take_back()
        if self.state.is_restored:
            self._check_zeroed()
            self._add_to_unapplied(self._find_kept())
        elif self.state.phase is Phase.APPLIED:
            self.reducer.wait_free()
            self.start_step()
        if not self.state.is_reduced:
            self._trainer.find_parameters()
            self.collector.aliases.move_cleared(self.reducer.params)
            self.state.join_without_gradient(self.losses.local_batch().group_samples)
            self._reduce()

    # --- backward --------------------------------------------------------------------------------------

    @contextmanager
    def scaled(self) -> Iterator[None]:
        """Unscale the gradients of a backward pass in this context before autograd accumulates them."""
        self._trainer.find_parameters()
        self._by_job = True
        try:
            with scaled_gradients(self.reducer.params, 1 / self._precision.scale):
                yield
        finally:
            self._by_job = False

    def add_external(self, add: Callable[[float], None]) -> None:
        """Report a feature's gradient from an autograd hook. ``add`` gets its scale factor, unless that is 0."""
        with self._lock:
            self._before_adding(None)
            self._enter_backward()
            if (scale := self.state.gradient.scale) and self._worker.batch_frac:
                add(scale * self.share.factor() / (self._precision.scale if self._by_job else 1.0))

    def backward_factors(self) -> tuple[float, float]:
        """Return the factor for the gradients of the running backward pass, and the job's loss scale in it."""
        return self.losses.scale, self._precision.scale if self._by_job else 1.0

    def _hook_new(self) -> None:
        params = self.reducer.params
        self.state.add_parameters(len(params) - len(self.state.gradient.present))
        self._parameter_hooks.add_after(params, self._on_gradient)
        if self._may_split:
            self._parameter_hooks.add_before(params, self._before_adding)

    def _begin(self, *, is_assigned: bool = False) -> None:
        """Prepare for the first gradient of a batch: free the buffers and fix its weight."""
        if self._worker.batch.has_untracked and self._worker.batch.micro is None:
            raise DataError(
                f"cannot weight a gradient at rank {self._worker.rank}: it is computed outside the loop over its"
                " micro-batches; write for x, y in step: ... loss.backward(), without list(step) or a prefetcher"
            )
        if self._worker.batch.is_stale:
            self._worker.metrics.begin_epoch()
            self._worker.batch.clear()
        if self.abort_failed_backward():
            raise DataError(
                f"cannot compute a batch again at rank {self._worker.rank}: an earlier backward failed after part of"
                " its gradient was reduced; continue with the next batch"
            )
        self._trainer.find_parameters()
        state = self.state
        batch = self.losses.local_batch()
        kept = self._find_kept()
        was_applied = state.phase is Phase.APPLIED
        is_discarded = state.gradient.is_discarded and not was_applied and bool(kept)
        closes = state.sums_loss and (batch.num_members > 1 or batch.sum_scale != 1)
        closes |= state.custom_weight is not None and not (was_applied or state.is_restored)
        closes |= batch.micro is not None and batch.micro == state.gradient.micro
        if was_applied:
            self.reducer.wait_free()
            self.start_step()
            for hook in self.hooks:
                hook.add_to_applied(kept)
        elif state.is_reduced or state.is_restored:
            self._add_to_unapplied(kept)
        self.collector.aliases.move_cleared(self.reducer.params)
        self._exposed.kept = kept
        self._exposed.closed = kept if closes else set()
        self._syncs = state.syncs and (batch.micro is None or batch.micro.is_last)
        self.is_assigned = is_assigned
        if state.custom_weight is None and not state.sums_loss:
            self._worker.metrics.loader_use.check_samples_known()
        if batch.micro is None or not batch.micro.shares_loop(state.gradient.micro):
            self.share.add_batch(is_custom=state.custom_weight is not None, is_assigned=is_assigned)
        self.losses.begin_gradient(is_scaled=self._by_job and self._precision.scales, is_discarded=is_discarded)

    def _add_to_unapplied(self, kept: Collection[int]) -> None:
        """Begin a gradient after a reduced or restored one that no step has applied."""
        self.start_step(kept=bool(kept), carries=self._carries(bool(kept)))

    def _find_kept(self) -> set[int]:
        """Return the parameters whose gradient the script has left in ``p.grad`` to add to."""
        return set() if self._exposed.is_zeroed else set(self._exposed.find_uncleared(self.reducer.params))

    @uncompiled
    def _before_adding(self, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Run before autograd adds to ``p.grad``. The fillers of a group without samples must not change a kept one."""
        self._check_zeroed()
        if self.local.is_exposed and will_accumulate():
            with self._lock:
                self.local.take_back()
        if gradient is None or not self._may_split:
            return None
        if self._worker.batch_frac or self._worker.batch.is_stale:
            factor = self._batch_factor()
            return scale_after_hooks(gradient, factor) if factor != 1 and will_accumulate() else None
        may_keep = self.state.phase is Phase.REDUCED or self.state.is_restored or self.state.gradient.kept_weight
        return gradient.clone().zero_() if may_keep else None  # the clone stays in the graph of ``create_graph``

    def _batch_factor(self) -> float:
        """Return `StepShare.factor` of the running backward pass, also before `_begin` has seen its first gradient."""
        with self._lock:
            is_unapplied = self.state.phase is Phase.REDUCED or self.state.is_restored
            carries = is_unapplied and self._carries(bool(self._find_kept()))
            return self.share.factor(carries=carries) if self.state.custom_weight is None else 1.0

    def _check_zeroed(self) -> None:
        """Look whether the script has zeroed an unapplied gradient."""
        if self.state.phase is Phase.REDUCED or self.state.is_restored:
            with self._lock:
                self._exposed.check_zeroed(self.reducer.params)

    def _carries(self, is_kept: bool) -> bool:
        """Whether an unapplied gradient counts toward the next, given whether its part in ``p.grad`` is kept."""
        return is_kept or any(hook.has_unapplied() for hook in self.hooks)

    def _enter_backward(self) -> None:
        """Begin a backward pass, unless one is already running."""
        if self.state.phase is Phase.BACKWARD:
            return
        if self._precision.is_used and not self._by_job:
            raise DataError(
                f"cannot take a gradient at rank {self._worker.rank}: the script computes in job.autocast(), where some"
                " devices need a scaled loss; write job.backward(loss) for loss.backward()"
            )
        self.local.take_back()
        self._begin()
        self.state.enter_backward()
        at_end_of_backward(self._end_backward)

    @uncompiled
    def _on_gradient(self, index: int, param: torch.nn.Parameter) -> None:
        with self._lock:
            self._enter_backward()
            if param.grad is None:
                return
            if index in self._exposed.closed:
                raise DataError(
                    f"cannot add to a gradient at rank {self._worker.rank} that is the sum or the weighted mean of its"
                    " group's; put all backward calls of a step but the last into optimizer.no_sync(), and clip only"
                    " after the last"
                )
            if self._readiness.is_late(index):
                raise DataError(
                    f"cannot reduce gradients at rank {self._worker.rank}: {self._trainer.name_of(param)} got one more"
                    " gradient than in earlier steps; use torch.utils.checkpoint with use_reentrant=False"
                )
            gradient = self.state.gradient
            given = param.grad
            self.collector.take(index, param, gradient.scale)
            if self._syncs and not gradient.is_plain:
                stop = self._readiness.note(index)
                if not gradient.is_scaled and self.reducer.may_overlap:
                    self._start(stop)
            del given  # only now: freeing a large tensor would delay its chunks

    @uncompiled
    def _on_unfrozen(self, _: torch.Tensor) -> None:
        with self._lock:
            self._enter_backward()

    def _start(self, stop: int) -> None:
        begin = self._readiness.num_started
        if stop > begin:
            self._readiness.start(stop)
            self.reducer.start(begin, stop)

    def _end_backward(self) -> None:
        """Reduce and expose the group's mean gradient, unless the script only accumulates."""
        self.state.leave_backward(syncs=self._syncs)
        if (micro := self.state.gradient.micro) is not None and not micro.is_last:
            return  # the local batch is timed as a whole
        self._worker.metrics.end_compute()
        if self._syncs:
            self._reduce()
        else:
            self.expose_local()
        self._worker.metrics.resume()

    # --- group -----------------------------------------------------------------------------------------

    def _reduce(self) -> None:
        """All-reduce the gradients and the summary over the group."""
        began_s = time.monotonic()
        client = self._worker.client
        reducer = self.reducer
        members = client.group.workers
        state = self.state
        for hook in self.hooks:
            hook.before_reduce()
        self._complete()
        self._readiness.end_backward()
        batch = self._worker.batch
        batch_id = batch.global_id
        client.sum_after(batch_id)
        self._worker.flow.begin_sum()
        reducer.prepare(self._readiness.arrivals)
        if len(members) > 1 or not state.gradient.is_plain or self._sharded:
            self._start(reducer.buckets.count)
        own = {**self._trainer.begin_reduce(), "batches": self.share.facts(), "left_after": batch.left_after}
        batch.left_after = 0
        facts = {**own, "losses": self.losses.facts(), "has_sparse": self.sparse.has_any, **reducer.facts()}
        sizes = {"num_members": len(members), "num_shared": reducer.num_shared}
        summary = state.summary(facts, batch_id=batch_id, member=members.index(client.rank), **sizes)
        was_sent = reducer.wait([client.allreduce(summary)])
        lag_s = self._worker.metrics.sync_device() if was_sent else 0.0
        self.waited_s = max(0.0, time.monotonic() - began_s - lag_s)  # the device's lag is compute time
        summed = self.share.note_reduction(state.on_summary(summary, members=members, **sizes))
        self.losses.on_summary(summed.facts["losses"])
        reducer.note_present(state.gradient.present)
        self.present = reducer.finish(summed)
        if not (state.gradient.is_plain and reducer.keeps_autograd_gradient):
            self.collector.expose_means(self.present)
        if summed.facts["has_sparse"].any():
            self.collector.restore_sparse()
        if self._may_split:
            self._exposed.watch()
        for hook in self.hooks:
            hook.after_reduce()

    def _complete(self) -> None:
        """Fill in the parameters that got no gradient from a hook, and discard all if a scaled loss overflowed."""
        gradient = self.state.gradient
        reducer = self.reducer
        self.collector.fill_missing(num_members=len(self._worker.client.group.workers), is_sent=self._readiness.is_late)
        overflowed = gradient.is_scaled and self._precision.update_scale(
            is_finite=reducer.is_finite() and all(hook.is_finite() for hook in self.hooks)
        )
        if self.state.on_overflow(overflowed):
            reducer.clear(self._readiness.num_started)
            for hook in self.hooks:
                hook.discard()
            for exposed in self._exposed.tensors.values():
                exposed.zero_()
