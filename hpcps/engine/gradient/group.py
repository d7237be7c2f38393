"""Connects autograd to the group: after backward, ``p.grad`` is an ordinary tensor with the group's mean.

    a pass begins    `StepState` gives it a weight, such as local samples / group samples
    backward         autograd accumulates into ``p.grad``; a `Reduction` copies that out and sends complete buckets
    its end          the remaining buckets and the summary are sent, and the mean is copied back

A worker's part of the group's gradient is always one number, its *scale*, times ``p.grad``. Passes of equal weight
therefore accumulate as in plain PyTorch. Of two with different weights, the lighter is multiplied by their ratio.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

import torch

from hpcps.engine.device.precision import Precision
from hpcps.engine.gradient.hooks import GradientHooks, Trainer
from hpcps.engine.gradient.parameter_hooks import ParameterHooks
from hpcps.engine.gradient.sharded import ShardedGradient
from hpcps.engine.gradient.sparse import SparseGradients
from hpcps.engine.gradient.values import Fingerprint, has_gradient, is_finite, scale_
from hpcps.engine.intercept.autograd import (
    accumulated_parameter,
    at_end_of_backward,
    scale_after_hooks,
    uncompiled,
    will_accumulate,
)
from hpcps.engine.loss.weights import LossWeights
from hpcps.engine.reduce.reducer import Reducer
from hpcps.engine.reduce.reduction import Reduction
from hpcps.errors import DataError
from hpcps.worker.context import WorkerContext
from hpcps.worker.step_share import StepShare
from hpcps.worker.step_state import GroupSum, LocalBatch, Phase, StepState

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
        hooks: the hooks of the features that hold further gradients.
        present: per parameter, whether any member had a gradient in the last reduction of computed ones.
        waited_s: how long this worker waited for the last reduction.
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
        self.share = StepShare(worker)
        self.losses = LossWeights(worker, self.state, reducer, self.notice_clearing)
        self.sparse = SparseGradients(worker.client, reducer.params)
        self.present: Sequence[bool] = ()
        self.waited_s = 0.0
        self.is_assigned = False
        self._worker = worker
        self._trainer = trainer
        self._precision = precision
        self._sharded = sharded
        self._may_split = worker.config.sync_mode != "sync" and worker.num_workers > 1
        """There may be several groups. Only then does it matter what weight a zeroed gradient has."""
        self._reduction = Reduction(
            reducer, name_of=lambda index: trainer.name_of(reducer.params[index]), on_sparse=self.sparse.note
        )
        self._scale = 0.0
        """This worker's part of the group's gradient is this times ``p.grad``."""
        self._factor = 1.0
        """Multiplies the gradients of the running backward pass before autograd adds them to ``p.grad``."""
        self._closed: set[int] = set()
        """The ids of the parameters that this pass must not add to: the old and the new part need different weights."""
        self._sums: dict[int, torch.Tensor | None] = {}
        """With ``sums_loss``, the tensors that hold the group's sum and not this worker's term, by parameter index."""
        self._unsharded: list[tuple[torch.Tensor, int]] = []
        """With ``sharded``, what the script has seen in ``p.grad`` under ``no_sync``, and their versions."""
        self._fingerprint = Fingerprint(())
        self._is_local = False
        """The script has control of an unreduced gradient, outside a loop over micro-batches."""
        self._lock = threading.RLock()  # autograd has a thread for each device
        self._by_job = False
        """The running backward pass was started by ``job.backward``."""
        self._syncs = True
        """It ends with a reduction."""
        self._parameter_hooks = ParameterHooks(self._before_adding, self._after_adding)
        self._hook_new()
        self.start_step()

    @property
    def is_between_steps(self) -> bool:
        """True if no gradient is waiting for a step."""
        self.notice_clearing()
        return not self._carries() if self.state.phase is Phase.RESTORED else self.state.is_between_steps

    @property
    def may_reduce(self) -> bool:
        """True between two accumulated batches, where all members can join a reduction."""
        return self._is_local and not self.state.owes_reduction

    @property
    def is_changed(self) -> bool:
        """True if the script has changed an unreduced gradient since its last backward pass, in a group of several."""
        return self._is_local and self._is_shared and self._fingerprint.is_changed()

    def add_parameters(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        """Train more parameters, each with its compression rule."""
        self.reducer.add(params, codecs)
        self._hook_new()

    def hook_frozen(self, frozen: Sequence[torch.nn.Parameter]) -> None:
        """Hook frozen parameters, to detect a backward pass that reaches only parameters that were unfrozen since."""
        self._parameter_hooks.add_before(frozen)

    def detach(self) -> None:
        """Remove all hooks from the parameters, so that another optimizer can train them."""
        self.reducer.close()
        self.losses.close()
        self._parameter_hooks.remove()

    # --- between backwards -----------------------------------------------------------------------------

    def start_step(self, *, kept: bool = False, carries: bool = False, is_lost: bool = False) -> None:
        """Begin a new gradient, and discard an unapplied one unless it is ``kept``; see `GradientHooks.start_step`."""
        self._take_back()
        is_dropped = self.state.phase is Phase.REDUCED
        if is_dropped:
            self._worker.client.drop_step(self.state.num_reduced, adds=kept)
        self.reducer.reset(discarded=is_dropped and not kept)
        kept_weight = self.share.kept_weight(self.state.last.step_weight) if carries else 0.0
        self.share.start(carries=carries)
        self.state.reset(kept_weight=kept_weight, is_lost=is_lost)
        self._reduction.reset()
        for hook in self.hooks:
            hook.start_step(kept=kept, carries=carries)
        self.sparse.reset()
        self._unsharded = []

    def abort_failed_backward(self) -> bool:
        """Drop the batch of a backward pass that raised, e.g. an out-of-memory error that the script caught.

        If some buckets were already sent, the step continues with zeros for the rest.

        Returns:
            True if the group still waits for this member's part of the step.
        """
        if self.state.phase is Phase.BACKWARD:
            self._parameter_hooks.call_before(True)
            self.state.abort_backward(syncs=self._syncs, has_sent=self._reduction.has_sent)
            if not self._reduction.has_sent:
                self.start_step()
        return self.state.phase is Phase.FAILED

    def begin_assigned(self, *, only_fills: bool) -> None:
        """Begin a gradient that consists of the values in ``p.grad``, which the script has set without a backward.

        With ``only_fills``, a tensor that has replaced a reduced gradient holds the group's values too.
        """
        if only_fills:
            self._sums = {index: self.reducer.params[index].grad for index in self._sums}
        self._begin(is_assigned=True)
        self._worker.metrics.end_compute()

    def zero_grad(self, optimizer_index: int, params: Collection[int]) -> None:
        """Run when one of several optimizers has cleared the gradients of the parameters with these indices."""
        for hook in self.hooks:
            hook.zero_grad(optimizer_index, params)
        self.notice_clearing()

    def forget_sums(self, params: Collection[torch.Tensor]) -> None:
        """Take what the script assigns to these cleared gradients as this worker's term of a sum."""
        cleared = set(map(id, params)) if self._sums else ()
        self._sums = {at: each for at, each in self._sums.items() if id(self.reducer.params[at]) not in cleared}

    def notice_clearing(self) -> None:
        """Discard the weight of an unreduced gradient that the script has cleared."""
        if not self._is_local:
            return
        is_kept = [hook.keeps_local() for hook in self.hooks]
        # A sample count that outlasts its gradient cancels in the mean, so it is not worth a wait for the device.
        if not (any(is_kept) or self._is_kept(may_wait=self._may_split or self.state.gradient.is_reweighted)):
            self.start_step()

    def expose_local(self) -> None:
        """Make ``p.grad`` this worker's estimate of the group's gradient, after a batch without a reduction."""
        if self._is_local:
            return
        self._is_local = True
        self._rescale(self.state.local_factor * self.share.divisor)
        params = self.reducer.params
        is_watched = self._worker.num_workers > 1 or self.state.gradient.is_reweighted
        self._fingerprint = Fingerprint(params, params if is_watched else ())
        if self._sharded:
            self._unsharded = [(param.grad, 0) for param in params if param.grad is not None]
        for hook in self.hooks:
            hook.expose_local()

    def check_not_outdated(self) -> None:
        """Refuse a write that was meant for a sharded gradient."""
        if any(gradient._version != version for gradient, version in self._unsharded):
            raise DataError(
                "cannot change a sharded gradient through a reference to p.grad from no_sync; change it before the"
                " last backward pass, or use gradients='replicated'"
            )

    def discard_reduced(self) -> None:
        """Discard a reduced gradient that no step has applied."""
        if self.state.phase is Phase.REDUCED:
            self.start_step(is_lost=True)

    @contextmanager
    def keeping_unapplied(self, *, is_abandoned: bool = False, is_lost: bool = False) -> Iterator[None]:
        """Keep a reduced gradient while the group's step ends without it, for the script to add to or step with."""
        state = self.state
        carries = self._is_unapplied and self._carries()
        is_abandoned = is_abandoned or state.phase is Phase.ABANDONED
        weight = state.last.step_weight
        restores = [hook.save_unapplied() for hook in self.hooks] if carries else []
        yield
        if state.phase is Phase.APPLIED:
            if not carries:
                return
            self.reducer.wait_free()
        self.start_step(is_lost=is_lost)
        if carries:
            for restore in restores:
                restore()
            state.restore(weight, is_abandoned=is_abandoned)

    def abandon_step(self, *, is_lost: bool = False) -> None:
        """End the group's step without an update, and keep its gradient for a script that continues to add to it."""
        with self.keeping_unapplied(is_abandoned=True, is_lost=is_lost):
            pass

    def finish_backward(self) -> None:
        """Make sure that the gradient is reduced, even if this worker computed none."""
        if self.state.phase is not Phase.REDUCED:
            self._continue()
            self._trainer.find_parameters()
            self.state.join_without_gradient(self.losses.local_batch().group_samples)
            self._reduce()

    # --- backward --------------------------------------------------------------------------------------

    @contextmanager
    def scaled(self) -> Iterator[None]:
        """Unscale the gradients of a backward pass in this context before autograd accumulates them."""
        self._by_job = True
        try:
            yield
        finally:
            self._by_job = False

    def add_external(self, add: Callable[[float], None]) -> None:
        """Report a feature's gradient from an autograd hook. ``add`` gets its scale factor, unless that is 0."""
        with self._lock:
            self._enter_backward()
            if (scale := self.state.gradient.scale) and self._worker.batch_frac:
                add(scale * self.share.factor() / (self._precision.scale if self._by_job else 1.0))

    def backward_factors(self) -> tuple[float, float]:
        """Return the factor for the gradients of the running backward pass, and the job's loss scale in it."""
        return self.losses.scale, self._precision.scale if self._by_job else 1.0

    def _hook_new(self) -> None:
        params = self.reducer.params
        self._parameter_hooks.add_before(params)
        if self._worker.num_workers > 1:
            self._parameter_hooks.add_after(params, chunk_bytes=self._worker.config.comm.shard_bytes)

    @property
    def _is_shared(self) -> bool:
        return len(self._worker.client.group.workers) > 1

    @property
    def _is_unapplied(self) -> bool:
        return self.state.phase is Phase.REDUCED or self.state.is_restored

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
        is_same_loop = batch.micro is not None and batch.micro.shares_loop(state.gradient.micro)
        if is_same_loop and state.phase is Phase.LOCAL and self._fingerprint.is_written:
            raise DataError(
                f"cannot add to the gradient at rank {self._worker.rank}: the script has changed p.grad inside the loop"
                " over micro-batches, and workers differ in their number; clear it before that loop, and clip after it"
            )
        was_applied = state.phase is Phase.APPLIED
        is_kept = self._is_unapplied and self._is_kept(may_wait=self._may_split)
        is_discarded = is_kept and state.gradient.is_discarded
        is_repeated = is_same_loop and batch.micro == state.gradient.micro
        closes = is_kept and state.phase is Phase.REDUCED and (is_repeated or state.custom_weight is not None)
        self._closed = set(map(id, filter(has_gradient, self.reducer.params))) if closes else set()
        self._continue()
        if was_applied and not is_assigned:
            for hook in self.hooks:
                hook.add_to_applied()
        is_first = not state.gradient.computed
        self._syncs = state.syncs and (batch.micro is None or batch.micro.is_last)
        self.is_assigned = is_assigned
        if batch.micro is None or not batch.micro.shares_loop(state.gradient.micro):
            self.share.add_batch(is_custom=state.custom_weight is not None, is_assigned=is_assigned)
        is_scaled = self._by_job and self._precision.scales
        self.losses.begin_gradient(is_assigned=is_assigned, is_scaled=is_scaled, is_discarded=is_discarded)
        scale = state.gradient.scale
        if is_first:
            self._scale = scale
            self._divide_sums(batch)
        else:
            self._rescale(max(scale, self._scale))
        self._factor = self.share.factor() * (scale / self._scale if self._scale else 1.0)
        if self._by_job:
            self._factor /= self._precision.scale

    def _continue(self) -> None:
        """Continue an unreduced gradient, or begin one that adds to whatever the script has left in ``p.grad``."""
        self.notice_clearing()
        self._take_back()
        if self.state.phase is Phase.APPLIED:
            self.reducer.wait_free()
            self.start_step()
        elif self._is_unapplied:
            self.start_step(kept=self._is_kept(may_wait=self._may_split), carries=self._carries())

    def _take_back(self) -> None:
        if self._is_local:
            self._is_local = False
            for hook in self.hooks:
                hook.withdraw_local()

    def _is_kept(self, *, may_wait: bool) -> bool:
        """Whether the script has left a gradient in ``p.grad`` to add to."""
        return any(map(has_gradient, self.reducer.params)) and not self._fingerprint.is_zeroed(may_wait=may_wait)

    def _carries(self) -> bool:
        """Whether an unapplied gradient counts toward the next."""
        return self._is_kept(may_wait=self._may_split) or any(hook.has_unapplied() for hook in self.hooks)

    def _rescale(self, scale: float) -> None:
        """Change the scale, but not this worker's part of the gradient."""
        if scale:
            scale_(self.reducer.params, self._scale / scale)
            self._scale = scale

    def _divide_sums(self, batch: LocalBatch) -> None:
        """Leave each member its part of a sum that all of them hold."""
        sums, self._sums = self._sums, {}
        params = self.reducer.params
        if any(has_gradient(params[index]) and params[index].grad is not each for index, each in sums.items()):
            raise DataError(
                f"cannot sum the gradients at rank {self._worker.rank}: the script has replaced a p.grad that is"
                " already the group's sum; change it in place, or call optimizer.zero_grad() before the assignment"
            )
        if sums:
            frac = batch.samples / batch.group_samples if batch.group_samples else 1 / batch.num_members
            scale_([params[index] for index in sums], frac / batch.sum_scale)

    def _enter_backward(self) -> None:
        """Begin a backward pass, unless one is already running."""
        if self.state.phase is Phase.BACKWARD:
            return
        if self._precision.is_used and not self._by_job:
            raise DataError(
                f"cannot take a gradient at rank {self._worker.rank}: the script computes in job.autocast(), where some"
                " devices need a scaled loss; write job.backward(loss) for loss.backward()"
            )
        self._begin()
        self.state.enter_backward()
        self._parameter_hooks.take_arrivals()  # those of a pass that has failed
        self._parameter_hooks.call_before(self._factor != 1 or bool(self._closed))
        at_end_of_backward(self._end_backward)

    @uncompiled
    def _before_adding(self, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Run before autograd adds to ``p.grad``, and also for ``torch.autograd.grad``."""
        if not will_accumulate():
            return None
        with self._lock:
            self._enter_backward()
        if self._closed and id(accumulated_parameter()) in self._closed:
            raise DataError(
                f"cannot add to a gradient at rank {self._worker.rank} that is the weighted mean of its group's; put"
                " all backward calls of a step but the last into optimizer.no_sync(), and clip only after the last"
            )
        return None if gradient is None or self._factor == 1 else scale_after_hooks(gradient, self._factor)

    @uncompiled
    def _after_adding(self, _: torch.Tensor) -> None:
        with self._lock:
            self._take_arrivals(may_send=not self.state.gradient.is_scaled)

    def _take_arrivals(self, *, may_send: bool) -> None:
        if (indices := self._parameter_hooks.take_arrivals()) and self._syncs and self._is_shared:
            self._reduction.on_gradients(indices, self._scale, may_send=may_send)

    def _end_backward(self) -> None:
        """Reduce and expose the group's mean gradient, unless the script only accumulates."""
        self._parameter_hooks.call_before(True)
        self._take_arrivals(may_send=False)
        self.state.leave_backward(syncs=self._syncs)
        if (micro := self.state.gradient.micro) is not None and not micro.is_last:
            self._fingerprint = Fingerprint(self.reducer.params)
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
        computed = state.gradient.computed
        if self._sharded and computed:
            for param in reducer.params:
                if isinstance(param.grad, ShardedGradient):  # of an earlier step
                    param.grad = None
        scale = self._scale if computed and not self._discard_overflow() else 0.0
        present = [computed and param.grad is not None for param in reducer.params]
        batch = self._worker.batch
        batch_id = batch.global_id
        client.agreement.sum_after(batch_id)
        self._worker.flow.begin_sum()
        is_copied = len(members) > 1 or self._sharded
        if is_copied:
            self._reduction.send_rest(scale)
        else:
            reducer.prepare(())
        own = {**self._trainer.begin_reduce(), "batches": self.share.facts(), "left_after": batch.left_after}
        batch.left_after = 0
        facts = {**own, "losses": self.losses.facts(), "has_sparse": self.sparse.has_any, **reducer.facts()}
        member = members.index(client.rank)
        summary = state.summary(
            facts, present[: reducer.num_shared], batch_id=batch_id, member=member, num_members=len(members)
        )
        handles = [client.allreduce(summary)]
        for hook in self.hooks:
            handles += hook.start_reduce()
        was_sent = reducer.wait(handles)
        lag_s = self._worker.metrics.sync_device() if was_sent else 0.0
        self.waited_s = max(0.0, time.monotonic() - began_s - lag_s)  # the device's lag is compute time
        summed = self.share.note_reduction(state.on_summary(summary, members=members, num_shared=reducer.num_shared))
        self.losses.on_summary(summed.facts["losses"])
        any_present = reducer.finish(summed if is_copied or summed.divisor == 1 else replace(summed, divisor=1.0))
        if computed:
            self.present = any_present
            self._set_means(summed, scale)
        for hook in self.hooks:
            hook.after_reduce()

    def _set_means(self, summed: GroupSum, scale: float) -> None:
        """Give ``p.grad`` the group's mean."""
        params = self.reducer.params
        if self._sharded:
            self._unsharded = [(gradient, gradient._version) for gradient, _ in self._unsharded]
            for index in itertools.compress(range(len(params)), self.present):
                params[index].grad = ShardedGradient(params[index], index, self.reducer.decisions.unscale)
        elif self._is_shared:
            self._reduction.copy_back(self.present)
        else:
            scale_(params, scale / summed.divisor)
            self.sparse.densify_others()
        if any(summed.facts["has_sparse"].tolist()):
            self.sparse.restore()
        if self.state.sums_loss and self._worker.num_workers > 1:
            self._sums = {index: param.grad for index, param in enumerate(params) if has_gradient(param)}
        watched = list(filter(has_gradient, params)) if self._may_split else []
        self._fingerprint = Fingerprint(params if watched else (), sorted(watched, key=torch.numel)[:1])

    def _discard_overflow(self) -> bool:
        """Return whether this worker's gradient is discarded, because a scaled loss overflowed."""
        overflowed = self.state.gradient.is_scaled and self._precision.update_scale(
            is_finite=(not self._scale or is_finite(self.reducer.params))
            and all(hook.is_finite() for hook in self.hooks)
        )
        if not self.state.on_overflow(overflowed):
            return False
        for hook in self.hooks:
            hook.discard()
        return True
