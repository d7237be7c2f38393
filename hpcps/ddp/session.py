"""One worker's view of a DDP script. Patches report its models, forward passes and backward passes.

    forward    takes the reduction over from DDP, and moves rows to faster workers (``rows/``)
    backward   hooks on the parameters send the gradients; its end closes the step
    step       the workers agree on what moves next (``balancing/balancer.py``)

The script keeps its loader, loss, optimizer, parameters and checkpoints.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Sequence
from functools import partial

import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.core.events import OptimizerEvent
from hpcps.core.patching import TESTED_VERSIONS, untested_version
from hpcps.ddp.balancing.balancer import DATA_PARALLEL, Balancer, BalancingSwitch
from hpcps.ddp.balancing.timing import AssignmentClient, MicroBatch, Timing
from hpcps.ddp.gradients.models import Model, Models, ModelState, objection
from hpcps.ddp.gradients.reduction import Reduction, is_scaled, needs_torch
from hpcps.ddp.hybrid.local_steps import LocalSteps
from hpcps.ddp.mail import Mail
from hpcps.engine.device.devices import is_capturing
from hpcps.engine.intercept.autograd import at_end_of_backward, uncompiled
from hpcps.engine.intercept.sites import script_site
from hpcps.engine.nested import leading_length
from hpcps.engine.sharded.model import ShardedModel
from hpcps.engine.step.first_gradient import FirstGradient
from hpcps.errors import DataError
from hpcps.runtime.job import Job
from hpcps.worker.interfaces import LoopHooks

__all__ = ["Session"]


class Session(LoopHooks):
    """The DDP script of one worker.

    Attributes:
        job: the worker's job.
        notices: what the user is told.
        mail: carries rows and micro-batches to other workers.
        loader_length: the batches per epoch of the latest training loader; 0 if unknown.
    """

    def __init__(self, job: Job) -> None:
        self.job = job
        self.loader_length = 0
        self._worker = worker = job.loop.worker
        self.notices = worker.notices
        self._say_unused_settings()
        self.mail = Mail(worker)
        self._timing = Timing(worker)
        self._assignments = AssignmentClient(job.loop)
        self._switch = BalancingSwitch(worker)
        self._models = Models(worker)
        self._balancer = Balancer(worker, mail=self.mail, assignments=self._assignments, models=self._models.rows)
        self._offload = self._balancer.offload
        self._local = LocalSteps(job.loop)
        self._first_gradient: FirstGradient | None = None
        self._lock = threading.RLock()  # autograd has a thread for each device
        self._is_closed = False
        self._has_open_batch = False
        """A further forward pass belongs to the current batch."""
        self._uses_join = False
        self._is_captured = False
        """The latest forward pass was captured into a graph, which will be replayed without hpcps."""
        self._in_backward: list[ModelState] = []
        self._place: MicroBatch | None = None
        self._step: object = None
        """The step of the last micro-batch that had a training forward pass."""
        job.loop.hooks.append(self)

    # --- models and loaders ----------------------------------------------------------------------------

    def add_model(self, model: Model) -> None:
        """Begin to watch a model's gradients."""
        self._switch.has_model = True
        if model in self._models.states or self._is_closed:
            return
        if reason := objection(model, self._worker.num_workers):
            self._stop(reason, remedy=DATA_PARALLEL)
            return
        state = self._models.add(model)
        self._timing.add_model(model)
        if isinstance(model, DistributedDataParallel):
            self._local.add_model()
            for index, param in enumerate(state.params.values()):
                param.register_post_accumulate_grad_hook(partial(self._on_gradient, weakref.ref(state), index))

    def note_loader(self, length: int) -> None:
        """Record the length of a loader that has yielded a batch, for the progress line."""
        if torch.is_grad_enabled():
            self.loader_length = length

    # --- whole micro-batches ---------------------------------------------------------------------------

    @property
    def ddp_models(self) -> list[DistributedDataParallel]:
        """The DDP models that the script holds, oldest first."""
        return [each for each in self._models.states if isinstance(each, DistributedDataParallel)]

    @property
    def fixed_partition(self) -> tuple[int, ...]:
        """The proportions that ``hpcps compare`` imposes; empty otherwise."""
        return self._balancer.fixed_partition

    @property
    def has_refused_to_split(self) -> bool:
        """Whether the workers have agreed that no rows move."""
        return self._balancer.has_refused

    def may_reassign(self, model: DistributedDataParallel) -> bool:
        """Return whether a step of whole micro-batches may begin for a model (``micro/``)."""
        is_wanted = self._switch.is_on and self._worker.config.partition.micro_batches and not self._is_closed
        is_possible = model in self._models.states and not (model._join_config.enable or self._models.has_sharded)
        return is_wanted and is_possible and self._place is None

    def set_place(self, place: MicroBatch | None) -> None:
        """Announce the whole micro-batch that the script gets next; None when it is done with it."""
        self._place = place

    # --- passes ----------------------------------------------------------------------------------------

    def begin_forward(self, model: Model, inputs: object) -> None:
        """Run before a model's forward pass. The first one in training is collective over the workers."""
        if isinstance(model, ShardedModel):
            if not model.is_added:  # only now is its sharding complete
                model.is_added = True
                self.add_model(model)
            if not model.is_trained:
                return
        state = self._models.states.get(model)
        if state is None or self._is_idle:
            return
        self._is_captured = is_capturing(model.device)
        if self._is_captured:
            self._leave_to_graph(state)
            return
        if not torch.is_grad_enabled():
            self._local.pauses.on_read()
            return
        if isinstance(model, ShardedModel):
            syncs = model.syncs
            reason = "the model is sharded"
        else:
            self._uses_join = model._join_config.enable
            syncs = model.require_backward_grad_sync
            reason = needs_torch(model, is_first=not state.is_started)
        self._local.pauses.begin_pass(may_be_last=syncs or self._place is not None)
        if self._uses_join:
            reason = "the script uses Join"
            self._stop(reason, remedy="give all ranks the same number of batches, and leave Join out")
        if not state.is_started:
            self._start(model, state, reason)
        state.compare_gradient()
        self._local.begin_forward(model, state)
        size = leading_length(inputs) or 1
        if not self._has_open_batch:
            self._begin_batch(size, inputs)
        self._timing.add_pass(size, inputs)
        if self._place is not None and self._place.shape is None:
            self._place.inputs = inputs
        state.is_running = state.awaits_backward = True
        state.syncs |= syncs
        state.is_exchanged = state.reduction is not None and not reason
        state.bypasses = syncs and state.is_exchanged
        if state.bypasses and isinstance(model, DistributedDataParallel):
            model.require_backward_grad_sync = False
        self._timing.begin_forward(uses_join=self._uses_join)
        if self._switch.is_on and self._place is None and state.rows is not None:
            self._offload.begin_forward(state.rows, inputs)

    def end_forward(self, model: Model, outputs: object = None) -> None:
        """Run after a model's forward pass, also after one that raised."""
        if (state := self._models.states.get(model)) is not None and not self._is_idle:
            if state.bypasses and isinstance(model, DistributedDataParallel):
                model.require_backward_grad_sync = model.require_forward_param_sync = True
            state.is_running = state.bypasses = False
            if state.rows is not None:
                self._offload.end_forward(state.rows, outputs)

    def before_backward(self, losses: Sequence[torch.Tensor], _gradients: object = None) -> list[torch.Tensor]:
        """Run before a backward pass from these losses, and return the further roots that it needs."""
        if self._is_captured or self._is_idle:
            return []
        self._switch.note_backward()
        waiting = self._models.awaiting()
        self._in_backward.clear()
        if not self._worker.metrics.num_steps and self._models.exchange is not None and is_scaled(losses):
            self._models.exchange.note_scaled()
        # With sharded parameters all workers run the same passes, and a later one may reach an earlier call.
        closing = [each.rows for each in waiting if each.syncs and each.rows and not each.rows.is_lasting]
        return self._offload.before_backward(losses, closing)

    def before_grad(self, outputs: Sequence[torch.Tensor], inputs: Sequence[torch.Tensor]) -> None:
        """Run before ``torch.autograd.grad``, whose result for a parameter must be that of the rank's own rows.

        Raises:
            DataError: rows of a module with such a parameter have already moved.
        """
        params = {id(each) for each in inputs if isinstance(each, torch.nn.Parameter)}
        modules = self._offload.modules
        if modules.is_testing or params <= modules.private:
            return
        modules.private |= params
        if any(params & each.params for each in modules.served.values()):
            cause = f"the script asks torch.autograd.grad for the local gradient of a parameter (at {script_site()})"
            if self._offload.trips.reaches_any(outputs):
                raise DataError(
                    f"cannot continue: {cause}, and other workers have computed rows of this batch; ask for it in the"
                    " first step too, or pass --heterogeneous off"
                )
            self._balancer.stop(f"{cause}; ask for it in the first step too")

    def on_backward(self, model: ShardedModel) -> None:
        """Run inside a backward pass that reaches a sharded model, any number of times."""
        state = self._models.states.get(model)
        if state is None or not (state.is_started and model.is_trained) or self._is_idle or self._is_captured:
            return
        with self._lock:
            if state not in self._in_backward:
                state.syncs = model.syncs
                self._enter_backward(state, None)

    def before_close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._switch.close()
        self._local.close()
        self._timing.close()
        self._models.close()

    # --- internals -------------------------------------------------------------------------------------

    @property
    def _is_idle(self) -> bool:
        """Whether the passes that run now are not the script's training."""
        return self._is_closed or self._offload.modules.is_testing

    def _say_unused_settings(self) -> None:
        """Name the given settings that only a native script can follow."""
        config = self._worker.config
        if config.precision:
            self.notices.say("--precision has no effect on a DDP script; use torch.autocast in the script")
        if config.checkpoint.replicas:
            self.notices.say("--replicas has no effect on a DDP script, which keeps its own checkpoints")
        if config.checkpoint.time_limit:
            self.notices.say(
                "--time-limit does not stop a DDP script, which keeps its own checkpoints; it only ends restarts"
            )

    def _stop(self, reason: str, *, remedy: str) -> None:
        if self._switch.is_on:
            self._offload.close()
        self._switch.stop(reason, remedy=remedy)
        self._local.stop(reason)

    def _start(self, model: Model, state: ModelState, reason: str) -> None:
        """Run at a model's first training forward pass. Collective over the workers."""
        state.is_started = True
        self._local.start(model, state, needs_torch=reason)
        if not self._timing.num_batches:
            for text in filter(None, map(untested_version, TESTED_VERSIONS)):
                self.notices.warn(f"{text}; hpcps compare checks that the gradient agrees with plain DDP")
            model_bytes = sum(param.nbytes for param in state.params.values())
            event = OptimizerEvent(on="workers", reason="it is the script's own", model_bytes=model_bytes)
            self._worker.client.report(event)
            self._start_comparison()
        if hook := self._models.start(model, needs_torch=reason):
            self._balancer.stop(
                f"the communication hook {hook} may not treat the ranks' gradients as a sum; use torch's"
            )

    def _start_comparison(self) -> None:
        """Record the gradients under ``hpcps compare``."""
        if not self._worker.config.capacity.purpose.records_gradients:
            return
        if self._models.has_sharded:
            self.notices.warn("hpcps compare measures only the speed of a sharded model, and not its gradients")
            return
        self._first_gradient = FirstGradient(self._worker, self.ddp_models)
        self._first_gradient.before_fetch()
        self._balancer.fixed_partition = self._first_gradient.partition

    def _leave_to_graph(self, state: ModelState) -> None:
        """Run in place of a forward pass's own work while it is captured, when the host may not wait for the device."""
        if not torch.is_grad_enabled():
            return
        reason = "the script captures its step in a CUDA graph"
        if state.reduction is not None:
            raise DataError(
                f"cannot reduce gradients through the hpcps exchange: {reason} (at {script_site()}); pass --set"
                " comm.reduce=torch --sync-mode sync"
            )
        state.awaits_backward = False
        self._stop(reason, remedy="capture only parts of the model, or use torch.compile")

    def _check_partial_gradients(self) -> None:
        """Until its reduction a gradient is that of the rows which this worker has computed, and not of its batch."""
        flags = [state.has_touched_gradient for state in self._models.states.values()]
        if any(flags if self._balancer.agrees_next else (each is True for each in flags)):
            self._balancer.stop(
                "the script changes its gradient before it is reduced; clip, scale or use it only after the last"
                " backward pass of a step"
            )

    def _begin_batch(self, size: int, inputs: object) -> None:
        place = self._place
        self._has_open_batch = True
        self._in_backward.clear()
        if place is None:
            self._timing.begin_batch(size, inputs, size_ratio=self._offload.plan.size_ratio)
        else:  # the step is timed as one batch
            self._timing.begin_micro_batch(
                place.step_samples, place.size, inputs, is_first=self._step is not place.step
            )
            self._step = place.step

    @uncompiled
    def _on_gradient(self, model: weakref.ref[ModelState], index: int, _: torch.Tensor) -> None:
        state = model()
        if state is None or self._is_closed or not (state.awaits_backward or state.is_running):
            return
        with self._lock:
            reduction = state.reduction if state.syncs and state.is_exchanged else None
            if state not in self._in_backward:
                self._enter_backward(state, reduction)
            if reduction is not None:
                reduction.on_gradient(index)

    def _enter_backward(self, state: ModelState, reduction: Reduction | None) -> None:
        if not self._in_backward:
            at_end_of_backward(self._end_compute)
        self._in_backward.append(state)
        if reduction is not None:
            reduction.begin()

    def _end_compute(self) -> None:
        """Run at the end of backward, before DDP waits for its own all-reduce."""
        synced = [state for state in self._in_backward if state.syncs]
        for state in self._in_backward:
            is_partial = self._switch.is_on and self._place is None and not (state.syncs or self._models.has_sharded)
            state.note_gradient(is_partial=is_partial, by_value=self._balancer.may_move)
        for state in synced:  # without a reduction, the script may run another backward pass on the same graph
            state.awaits_backward = state.syncs = False
        self._in_backward = []
        had_batch = self._has_open_batch
        self._has_open_batch = False
        if (place := self._place) is not None:
            place.end_backward(self._worker.metrics.end_micro_batch(place.done_samples), synced=bool(synced))
            if not (place.is_last or synced):
                return
        elif had_batch:
            self._local.note_batch(self._timing.end_batch(*self._offload.trips.take_gained()))
        self._timing.end_compute()
        for state in synced:
            if state.reduction is not None and state.is_exchanged:
                shape = None if place is None else place.shape
                frac = None if place is None or shape is None else place.step_samples / shape.global_batch
                self._local.reduce(state, batch_frac=frac)
            elif not self._uses_join:
                self._timing.wait_for_emulated()
        if synced:
            at_end_of_backward(self._end_step)
        elif place is None:
            self._assignments.count_batch()
            self._local.pauses.end_pass()

    def _end_step(self) -> None:
        step = self._timing.end_step()
        shape = None if self._place is None else self._place.shape
        if shape is not None:
            self._assignments.advance(shape)
        elif not self._uses_join:
            is_balanced = self._switch.is_on and not self._balancer.has_refused
            self._assignments.count_step(step.sizes, loader_length=self.loader_length, is_balanced=is_balanced)
        if self._first_gradient is not None:
            self._first_gradient.save()
            self._balancer.fixed_partition = self._first_gradient.partition
        if self._switch.is_on:
            self._check_partial_gradients()
            self._balancer.end_step(sample_s=step.sample_s, is_balanced=self._place is not None)
        self._local.end_step()
