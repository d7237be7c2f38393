"""Hybrid mode for a DDP script: forms its `Groups`, tells them of its steps, and ends them where it rules them out.

The script steps its optimizer as it always does, so changes are pushed and merged before the next training forward
pass. Groups form there too, once: the coordinator never changes their members. ``pauses.py`` finds where training ends.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence

import msgspec
import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.gradients.models import Model, ModelState
from hpcps.ddp.gradients.reduction import Reduction, describe_params, make_reduction
from hpcps.ddp.hybrid.pauses import Pauses
from hpcps.ddp.hybrid.script_updates import DividedUpdates, ScriptOptimizers
from hpcps.engine.intercept.wait_patches import num_collectives
from hpcps.engine.model.flat import describe_shared_memory
from hpcps.engine.model.shard_parameters import ShardParameters
from hpcps.engine.update.derived_state import DerivedState
from hpcps.errors import ConfigError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.update_rule import stored_spec
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger
from hpcps.worker.paths import choose_push_path, survey_links
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["LocalSteps"]

_Gradients = tuple[torch.Tensor | None, ...]

_WAITING_STEPS = 4
"""Consecutive steps with a collective of all workers, after which the user is told."""


class LocalSteps:
    """The local steps of one worker. In sync mode it does nothing."""

    def __init__(self, loop: TrainingLoop) -> None:
        self._worker = worker = loop.worker
        self._client = loop.client
        self._is_wanted = (
            worker.config.wants_local_steps
            and worker.num_workers > 1
            and not worker.config.capacity.purpose.stops_script
        )
        self.pauses = Pauses(worker, merge=self._merge, end_pushes=self._end_pushes, merger=self._merger)
        self._state: ModelState | None = None
        """That of the model, from its first training pass until `close`."""
        self._groups: Groups | None = None
        self._assignment: BatchAssignment | None = None
        """Names the groups, once the coordinator has chosen several."""
        self._size_ratios: list[float] = []
        self._has_step = False
        """A gradient has been reduced, and the merger does not know of its step."""
        self._has_optimizer_stepped = False
        """Since the last reduction."""
        self._num_collectives = 0
        self._num_waiting = 0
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
        self.pauses.watch(model.module, params, on_collective=self._divided.on_collective)
        self._optimizers = ScriptOptimizers(
            params, before_step=self._before_optimizer_step, after_step=self._after_optimizer_step
        )

    def stop(self, reason: str) -> None:
        """Stay one group from now on. Collective over the workers if there are several groups."""
        if not self._is_wanted:
            return
        self._is_wanted = False
        self._worker.notices.warn(f"hybrid mode runs as one group, like sync mode: {reason}")
        self._client.report_local_steps(is_supported=False)
        if self._groups is not None:
            assert self._assignment is not None and self._state is not None
            self._groups.merge(has_step=self._has_step)
            whole = {"generation": self._assignment.generation + 1, "groups": [list(self._worker.roles.workers)]}
            self._client.adopt(msgspec.structs.replace(self._assignment, **whole, period=0), has_residuals=False)
            self._optimizers.share_state(self._client)
            self.pauses.is_split = False
            self._state.reduction = self._whole_reduction
        self.close()

    def note_batch(self, size_ratio: float) -> None:
        """Record a batch of the step, of ``size_ratio`` times the workers' mean size."""
        self._size_ratios.append(size_ratio)

    def begin_forward(self, model: Model, state: ModelState) -> None:
        """Run before a training forward pass: the last step is complete. Collective over the group or the workers.

        Raises:
            ConfigError: the groups have formed before the first step of an optimizer that they cannot use.
        """
        if state is not self._state:
            return
        if self._groups is not None:
            self._groups.carried.begin_pass()
        if not self._has_step:
            return
        self._has_step = False
        with self._worker.metrics.waiting():
            self._divided.begin_forward()
            if self._groups is not None:
                if reason := self._objection:  # the groups would not stop at the same step
                    raise ConfigError(f"cannot make local steps: {reason}; pass --sync-mode sync")
                self._groups.count_step(is_open=bool(self._optimizers.own()) and not self._has_optimizer_stepped)
                self._explain_ties(model)
            elif self._assignment is not None:
                # A rank that only sends its part of an update may not notice.
                reasons = self._client.gather_bytes(f"{self._objection} ".encode(), "the other workers to regroup")
                if reason := max(reasons).decode().strip():
                    self.stop(reason)
                else:
                    self._split(state, self._assignment)

    def reduce(self, state: ModelState, *, batch_frac: float | None) -> None:
        """Finish a model's reduction; ``batch_frac`` is this worker's part, unless `note_batch` shows it."""
        assert state.reduction is not None
        if state is not self._state or self._groups is None:
            state.reduction.average()
        elif batch_frac is None:
            self._groups.reduce(statistics.fmean(self._size_ratios or [1.0]) / self._worker.num_workers)
        else:
            self._groups.reduce(batch_frac)

    def end_step(self) -> None:
        """Run last in a backward pass that has reduced gradients."""
        self._size_ratios.clear()
        self._has_step = True
        self._has_optimizer_stepped = False
        if self._state is not None:
            self.pauses.end_step()
            self._divided.after_reduction()

    def close(self) -> None:
        """Stop pushing and watching."""
        if self._state is not None:
            self.pauses.close()
            self._optimizers.close()
        if self._groups is not None:
            self._groups.close()
        self._state = self._groups = None

    def _note_groups(self, assignment: BatchAssignment) -> None:
        if self._assignment is None and len(assignment.groups) > 1:
            self._assignment = assignment

    @property
    def _objection(self) -> str:
        if (site := self._divided.site) is not None:
            return f"the script divides one update among all workers, which exchange its parts at {site}"
        return self._optimizers.objection

    def _merger(self) -> Merger | None:
        return None if self._groups is None else self._groups.merger

    def _end_pushes(self) -> None:
        if self._groups is not None:
            self._groups.merger.end_pushes()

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
        if self._groups is not None:
            self._groups.merger.find_writes()

    def _after_optimizer_step(self) -> None:
        self._divided.after_step()
        self._has_optimizer_stepped = True
        self.pauses.note_change()
        if self._groups is not None:
            self._groups.merger.note_step()
            self._groups.carried.end()

    def _merge(self) -> bool:
        """Merge between two steps, unless a rank has put other weights into its model for a while."""
        assert self._groups is not None
        self._divided.settle()
        if self._groups.merger.find_replaced().any():
            return False
        self._has_step = False
        self._groups.merge(has_step=True)  # the optimizer may have stepped since an earlier merge
        return True

    def _split(self, state: ModelState, assignment: BatchAssignment) -> None:
        worker = self._worker
        params = list(state.params.values())
        self._client.adopt(assignment, has_residuals=False)
        self.pauses.is_split = True
        self._whole_reduction = state.reduction
        choose_push_path(self._client)
        state.reduction = state.reduction or make_reduction(self._client, state.params, self._specs)
        derived = DerivedState(worker, params, untrained=self._untrained)
        self._groups = Groups(
            worker, params, reduction=state.reduction, optimizers=self._optimizers.own, derived=derived
        )
        if not self._has_optimizer_stepped:  # the groups may form between two micro-batches
            self._groups.carried.begin(1.0)
        self._worker.notices.say("each group keeps its own optimizer state, and other state from weights or gradients")

    def _explain_ties(self, model: Model) -> None:
        """Say once that a collective of all workers keeps the groups in lockstep."""
        assert isinstance(model, DistributedDataParallel)
        count = num_collectives(model.process_group)
        site = self.pauses.collective_site
        self._num_waiting = self._num_waiting + 1 if count > self._num_collectives or site is not None else 0
        if self._num_waiting == _WAITING_STEPS:
            if site:
                cause = f"the script calls a collective at {site}"
            elif count > self._num_collectives:
                cause = "a forward pass runs a collective, as for DDP's broadcast_buffers=True or SyncBatchNorm"
            else:
                cause = "the workers balance their work"
            self._worker.notices.say(
                f"the groups wait for each other in every step, because {cause}; local steps still save their traffic"
            )
        self._num_collectives = count
        self.pauses.collective_site = None


