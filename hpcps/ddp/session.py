"""One worker's view of a DDP script. Patches or adapters report its loaders, models, forward passes and losses.

    forward    finds the batch, and takes the reduction over from DDP
    loss       the workers agree on weights and on the next plan (``balancer.py``)
    backward   hooks on the parameters send the gradients; its end closes the step

The script keeps its optimizer, parameters and checkpoints.
"""

from __future__ import annotations

import gc
import threading
import weakref
from collections.abc import Sequence
from functools import partial
from typing import Any, TypeVar

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torch.utils.hooks import RemovableHandle

from hpcps.core.events import OptimizerEvent, PathEvent
from hpcps.ddp.accumulation import AccumulatingLoader, Place, num_collectives
from hpcps.ddp.balancer import Balancer, Veto
from hpcps.ddp.feed import Feed, Shape
from hpcps.ddp.gathers import gather_parts, refusal, uneven_lengths
from hpcps.ddp.inspection import BatchNorm, is_scaled, leading_length, size_dependent_layers
from hpcps.ddp.loaders import Loaders, Match, Pass, ScriptLoader, Status
from hpcps.ddp.notices import Notices
from hpcps.ddp.reduction import Reduction, choose_reduction, needs_torch
from hpcps.ddp.replay import RankBatches, is_sharded, with_batch_sampler
from hpcps.ddp.timing import Timing
from hpcps.errors import DataError
from hpcps.torch.autograd import at_end_of_backward, uncompiled
from hpcps.torch.first_gradient import FirstGradient
from hpcps.torch.sampler import BalancedBatchSampler
from hpcps.worker.interfaces import LoopHooks
from hpcps.worker.job import Job

__all__ = ["Session"]

_Loader = TypeVar("_Loader", bound=DataLoader[Any])
_SWING = 50, 30
"""Proportions of the uneven first batch whose gradient ``hpcps compare`` checks."""


class _Model:
    """The state of one DDP model.

    Attributes:
        params: those that DDP reduces, by name.
        reduction: None while DDP's own all-reduce is used.
        awaits_backward: a training forward pass has run since its last gradients.
        syncs: that backward pass ends with a reduction.
        is_exchanged: which is the hpcps exchange.
        bypasses: the running forward pass was told not to prepare DDP's all-reduce.
    """

    def __init__(self, model: DistributedDataParallel) -> None:
        named = model.module.named_parameters()
        self.params = {name: each for name, each in named if each.requires_grad}
        for name in model.parameters_to_ignore:
            self.params.pop(name, None)
        self.reduction: Reduction | None = None
        self.is_started = self.is_running = self.awaits_backward = self.syncs = False
        self.is_exchanged = self.bypasses = False


