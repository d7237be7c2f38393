"""A worker's steps on the servers.

First the group's mean gradient (``gradients.py``), then each member pushes the shards that it owns, and takes the
servers' answers as the mode says. A job may have several optimizers: a backward makes one gradient for all, and each
steps for itself, with shards and a clock of its own.
"""

from __future__ import annotations

import dataclasses
import itertools
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeAlias

import torch

from hpcps.errors import ConfigError, DataError
from hpcps.plan import TensorSpec
from hpcps.torch.buffers import BufferKeeper
from hpcps.torch.devices import DeviceClock
from hpcps.torch.embedding import ServerTable
from hpcps.torch.encoding import choose_encoder, is_encoded
from hpcps.torch.export import describe_modules
from hpcps.torch.flat import FlatTensors
from hpcps.torch.gradients import GroupGradients
from hpcps.torch.moments import join_memories, split_memories
from hpcps.torch.noise import Bookmark
from hpcps.torch.precision import choose_precision
from hpcps.torch.server_optim import option_row
from hpcps.torch.table_specs import find_tables
from hpcps.torch.tables import Tables
from hpcps.torch.trees import pack_tree, unpack_tree
from hpcps.update.rule import RuleSpec
from hpcps.worker.client import Array
from hpcps.worker.course import Course
from hpcps.worker.edits import Edits
from hpcps.worker.hot_rows import KeptRows
from hpcps.worker.keeping import ask_memories, give_memories, load
from hpcps.worker.passes import Contribution

__all__ = ["TrainedModel", "Steps"]

logger = logging.getLogger(__name__)

State: TypeAlias = Mapping[int, Mapping[str, Any]]
"""What an optimizer remembers, by torch's numbers of its parameters."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class TrainedModel:
    """A model and the optimizer that trains it.

    Args:
        module: the model.
        param_groups: the optimizer's own, whose numbers may change.
        params: trainable parameters in order of the groups.
        specs: their description.
        rule: the optimizer as servers need it.
        num_moments: numbers that it remembers of an element.
        owned: each worker keeps the part of the gradient that it pushes.
        adds: losses are sums over samples, not means.
    """

    module: torch.nn.Module
    param_groups: Sequence[dict[str, Any]]
    params: Sequence[torch.nn.Parameter]
    specs: tuple[TensorSpec, ...]
    rule: RuleSpec
    num_moments: int
    owned: bool
    adds: bool

    @property
    def numbered_groups(self) -> list[dict[str, Any]]:
        """The groups as in torch's ``state_dict``, with numbers for parameters."""
        count = itertools.count()
        return [{**group, "params": [next(count) for _ in group["params"]]} for group in self.param_groups]

    @property
    def numbers(self) -> list[int]:
        """Torch's number of each parameter that is trained: it counts frozen ones too."""
        own = set(map(id, self.params))
        params = (param for group in self.param_groups for param in group["params"])
        return [number for number, param in enumerate(params) if id(param) in own]