class CarriedGradient:
    """Scales what autograd adds to some parameters' gradients.

    When a script accumulates without ``no_sync``, a gradient that is already reduced stays in ``p.grad``, and must not
    be divided again. So the later backward passes of a step are divided as they accumulate, and the members then take
    the plain mean, which leaves the carried part as it is.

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


class Groups:
    """One worker's part, from the forming of several groups to their end. Construction is collective over the workers.

    Each group reduces gradients by itself, and a `Merger` joins their parameters. A group's gradient is its part of the
    pooled gradient, divided by its fraction of the global batch.

    Args:
        worker: this worker, which has adopted the groups.
        params: the trained parameters.
        reduction: sums their gradients over the group.
        optimizers: returns the optimizers that have stepped them.
        derived: the other state that merges cover.
    """

    def __init__(
        self,
        worker: WorkerContext,
        params: Sequence[torch.Tensor],
        *,
        reduction: Reduction,
        optimizers: Callable[[], Sequence[torch.optim.Optimizer]],
        derived: DerivedState,
    ) -> None:
        self.reduction = reduction
        self.carried = CarriedGradient(params)
        self._parameters = ShardParameters(params, optimizers)
        self.merger = Merger(worker.client, self._parameters)
        self.merger.begin_generation()
        self._num_workers = worker.num_workers
        self._derived = derived
        self._batch_frac = len(worker.client.group.workers) / worker.num_workers
        self._num_arrived = 0
        self._is_deferred = False
        """The merger does not know of the step before the last one either."""

    def reduce(self, batch_frac: float) -> None:
        """Finish the reduction, given this worker's fraction of the global batch. Collective over the group."""
        is_carried = self.carried.is_carried
        num_arrived = self.merger.count_arrived()
        rows = self.reduction.average(batch_frac=batch_frac, num_arrived=num_arrived, is_divided=is_carried)
        if not is_carried:
            self._batch_frac = float(rows["batch_frac"].sum())
        self._num_arrived = int(rows["num_arrived"][:, 0].min())
        self.carried.begin(len(rows) / self._num_workers / self._batch_frac if self._batch_frac else 1.0)

    def count_step(self, *, is_open: bool = False) -> None:
        """Tell the merger of the last step, which ``is_open`` if the script's optimizer has yet to make it.

        The script may then have changed weights for a second pass, as SAM does. Undoing that would undo a merge.
        """
        if is_open and not self._is_deferred and self._parameters.changed():
            self._is_deferred = True
            return
        frac = self._batch_frac
        self.merger.find_writes()
        self.merger.after_step(
            0, weight=frac, batch_frac=frac, num_arrived=self._num_arrived, num_missed=self._is_deferred
        )
        self._is_deferred = False

    def merge(self, *, has_step: bool) -> None:
        """Merge between two steps, of which the merger does not know the last if ``has_step``. Collective."""
        if has_step:
            self._is_deferred = False
            self.merger.find_writes()
            self.merger.count_step(0, weight=self._batch_frac, batch_frac=self._batch_frac)
        self.merger.merge()
        self._derived.merge(self._batch_frac)

    def close(self) -> None:
        """Stop pushing, and release the parameters."""
        self.merger.end_pushes()
        self.reduction.close()
        self.carried.close()
