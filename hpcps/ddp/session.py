"""One worker's view of a DDP script. Patches report its loaders, models, forward passes and losses.

    forward    finds the batch, and takes the reduction over from DDP
    loss       the workers agree on weights and on the next partition (``balancer.py``)
    backward   hooks on the parameters send the gradients; its end closes the step

``phases.py`` has the phases that these events lead through. The script keeps its optimizer, parameters and checkpoints.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Sequence
from functools import partial
from typing import Any, TypeVar

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torch.utils.hooks import RemovableHandle

from hpcps.core.events import OptimizerEvent
from hpcps.ddp.balancing.assignment_client import AssignmentClient
from hpcps.ddp.balancing.balancer import Balancer
from hpcps.ddp.balancing.switch import DATA_PARALLEL, BalancingSwitch
from hpcps.ddp.balancing.timing import Timing
from hpcps.ddp.balancing.unbalanced_steps import UnbalancedSteps, report_unbalanced
from hpcps.ddp.checks.state_checks import StateChecks
from hpcps.ddp.data.kept_batches import Reuse
from hpcps.ddp.data.loaders import Loaders, Match, Status, is_replay
from hpcps.ddp.data.shadows import balanced_copy
from hpcps.ddp.data.streams import Streams
from hpcps.ddp.gradients.models import Model, Models, ModelState, objection
from hpcps.ddp.gradients.reduction import Reduction, needs_torch
from hpcps.ddp.hybrid.local_steps import LocalSteps
from hpcps.ddp.loss.gathers import gather_parts, uneven_lengths
from hpcps.ddp.loss.inspection import BatchNorm, first_tensor, is_scaled, leading_length
from hpcps.ddp.loss.weighting import LossWeighting
from hpcps.ddp.micro.running import MicroBatch
from hpcps.ddp.notices import Notices
from hpcps.ddp.phases import Event, Phase
from hpcps.errors import DataError
from hpcps.runtime.job import Job
from hpcps.torch.device.devices import is_capturing
from hpcps.torch.intercept.autograd import at_end_of_backward, uncompiled
from hpcps.torch.intercept.sites import script_site
from hpcps.torch.sharded.model import ShardedModel
from hpcps.torch.trace.compiled_calls import keeping_stopped_traces, release_stopped_traces
from hpcps.torch.trace.op_trace import untraced
from hpcps.worker.interfaces import LoopHooks

__all__ = ["Session"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])


class Session(LoopHooks):
    """The DDP script of one worker.

    Attributes:
        job: the worker's job.
        notices: what the user is told.
        has_reassigned: the workers have run different numbers of micro-batches.
        checks: the checks of the script's state.
    """

    def __init__(self, job: Job) -> None:
        self.job = job
        self.has_reassigned = False
        self._worker = worker = job.loop.worker
        self.notices = Notices(worker)
        self.notices.say_unused_settings()
        self.loaders = Loaders(worker.worker_index, min_batch_size=worker.config.partition.min_batch_size)
        self._timing = Timing(worker)
        self._unbalanced = UnbalancedSteps(self.notices)
        self._assignments = AssignmentClient(job.loop)
        self._weighting = LossWeighting(worker, notices=self.notices, discount=worker.metrics.discount)
        self.loaders.on_uneven = self._weighting.expect
        self._balancer = Balancer(
            worker, self.loaders, assignments=self._assignments, notices=self.notices, weighting=self._weighting
        )
        self.streams = Streams(worker, self.loaders, agree=self._balancer.agree_on_draw)
        self._switch = BalancingSwitch(worker, self.notices, is_uneven=lambda: self._balancer.is_uneven)
        self._models = Models(worker, self.notices)
        self._local = LocalSteps(job.loop, self.notices, before_regroup=self._balancer.before_regroup)
        self.checks = StateChecks(worker, self.notices, balancer=self._balancer, switch=self._switch)
        self._lock = threading.RLock()  # autograd has a thread for each device
        self._batch = Match(None, 0, False)
        self._phase = Phase.BETWEEN_BATCHES
        self._draws_at_begin = 0
        self._uses_join = False
        self._is_captured = False
        """The latest forward pass was captured into a graph, which will be replayed without hpcps."""
        self._in_backward: list[ModelState] = []
        self._weights: list[RemovableHandle] = []
        self._place: MicroBatch | None = None
        self._step: object = None
        """The step of the last micro-batch that had a training forward pass."""
        job.loop.hooks.append(self)

    # --- loaders and models ----------------------------------------------------------------------------

    def balance(self, loader: _Loader) -> _Loader:
        """Return a copy of a loader that is balanced once it feeds training, or the loader itself if none can be."""
        return loader if self._is_closed else balanced_copy(loader, self.loaders, num_workers=self._worker.num_workers)

    def add_model(self, model: Model) -> None:
        """Begin to watch a model's gradients."""
        self._switch.has_model = True
        if model in self._models.states or self._is_closed:
            return
        if reason := objection(model, self._worker.num_workers):
            self._switch.stop(reason, remedy=DATA_PARALLEL)
            self._local.stop(reason)
            return
        state = ModelState(model)
        self._models.states[model] = state
        self._timing.add_model(model)
        if isinstance(model, DistributedDataParallel):
            self._local.add_model()
            for index, param in enumerate(state.params.values()):
                param.register_post_accumulate_grad_hook(partial(self._on_gradient, weakref.ref(state), index))
        if any(isinstance(layer, BatchNorm) for layer in model.module.modules()):
            self.loaders.min_batch_size = max(2, self.loaders.min_batch_size)

    # --- a batch ---------------------------------------------------------------------------------------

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
        """Whether the workers have agreed not to split the loader of the latest batch."""
        return self._batch.source is not None and self._batch.source.loader.status is Status.UNBALANCED

    @property
    def loader_length(self) -> int:
        """The batches per epoch of the loader of the latest batch; 0 if unknown."""
        return 0 if self._batch.source is None else self._batch.source.loader.num_batches

    def may_reassign(self, model: DistributedDataParallel) -> bool:
        """Return whether a step of whole micro-batches may begin for a model (``micro/``)."""
        is_wanted = self._switch.is_on and self._worker.config.partition.micro_batches and not self._is_closed
        is_possible = model in self._models.states and not (model._join_config.enable or self._models.has_sharded)
        return is_wanted and is_possible and self._place is None

    def set_place(self, place: MicroBatch | None) -> None:
        """Announce the whole micro-batch that the script gets next; None when it is done with it."""
        self._place = place
        if place is not None and place.shape is not None:
            self.loaders.forget_passes()

    def begin_forward(self, model: Model, inputs: object) -> None:
        """Run before a model's forward pass. The first one in training is collective over the workers."""
        state = self._models.states.get(model)
        if state is None or self._is_closed:
            return
        self._is_captured = is_capturing(model.device)
        if self._is_captured:
            self._leave_to_graph(state)
            return
        if not torch.is_grad_enabled():
            self.loaders.skips.note_forward()
            self._local.on_read()
            if not self._phase.has_open_batch:
                self._weighting.late.pause()
            return
        if isinstance(model, ShardedModel):
            syncs = model.syncs
            reason = "the model is sharded"
        else:
            self._uses_join = model._join_config.enable
            syncs = model.require_backward_grad_sync
            reason = needs_torch(model, is_first=not state.is_started)
        self._weighting.late.pause()  # a merge has numbers that differ between groups
        self._local.before_training(may_be_last=syncs or self._place is not None)
        if self._uses_join:
            reason = "the script uses Join"
            self._switch.stop(reason, remedy="give all ranks the same number of batches, and leave Join out")
            self._local.stop(reason)
        if not state.is_started:
            with untraced():
                self._start(model, state, reason)
        self._local.begin_forward(model, state)
        self.checks.begin_forward(state)
        continues = self._phase.has_open_batch and self._is_same_batch()
        if not continues:
            self._begin_batch(inputs)
        elif self._place is None and self._batch.reuse is Reuse.NONE and is_replay(self._batch, first_tensor(inputs)):
            self._batch = self._batch._replace(reuse=Reuse.REPLAY)
        state.is_running = state.awaits_backward = True
        state.syncs |= syncs
        state.is_exchanged = state.reduction is not None and not reason
        state.bypasses = syncs and state.is_exchanged
        if state.bypasses and isinstance(model, DistributedDataParallel):
            model.require_backward_grad_sync = False
        is_weighted = self._place is None and self._switch.is_on and self._balancer.wants(self._batch)
        is_weighted &= not self._is_quiet
        batch = self._batch._replace(is_new=False) if continues else self._batch
        with keeping_stopped_traces():
            self._weighting.begin_forward(inputs, batch if is_weighted else None)
        self._timing.begin_forward(uses_join=self._uses_join)

    def end_forward(self, model: Model, outputs: object = None) -> None:
        """Run after a model's forward pass, also after one that raised."""
        if (state := self._models.states.get(model)) is not None:
            if state.bypasses and isinstance(model, DistributedDataParallel):
                model.require_backward_grad_sync = model.require_forward_param_sync = True
            state.is_running = state.bypasses = False
            self.checks.end_forward()
            self._weighting.end_forward(outputs)

    def weigh(self, losses: Sequence[torch.Tensor], gradients: Sequence[torch.Tensor | None] = ()) -> None:
        """Run before a backward pass from these losses. Collective over the workers if it follows a forward pass."""
        release_stopped_traces()
        self.checks.partial_gradients.begin_backward()
        if self._is_captured:
            return
        waiting = self._models.awaiting(losses)
        self._switch.note_backward()
        if not waiting or self._is_closed or (self._phase.is_weighted and any(loss.numel() != 1 for loss in losses)):
            return  # a gradient that continues from a weighted loss has its weight
        self._in_backward.clear()
        self._phase = self._phase.after(Event.LOSS_IS_READ)
        if not self._worker.metrics.num_steps and self._models.exchange is not None:
            with untraced():
                if is_scaled(losses):
                    self._models.exchange.note_scaled()
        self.checks.begin_backward(self._batch, syncs=any(state.syncs for state in waiting))
        if self._place is not None:
            return
        if self._switch.is_on and self._is_quiet:
            self._balancer.pass_quietly(self._batch)
        elif self._switch.is_on and self._balancer.wants(self._batch):
            loss = self._weighting.read(losses, gradients, self._batch)
            self._weights += self._balancer.weigh(loss, self._batch, syncs=any(state.syncs for state in waiting))
            self._batch = self._batch._replace(is_new=False)
        else:
            self.loaders.take_active()

    def after_backward(self) -> None:
        """Run when a backward pass has returned to the script."""
        self._weighting.late.after_backward()

    def on_backward(self, model: ShardedModel) -> None:
        """Run inside a backward pass that reaches a sharded model, any number of times."""
        state = self._models.states.get(model)
        if state is None or not state.is_started or self._is_closed or self._is_captured:
            return
        with self._lock:
            if state not in self._in_backward:
                state.syncs = model.syncs
                self._enter_backward(state, None)

    def gather(self, tensor: torch.Tensor, *, name: str) -> list[torch.Tensor] | None:
        """Run before an ``all_gather`` over all workers. Returns their tensors if the lengths differ, else None."""
        if not tensor.dim() or self._is_closed or self._place is not None:
            return None
        if self._switch.is_on:
            self._weighting.check.before_gather()
        lengths = uneven_lengths(self._worker, tensor, name=name) if self._is_uneven else None
        if lengths is None:
            return None
        parts = gather_parts(tensor, lengths)
        self._weighting.after_uneven_gather(parts, name=name, has_new_batch=not self._is_same_batch())
        return parts

    def before_close(self) -> None:
        if self._is_closed:
            return
        self._phase = self._phase.after(Event.JOB_CLOSES)
        self._switch.close()
        if self.loaders.has_stopped_at_uneven:  # a limit on the number of steps may explain it too
            site = self._batch.source.loader.site if self._batch.source is not None else "its loader"
            self.notices.warn(
                f"the script has left its loop at the first batch that hpcps has resized (at {site}); if it tests"
                " the batch size, as with `if len(x) != batch_size: break`, training is incomplete: use drop_last=True,"
                " or pass --heterogeneous off"
            )
        self.notices.close()
        self._unbalanced.close(is_balanced=self._balancer.weighs or self.has_reassigned)
        self._local.close()
        self._timing.close()
        self._weighting.close()
        self._balancer.close()
        self.checks.close()
        self._models.close()
        self.loaders.skips.close()

    # --- internals -------------------------------------------------------------------------------------

    @property
    def _is_closed(self) -> bool:
        return self._phase is Phase.CLOSED

    @property
    def _is_uneven(self) -> bool:
        return self._balancer.is_uneven or self.has_reassigned

    @property
    def _is_quiet(self) -> bool:
        """Whether the current batch needs neither an agreement nor a weight."""
        return self._balancer.quiet.num_left > 0 and self._batch.size_ratio == 1

    def _start(self, model: Model, state: ModelState, reason: str) -> None:
        """Run at a model's first training forward pass. Collective over the workers."""
        state.is_started = True
        self._local.start(model, state, needs_torch=reason)
        self._weighting.note_new_model()
        self._balancer.may_reassign = self._worker.config.partition.micro_batches and not self._models.has_sharded
        if not self._timing.num_batches:
            self.notices.check_frameworks()
            model_bytes = sum(param.nbytes for param in state.params.values())
            event = OptimizerEvent(on="workers", reason="it is the script's own", model_bytes=model_bytes)
            self._worker.client.report(event)
            self.checks.start_comparison(self.ddp_models, has_sharded=self._models.has_sharded)
        if self._switch.is_on:
            self.streams.follow_latest(
                group=getattr(model, "process_group", torch.distributed.group.WORLD), device=model.device
            )
        self._models.choose_reduction(model, needs_torch=reason)
        self.checks.start(model, state)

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
        self._weighting.close()
        self._switch.stop(reason, remedy="use torch.compile, which makes a graph for each batch size")
        self._local.stop(reason)

    def _is_same_batch(self) -> bool:
        """Whether the open batch is still current: a script may drop a batch after its forward pass."""
        return self.loaders.num_draws == self._draws_at_begin

    def _begin_batch(self, inputs: object) -> None:
        place = self._place
        if place is None:
            self._batch = self.loaders.match(leading_length(inputs), first_tensor(inputs))
            self._unbalanced.note_batch(self._batch)
        else:  # the step is timed as one batch
            source = self.loaders.match(leading_length(inputs)).source if place.shape is None else None
            self._batch = Match(source, place.step_samples, self._step is not place.step)
            self._step = place.step
        self._phase = self._phase.after(Event.BATCH_BEGINS)
        self._local.note_batch(self._batch.size_ratio)
        if self._batch.is_uneven or (place is not None and place.shape is not None):
            self.notices.note_uneven()
        self._draws_at_begin = self.loaders.num_draws
        self._in_backward.clear()
        self._timing.begin_batch(self._batch, inputs, micro_batch=place.size if place is not None else 0)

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
        if self._balancer.is_uneven and not self._phase.is_weighted and self._place is None:
            raise DataError(
                "cannot use this gradient: batch sizes differ, and the loss has no weight because hpcps has not"
                " seen it; call loss.backward(), or pass --heterogeneous off"
            )
        if not self._in_backward:
            at_end_of_backward(self._end_compute)
        self._in_backward.append(state)
        if reduction is not None:
            reduction.begin()

    def _end_compute(self) -> None:
        """Run at the end of backward, before DDP waits for its own all-reduce."""
        synced = [state for state in self._in_backward if state.syncs]
        if self._switch.is_on and (self._place is None or self.has_reassigned) and not synced:
            replicated = (state for state in self._in_backward if not self._models.has_sharded)
            params = (param for state in replicated for param in state.params.values())
            is_uneven = self._batch.is_uneven or self._place is not None
            self.checks.partial_gradients.end_backward(params, by_value=self._place is None, is_uneven=is_uneven)
        for hook in self._weights:
            hook.remove()
        for state in synced:  # without a reduction, the script may run another backward pass on the same graph
            state.awaits_backward = state.syncs = False
        self._weights = []
        self._in_backward = []
        self._phase = self._phase.after(Event.BACKWARD_ENDS)
        if (place := self._place) is not None:
            place.end_backward(self._worker.metrics.end_micro_batch(place.done_samples), synced=bool(synced))
            if not (place.is_last or synced):
                return
        self._timing.end_compute()
        self._balancer.start_deferred()
        for state in synced:
            if state.reduction is not None and state.is_exchanged:
                shape = None if place is None else place.shape
                frac = None if place is None or shape is None else place.step_samples / shape.global_batch
                self._local.reduce(state, batch_frac=frac)
            elif not self._uses_join:
                self._timing.wait_for_emulated()
        if synced:
            at_end_of_backward(self._end_step)
        else:
            self._balancer.finish_deferred()
            if place is None:
                self._local.end_micro_batch()

    def _end_step(self) -> None:
        num_samples = self._timing.end_step()
        self._balancer.finish_deferred()
        self.checks.end_step(self._batch, is_uneven=self._is_uneven, has_reassigned=self.has_reassigned)
        loader = self._batch.source.loader if self._batch.source is not None else None
        if self._place is not None and self._place.shape is not None:
            self._assignments.advance(self._place.shape)
        elif self._place is not None or not (self._uses_join or self._balancer.feeds):
            num_batches = self._timing.num_batches
            report_unbalanced(
                self._worker, self._assignments, loader=loader, num_samples=num_samples, num_batches=num_batches
            )
            if self._switch.is_on and self._place is None:
                self._unbalanced.explain(loader, may_reassign=self._balancer.may_reassign)
        self.checks.save_gradient()
        self._local.end_step()
