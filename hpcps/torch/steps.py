"""A worker's steps: first the group's mean gradient (``gradients.py``), then an update on the workers or the servers.

A job may have several optimizers: a backward makes one gradient for all, and each steps for itself. The update moves
between its two places when the number of groups changes, or when the first step shows that a worker lacks memory.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch

from hpcps.checkpoint.script_state import ScriptState
from hpcps.checkpoint.serialization import pack_tree, unpack_tree
from hpcps.embedding.cache import CachedRows
from hpcps.embedding.modules import ServerTable
from hpcps.embedding.specs import find_tables
from hpcps.embedding.tables import Tables
from hpcps.errors import ConfigError, DataError
from hpcps.torch.devices import DeviceClock
from hpcps.torch.flat import describe_tensor
from hpcps.torch.gradients import GroupGradients
from hpcps.torch.precision import choose_precision
from hpcps.torch.replicas import broadcast_tensors
from hpcps.torch.trained_model import TrainedModel
from hpcps.torch.update import Update
from hpcps.torch.update_site import UpdateSite
from hpcps.worker.path_trials import keep_reductions
from hpcps.worker.step_state import Phase
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["Steps", "TrainedModel"]

logger = logging.getLogger(__name__)


class Steps:
    """The steps of a job on one worker.

    Args:
        loop: of this worker.
        models: all that it trains. Collective over all ranks: the same on every worker. The first worker's parameters
            and optimizer state count.

    Raises:
        ConfigError: the optimizers do not go together, or not with the settings.
        PlanError: a server or this worker has too little memory.
        PlanMismatchError: another worker built another model or optimizer.
    """

    def __init__(self, loop: TrainingLoop, models: Sequence[TrainedModel]) -> None:
        self.models = tuple(models)
        self._loop = loop
        self._rank = loop.rank
        self._client = client = loop.client
        _check_together(models)
        params = [param for model in models for param in model.params]
        device = params[0].device if params else torch.device("cpu")
        self._precision = choose_precision(
            loop.config.precision, device, worker=loop.worker_index, num_workers=loop.num_workers
        )
        specs = tuple(dataclasses.replace(spec, part=part) for part, model in enumerate(models) for spec in model.specs)
        self.site = UpdateSite(loop, self.models, specs, push_rows=self._push_rows)
        route = client.place(specs, num_moments=max(model.num_moments for model in models))
        tables = find_tables(
            [model.module for model in models],
            [(model.rule.kind, model.param_groups) for model in models],
            codecs={id(param): client.codec_of_rows(spec.codec) for param, spec in zip(params, specs, strict=True)},
        )
        modules = (module for model in models for module in model.module.modules())
        client.register(
            route,
            specs,
            rules=[model.rule for model in models],
            tables=[table.spec for table in tables],
            min_share=2 if any(isinstance(each, torch.nn.modules.batchnorm._BatchNorm) for each in modules) else 0,
            on_workers=not self.site.needs_servers,
        )
        self.site.begin()
        self._script = ScriptState(loop, self.models, self._precision)
        self._script.buffers.broadcast()
        self.rng_state = self._script.rng_state
        if not loop.roles.embedded and device.type != "cpu":
            loop.metrics.watch_device(DeviceClock(device))  # where the backward ends
        self._warned_unused = self._is_over = False
        self._num_steps = 0
        self._untrained: list[torch.nn.Parameter] = []
        self._num_listed = -1
        """Parameters of the optimizers that had no gradients when there were so many in all."""
        self.gradients = GroupGradients(
            self._update.reducer,
            loop,
            trainer=self,
            precision=self._precision,
            owned=models[0].owned,
            adds=models[0].adds,
        )
        self._keep_sparse()
        frozen = [number for number, table in enumerate(tables) if not table.is_trained]
        rows = CachedRows(client, [table.spec for table in tables], frozen)
        self._tables = Tables(tables, rows, self.gradients, loop=loop)
        self._tables.load()
        self.find_parameters()

    @property
    def _update(self) -> Update:
        return self.site.update

    def expect_rows(self, ids: Mapping[ServerTable, torch.Tensor]) -> None:
        """The next batch will look up these ids of embedding tables."""
        self._tables.expect(ids)

    # --- what optimizers call --------------------------------------------------------------------------

    def forget(self, model: TrainedModel) -> None:
        """The gradients of a model begin anew."""
        gradients = self.gradients
        if len(self.models) == 1:
            self.drop_gradients()
        elif not gradients.give_up():
            gradients.forget(self._indices_of(model), self._tables.of(self.models.index(model)))
        if gradients.state.phase is Phase.APPLIED:
            gradients.release_cleared()
        self.find_parameters()

    def clip(self, model: TrainedModel, max_norm: float) -> torch.Tensor:
        """Clip the norm of a model's gradient, the group's mean. Returns the norm before."""
        self._refuse_lost()
        if not self.gradients.state.can_apply(self.models.index(model)):
            self.gradients.finish_backward()
        return self._clip(model, max_norm)

    def step(self, model: TrainedModel, run: Callable[[], object], *, max_grad_norm: float | None) -> None:
        """Step a model with the group's gradient; ``run`` does that where the optimizer is on the workers."""
        self._refuse_lost()
        gradients, part = self.gradients, self.models.index(model)
        is_there = gradients.state.can_apply(part)
        if not is_there and not gradients.give_up():
            gradients.take_given(model.all_params)
        self._loop.metrics.pause()
        if is_there or self._finish_gradient():
            if max_grad_norm is not None and gradients.state.gradient.computed:
                self._clip(model, max_grad_norm)
            self._apply(part, run)
        if not gradients.state.gradient.computed:
            self._miss_batch()
        self._num_steps += 1
        self._loop.metrics.resume()

    def evaluate(self, model: TrainedModel, closure: Callable[[], Any], *, max_grad_norm: float | None) -> Any:
        """Call the closure of an optimizer that does so itself, such as LBFGS: loss and gradient are the group's."""
        loss, gradients = closure(), self.gradients
        if not gradients.give_up():
            gradients.take_given(model.all_params)
        gradients.finish_backward()
        if gradients.state.last.is_partial:
            raise DataError(
                f"cannot make this step at rank {self._rank}: a batch has no gradient on some workers, which cannot"
                " know how often the optimizer calls its closure; skip a batch on all workers, by job.any(flag)"
            )
        if max_grad_norm is not None:
            self._clip(model, max_grad_norm)
        if loss is None or self._loop.num_workers == 1:
            return loss
        weight, number = gradients.state.gradient.weight, float(loss.detach() if torch.is_tensor(loss) else loss)
        share = 1.0 if model.adds else weight / (gradients.state.last.total_weight or 1.0)
        pooled = float(self._client.gather([number * share if weight else 0.0], "the other workers' losses").sum())
        return torch.full_like(loss.detach(), pooled) if torch.is_tensor(loss) else pooled

    def state_dict(self, model: TrainedModel) -> dict[str, Any]:
        """Of a model's optimizer, as torch's."""
        self._refuse_over()
        self._tables.warn_of_optimizer_state(self.models.index(model))
        return self._update.state_dict(model)

    def load_state(self, model: TrainedModel, state: Mapping[int, Mapping[str, Any]]) -> None:
        """Go on from the first worker's. Collective over the workers."""
        if not self._is_over or self.site.on_servers:
            self._refuse_over()
            self._update.load_state(model, state)
            self.site.note_state()

    def add_group(self, model: TrainedModel, group: dict[str, Any]) -> None:
        """Train another parameter group, which begins as the first worker's. Collective over the workers."""
        self.site.refuse_more("add a parameter group", "give all parameter groups to the wrapped optimizer first")
        given = group["params"]
        group["params"] = (
            [given] if isinstance(given, torch.Tensor) else given if isinstance(given, set) else list(given)
        )
        if self._script.was_restored([each[1] if isinstance(each, tuple) else each for each in group["params"]]):
            return
        model.optimizer.add_param_group(group)
        if not self._is_over:
            self._loop.meet("adds a parameter group")
            broadcast_tensors(self._client, model.param_groups[-1]["params"])
            self.find_parameters()

    # --- what gradients call ---------------------------------------------------------------------------

    def find_parameters(self) -> None:
        """Train those that the script has unfrozen or added since the last call."""
        num_listed = sum(len(group["params"]) for model in self.models for group in model.param_groups)
        if num_listed == self._num_listed and not any(param.requires_grad for param in self._untrained):
            return
        known = set(map(id, self.gradients.reducer.params))
        others = [param for model in self.models for param in model.all_params if id(param) not in known]
        new = [param for param in others if param.requires_grad]
        if new and not self.site.takes_more:
            return  # an error once a step would leave them out
        self._num_listed, self._untrained = num_listed, [param for param in others if not param.requires_grad]
        if self.site.takes_more:
            self.gradients.watch(self._untrained)
        if new:
            specs = tuple(describe_tensor(param, self.name_of(param)) for param in new)
            names = [name for model in self.models for name, _ in model.module.named_parameters()]
            self.gradients.add_parameters(new, [spec.codec for spec in self._client.with_rules(specs, names)])
            self._keep_sparse()

    def _keep_sparse(self) -> None:
        """Optimizers that servers cannot run, such as SparseAdam, get sparse gradients as autograd made them."""
        self.gradients.sparse.kept = {id(each) for model in self.models if model.refusal for each in model.all_params}

    def name_of(self, param: torch.Tensor) -> str:
        """A parameter's first name in a model."""
        named = (each for model in self.models for each in model.module.named_parameters())
        return next((name for name, other in named if other is param), "a parameter outside of the model")

    def begin_sum(self) -> list[float]:
        """This member's steps and what its update wants to tell, for the group."""
        self._loop.begin_step(self._num_steps, self._options)
        return [float(self._num_steps), *self._update.facts()]

    # --- checkpoints -----------------------------------------------------------------------------------

    def save(self, *, between_epochs: bool = False) -> bytes | None:
        """All that a later attempt of the script is to be told; None: it is in the middle of a step."""
        if not self.gradients.is_between_steps:
            return None
        said = self._update.save()
        self._tables.settle()
        return self._pack(between_epochs=between_epochs, on_workers=said)

    def resume_from(self, state: bytes) -> None:
        """Be as an earlier attempt of the script said, with the parameters that the servers have. Collective.

        Raises:
            ConfigError: the script keeps other things than it did, or its model has other buffers.
        """
        found = unpack_tree(state)
        self._script.check(found)
        if any(each["is_trained"] for late in found.get("late", ()) for each in late.values()):
            self.site.refuse_more(
                "resume a job that unfroze or added parameters", "resume it in the mode that saved it"
            )
        if found.get("num_workers") == self._loop.num_workers:
            keep_reductions(self._client, found.get("reductions", {}))
            self._client.links.keep(found.get("racks", {}))
        if found.get("lacks_memory"):
            self.site.resume_on_servers(self.gradients)
        self._script.restore_trained(found)
        self.find_parameters()
        self._tables.forget()
        self._update.resume(found)
        self.site.note_state(has_fitted=bool(found.get("on_workers")))
        with self._tables.left_out():
            self._num_steps = self._script.restore(found)

    def begin_to_save(self) -> None:
        """The job saves itself from now on: what cannot be saved is an error now, not at the first checkpoint."""
        self._script.warn_of_schedules()
        if self.gradients.is_between_steps:
            self._update.settle()
            self._pack(between_epochs=False, on_workers={})

    def _pack(self, *, between_epochs: bool, on_workers: dict[str, Any]) -> bytes:
        with self._tables.left_out():
            said = self._script.describe(self._num_steps, between_epochs=between_epochs)
        said |= {"reductions": self._client.reductions, "num_workers": self._loop.num_workers}
        said["racks"] = self._client.links.describe()
        return pack_tree(said | {"on_workers": on_workers, "lacks_memory": self.site.lacks_memory})

    # --- what the job calls ----------------------------------------------------------------------------

    def autocast(self) -> AbstractContextManager[object]:
        """Compute in the numbers that this worker's device is quickest with."""
        return self._precision.autocast()

    def backward(self, loss: torch.Tensor, **options: Any) -> None:
        """Make the gradient of a loss that was computed so."""
        with self.gradients.scaled():
            (loss * self._precision.scale).backward(**options)  # type: ignore[no-untyped-call]

    @property
    def num_uses(self) -> int:
        """Gradients that the script has made, so that a batch that it made none of can be told."""
        return self.gradients.state.num_uses

    def end_batch(self, uses: int) -> None:
        """The script is through with a batch: one that it made nothing of still owes the group a step.

        Args:
            uses: gradients that the script had made when it got the batch.
        """
        self.gradients.give_up()
        if self.num_uses <= uses:
            self._miss_batch()
            self.idle_step()

    def idle_step(self) -> None:
        """Take part in the group's step without samples."""
        gradients, kept = self.gradients, {}
        if not gradients.give_up():
            if not gradients.state.awaits_sum:
                self._client.skip_batch(gradients.state.num_summed, self._loop.metrics.place)
                return
            kept = gradients.copy_shown()
            self.drop_gradients()
        if self._finish_gradient():
            self._apply(0, None)
        # the script never saw this gradient, and may clear its own after each step
        for param in gradients.reducer.params:
            param.grad = None
        gradients.show_again(kept)

    def drop_gradients(self) -> None:
        """Forget gradients that made no step, also in the middle of one."""
        if not (self.gradients.give_up() or self.gradients.state.phase is Phase.APPLIED):
            self.gradients.start_step()

    def drop_summed(self) -> None:
        """Forget a gradient that the group has summed, and nobody will step with; what is accumulated stays."""
        if not self.gradients.state.accumulating:
            self.drop_gradients()

    def leave_group(self, *, stays: bool, num_groups: int) -> None:
        """So many groups are about to begin anew: unless they stay, what this one began is over, or an error."""
        gradients = self.gradients
        if gradients.state.accumulating and not stays:
            raise DataError(
                f"cannot change groups at rank {self._rank}: gradients of a step that is not over are accumulated;"
                " accumulate the same number of batches from the start of each epoch on, or set grouping.regroup off"
            )
        if not stays:
            gradients.discard_summed()
            gradients.state.leave_group()
        gradients.reducer.wait_idle()
        self._update.settle()
        self._tables.settle()
        self.site.leave_group(num_groups, gradients, stays=stays)

    def join_group(self) -> None:
        """All pushes of the groups before are settled: take what they made. Collective over the workers."""
        self._tables.forget()
        self.site.refresh()
        self._tables.move()

    def enter_group(self) -> None:
        """The new groups are in force. Collective over the workers."""
        self.site.enter_group(self.gradients)

    def finish(self) -> None:
        """Flush all pushes and take the final parameters. Collective over the workers."""
        self.drop_gradients()
        self._client.wait_responses()
        self._update.settle()
        self._tables.settle()
        self._tables.forget()
        self._update.finish()
        self._script.buffers.finish()
        self._client.barrier()

    def close(self) -> None:
        """The job is over: the model is the script's alone."""
        self._is_over = True
        self.site.close()
        self.gradients.detach()
        self._tables.close()

    def before_barrier(self) -> None:
        """Members without samples wait for the end of this step, and would never come to the barrier."""
        if self.gradients.reducer.decisions.is_open:
            self.gradients.discard_summed()

    # --- step ------------------------------------------------------------------------------------------

    def _clip(self, model: TrainedModel, max_norm: float) -> torch.Tensor:
        """Clip a gradient that is there.

        Raises:
            ConfigError: rows are part of it, which servers add up. torch refuses that too.
        """
        tables = [table for table in self._tables.of(self.models.index(model)).values() if table.is_trained]
        if tables:
            raise ConfigError(
                f"cannot clip the gradient: rows of table {tables[0].spec.name!r} are part of it, which servers add up;"
                " clip the other parameters by torch.nn.utils.clip_grad_norm_, or give the table's weight to an"
                " optimizer of its own"
            )
        if model.owned:
            return self.gradients.reducer.decisions.clip(max_norm)
        return torch.nn.utils.clip_grad_norm_(model.all_params, max_norm)

    def _finish_gradient(self) -> bool:
        """Make the group's gradient the same on all members; False if the others drop the step."""
        gradients = self.gradients
        gradients.finish_backward()
        if len(self.models) > 1 and gradients.state.last.is_partial:
            raise DataError(
                f"cannot make this step at rank {self._rank}: a batch has no gradient on some workers, which cannot"
                f" know how many steps {len(self.models)} optimizers make of it; skip a batch on all workers, by"
                " job.any(flag)"
            )
        if gradients.state.gradient.computed or gradients.reducer.decisions.follow():
            return True
        gradients.start_step()
        return False

    def _apply(self, part: int, run: Callable[[], object] | None) -> None:
        """Step with what the group has summed; nothing to run: this worker's script had no part in the step."""
        gradients, began_s = self.gradients, time.monotonic()
        self._check_step(self.models[part])
        self.site.before_step()
        is_first = gradients.state.phase is Phase.REDUCED
        exchange_s = self._update.apply(gradients, part, num_steps=self._num_steps, run=run)
        gradients.state.apply(part)
        for param in self.models[part].all_params if gradients.state.adds else ():
            param.grad = None  # to a group's sum no member can add a gradient of its own
        self.site.after_step(gradients)
        rows = self._tables.take_use()
        if self._loop.roles.embedded:  # nobody is waited for, and the diagnosis tells the optimizer's part
            exchange_s = time.monotonic() - began_s
        self._loop.metrics.end_step(
            part,
            num_parts=len(self.models),
            waited_s=is_first * gradients.waited_s + rows.waited_s + exchange_s,  # once for all that one gradient moves
            exchange_s=exchange_s,
            staleness=self._client.take_staleness(),
            rows=rows,
        )

    def _check_step(self, model: TrainedModel) -> None:
        if not self.site.takes_more:
            num_trained = sum(param.requires_grad for each in self.models for param in each.all_params)
            if num_trained > sum(param.requires_grad for param in self.gradients.reducer.params):
                self.site.refuse_unfrozen()
        lacking = self.gradients.rows.lacking
        if lacking and not lacking.isdisjoint(self._indices_of(model)):
            raise DataError(
                f"cannot make this step at rank {self._rank}: its gradient was added to that of the last step, whose"
                " part for embedding tables is gone; call optimizer.zero_grad() before backward"
            )

    def _push_rows(self, part: int, share_frac: float) -> None:
        # with several optimizers others may push before the next batch
        self._tables.push(part, share_frac=share_frac, num_steps=self._num_steps, renews=len(self.models) == 1)

    def _options(self) -> list[float]:
        """The numbers of all optimizers, as far as servers could follow them."""
        return [number for model in self.models for number in model.options]

    def _indices_of(self, model: TrainedModel) -> list[int]:
        """Of a model's parameters among those of the job."""
        own = set(map(id, model.all_params))
        return [index for index, param in enumerate(self.gradients.reducer.params) if id(param) in own]

    def _miss_batch(self) -> None:
        """The script made no gradient of the batch at hand."""
        self._loop.metrics.miss_batch()
        if not self._warned_unused:
            logger.warning(
                "the script made no gradient of a batch: this worker's part of that step has weight 0. A script that"
                " prefetches must fetch after optimizer.step(), or its gradients get the weight of the wrong batch"
            )
            self._warned_unused = True

    def _refuse_lost(self) -> None:
        if self.gradients.state.is_lost and not self.gradients.state.gradient.computed:
            raise DataError(
                f"cannot use the gradient at rank {self._rank}: it is void since the groups changed, or since the"
                " workers met at a barrier, between backward and step; call step before job.barrier and before you ask"
                " for the next batch, or set grouping.regroup off"
            )

    def _refuse_over(self) -> None:
        if self._is_over and self.site.on_servers:
            raise ConfigError(
                "cannot reach what the optimizer remembers: the job is over, and its servers have gone; call"
                " optimizer.state_dict() inside of 'with hpcps.init()'"
            )


def _check_together(models: Sequence[TrainedModel]) -> None:
    """Check that one backward can make the gradients of all."""
    if len(models) > 1 and any((model.owned, model.adds) != (False, models[0].adds) for model in models):
        raise ConfigError(
            "cannot train by several optimizers so: gradients='owned' is for one alone, and loss= is the same for all"
        )
    if len({id(param) for model in models for param in model.params}) < sum(len(model.params) for model in models):
        raise ConfigError("cannot train a parameter by two optimizers: give each its own")