class Session(LoopHooks):
    """The DDP script of one worker.

    Attributes:
        job: the worker's job.
        notices: what the user is told.
    """

    def __init__(self, job: Job) -> None:
        self.job = job
        self._worker = worker = job.loop.worker
        self.notices = Notices(worker)
        self._balances = worker.config.heterogeneous and worker.num_workers > 1
        self._compares = worker.config.capacity.compare_batches > 0
        swings = tuple(_SWING[index % 2] for index in range(worker.num_workers))
        first_plan = swings if self._compares and self._balances else ()
        self.loaders = Loaders(
            worker.worker_index, min_batch_size=worker.config.partition.min_share, first_plan=first_plan
        )
        self._first_gradient: FirstGradient | None = None
        self._timing = Timing(worker)
        self._feed = Feed(job.loop)
        self._balancer = Balancer(worker, self.loaders, feed=self._feed, notices=self.notices)
        self._models: weakref.WeakKeyDictionary[DistributedDataParallel, _Model] = weakref.WeakKeyDictionary()
        self._exchanged: _Model | None = None
        self._lock = threading.RLock()  # autograd has a thread for each device
        self._batch = Match(None, 0, False)
        self._draws_at_begin = self._num_unwrapped = 0
        self._is_open = self._is_weighed = self._is_closed = self._is_joining = self._has_model = False
        self._in_backward: list[_Model] = []
        self._weights: list[RemovableHandle] = []
        self._place: Place | None = None
        self._step: tuple[Pass, int] | None = None
        """Of the last micro-batch that had a training forward pass."""
        self._num_collectives = -1
        """Torch's count after the first micro-batch of the step; -1 before that."""
        job.loop.hooks.append(self)

    # --- loaders and models ----------------------------------------------------------------------------

    def balance(self, loader: _Loader, *, num_accumulated: int = 1) -> _Loader:
        """Return a copy of a loader that is balanced once it feeds training, or the loader itself if none can be.

        With ``num_accumulated`` above 1, the number of batches in a step is balanced, and not their size. The caller
        must then read it through `AccumulatingLoader.track` and call `set_place`.
        """
        batches, worker = loader.batch_sampler, self._worker
        if batches is None or isinstance(batches, BalancedBatchSampler) or self._is_closed:
            return loader
        if not is_sharded(batches, rank=worker.worker_index, world_size=worker.num_workers):
            return loader
        try:
            num_batches = len(batches)  # type: ignore[arg-type]
        except (TypeError, NotImplementedError):
            num_batches = 0
        splitter = ScriptLoader(self.loaders, loader.dataset, num_batches=num_batches)
        if num_accumulated > 1:
            splitter = AccumulatingLoader(
                self.loaders, loader.dataset, num_batches=num_batches, num_accumulated=num_accumulated
            )
        global_batches: Any = RankBatches(batches, loader.dataset)
        return with_batch_sampler(loader, BalancedBatchSampler(global_batches, splitter))

    def add_model(self, model: DistributedDataParallel) -> None:
        """Begin to watch a model's gradients."""
        self._has_model = True
        if model in self._models or self._is_closed:
            return
        if model.process_group.size() != self._worker.num_workers:
            self._stop_balancing("the process group of a DDP model does not have all workers")
            return
        self._models[model] = state = _Model(model)
        self._timing.add_model(model)
        for index, param in enumerate(state.params.values()):
            param.register_post_accumulate_grad_hook(partial(self._on_gradient, weakref.ref(state), index))
        if any(isinstance(layer, BatchNorm) for layer in model.modules()):
            self.loaders.min_batch_size = max(2, self.loaders.min_batch_size)

    # --- a batch ---------------------------------------------------------------------------------------

    def set_place(self, place: Place | None) -> None:
        """Announce the micro-batch that the script gets next; None when it has left the loop over them."""
        self._place = place

    def begin_forward(self, model: DistributedDataParallel, inputs: object) -> None:
        """Run before a model's forward pass. The first one in training is collective over the workers."""
        state = self._models.get(model)
        if state is None or not torch.is_grad_enabled() or self._is_closed:
            return
        self._is_joining = model._join_config.enable
        syncs, reason = model.require_backward_grad_sync, needs_torch(model, is_first=not state.is_started)
        if self._is_joining:
            reason = "the script uses Join"
            self._stop_balancing(reason)
        if not state.is_started:
            self._start(model, state, reason)
        if not (self._is_open and self._is_same_batch()):
            self._begin_batch(inputs)
        state.is_running = state.awaits_backward = True
        state.syncs |= syncs
        state.is_exchanged = state.reduction is not None and not reason
        state.bypasses = syncs and state.is_exchanged
        if state.bypasses:
            model.require_backward_grad_sync = False
        self._timing.begin_forward(model)

    def end_forward(self, model: DistributedDataParallel) -> None:
        """Run after a model's forward pass, also after one that raised."""
        if (state := self._models.get(model)) is not None:
            if state.bypasses:
                model.require_backward_grad_sync = model.require_forward_param_sync = True
            state.is_running = state.bypasses = False
            self._timing.end_forward(model)

    def weigh(self, losses: Sequence[torch.Tensor]) -> None:
        """Run before a backward pass from these losses. Collective over the workers if it follows a forward pass."""
        waiting = [state for state in self._models.values() if state.awaits_backward or state.is_running]
        if not self._has_model and self._worker.num_workers > 1 and torch.distributed.is_initialized():
            self._note_backward_without_model()
        if not waiting or self._is_closed or (self._is_weighed and any(loss.numel() != 1 for loss in losses)):
            return  # a gradient that continues from a weighted loss has its weight
        self._in_backward.clear()
        self._is_weighed = True
        if not self._worker.metrics.num_steps and self._exchanged and is_scaled(losses):
            assert self._exchanged.reduction is not None
            self._exchanged.reduction.note_scaled()
        if self._place is not None:
            if self._num_collectives not in (-1, num_collectives()):
                self._balancer.veto = Veto.COLLECTIVES
        elif self._balances and self._balancer.wants(self._batch):
            self._weights += self._balancer.weigh(losses, self._batch, syncs=any(state.syncs for state in waiting))
            self._batch = self._batch._replace(is_new=False)
        else:
            self.loaders.take_active()

    def gather(self, tensor: torch.Tensor, *, name: str) -> list[torch.Tensor] | None:
        """Run before an ``all_gather`` over all workers. Returns their tensors if the lengths differ, else None.

        Raises:
            DataError: the lengths differ between a forward pass and its backward pass.
        """
        if not tensor.dim() or self._is_closed:
            return None
        if (place := self._place) is not None and place.is_uneven and not place.is_last:
            raise DataError(
                f"cannot run {name} between the micro-batches of a step: workers differ in their number; call it only"
                " if accelerator.sync_gradients, or pass micro_batches=False"
            )
        is_in_step = self._is_open and not self._is_weighed and any(model.training for model in self._models)
        if is_in_step and self._batch.size > 1 and len(tensor) % self._batch.size == 0:
            self._balancer.veto = Veto.GATHER
        lengths = uneven_lengths(self._worker, tensor, name=name) if self._balancer.is_uneven else None
        if lengths is not None and is_in_step:
            raise refusal(name, "a loss that is computed from them would assume equal sizes")
        return None if lengths is None else gather_parts(tensor, lengths)

    def before_close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if not self._has_model and self._worker.num_workers > 1 and not self.notices.warnings:
            self.notices.warn("nothing was balanced: the script made no DistributedDataParallel model in this process")
        self._timing.close()
        self._balancer.close()
        if self._exchanged is not None and self._exchanged.reduction is not None:
            self._exchanged.reduction.close()

    # --- internals -------------------------------------------------------------------------------------

    def _start(self, model: DistributedDataParallel, state: _Model, reason: str) -> None:
        """Choose how a model's gradients are reduced."""
        worker, client, is_first = self._worker, self._worker.client, not self._timing.num_batches
        state.is_started = True
        self._balancer.note_new_model()
        if is_first:
            self.notices.check_frameworks()
            model_bytes = sum(param.nbytes for param in state.params.values())
            client.report(OptimizerEvent(on="workers", reason="it is the script's own", model_bytes=model_bytes))
            if self._compares:
                self._first_gradient = FirstGradient(worker, list(self._models))
                self._first_gradient.before_fetch()
        if self._balances and (layers := size_dependent_layers(model)):
            self.notices.say(f"results are not identical to torchrun's: the model has {layers}")
        if worker.num_workers == 1 or not state.params:
            return
        if self._exchanged is not None and not (reason or self._release_exchange()):
            reason = "the exchange serves one DDP model at a time"
        if reason:
            client.report(PathEvent(what="reduction", chosen="torch", reason=reason, optimizer_on="workers"))
        else:
            state.reduction = choose_reduction(client, model, state.params)
            self._exchanged = state if state.reduction is not None else None
        if state.reduction is None and worker.config.compression.may_be_lossy():
            self.notices.warn(f"--compression has no effect on {type(model.module).__name__}: torch reduces it")

    def _release_exchange(self) -> bool:
        """Free the exchange if the script has dropped the model that used it. Collective over the workers."""
        gc.collect()
        is_alive = any(state is self._exchanged for state in self._models.values())
        if self._worker.client.gather([is_alive], "the other workers' next model").any():
            return False
        if self._exchanged is not None and self._exchanged.reduction is not None:
            self._exchanged.reduction.close()
        self._exchanged = None
        return True

    def _note_backward_without_model(self) -> None:
        """Change nothing: it may be a memory probe on one rank, before the model is wrapped."""
        reason = "the script trains without DistributedDataParallel, as with FSDP or DeepSpeed"
        self.notices.warn(f"nothing is balanced while {reason}")
        self._num_unwrapped += 1
        if self._worker.config.capacity.probe and self._num_unwrapped > self._worker.config.capacity.settle_steps:
            self._stop_balancing(reason)

    def _stop_balancing(self, reason: str) -> None:
        if self._worker.config.capacity.probe:  # it would not be stopped
            raise DataError(f"cannot measure the script: {reason}; need a plain DDP training loop")
        if self._balancer.is_uneven and self._balances:
            raise DataError(f"cannot balance the batches any longer: {reason}; pass --heterogeneous off")
        if self._balances:
            self._balances = False
            self.notices.warn(f"nothing is balanced: {reason}")

    def _is_same_batch(self) -> bool:
        """Whether the open batch is still current: a script may drop a batch after its forward pass."""
        return self.loaders.num_draws == self._draws_at_begin

    def _begin_batch(self, inputs: object) -> None:
        place = self._place
        if place is None:
            self._batch = self.loaders.match(leading_length(inputs))
        else:  # the step is timed as one batch
            self._batch = Match(place.source, place.step_samples, self._step != (place.source, place.step))
            self._step = place.source, place.step
        self._is_open, self._is_weighed, self._draws_at_begin = True, False, self.loaders.num_draws
        self._in_backward.clear()
        if self._batch.is_new:
            self._num_collectives = -1
        micro_batch = place.size if place is not None else 0
        self._timing.begin_batch(self._batch.size, inputs, is_new=self._batch.is_new, micro_batch=micro_batch)

    @uncompiled
    def _on_gradient(self, model: weakref.ref[_Model], index: int, _: torch.Tensor) -> None:
        state = model()
        if state is None or self._is_closed or not (state.awaits_backward or state.is_running):
            return
        with self._lock:
            reduction = state.reduction if state.syncs and state.is_exchanged else None
            if state not in self._in_backward:
                self._enter_backward(state, reduction)
            if reduction is not None:
                reduction.on_gradient(index)

    def _enter_backward(self, state: _Model, reduction: Reduction | None) -> None:
        if self._balancer.is_uneven and not self._is_weighed and self._place is None:
            raise DataError(
                "cannot use this gradient: the batches are uneven, and the loss has no weight; write"
                " weighted(loss).backward() with hpcps.integrations.ddp.weighted"
            )
        if not self._in_backward:
            at_end_of_backward(self._end_compute)
        self._in_backward.append(state)
        if reduction is not None:
            reduction.begin()

    def _end_compute(self) -> None:
        """Run at the end of backward, before DDP waits for its own all-reduce."""
        synced = [state for state in self._in_backward if state.syncs]
        for hook in self._weights:
            hook.remove()
        for state in synced:  # without a reduction, the script may run another backward pass on the same graph
            state.awaits_backward = state.syncs = False
        self._weights, self._in_backward, self._is_open, self._is_weighed = [], [], False, False
        if (place := self._place) is not None and not (place.is_last or synced):
            self._num_collectives = num_collectives() if self._num_collectives < 0 else self._num_collectives
            return
        self._timing.end_compute()
        if place is not None and self._balances and self._balancer.wants(self._batch):
            self._balancer.defer_step(self._batch._replace(is_new=place.is_last), syncs=bool(synced))
        self._balancer.start_deferred()
        for state in synced:
            if state.reduction is not None and state.is_exchanged:
                state.reduction.finish()
            elif not self._is_joining:
                self._timing.wait_for_emulated()
        if synced:
            at_end_of_backward(self._end_step)
        else:
            self._balancer.finish_deferred()

    def _end_step(self) -> None:
        num_samples = self._timing.end_step()
        self._balancer.finish_deferred()
        loader = self._batch.source.loader if self._batch.source is not None else None
        if not (self._is_joining or self._balancer.feeds):
            self._report_even(num_samples, loader)
            self._explain_even(loader)
        if self._first_gradient is not None:
            self._first_gradient.save()

    def _report_even(self, num_samples: int, loader: ScriptLoader | None) -> None:
        """Keep the progress line going while no loader is balanced. Collective over the workers."""
        shape = self._feed.shape
        if shape is None:
            num_steps = -(-loader.num_batches // self._timing.num_batches) if loader is not None else 0
            rows = self._worker.client.gather([max(1, num_samples), num_steps], "the other workers' batch sizes")
            shape = Shape(int(rows[:, 0].sum()), int(rows[:, 1].min()))
        self._feed.advance(shape)

    def _explain_even(self, loader: ScriptLoader | None) -> None:
        if not self._balances:
            return
        if loader is None:
            self.notices.warn(
                "nothing is balanced: the batches do not come from a DataLoader with a known sampler; write"
                " DataLoader(dataset, batch_size, sampler=DistributedSampler(dataset))"
            )
        elif loader.status is Status.UNDECIDED and not self.loaders.num_agreements:
            self.notices.warn("nothing is balanced: the loss has no weight; write weighted(loss).backward()")