class Steps:
    """The steps of a job on one worker.

    Args:
        course: of this worker.
        models: all that it trains. Collective over all ranks: the same on every worker.
        states: what the optimizer of each remembers already; the first worker's count.

    Raises:
        ConfigError: the optimizers do not go together.
        PlanError: a server or this worker has too little memory.
        PlanMismatchError: another worker built another model or optimizer.
    """

    def __init__(self, course: Course, models: Sequence[TrainedModel], states: Sequence[State]) -> None:
        self.models = tuple(models)
        self._course = course
        self._rank = course.rank
        self._client = course.client
        self._overlap = 0 if course.roles.embedded else course.config.overlap
        _check_together(models)
        self._params = [param for model in models for param in model.params]
        self._precision = choose_precision(
            course.config.precision,
            self._params[0].device if self._params else torch.device("cpu"),
            worker=course.worker_index,
            num_workers=course.num_workers,
        )
        specs = tuple(dataclasses.replace(spec, part=part) for part, model in enumerate(models) for spec in model.specs)
        route = self._client.place(specs, num_moments=max(model.num_moments for model in models))
        stays = course.roles.embedded and not models[0].owned
        allocate = self._client.allocate if not stays else None
        self._flat = FlatTensors(self._params, specs, route=route, allocate=allocate)
        modules = torch.nn.ModuleList([model.module for model in models])
        for module in modules.modules():
            if isinstance(module, torch.nn.RNNBase):  # cuDNN wants its weights in one piece of memory
                module.flatten_parameters()
        self._buffers = BufferKeeper(modules, self._params, course)
        normalizes = any(isinstance(module, torch.nn.modules.batchnorm._BatchNorm) for module in modules.modules())
        optimizers = [(model.rule.kind, model.param_groups) for model in models]
        tables = find_tables(
            [model.module for model in models],
            optimizers,
            codecs={
                id(param): self._client.codec_of_rows(spec.codec)
                for param, spec in zip(self._params, specs, strict=True)
            },
        )
        self._client.register(
            route,
            specs,
            rules=[model.rule for model in models],
            tables=[table.spec for table in tables],
            min_share=2 if normalizes else 0,
        )
        for flat in self._flat.values.values() if not course.roles.embedded else ():
            self._client.broadcast(flat.numpy())
        self._flat.install()
        self._buffers.broadcast()
        self._values = self._flat.shard_values()
        encoded, devices = [shard.numel for shard in route.shards if is_encoded(shard.codec)], self._flat.devices
        self._client.compression.use_device(
            choose_encoder(devices.pop(), where=course.config.compression.where, numel=max(encoded))
            if encoded and len(devices) == 1
            else None
        )
        if not course.roles.embedded and self._params and self._params[0].device.type != "cpu":
            course.ledger.watch_device(DeviceClock(self._params[0].device))  # where the backward ends
        self._warned_unused = self._is_over = False
        self._load(states)
        self.bookmark = Bookmark(course.worker_index)
        self._num_steps = 0
        self._moved: tuple[int, list[TrainedModel]] = 0, []
        """Number of the last gradient that was pushed, and the models that it has moved."""
        self._frozen = [
            param
            for model in models
            for group in model.param_groups
            for param in group["params"]
            if not param.requires_grad
        ]
        self.gradients = GroupGradients(
            self._flat,
            course,
            own_row=self._own_row,
            owned=models[0].owned,
            adds=models[0].adds,
            precision=self._precision,
        )
        frozen = [number for number, table in enumerate(tables) if not table.is_trained]
        rows = KeptRows(self._client, [table.spec for table in tables], frozen)
        self._tables = Tables(tables, rows, self.gradients, course=course)
        self._tables.load()
        self._edits = Edits(route.shards, self._values)
        self._edits.note(self._watched())

    def _load(self, states: Sequence[State]) -> None:
        """Give the servers the first values, and what the optimizers remember."""
        memories: dict[int, dict[str, Array]] = {}
        for model, state in zip(self.models, states, strict=True):
            memories |= self._split(model, state) if state else {}
        first = self._values
        if self._course.worker_index == 0 and not self._course.roles.embedded:
            first = self._flat.shard_grads()  # servers read these where they lie
            for shard, values in zip(first, self._values, strict=True):
                shard[:] = values
        load(self._client, first, self._options(), memories)

    def expect_rows(self, ids: Mapping[ServerTable, torch.Tensor]) -> None:
        """The next batch will look up these ids of embedding tables."""
        self._tables.expect(ids)

    # --- what optimizers call --------------------------------------------------------------------------

    def forget(self, model: TrainedModel) -> None:
        """The gradients of a model begin anew."""
        if len(self.models) == 1:
            self.drop_gradients()
        elif not self.gradients.give_up():
            self.gradients.forget(self._is_of(model), self._tables.of(self.models.index(model)))

    def clip(self, model: TrainedModel, max_norm: float) -> torch.Tensor:
        """Clip the norm of a model's gradient, the group's mean. Returns the norm before."""
        self._refuse_lost()
        if not self._is_there(model):
            self.gradients.finish_backward()
        return self._clip(model, max_norm)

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
        return self.gradients.clip(max_norm, model.params)

    def step(self, model: TrainedModel, *, max_grad_norm: float | None) -> None:
        """Push the group's gradient of a model, wait as the mode says, and take newer parameters."""
        self._refuse_lost()
        is_there = self._is_there(model)
        if not is_there and not self.gradients.give_up():
            self.gradients.take_given(model.params)
        self._course.ledger.pause()
        if is_there or self._finish_gradient():
            if max_grad_norm is not None and self.gradients.computed:
                self._clip(model, max_grad_norm)
            self._exchange(model)
        if not self.gradients.computed:
            self._miss_batch()
        self._num_steps += 1
        self._course.ledger.resume()

    def _is_there(self, model: TrainedModel) -> bool:
        """True if the group's gradient has moved other models, and can move this one too."""
        number, moved = self._moved
        return self.gradients.stepped and number == self.gradients.num_summed and model not in moved

    def memories(self, model: TrainedModel) -> dict[int, dict[str, torch.Tensor]]:
        """What a model's optimizer remembers, by torch's numbers of its parameters."""
        first = self._first_tensor(model)
        found = join_memories(
            ask_memories(self._client, self.models.index(model)),
            self._client.route.shards,
            {first + index: param for index, param in enumerate(model.params)},
        )
        numbers = model.numbers
        return {numbers[tensor - first]: kept for tensor, kept in found.items()}

    def warn_of_tables(self, model: TrainedModel) -> None:
        """The script asks what a model's optimizer remembers, and will not be told that of rows."""
        self._tables.warn_of_memories(self.models.index(model))

    def remember(self, model: TrainedModel, state: State) -> None:
        """The reverse. Collective over the workers: the servers take what the first one has."""
        memories = self._split(model, state)
        self._course.meet("loads the state of an optimizer")
        self._client.end_of_data()
        self._client.wait_answered()
        self._client.meet("the other workers to load the state of an optimizer")
        if self._course.worker_index == 0:
            give_memories(self._client, memories)
        self._client.meet("the servers to take the state of an optimizer")

    def _split(self, model: TrainedModel, state: State) -> dict[int, dict[str, Array]]:
        """What a model's optimizer remembers, by shard."""
        first = self._first_tensor(model)
        by_tensor = {first + index: state.get(number, {}) for index, number in enumerate(model.numbers)}
        params = {first + index: param for index, param in enumerate(model.params)}
        return split_memories(by_tensor, self._client.route.shards, params)

    # --- checkpoints -----------------------------------------------------------------------------------

    def save(self, *, between_epochs: bool = False) -> bytes | None:
        """All that a later life of the script is to be told; None: it is in the middle of a step."""
        if not self.gradients.is_between_steps:
            return None
        self._settle_edits()
        self._tables.settle()
        ledger = self._course.ledger
        with self._tables.left_out():
            kept = {name: _state_of(each) for name, each in self._course.kept.items()}
        return pack_tree(
            {
                "counts": [ledger.epoch, ledger.num_steps, ledger.num_samples, self._num_steps],
                "random": self.bookmark.save(between_epochs=between_epochs),
                "scale": self._precision.save(),
                "buffers": self._buffers.tensors,
                "groups": [model.numbered_groups for model in self.models],
                "kept": kept,
                "numbers": [model.numbers for model in self.models],
                "shapes": [param.detach().to("meta") for param in self._params],
                "models": describe_modules(
                    dict.fromkeys(model.module for model in self.models), [*self._params, *self._buffers.tensors]
                ),
            }
        )

    def go_on(self, state: bytes) -> None:
        """Be as an earlier life of the script said, with the parameters that the servers have. Collective.

        Raises:
            ConfigError: the script keeps other things than it did, or its model has other buffers.
        """
        found = unpack_tree(state)
        kept, buffers = self._course.kept, self._buffers.tensors
        if kept.keys() != found["kept"].keys():
            raise ConfigError(
                f"cannot go on from the checkpoint: got {', '.join(kept) or 'nothing'} for job.checkpoint to keep, need"
                f" {', '.join(found['kept']) or 'nothing'}; give it the same names as when it was saved"
            )
        if [each.shape for each in buffers] != [each.shape for each in found["buffers"]]:
            raise ConfigError("cannot go on from the checkpoint: its model has other buffers; build the same model")
        self.refresh()
        self._warn_of_schedules()
        ledger = self._course.ledger
        ledger.epoch, ledger.num_steps, ledger.num_samples, self._num_steps = found["counts"]
        for buffer, saved in zip(buffers, found["buffers"], strict=True):
            buffer.data.copy_(saved)
        for model, groups in zip(self.models, found["groups"], strict=True):
            for group, saved in zip(model.param_groups, groups, strict=True):
                own, before = group["lr"], saved["lr"]
                if own != before and "initial_lr" not in group and self._course.worker_index == 0:
                    logger.warning("the learning rate is %g, as it was saved; the script has %g", before, own)
                group.update({name: value for name, value in saved.items() if name != "params"})
        with self._tables.left_out():
            for name, each in kept.items():
                (each.update if isinstance(each, dict) else each.load_state_dict)(found["kept"][name])
        self.bookmark.go_on(found["random"])
        self._precision.go_on(found["scale"])

    def begin_to_save(self) -> None:
        """The job saves itself from now on: what cannot be saved is an error now, not at the first checkpoint."""
        self._warn_of_schedules()
        self.save()

    def _warn_of_schedules(self) -> None:
        """A schedule that is not saved would begin anew."""
        scheduled = any("initial_lr" in group for model in self.models for group in model.param_groups)
        kept = any(isinstance(each, torch.optim.lr_scheduler.LRScheduler) for each in self._course.kept.values())
        if scheduled and not kept and self._course.worker_index == 0:
            logger.warning(
                "checkpoints lack the learning-rate schedule, which begins anew when the job goes on from one; write"
                " job.checkpoint(schedule=schedule) after it is made, and name what else the script keeps, such as"
                " averages of the weights or its best result"
            )

    def _first_tensor(self, model: TrainedModel) -> int:
        if self._is_over:
            raise ConfigError(
                "cannot reach what the optimizer remembers: the job is over, and its servers have gone; call"
                " optimizer.state_dict() inside of 'with hpcps.init()'"
            )
        return sum(len(each.params) for each in self.models[: self.models.index(model)])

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
        return self.gradients.num_uses

    def end_batch(self, uses: int) -> None:
        """The script is through with a batch: one that it made nothing of still owes the group a step.

        Args:
            uses: gradients that the script had made when it got the batch.
        """
        self.gradients.give_up()
        if self.gradients.num_uses <= uses:
            self._miss_batch()
            self.idle_step()

    def _miss_batch(self) -> None:
        """The script made no gradient of the batch at hand."""
        self._course.ledger.miss_batch()
        if not self._warned_unused:
            logger.warning("the script made no gradient of a batch: this worker's part of that step has weight 0")
            self._warned_unused = True

    def idle_step(self) -> None:
        """Take part in the group's step without samples."""
        kept = {}
        if not self.gradients.give_up():
            if not self.gradients.awaits_sum:
                self._client.skip_batch(self.gradients.num_summed, self._course.ledger.place)
                return
            kept = self.gradients.copy_shown()
            self.drop_gradients()
        if self._finish_gradient():
            self._exchange(None)
        for param in self._params:  # the script never saw this gradient, and may forget its own after each step
            param.grad = None
        self.gradients.show_again(kept)

    def drop_gradients(self) -> None:
        """Forget gradients that were not pushed, also in the middle of a step."""
        if not (self.gradients.give_up() or self.gradients.stepped):
            self.gradients.start_step()

    def drop_summed(self) -> None:
        """Forget a gradient that the group has summed, and nobody will push; what is accumulated stays."""
        if not self.gradients.accumulating:
            self.drop_gradients()

    def leave_group(self, *, stays: bool) -> None:
        """Groups are about to begin anew: unless they stay, what this one began is over, or an error."""
        if self.gradients.accumulating and not stays:
            raise DataError(
                f"cannot change groups at rank {self._rank}: gradients of a step that is not over are accumulated;"
                " accumulate the same number of batches from the start of each epoch on, or set grouping.regroup off"
            )
        if stays:
            self.gradients.wait_sums()
        else:
            self.gradients.leave_group()
            self._moved = 0, []
        self._settle_edits()
        self._tables.settle()

    def refresh(self) -> None:
        """Take the newest parameters; all pushes are settled. Collective over the workers."""
        self._tables.forget()
        self._flat.settle()
        self._client.refresh(self._values)
        self._install(whole=True)

    def join_group(self) -> None:
        """All pushes of the groups before are settled: take what they made. Collective over the workers."""
        self.refresh()
        self._tables.move()

    def finish(self) -> None:
        """Flush all pushes and take the final parameters. Collective over the workers."""
        self.drop_gradients()
        self._client.wait_answered()
        self._settle_edits()
        self._tables.settle()
        self._client.meet("the other workers to end")
        self.refresh()
        self._flat.settle()
        self._buffers.finish()
        self._client.barrier()

    def close(self) -> None:
        """The job is over: the model is the script's alone."""
        self._is_over = True
        self.gradients.detach()
        self._tables.close()

    def before_barrier(self) -> None:
        """This worker is about to wait for all others."""
        self.gradients.before_barrier()

    def _refuse_lost(self) -> None:
        if self.gradients.is_lost and not self.gradients.computed:
            raise DataError(
                f"cannot use the gradient at rank {self._rank}: it is void since the groups changed, or since the"
                " workers met at a barrier, between backward and step; call step before job.barrier and before you ask"
                " for the next batch, or set grouping.regroup off"
            )

    # --- step ------------------------------------------------------------------------------------------

    def _finish_gradient(self) -> bool:
        """Make the group's gradient what is pushed, the same on all members; False if the others drop the step."""
        gradients = self.gradients
        gradients.finish_backward()
        if len(self.models) > 1 and gradients.is_partial:
            raise DataError(
                f"cannot make this step at rank {self._rank}: a batch has no gradient on some workers, which cannot"
                f" know how many steps {len(self.models)} optimizers make of it; skip a batch on all workers, by"
                " job.any(flag)"
            )
        if not gradients.computed:
            counts = gradients.decisions.follow()
            if not counts:
                gradients.start_step()
            return counts
        return True

    def _is_of(self, model: TrainedModel) -> list[bool]:
        """By parameter of the job: whether it is one of a model."""
        own = set(map(id, model.params))
        return [id(param) in own for param in self._params]

    def _exchange(self, model: TrainedModel | None) -> None:
        """Push what the group has summed and take the answers; no model: this worker had no part in the step."""
        began_s = time.monotonic()
        model = model or self.models[0]
        part, number = self.models.index(model), self.gradients.num_summed
        if any(param.requires_grad for param in self._frozen):
            raise DataError(
                f"cannot train on at rank {self._rank}: a parameter was frozen when DistributedOptimizer was made,"
                " and is not now, but the servers do not hold it; freeze after making the optimizer"
            )
        gradients = self.gradients
        if gradients.lacks_rows and any(map(self._is_of(model).__getitem__, gradients.lacks_rows)):
            raise DataError(
                f"cannot make this step at rank {self._rank}: its gradient was added to that of the last step, whose"
                " part for embedding tables is gone; call optimizer.zero_grad() before backward"
            )
        changed = self._find_edits()
        if not all(self._client.owns(key) for key in changed):
            raise DataError(
                f"cannot train on at rank {self._rank}: the script changed weights by itself after a batch that had"
                " no samples for another worker, which missed it; use drop_last=True or a global batch that divides the"
                " data"
            )
        self._flat.settle()
        edits = self._client.overwrite(changed, self._values, self._options())
        encoded = gradients.gather(part)
        order = self._course.ledger.order
        contribution = Contribution(
            weight=gradients.total_weight,
            share_frac=order.share_frac if order is not None else 1.0,
            options=self._group_options(part),
            present=gradients.anyone,
            sample_cost=self._course.ledger.sample_cost,
        )
        gradients.decisions.end(commits=True)
        gradients.lend()
        gradients.pushes = (
            [each for each in gradients.pushes if not each.done]
            + edits
            + self._client.push(
                gradients.shards,
                contribution,
                part=part,
                number=number,
                encoded=encoded,
                wait=gradients.decisions.wait,
            )
        )
        self._tables.push(
            part,
            share_frac=contribution.share_frac,
            num_steps=self._num_steps,
            renews=len(self.models) == 1,  # else others may push before the next batch
        )
        self._moved = number, [*(self._moved[1] if self._moved[0] == number else ()), model]
        gradients.stepped = True
        self._take_answers(part)
        if gradients.adds or gradients.is_leaving:
            gradients.leave_shown(self._is_of(model))
        exchange_s, rows = time.monotonic() - began_s, self._tables.take_use()
        summed_s = gradients.waited_s if len(self._moved[1]) == 1 else 0.0  # once for all that one gradient moves
        self._course.ledger.end_step(
            part,
            num_parts=len(self.models),
            waited_s=summed_s + rows.waited_s + exchange_s,
            exchange_s=exchange_s,
            staleness=self._client.take_staleness(),
            rows=rows,
        )

    def _take_answers(self, part: int) -> None:
        """Take the parameters that the mode wants; with ``overlap`` the answers to this step come during the next."""
        slack = self._overlap
        if len(self._client.grouping.groups) > 1:
            # windows of different shards may hold different groups, each waiting for another's next step, so that step
            # has to be pushed before the last one is answered
            slack = max(1 + self._overlap, self._course.config.staleness.bound)
            if not self._overlap:
                self._client.linger(part)
        self._client.take(self._values, slack=slack, part=part)
        self._install()

    def _install(self, *, whole: bool = False) -> None:
        """The flat space holds what the servers gave; look after all of it, or as closely as it is time to."""
        self._flat.install()
        self._edits.note(self._watched(), whole=whole)

    def _watched(self) -> Iterator[int]:
        """Shards whose changes by the script this worker tells of; none where the servers' values are the model's."""
        members = self.gradients.watches_for() if not self._course.roles.embedded else ()
        return (key for key in range(len(self._values)) if self._client.owner(key) in members)

    @property
    def _is_behind(self) -> bool:
        """True if the servers may have newer values than the model."""
        return self._overlap > 0 or len(self._client.grouping.groups) > 1

    def _find_edits(self) -> list[int]:
        """Shards whose weights the script changed by itself since the last answers."""
        known = {key for index in self._flat.collect() for key in self._flat.keys_of[index]}
        changed = sorted({*self._edits.find(), *known.intersection(self._watched())})
        if changed and self._is_behind:
            raise DataError(
                f"cannot train on at rank {self._rank}: the script changed weights by itself, and the servers have"
                " newer ones than it saw; train in sync mode without overlap, or change them before the optimizer is"
                " made or after job.epochs"
            )
        return changed

    def _settle_edits(self) -> None:
        """Give the servers all weights that the script changed by itself; no step is under way."""
        self._client.settle(self._find_edits(), self._values, self._options())
        self._edits.note(self._watched(), whole=True)

    def _own_row(self) -> list[float]:
        """This member's batch, steps and options, for the group."""
        return [self._course.ledger.place, float(self._num_steps), *itertools.chain(*self._options())]

    def _group_options(self, part: int) -> tuple[float, ...]:
        """The options of the member with the most steps, if those are more than this worker's.

        Where a batch had no samples for a worker, its script did not step its scheduler.
        """
        rows, own = self.gradients.rows, self._options()
        lead = int(rows[:, 1].argmax())
        if rows[lead, 1] <= self._num_steps:
            return own[part]
        begin = 2 + sum(map(len, own[:part]))
        return tuple(rows[lead, begin : begin + len(own[part])].tolist())

    def _options(self) -> list[tuple[float, ...]]:
        """The numbers of each optimizer."""
        return [
            tuple(number for group in model.param_groups for number in option_row(group, model.rule.option_names))
            for model in self.models
        ]


def _state_of(each: Any) -> Any:
    return each if isinstance(each, dict) else each.state_dict()


def _check_together(models: Sequence[TrainedModel]) -> None:
    """Check that one backward can make the gradients of all."""
    if len(models) > 1 and any((model.owned, model.adds) != (False, models[0].adds) for model in models):
        raise ConfigError(
            "cannot train by several optimizers so: gradients='owned' is for one alone, and loss= is the same for all"
        )
    if len({id(param) for model in models for param in model.params}) < sum(len(model.params) for model in models):
        raise ConfigError("cannot train a parameter by two optimizers: give each its own")
