"""Hybrid mode for a DDP script: forms its `Groups`, tells them of its steps, and ends them where it rules them out.

The script steps its optimizer as it always does, so changes are pushed and merged before the next training forward
pass. Groups form there too, once: the coordinator never changes their members. ``pauses.py`` finds where training ends.
"""

from __future__ import annotations

import statistics

import msgspec
import torch
from torch.nn.parallel import DistributedDataParallel

from hpcps.ddp.gradients.models import Model, ModelState
from hpcps.ddp.gradients.reduction import describe_params, make_reduction
from hpcps.ddp.hybrid.groups import Groups
from hpcps.ddp.hybrid.pauses import Pauses
from hpcps.ddp.hybrid.script_updates import DividedUpdates, ScriptOptimizers
from hpcps.errors import ConfigError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.update_rule import stored_spec
from hpcps.torch.intercept.wait_patches import num_collectives
from hpcps.torch.model.flat import describe_shared_memory
from hpcps.torch.update.derived_state import DerivedState
from hpcps.worker.paths import choose_push_path, survey_links
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["LocalSteps"]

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
        self.pauses = Pauses(worker, merge=self._merge, end_pushes=self._end_pushes)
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
