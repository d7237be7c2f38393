"""A worker's dense step: reduce the gradient over the group, then update on workers or servers.

A job may have several optimizers: one backward pass produces the gradients of all, and each steps separately. The
training loop calls this module, never the reverse. Features take part through `StepHooks`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch.nn.modules.batchnorm import _NormBase

from hpcps.engine.device.devices import DeviceClock
from hpcps.engine.device.precision import Precision
from hpcps.engine.gradient.group import GroupGradients
from hpcps.engine.gradient.hooks import StepHooks
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.model.buffers import BufferSync
from hpcps.engine.model.flat import describe_tensor
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.engine.step.assigned_gradients import AssignedGradients
from hpcps.engine.step.merged_reads import MergedReads
from hpcps.engine.step.micro_loops import MicroLoops
from hpcps.engine.update.on_servers import ServerUpdate
from hpcps.engine.update.site import UpdateSite
from hpcps.errors import ConfigError, DataError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.worker.columns import Fields
from hpcps.worker.context import WorkerContext
from hpcps.worker.merger import Merger
from hpcps.worker.step_state import EMPTY_DENSITY, Phase

__all__ = ["Steps"]


class Steps:
    """The optimizer steps of one worker; ``runtime/models.py`` builds it. Construction is collective over the workers.

    Args:
        worker: this worker.
        models: all models of the job.
        site: holds the update, which has begun.
        precision: the compute dtype and loss scale.
        hooks: the hooks of the registered features.

    Attributes:
        buffers: the models' buffers, and their parameters that servers do not hold.
        reads: merges the groups for the script's reads of its model.
        num_steps: calls of ``step``, over all optimizers.
        is_closed: the job is over.
    """

    def __init__(
        self,
        worker: WorkerContext,
        models: Sequence[TrainedModel],
        *,
        site: UpdateSite,
        precision: Precision,
        hooks: list[StepHooks],
    ) -> None:
        self.worker = worker
        self.models = tuple(models)
        self.site = site
        self.precision = precision
        self.hooks = hooks
        self.num_steps = 0
        self.is_closed = False
        self._rank = worker.rank
        self._client = worker.client
        self._metrics = worker.metrics
        self._num_merged = 0
        """`num_gradients` when all workers last got the same parameters."""
        self._frozen: list[torch.nn.Parameter] = []
        self._num_listed = -1
        """Parameters that the optimizers had when ``_frozen`` was collected."""
        params = [param for model in models for param in model.params]
        self.buffers = BufferSync(torch.nn.ModuleList([model.module for model in models]), params, worker)
        self.buffers.broadcast()
        if not worker.roles.is_single_process and params and params[0].device.type != "cpu":
            worker.metrics.watch_device(DeviceClock(params[0].device))  # the backward pass ends on this device
        self.gradients = GroupGradients(
            site.update.reducer,
            worker,
            trainer=self,
            precision=precision,
            sharded=models[0].sharded,
            sums_loss=models[0].sums_loss,
        )
        self.assigned = AssignedGradients(self.gradients, self.models, worker)
        self.micro_loops = MicroLoops(worker, self.gradients, is_auto=all(each.loss == "auto" for each in models))
        self.reads = MergedReads(
            worker, self.models, merge=self._merge_for_reader, end_pushes=self._end_pushes, merger=self._merger
        )
        self._keep_sparse()

    # --- called by DistributedOptimizer ----------------------------------------------------------------

    def zero_grad(self, model: TrainedModel) -> None:
        """Reset the step's state after the script cleared a model's gradients."""
        gradients = self.gradients
        self.micro_loops.zero_grad(model)
        gradients.notice_clearing()
        if len(self.models) == 1:
            self._drop_gradients()
        elif not gradients.abort_failed_backward():
            gradients.zero_grad(self.models.index(model), self.indices_of(model))
        gradients.forget_sums(model.all_params)
        self.assigned.after_zero_grad(self.models.index(model))
        self.find_parameters()

    def reduce(self, model: TrainedModel, *, is_explicit: bool = False) -> None:
        """Make sure that a model's gradient is reduced. ``is_explicit``: the script asks for it, as it must after an
        assignment.
        """
        self._check_not_lost()
        if not self._take_gradient(model, is_explicit=is_explicit):
            self.gradients.finish_backward()

    def clip(self, model: TrainedModel, max_norm: float) -> torch.Tensor:
        """Clip the norm of a model's reduced gradient, and return the norm before clipping."""
        for hook in self.hooks:
            hook.check_clip(self.models.index(model))
        if model.sharded:
            return self.gradients.reducer.decisions.clip(max_norm)
        return torch.nn.utils.clip_grad_norm_(model.all_params, max_norm)

    def step(self, model: TrainedModel, run: Callable[[], object], *, max_grad_norm: float | None) -> None:
        """Step a model with the group's gradient; ``run`` is the local step, used if workers run the optimizer."""
        self._check_not_lost()
        gradients = self.gradients
        index = self.models.index(model)
        is_reduced = self._take_gradient(model)
        self._metrics.begin_update()
        if not is_reduced:
            gradients.finish_backward()
        if max_grad_norm is not None and gradients.state.gradient.computed:
            self.clip(model, max_grad_norm)
        self._apply(index, run)
        if not gradients.state.gradient.computed:
            self._miss_batch()
        self.num_steps += 1
        if len(gradients.state.gradient.applied) == len(self.models):
            self.reads.after_step()
        self._metrics.resume()

    def evaluate(self, model: TrainedModel, closure: Callable[[], Any], *, max_grad_norm: float | None) -> Any:
        """Run a closure for an optimizer such as LBFGS, and reduce both its gradient and its loss over the group."""
        loss = closure()
        gradients = self.gradients
        self._take_gradient(model)
        gradients.finish_backward()
        gradients.losses.check()
        if max_grad_norm is not None:
            self.clip(model, max_grad_norm)
        if loss is None or self.worker.num_workers == 1:
            return loss
        weight = gradients.state.gradient.weight
        local = float(loss.detach() if torch.is_tensor(loss) else loss)
        factor = 1.0 if gradients.state.last.is_sum else weight / (gradients.state.last.total_weight or 1.0)
        counts = weight > 0 and factor > math.sqrt(EMPTY_DENSITY)  # a mean over no targets is NaN
        rows = self._client.gather([local * factor if counts else 0.0], "the other workers' losses", everyone=False)
        total = float(rows.sum())
        return torch.full_like(loss.detach(), total) if torch.is_tensor(loss) else total

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        """Return the ``state_dict`` of a model's optimizer, wherever it runs."""
        self.check_state_available()
        state_dict = self.site.update.state_dict(model)
        for hook in self.hooks:
            hook.add_optimizer_state(self.models.index(model), state_dict)
        return state_dict

    def check_state_available(self) -> None:
        """Raise `ConfigError` if the optimizer state was on servers that have shut down."""
        if self.is_closed and self.site.on_servers:
            raise ConfigError(
                "cannot access the optimizer state: the job is over, and its servers have shut down; call"
                " optimizer.state_dict() inside 'with hpcps.init()'"
            )

    def indices_of(self, model: TrainedModel) -> list[int]:
        """Return the reducer's indices of a model's parameters."""
        own = set(map(id, model.all_params))
        return [index for index, param in enumerate(self.gradients.reducer.params) if id(param) in own]

    # --- called by GroupGradients ----------------------------------------------------------------------

    def find_parameters(self) -> None:
        """Start training the parameters that the script has unfrozen or added since the last call."""
        num_listed = sum(len(group["params"]) for model in self.models for group in model.param_groups)
        if num_listed == self._num_listed and not any(param.requires_grad for param in self._frozen):
            return
        known = set(map(id, self.gradients.reducer.params))
        others = [param for model in self.models for param in model.all_params if id(param) not in known]
        new = [param for param in others if param.requires_grad]
        if new and self.site.has_fixed_layout:
            return  # _check_step raises once a step would omit them
        self._num_listed = num_listed
        self._frozen = [param for param in others if not param.requires_grad]
        if not self.site.has_fixed_layout:
            self.gradients.hook_frozen(self._frozen)
        if new:
            specs = tuple(describe_tensor(param, self.name_of(param)) for param in new)
            names = [name for model in self.models for name, _ in model.module.named_parameters()]
            self.gradients.add_parameters(new, [spec.codec for spec in self._client.with_rules(specs, names)])
            self._keep_sparse()

    def name_of(self, param: torch.Tensor) -> str:
        """Return a parameter's first name in any model."""
        named = (each for model in self.models for each in model.module.named_parameters())
        return next((name for name, other in named if other is param), "a parameter outside of the model")

    def begin_reduce(self) -> Fields:
        """Check the control flow, and return this member's numbers for the summary, among them the update's."""
        self.reads.begin_pass()
        self.worker.flow.begin_step(self.num_steps, self._options)
        return {"num_steps": self.num_steps, **self.site.update.facts()}

    # --- called by Job, TrainingLoop and DistributedLoader ---------------------------------------------

    def autocast(self) -> AbstractContextManager[object]:
        """Return an autocast context for this worker's compute dtype."""
        return self.precision.autocast()

    @uncompiled
    def backward(self, loss: torch.Tensor, **options: Any) -> None:
        """Run the backward pass with this worker's loss scale."""
        with self.gradients.scaled(), self.gradients.losses.unscaled(loss):
            (loss * self.precision.scale).backward(**options)  # type: ignore[no-untyped-call]

    def backward_weight(self) -> float:
        """Return the factor by which the gradients of the running backward pass count among those of all workers."""
        scale, loss_scale = self.gradients.backward_factors()
        return scale * self.worker.batch_frac / loss_scale

    @property
    def num_gradients(self) -> int:
        """Gradients that the script has computed. If the count stays the same, it has skipped a batch."""
        return self.gradients.state.num_gradients

    def begin_batch(self) -> None:
        """Run before the script gets a training batch."""
        self.assigned.begin_batch()
        self.reads.begin_batch()

    def end_batch(self, gradients_before: int) -> None:
        """End a batch. If `num_gradients` has not grown since it began, all members must have skipped it."""
        self.gradients.abort_failed_backward()
        self.gradients.notice_clearing()
        if self.num_gradients <= gradients_before or self.gradients.state.owes_reduction:
            self.reads.let_others_read()
            self.worker.flow.counts.advance()
            for hook in self.hooks:
                hook.skip_batch()
            self._miss_batch()
            self.assigned.skip_batch()
            self._idle_step()
        self.reads.end_batch()

    def leave_loop(self) -> None:
        """End the step of a loop that the script has left, unless its gradient is still being accumulated."""
        if local := self.site.local:
            local.may_be_behind = True
        self.gradients.notice_clearing()
        state = self.gradients.state
        if state.may_abandon:
            self.gradients.abandon_step()
        elif not (state.accumulating or state.is_restored):
            self._drop_gradients()

    def before_barrier(self) -> None:
        """Join a reduction in which the other members wait, or they would never reach the barrier."""
        if local := self.site.local:
            local.before_collective()
        self.micro_loops.join_reduction()

    def meet(self, what: str) -> None:
        """Run at a place that all workers reach. They merge there if one of them waits to read the model."""
        self.reads.meet(what)

    def regroup(self, assignment: BatchAssignment) -> None:
        """Step in the new generation of groups that an assignment names. Collective over the workers.

        Raises:
            DataError: the membership changes during gradient accumulation.
        """
        gradients = self.gradients
        gradients.notice_clearing()
        if assignment.groups != [list(group.workers) for group in self._client.grouping.groups]:
            if gradients.state.accumulating:
                raise DataError(
                    f"cannot change groups at rank {self._rank}: gradient accumulation is in progress; accumulate the"
                    " same number of batches from the start of each epoch, or set grouping.regroup=false"
                )
            if gradients.state.may_abandon:
                gradients.abandon_step(is_lost=True)
            gradients.discard_reduced()
            gradients.state.leave_group()
            gradients.share.leave_group()
        self._settle()
        self.site.regroup(assignment)
        self.reads.watch(is_split=len(self._client.grouping.groups) > 1)

    def flush(self) -> None:
        """Let the servers apply all that the group's local steps have changed. Collective over the workers."""
        if local := self.site.local:
            local.flush()

    def before_close(self, *, is_interrupted: bool) -> None:
        """Run before the worker leaves the job. Collective over the workers."""
        if local := self.site.local:
            local.close(is_interrupted=is_interrupted)
        for hook in self.hooks:
            hook.before_close()

    def finish(self, *, merges_buffers: bool) -> None:
        """Flush all pushes and give every worker the final parameters. Collective over the workers."""
        self._drop_gradients()
        self._merge(self.buffers if merges_buffers else None)

    def groups_differ(self) -> bool:
        """Return whether several groups have trained since their last merge; the same on all workers."""
        return len(self._client.grouping.groups) > 1 and self.num_gradients != self._num_merged

    def merge_groups(self) -> None:
        """Give every worker the same parameters and BatchNorm statistics during training. Collective over them."""
        if not (isinstance(self.site.update, ServerUpdate) and self.site.update.has_edits()):
            layers = (layer for model in self.models for layer in model.module.modules())
            norms = torch.nn.ModuleList(each for each in layers if isinstance(each, _NormBase))
            with torch.inference_mode(False):
                self._merge(BufferSync(norms, (), self.worker))
        for hook in self.hooks:
            hook.before_evaluation()

    def _merge_for_reader(self) -> bool:
        self.before_barrier()
        self._client.end_of_data()
        self.merge_groups()
        return True

    def _merger(self) -> Merger | None:
        return local.merger if (local := self.site.local) else None

    def _end_pushes(self) -> None:
        if local := self.site.local:
            local.may_be_behind = True
            local.before_collective()
        self._client.end_of_data()

    def _merge(self, buffers: BufferSync | None) -> None:
        if self.site.may_push_gradients:  # a merge waits for its responses, once no window waits for this group
            self._client.wait_responses()
        self._settle()
        for hook in self.hooks:
            hook.invalidate()
        self.site.update.finish()
        if buffers is not None:
            buffers.finish()
        self._client.barrier()
        self._num_merged = self.num_gradients
        self.reads.note_merged()

    def close(self) -> None:
        """Detach from the models."""
        self.is_closed = True
        self.reads.watch(is_split=False)
        self.site.close()
        self.gradients.detach()
        for hook in self.hooks:
            hook.close()

    # --- internals -------------------------------------------------------------------------------------

    def _take_gradient(self, model: TrainedModel, *, is_explicit: bool = False) -> bool:
        """Take any assigned gradients; return True if another optimizer has stepped with the model's gradient."""
        if not self.gradients.abort_failed_backward():
            self.gradients.notice_clearing()
            self.micro_loops.check_complete(model)
            self.assigned.take(model, is_explicit=is_explicit)
        return self.gradients.state.can_apply(self.models.index(model))

    def _idle_step(self) -> None:
        """Make the group's step for a skipped batch, which other groups wait for, and leave ``p.grad`` as it was.

        The reduction raises `DataError` on all members unless all of them have skipped the batch.
        """
        gradients = self.gradients
        state = gradients.state
        if not (gradients.abort_failed_backward() or state.awaits_sum):
            state.skip_batch(self.worker.batch.global_id)
            gradients.share.skip_batch()
            self._client.skip_batch(state.num_reduced, self.worker.batch.global_id)
            return
        with gradients.keeping_unapplied():
            self._drop_gradients()
            gradients.finish_backward()
            self._apply(0, None)
        state.forget_applied()  # a further optimizer must not step with the empty reduction instead

    def _drop_gradients(self) -> None:
        """Drop the gradients that no step has applied, including accumulated ones."""
        if not (self.gradients.abort_failed_backward() or self.gradients.state.phase is Phase.APPLIED):
            self.gradients.start_step()

    def _apply(self, index: int, run: Callable[[], object] | None) -> None:
        """Step an optimizer with the reduced gradient; ``run`` is None if the script skipped the batch."""
        gradients = self.gradients
        began_s = time.monotonic()
        self._check_step(index)
        self.site.saved_group = (), ()
        is_first = gradients.state.phase is Phase.REDUCED
        self._client.agreement.commit(self._client.grouping.generation, gradients.state.num_reduced)
        exchange_s = self.site.update.apply(gradients, index, num_steps=self.num_steps, run=run)
        gradients.state.apply(index)
        if run is not None:
            self.assigned.after_step(index)
            if gradients.state.sums_loss:  # what the script assigns next is then known to be this worker's term
                for param in self.models[index].all_params:
                    param.grad = None
                gradients.forget_sums(self.models[index].all_params)
        fields: dict[str, float] = {}
        waited_s = is_first * gradients.waited_s  # counted once, even if several optimizers apply the gradient
        for hook in self.hooks:
            waited_s += hook.end_step(fields)
        if self.worker.roles.is_single_process:  # it never waits: report the optimizer's time for the diagnosis
            exchange_s = time.monotonic() - began_s
        self._metrics.end_step(
            index,
            num_optimizers=len(self.models),
            waited_s=waited_s + exchange_s,
            staleness=self._client.protocol.take_staleness(),
            fields=fields,
        )

    def _check_step(self, index: int) -> None:
        self.gradients.check_not_outdated()
        self.gradients.losses.check()
        if self.site.has_fixed_layout:
            num_trained = sum(param.requires_grad for each in self.models for param in each.all_params)
            if num_trained > sum(param.requires_grad for param in self.gradients.reducer.params):
                raise DataError(
                    f"cannot step at rank {self._rank}: a parameter was frozen when DistributedOptimizer was made and"
                    f" is trainable now, but the servers do not hold it ({self.site.server_reason}); freeze after"
                    " making the optimizer"
                )
        for hook in self.hooks:
            hook.check_step(index)

    def _settle(self) -> None:
        self.site.update.settle()
        for hook in self.hooks:
            hook.settle()

    def _keep_sparse(self) -> None:
        """Keep gradients sparse for SparseAdam, and for the optimizers that servers cannot run."""
        models = [each for each in self.models if each.refusal or isinstance(each.optimizer, torch.optim.SparseAdam)]
        self.gradients.sparse.kept = {id(param) for model in models for param in model.all_params}

    def _options(self) -> list[float]:
        return [number for model in self.models for number in model.options]

    def _miss_batch(self) -> None:
        self._metrics.miss_batch()
        self.worker.notices.warn(
            "the script computed no gradient for a batch, so that batch makes no update. If it reads batches ahead"
            " instead of skipping them, it is saved only between epochs"
        )

    def _check_not_lost(self) -> None:
        if self.gradients.state.is_lost and not self.gradients.state.gradient.computed:
            raise DataError(
                f"cannot use the gradient at rank {self._rank}: it was discarded by a regrouping or a barrier between"
                " backward and step; call step before job.barrier and before fetching the next batch, or set"
                " grouping.regroup=false"
            )
