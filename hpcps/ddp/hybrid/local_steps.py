"""Hybrid mode for a DDP script: each group reduces gradients by itself, and a `Merger` joins the groups' parameters.

A group's gradient is its part of the pooled gradient, divided by its fraction of the global batch. The script steps its
optimizer as it always does, so changes are pushed and merged before the next training forward pass. Groups change there
too. ``pauses.py`` finds where training ends.

When a script accumulates without ``no_sync``, a gradient that is already reduced stays in ``p.grad``, and
must not be divided again. So the later backward passes of a step are divided as they accumulate, and the members then
take the plain mean, which leaves the carried part as it is.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import msgspec
import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.gradients.models import Model, ModelState
from hpcps.ddp.gradients.reduction import Reduction, describe_params, make_reduction
from hpcps.ddp.hybrid.divided_updates import DividedUpdates
from hpcps.ddp.hybrid.pauses import Pauses
from hpcps.ddp.hybrid.script_optimizers import ScriptOptimizers
from hpcps.ddp.notices import Notices
from hpcps.errors import ConfigError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.update_rule import stored_spec
from hpcps.torch.intercept.wait_patches import num_collectives
from hpcps.torch.model.flat import describe_shared_memory
from hpcps.torch.model.shard_parameters import ShardParameters
from hpcps.torch.update.derived_state import DerivedState
from hpcps.worker.merger import Merger
from hpcps.worker.paths import choose_push_path, survey_links
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["LocalSteps"]

_WAITING_STEPS = 4
"""Consecutive steps with a collective of all workers, after which the user is told."""
_Gradients = tuple[torch.Tensor | None, ...]


class CarriedGradient:
    """Scales what autograd adds to some parameters' gradients.

    Attributes:
        is_carried: ``p.grad`` may hold a reduced gradient that no optimizer has used.
    """

    def __init__(self, params: Sequence[torch.Tensor]) -> None:
        self.is_carried = False
        self._params = params
        self._factor = 1.0
        self._may_be_cleared = False
        # Unlike a tensor's hook, that of its accumulator does not run for torch.autograd.grad.
        self._nodes = [_accumulator(param) for param in params]
        self._hooks = [node.register_prehook(self._scale) for node in self._nodes]

    def begin(self, factor: float) -> None:
        """Multiply further gradients by ``factor``, after a reduction."""
        self.is_carried = True
        self._factor = factor
        self._may_be_cleared = True

    def end(self) -> None:
        """Run when the gradient has been used."""
        self.is_carried = False

    def begin_pass(self) -> None:
        """Run before a forward pass. Until its backward pass, a script without an optimizer may clear the gradient."""
        self._may_be_cleared = True

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def _scale(self, gradients: _Gradients) -> _Gradients | None:
        if self.is_carried and self._may_be_cleared:
            self._may_be_cleared = False
            self.is_carried = any(param.grad is not None and param.grad.any() for param in self._params)
        if not self.is_carried or self._factor == 1:
            return None
        return tuple(None if each is None else each * self._factor for each in gradients)


def _accumulator(param: torch.Tensor) -> torch.autograd.graph.Node:
    """Also of a frozen parameter, which the script may unfreeze."""
    was_trained = param.requires_grad
    node = torch.autograd.graph.get_gradient_edge(param.requires_grad_()).node
    param.requires_grad_(was_trained)
    return node


class LocalSteps:
    """The local steps of one worker. In sync mode it does nothing.

    Args:
        loop: this worker's training loop.
        notices: what the user is told.
    """

    def __init__(self, loop: TrainingLoop, notices: Notices) -> None:
        self._worker = worker = loop.worker
        self._client = loop.client
        self._notices = notices
        self._is_wanted = (
            worker.config.wants_local_steps
            and worker.num_workers > 1
            and not worker.config.capacity.purpose.stops_script
        )
        self._state: ModelState | None = None
        self._pauses: Pauses | None = None
        self._merger: Merger | None = None
        """While there are several groups."""
        self._carried: CarriedGradient | None = None
        self._optimizers: ScriptOptimizers | None = None
        self._group_reduction: Reduction | None = None
        self._whole_reduction: Reduction | None = None
        self._next_groups: BatchAssignment | None = None
        self._last_groups: BatchAssignment | None = None
        self._size_ratios: list[float] = []
        self._batch_frac = 1.0
        self._num_arrived = 0
        self._has_step = False
        """A gradient has been reduced, and the merger does not know of its step."""
        self._has_optimizer_stepped = False
        """Since the last reduction."""
        self._num_collectives = 0
        self._num_waiting = 0
        self._is_deferred = False
        """The merger does not know of the step before that one either."""
        loop.defer_regrouping = self._note_groups

    def add_model(self) -> None:
        """Run when the script has wrapped a model in DDP. Collective over the workers."""
        if self._is_wanted and self._state is None:
            survey_links(self._client)

    def start(self, model: Model, state: ModelState, *, needs_torch: str) -> None:
        """Run at a model's first training forward pass. Collective over the workers."""
        if not (self._is_wanted and state.params):
            return
        reason = "the script trains several models" if self._state is not None else needs_torch
        if reason := reason or describe_shared_memory(list(state.params.items())):
            self.stop(reason)
            return
        client = self._client
        self._specs = describe_params(client, model.module, state.params)
        route = client.place(self._specs, num_moments=0)
        client.register(route, self._specs, rules=[stored_spec("script", 1)], on_workers=True)
        client.report_local_steps(is_supported=True)
        self._state = state
        self._module = model.module
        params = list(state.params.values())
        self._divided = DividedUpdates(params, getattr(model, "process_group", None))
        ids = set(map(id, params))
        self._pauses = Pauses(
            self._worker,
            self._notices,
            trained={each for each in model.module.modules() if not ids.isdisjoint(map(id, each.parameters()))},
            merge=self._merge,
            end_pushes=self._end_pushes,
            on_collective=self._divided.on_collective,
        )
        self._optimizers = ScriptOptimizers(
            params, before_step=self._before_optimizer_step, after_step=self._after_optimizer_step
        )

    def stop(self, reason: str) -> None:
        """Stay one group from now on. Collective over the workers if there are several groups."""
        if not self._is_wanted:
            return
        self._is_wanted = False
        self._notices.warn(f"hybrid mode runs as one group, like sync mode: {reason}")
        self._client.report_local_steps(is_supported=False)
        if self._merger is not None and self._last_groups is not None:
            workers = list(self._worker.roles.workers)
            generation = self._client.grouping.generation + 1
            self._regroup(msgspec.structs.replace(self._last_groups, generation=generation, groups=[workers], period=0))
        self.close()

    def note_batch(self, size_ratio: float) -> None:
        """Record a batch of the step, of ``size_ratio`` times the workers' mean size."""
        self._size_ratios.append(size_ratio)

    def on_read(self) -> None:
        """Run before a forward pass without gradients."""
        if self._pauses is not None:
            self._pauses.on_read()

    def before_training(self, *, may_be_last: bool) -> None:
        """Run first before a training forward pass of any model, which ``may_be_last`` in its step."""
        if self._pauses is not None:
            self._pauses.begin_pass(may_be_last=may_be_last)

    def begin_forward(self, model: Model, state: ModelState) -> None:
        """Run before a training forward pass: the last step is complete. Collective over the group or the workers.

        Raises:
            ConfigError: the groups have formed before the first step of an optimizer that they cannot use.
        """
        if state is not self._state or self._optimizers is None:
            return
        if self._carried is not None:
            self._carried.begin_pass()
        if not self._has_step:
            return
        self._has_step = False
        with self._worker.metrics.waiting():
            self._divided.begin_forward()
            if self._merger is not None:
                if reason := self._objection:  # the groups would not stop at the same step
                    raise ConfigError(f"cannot make local steps: {reason}; pass --sync-mode sync")
                if self._is_perturbed():
                    self._is_deferred = True
                else:
                    self._count_step()
                self._explain_ties(model)
            elif self._next_groups is not None:
                # A rank that only sends its part of an update may not notice.
                reasons = self._client.gather_bytes(f"{self._objection} ".encode(), "the other workers to regroup")
                if reason := max(reasons).decode().strip():
                    self.stop(reason)
                    return
            if self._next_groups is not None:
                self._regroup(self._next_groups)

    def reduce(self, state: ModelState, *, batch_frac: float | None) -> None:
        """Finish a model's reduction; ``batch_frac`` is this worker's part, unless `note_batch` shows it."""
        assert state.reduction is not None
        if state is not self._state or self._merger is None or self._carried is None:
            state.reduction.average()
            return
        if batch_frac is None:
            batch_frac = statistics.fmean(self._size_ratios or [1.0]) / self._worker.num_workers
        is_carried = self._carried.is_carried
        num_arrived = self._merger.count_arrived()
        rows = state.reduction.average(batch_frac=batch_frac, num_arrived=num_arrived, is_divided=is_carried)
        if not is_carried:
            self._batch_frac = float(rows["batch_frac"].sum())
        self._num_arrived = int(rows["num_arrived"][:, 0].min())
        self._carried.begin(len(rows) / self._worker.num_workers / self._batch_frac if self._batch_frac else 1.0)

    def end_micro_batch(self) -> None:
        """Run last in a backward pass that has not reduced gradients, and after which the script may stop training."""
        if self._pauses is not None:
            self._pauses.end_pass()

    def end_step(self) -> None:
        """Run last in a backward pass that has reduced gradients."""
        self._size_ratios.clear()
        self._has_step = True
        self._has_optimizer_stepped = False
        if self._pauses is not None:
            self._pauses.end_step()
            self._divided.after_reduction()

    def close(self) -> None:
        """Stop pushing and watching."""
        if self._pauses is not None:
            self._pauses.close()
        self._end_pushes()
        if self._group_reduction is not None:
            self._group_reduction.close()
        if self._carried is not None:
            self._carried.close()
        if self._optimizers is not None:
            self._optimizers.close()
        self._pauses = None
        self._state = None

    def _note_groups(self, assignment: BatchAssignment) -> None:
        if self._is_wanted and assignment.groups and assignment.generation > self._client.grouping.generation:
            self._next_groups = assignment

    @property
    def _objection(self) -> str:
        assert self._optimizers is not None
        if (site := self._divided.site) is not None:
            return f"the script divides one update among all workers, which exchange its parts at {site}"
        return self._optimizers.objection

    def _is_perturbed(self) -> bool:
        """Whether the script has changed weights for a second pass, as SAM does. Undoing that undoes a merge."""
        assert self._optimizers is not None
        is_in_step = bool(self._optimizers.own()) and not (self._has_optimizer_stepped or self._is_deferred)
        return is_in_step and bool(self._parameters.changed())

    def _end_pushes(self) -> None:
        if self._merger is not None:
            self._merger.end_pushes()

    def _untrained(self) -> dict[str, torch.Tensor]:
        assert self._state is not None
        trained = set(map(id, self._state.params.values()))
        named = (
            (f"{path}.{name}".lstrip("."), each)
            for path, layer in self._module.named_modules()
            for name, each in (*layer._parameters.items(), *layer._buffers.items())
        )
        ignored = getattr(self._module, "_ddp_params_and_buffers_to_ignore", ())
        return {name: each for name, each in named if not (each is None or id(each) in trained or name in ignored)}

    def _before_optimizer_step(self) -> None:
        self._divided.before_step()
        if self._merger is not None:
            self._merger.find_writes()

    def _after_optimizer_step(self) -> None:
        self._divided.after_step()
        self._has_optimizer_stepped = True
        if self._pauses is not None:
            self._pauses.note_change()
        if self._merger is not None and self._carried is not None:
            self._merger.note_step()
            self._carried.end()

    def _count_step(self) -> None:
        assert self._merger is not None
        frac = self._batch_frac
        self._merger.find_writes()
        self._merger.after_step(
            0, weight=frac, batch_frac=frac, num_arrived=self._num_arrived, num_missed=self._is_deferred
        )
        self._is_deferred = False

    def _merge(self) -> bool:
        """Merge between two steps, unless a rank has put other weights into its model for a while."""
        assert self._merger is not None
        self._divided.settle()
        if self._merger.find_replaced().any():
            return False
        self._has_step = False
        self._is_deferred = False
        self._merger.find_writes()
        # The optimizer may have stepped since an earlier merge.
        self._merger.count_step(0, weight=self._batch_frac, batch_frac=self._batch_frac)
        self._merger.merge()
        self._derived.merge(self._batch_frac)
        return True

    def _regroup(self, assignment: BatchAssignment) -> None:
        state = self._state
        assert state is not None and self._pauses is not None and self._optimizers is not None
        self._next_groups = None
        self._last_groups = assignment
        if self._merger is None:
            self._whole_reduction = state.reduction
        else:
            if self._has_step:
                self._count_step()
            self._merger.merge()
            self._derived.merge(self._batch_frac)
        self._client.adopt(assignment, has_residuals=False)
        if self._carried is not None and self._pauses.is_split:
            self._optimizers.share_state(self._client)
            self._carried.end()
        self._pauses.is_split = len(assignment.groups) > 1
        if self._pauses.is_split:
            self._split(state)
        else:
            state.reduction = self._whole_reduction
            self._merger = None

    def _split(self, state: ModelState) -> None:
        client = self._client
        params = list(state.params.values())
        if self._group_reduction is None:
            choose_push_path(client)
            self._group_reduction = self._whole_reduction or make_reduction(client, state.params, self._specs)
            self._carried = CarriedGradient(params)
            self._notices.say(
                "each group steps the script's optimizer by itself. The groups merge when the script saves or"
                " evaluates its model while no worker trains on, as at its end; a saved optimizer state"
                " is that of the saving rank's group, like all else that is computed from weights or gradients"
            )
        assert self._carried is not None and self._optimizers is not None
        if self._merger is None:
            self._parameters = ShardParameters(params, self._optimizers.own)
            self._merger = Merger(client, self._parameters)
            self._derived = DerivedState(self._worker, params, untrained=self._untrained, warn=self._notices.warn)
        self._merger.begin_generation()
        self._batch_frac = len(client.group.workers) / self._worker.num_workers
        if not self._has_optimizer_stepped:  # the groups may form between two micro-batches
            self._carried.begin(1.0)
        self._num_arrived = 0
        state.reduction = self._group_reduction

    def _explain_ties(self, model: Model) -> None:
        """Say once that a collective of all workers keeps the groups in lockstep."""
        assert isinstance(model, DistributedDataParallel) and self._pauses is not None
        count = num_collectives(model.process_group)
        site = self._pauses.collective_site
        self._num_waiting = self._num_waiting + 1 if count > self._num_collectives or site is not None else 0
        if self._num_waiting == _WAITING_STEPS:
            if site:
                cause = f"the script calls a collective at {site}"
            elif count > self._num_collectives:
                cause = "a forward pass runs a collective, as for DDP's broadcast_buffers=True or SyncBatchNorm"
            else:
                cause = "the workers balance their work"
            self._notices.say_groups_wait(cause)
        self._num_collectives = count
        self._pauses.collective_site = None
