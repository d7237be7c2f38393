"""The group's gradient: hooks gather a worker's own, allreduces make it the mean over the group's samples.

    backward   each parameter's hook: gradient times (my samples / group's samples) into the flat gradients;
               when a shard is complete, and all before it are, its sum starts
    its end    the last sums and a tail of weights and presence

Then ``p.grad`` is the group's mean gradient, which may be read and changed until the step. Or it is *owned*: each
shard's sum goes to the member that will push it (``decisions.py``). Shards are summed in one fixed order, the last
parameters first, so that members whose graphs differ still start the same sums.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from hpcps.codec.encoder import Encoded
from hpcps.errors import DataError
from hpcps.torch.arrays import DeviceArray
from hpcps.torch.decisions import Decisions
from hpcps.torch.ferry import RowGradient
from hpcps.torch.flat import FlatTensors
from hpcps.torch.leaving import LeavingGradient
from hpcps.torch.near_sums import NearSums
from hpcps.torch.owned import OwnedGradient
from hpcps.torch.precision import Precision
from hpcps.worker.client import Array, Ticket
from hpcps.worker.course import Course
from hpcps.worker.rows import Ids

__all__ = ["GroupGradients"]


class GroupGradients:
    """Gradients of one step of one worker and its group.

    Args:
        flat: the model's flat space.
        course: of this worker.
        own_row: numbers of this member that the others want to see, the same count on all members.
        owned: leave each shard's gradient with the member that pushes it.
        precision: that the script computes in, and what it scales its loss by.
        adds: losses are sums over samples, not means: so is the gradient.
    """

    def __init__(
        self,
        flat: FlatTensors,
        course: Course,
        *,
        own_row: Callable[[], Sequence[float]],
        owned: bool,
        precision: Precision,
        adds: bool = False,
    ) -> None:
        self.sync_enabled = True
        self._one_at_a_time = threading.RLock()
        self.adds = adds
        self.custom_weight: float | None = None
        self.has_rows = False
        """There are embedding tables, whose rows have gradients too."""
        self.beside_sums: Callable[[], list[Ticket]] = list
        """Begins what else the members tell each other at the end of each gradient."""
        self._rows: list[RowGradient] = []
        """By table: ids, and the gradient of each row, weighted as all others."""
        self._last_rows: list[tuple[int, Ids, Array]] = []
        """Those of a gradient that the script adds to."""
        self.lacks_rows: set[int] = set()
        """Parameters whose gradient was added to that of the last step, whose rows are gone."""
        self.num_uses = 0
        """Gradients that the script has made, and steps without one."""
        self.pushes: list[Ticket] = []
        """Pushes that may still read the flat gradients."""
        self._precision = precision
        self._by_job = False
        """The backward under way came by ``job.backward``."""
        self.total_weight = 0.0
        self.anyone: list[bool] = []
        """By parameter: whether anyone in the group had a gradient."""
        self.rows: Array = np.empty((0, 0))
        """The row of each member."""
        self._who_computed = np.empty(0, bool)
        self.waited_s = self._leaving_s = 0.0
        self.is_lost = False
        """The last gradient was not pushed, and cannot be any more."""
        self._flat = flat
        self._params = flat.params
        self._shards = flat.shard_grads()
        self._course = course
        self._rank = course.rank
        self._client = course.client
        self._own_row = own_row
        self._sums: dict[int, Ticket] = {}
        self.owned = owned
        config, keys = course.config, range(len(self._shards))
        on_hosts = owned or config.survive or config.comm.sums == "host" or course.num_workers == 1
        self._near = NearSums(course.client, [] if on_hosts else [flat.near_gradient(key) for key in keys])
        self.decisions = Decisions(flat, self._shards, course.client)
        self._times = [0] * len(self._params)
        """Most gradients that each parameter got in one backward; 0 before the first."""
        self._shown: dict[int, torch.Tensor] = {}
        """By parameter: what stood in ``p.grad`` when the script last got hold of it."""
        self.num_summed = 0
        """Gradients of this group that were summed."""
        self._accumulates = False
        """A member had several batches in the last sum."""
        self._syncs, self._gave_up = True, False
        """Whether the last backward was to sum gradients at its end, and whether it failed."""
        self._in_backward = self._reduced = self.stepped = self._failed = False
        self._present: list[bool] = []
        self._weight = 0.0
        self.start_step()
        self._hooks = [
            param.register_post_accumulate_grad_hook(self._make_hook(index))  # type: ignore[no-untyped-call]
            for index, param in enumerate(self._params)
        ]

    @property
    def shards(self) -> list[Array]:
        """The flat gradients of every shard, by key."""
        return self._shards

    @property
    def accumulating(self) -> bool:
        """True while gradients are held that no exchange has taken."""
        return self._weight > 0 and not self._reduced

    @property
    def awaits_sum(self) -> bool:
        """Whether the others sum gradients after a batch that the script made nothing of, as far as one can tell.

        Who accumulates batches does so again, and the backward that failed says it.
        """
        return self._syncs if self._gave_up else not (self.accumulating or self._accumulates)

    @property
    def is_between_steps(self) -> bool:
        """True if there is no gradient that a step is still to come for."""
        return not self._shows_again and (self.stepped or not (self.computed or self.accumulating))

    @property
    def is_partial(self) -> bool:
        """True if some members had a part in the group's gradient, and others none."""
        return bool(self._who_computed.any() and not self._who_computed.all())

    def watches_for(self) -> set[int]:
        """Members whose shards this one looks after: who has no samples runs no script, so another one does."""
        if len(self._who_computed) != len(self._client.group.workers) or not self._who_computed.any():
            return {self._rank}
        idle, first = self._idle()
        if self._rank in idle:
            return set()
        return {self._rank, *(idle if first == self._rank else ())}

    def _idle(self) -> tuple[list[int], int]:
        """Members without samples, and the first one that had some, which stands in for them."""
        members = self._client.group.workers
        idle = [rank for rank, computed in zip(members, self._who_computed, strict=True) if not computed]
        return idle, members[int(self._who_computed.argmax())]

    def give_up(self) -> bool:
        """The script caught an error in the middle of a backward, such as too little memory: its batch is void.

        Where parts of its gradient are summed already, the step goes on without the rest.

        Returns:
            True if the group still waits for this member's part of the step.
        """
        if self._in_backward:
            self._in_backward, self.computed, self._gave_up = False, False, True
            self.num_uses -= 1
            self._failed = bool(self._sums)
            if self._failed:
                self._lost = [float(key not in self._sums) * self._weight for key in range(len(self._shards))]
                for key, lost in enumerate(self._lost):
                    if lost:
                        self._flat.clear_gradient(key)
            else:
                self.start_step()
        return self._failed and not self._reduced

    def take_given(self, params: Sequence[torch.nn.Parameter]) -> None:
        """The script made gradients by itself, without a backward: what stands in ``p.grad`` counts."""
        made_none = self.stepped or not (self.computed or self.is_lost)
        if made_none and not self.owned and any(param.grad is not None for param in params):
            self._begin()
            self._course.ledger.end_compute()

    def forget(self, some: Sequence[bool], tables: Collection[int] = ()) -> None:
        """The gradients of some parameters and tables are void, those of the others stay."""
        self._rows = [each for each in self._rows if each.table not in tables]
        self._last_rows = [each for each in self._last_rows if each[0] not in tables]
        self.lacks_rows = {index for index in self.lacks_rows if not some[index]}
        if self._reduced:
            self._shown = {index: shown for index, shown in self._shown.items() if not some[index]}
            return
        self._present = [each and not forgotten for each, forgotten in zip(self._present, some, strict=True)]
        if not any(self._present):
            self.start_step()

    def copy_shown(self) -> dict[int, torch.Tensor]:
        """By parameter: the group's gradient that no step has taken, where the script left it in ``p.grad``."""
        shown = {} if self.owned or self.is_between_steps else self._shown
        return {index: grad.clone() for index, grad in shown.items() if self._params[index].grad is grad}

    def show_again(self, kept: dict[int, torch.Tensor]) -> None:
        """If no member made anything of a batch, what the script had before stands in ``p.grad`` again."""
        if not self._who_computed.any():
            for index, grad in kept.items():
                self._params[index].grad = self._shown[index] = grad
            self._shows_again = bool(kept)

    def detach(self) -> None:
        """Leave the parameters alone: another optimizer may train them."""
        self._near.close()
        for hook in self._hooks:
            hook.remove()
        for param in self._params:
            if isinstance(param.grad, LeavingGradient):
                param.grad = param.grad.held

    def start_step(self, *, kept: bool = False) -> None:
        """Nothing is accumulated; a gradient that was not pushed is void, unless the script keeps it to add to."""
        if self._reduced and not self.stepped:
            self._client.drop_step(self.num_summed, adds=kept)
        self.decisions.end(commits=False)
        self.wait_sums()
        self.stepped = self.is_lost = False
        self.computed = False
        self._reduced = False
        self._in_backward = False
        self._weight = self._group_weight = 0.0
        self._first_place = 0.0
        """Of the first batch in it."""
        self._scale = 1.0
        self._plain = True
        self._is_scaled = self._is_void = False
        """The loss was scaled, so that gradients may be infinite where the script's own are not; and some were."""
        self._present = [False] * len(self._params)
        self._num_got = [0] * len(self._params)
        self._rows = []
        if not kept:
            self.lacks_rows = set()
        self._last_rows = []
        self._failed = False
        """A backward failed when parts of its gradient were on their way to the group."""
        self._lost = [0.0] * len(self._shards)
        """By shard: weight of this member that is missing in its sum."""
        self._left = [sum(max(1, self._times[index]) for index in tensors) for tensors in self._flat.tensors_of]
        self._next_key = len(self._left) - 1
        self._flat.forget_gradients()
        self._sums = {}
        self._shown = {}
        self._shows_again = False
        """What stands in ``p.grad`` is from before a batch that all members skipped."""
        self._kept: set[int] = set()
        """Parameters whose last gradient, the group's, the script had not forgotten when this one began."""
        self._closed: set[int] = set()
        """Those of them to which this one must not add: the old part and the new one would have to count unlike."""

    def leave_group(self) -> None:
        """The group is about to change: a gradient that was not pushed fits no other."""
        self._void()
        self.wait_sums()
        self.num_summed = 0

    def before_barrier(self) -> None:
        """Members without samples wait for the end of this step, and would never come to the barrier."""
        if self.decisions.is_open:
            self._void()

    def _void(self) -> None:
        if self._reduced and not self.stepped:
            self.start_step()
            self.is_lost = True

    def wait_sums(self) -> None:
        """Wait until the group has summed what it began to."""
        self._near.wait()
        self._client.mail.wait("the gradients of the group", tickets=list(self._sums.values()))

    @property
    def is_leaving(self) -> bool:
        """True while a push may still read the gradients."""
        return not all(ticket.done for ticket in self.pushes)

    def wait_pushes(self) -> None:
        """Wait until the last push has left its buffers."""
        began_s = time.monotonic()
        with self._course.ledger.waiting():
            self._client.mail.wait("the last push to leave its buffers", tickets=self.pushes)
        self._leaving_s += time.monotonic() - began_s

    def leave_shown(self, some: Sequence[bool]) -> None:
        """A step is over: the script may still use the gradients of some parameters, which the push still reads."""
        for index, param in enumerate(self._params):
            if not some[index]:
                continue
            if self.adds:  # to a group's sum no member can add a gradient of its own
                param.grad = None
            elif param.grad is not None and self._flat.is_pushed(index, param.grad):
                param.grad = self._shown[index] = LeavingGradient(param.grad, self.wait_pushes)

    def finish_backward(self) -> None:
        """Make sure that the group's gradient is there, also where nothing was computed."""
        if self.stepped:
            self.wait_pushes()
            self.start_step()
        if not self._reduced:
            if not (self.computed or self._group_weight):
                self._group_weight = self._samples()[1]
            self.num_uses += 1
            self._reduce()

    def gather(self, part: int) -> dict[int, Encoded]:
        """Copy gradients that the script holds elsewhere, changed or replaced, back into the flat space.

        A parameter whose gradient it took away is not updated.

        Args:
            part: the optimizer whose step it is.

        Returns: by shard, payloads that a device has made, so that the host need not have those gradients.
        """
        if self.computed:
            self.anyone = [
                each and param.grad is not None for each, param in zip(self.anyone, self._params, strict=True)
            ]
        with torch.no_grad():
            for index, param in enumerate(self._params if not self.owned else ()):
                view = self._flat.grad_views[index]
                if not self.anyone[index]:
                    continue
                if param.grad is None:
                    view.zero_()
                elif param.grad.data_ptr() != view.data_ptr():
                    view.copy_(param.grad)
                else:
                    continue
                self._flat.change_gradient(index)
        if self.owned or self.is_partial or self.total_weight <= 0:
            if not (self.owned and self._sums):
                self._flat.fetch_gradients(range(len(self._shards)))
            return {}
        own = [shard for shard in self._client.route.shards if shard.part == part and self._client.owns(shard.key)]
        compression = self._client.compression
        near = {
            shard.key: DeviceArray(gradient)
            for shard in own
            if compression.fits_device(shard) and (gradient := self._flat.near_gradient(shard.key)) is not None
        }
        self._flat.fetch_gradients({shard.key for shard in own} - near.keys())
        return compression.encode_on_device(near)

    def lend(self) -> None:
        """Give members without samples the shards that they push, as the scripts of the others left them."""
        if self.owned or not self.is_partial:
            return
        idle, first = self._idle()
        sums = []
        for shard in self._client.route.shards:
            if self._client.owner(shard.key) in idle:
                part = self._shards[shard.key]
                if not self.computed:
                    part[:] = 0
                elif self._rank != first:
                    part = np.zeros_like(part)
                sums.append(self._client.sum(shard.key, part, everybody=False))
        self._client.mail.wait("the gradients of the group", tickets=sums)

    def clip(self, max_norm: float, params: Sequence[torch.nn.Parameter]) -> torch.Tensor:
        """Scale the group's mean gradient of some parameters so that its norm is at most this; an owned one whole.

        Returns:
            The norm before.
        """
        if self.owned:
            return self.decisions.clip(max_norm)
        return torch.nn.utils.clip_grad_norm_(params, max_norm)

    def add_rows(self, table: int, ids: Ids, fetch: Callable[[], Array]) -> None:
        """Rows of an embedding table have a gradient, which may still be on its way."""
        with self._one_at_a_time:
            self._enter_backward()
            if self._scale:
                scale = self._scale / (self._precision.scale if self._by_job else 1.0)
                self._rows.append(RowGradient(table, ids, fetch, scale))

    def take_rows(self, tables: Collection[int]) -> list[tuple[int, Ids, Array]]:
        """Those of some tables in this step: the members' add up to the group's mean."""
        rows = [each for each in self._rows if each.table in tables] if self.total_weight > 0 else []
        self._rows = [each for each in self._rows if each.table not in tables]
        factor = np.float32(1 / self._divisor)
        last = [each for each in self._last_rows if each[0] in tables]
        self._last_rows = [each for each in self._last_rows if each[0] not in tables]
        return last + [(each.table, each.ids, each.values * factor if factor != 1 else each.values) for each in rows]

    # --- backward --------------------------------------------------------------------------------------

    @contextmanager
    def scaled(self) -> Iterator[None]:
        """A backward inside is one of a scaled loss: its gradients are scaled back before autograd adds them up."""
        factor = 1 / self._precision.scale
        hooks = [
            param.register_hook(lambda gradient: gradient * factor)  # type: ignore[no-untyped-call]
            for param in self._params
            if factor != 1
        ]
        self._by_job = True
        try:
            yield
        finally:
            self._by_job = False
            for hook in hooks:
                hook.remove()

    def _make_hook(self, index: int) -> Callable[[torch.Tensor], None]:
        def hook(param: torch.Tensor) -> None:
            with self._one_at_a_time:  # autograd has a thread for each device
                self._on_gradient(index)

        return hook

    def _begin(self) -> None:
        """First gradient of a backward: buffers must be free, the weight of this batch is known."""
        order = self._course.begin_gradient()
        if self.give_up():
            raise DataError(
                f"cannot compute a batch again at rank {self._rank}: an earlier backward failed when parts of its"
                " gradient had been summed; go on with the next batch"
            )
        # the last gradient stands in p.grad, where the script left it to add to, or took it away
        kept = {index for index, shown in self._shown.items() if self._params[index].grad is shown}
        alone = len(self._client.group.workers) == 1
        is_void = self._is_void and not self.stepped and bool(kept)
        closes = (self.adds and not alone) or (self.custom_weight is not None and not self.stepped)
        was_stepped = self.stepped
        if self.stepped:
            self.wait_pushes()
            self.start_step()
        elif self._reduced:
            if kept and not self._who_computed.all():
                raise DataError(
                    f"cannot add to the gradient at rank {self._rank}: another worker skipped a batch of it; put all"
                    " backward calls of a step but the last into optimizer.no_sync(), or skip a batch on all workers,"
                    " by job.any(flag)"
                )
            adds = bool(kept) or not any(param.numel() for param in self._params)
            tables = {each.table for each in self._rows} | {table for table, *_ in self._last_rows}
            last = self.take_rows(tables) if adds else []
            self.start_step(kept=bool(kept))
            self._last_rows = last
        if was_stepped and self.has_rows:
            self.lacks_rows = {index for index in kept if self._params[index].grad.any()}  # type: ignore[union-attr]
        self._kept, self._closed = kept, kept if closes else set()
        self.computed = True
        self._syncs, self._gave_up = self.sync_enabled, False
        self._first_place = self._first_place or self._course.ledger.place
        self.num_uses += 1
        samples, total = self._samples()
        self._group_weight += total
        custom = self.custom_weight if samples else None
        self._weight += samples if custom is None else custom
        if not samples:
            self._scale = 0.0
        elif self.adds:  # servers take a group's part of a batch for what it is, so that all of it is asked for
            self._scale = 1.0 / order.share_frac if order is not None and order.share_frac > 0 else 1.0
        else:
            self._scale = custom if custom is not None else samples / total if total > 0 else 0.0
        self._is_scaled |= self._by_job and self._precision.scales
        self._is_void = is_void
        self._plain = self._plain and alone and custom is None and self._scale == 1.0

    def _samples(self) -> tuple[float, float]:
        """Samples of this member and of its group in the batch at hand."""
        order = self._course.ledger.order
        if order is None:
            return 1.0, float(len(self._client.group.workers))
        return float(order.count), float(order.group_count)

    def _enter_backward(self) -> None:
        """A gradient comes, perhaps the first one of a backward."""
        if not self._in_backward:
            if self._precision.is_used and not self._by_job:
                raise DataError(
                    f"cannot take a gradient at rank {self._rank}: the script computes in job.autocast(), and some"
                    " devices need a scaled loss then; write job.backward(loss) for loss.backward()"
                )
            self._begin()
            self._in_backward = True
            self._at_end(self._end_backward if self.sync_enabled else self._end_accumulation)

    def _on_gradient(self, index: int) -> None:
        self._enter_backward()
        param, view = self._params[index], self._flat.grad_views[index]
        gradient = param.grad
        if gradient is None:
            return
        if index in self._closed:
            raise DataError(
                f"cannot add to a gradient at rank {self._rank} that is the sum or the weighted mean of its group's;"
                " put all backward calls of a step but the last into optimizer.no_sync()"
            )
        if self._shown.pop(index, None) is not None:
            self._present[index] = False  # all that counts stands in p.grad, where the script may have changed it
        with torch.no_grad():
            self._add(index, gradient.to_dense() if gradient.is_sparse else gradient, view, self._scale)
        param.grad = view if self._plain and self._flat.grad_is_view(index) else None
        if param.grad is not None:
            self._shown[index] = param.grad
        self._present[index] = True
        if self.sync_enabled and not self._plain:
            self._count(index)

    def _at_end(self, then: Callable[[], None]) -> None:
        """Call a function at the end of the outermost backward: reentrant checkpointing runs some inside of it."""

        def ended() -> None:
            node: torch.autograd.graph.Node | None = torch._C._current_autograd_node()
            if node is None:
                then()
                return

            def look_again(*_: object) -> None:
                hook.remove()
                self._at_end(then)

            hook = node.register_hook(look_again)

        torch.autograd.Variable._execution_engine.queue_callback(ended)

    def _count(self, index: int) -> None:
        """A parameter got a gradient: in a module that is used again, or under reentrant checkpointing, not the last.

        So the first backward only counts them, and sums nothing before its end.
        """
        self._num_got[index] += 1
        for key in self._flat.keys_of[index]:
            if key > self._next_key:
                raise DataError(
                    f"cannot sum gradients at rank {self._rank}: {self._flat.names[index]} got one more than in"
                    " earlier steps; use torch.utils.checkpoint with use_reentrant=False"
                )
            self._left[key] -= 1
        if self._times[index] and not self._is_scaled and self._near.has_chosen:
            self._reduce_complete()

    def _add(self, index: int, gradient: torch.Tensor, view: torch.Tensor, scale: float) -> None:
        """Put a gradient into the flat space, scaled by this worker's part of the group; nothing for a part of 0."""
        if scale == 0.0:
            if not self._present[index]:
                view.zero_()
            return
        if gradient.data_ptr() == view.data_ptr() and gradient.numel():
            if scale != 1.0:
                view.mul_(scale)
        elif self._present[index]:
            view.add_(gradient.to(view.device, view.dtype), alpha=scale)
        elif scale == 1.0 or gradient.dtype != view.dtype or gradient.device != view.device:
            view.copy_(gradient)
            if scale != 1.0:
                view.mul_(scale)
        else:
            torch.mul(gradient, scale, out=view)

    def _end_accumulation(self) -> None:
        """A backward inside ``no_sync`` is over."""
        self._in_backward = False
        self.custom_weight = None
        self._course.ledger.end_compute()
        self._course.ledger.resume()

    def _end_backward(self) -> None:
        """A backward is over: wait for the group, then show its mean gradient."""
        self._in_backward = False
        self._course.ledger.end_compute()
        self._reduce()
        self._course.ledger.resume()

    # --- group -----------------------------------------------------------------------------------------

    def _reduce_complete(self) -> None:
        """Sum every shard that is complete and next in order: on the devices, or once it is on the host."""
        while self._next_key >= 0 and self._left[self._next_key] == 0:
            key = self._next_key
            if self._near.is_used:
                self._sums[key] = self._near.begin(key)
            else:
                is_there = self._flat.leave(key)
                self._sums[key] = self._client.sum(key, self._shards[key], everybody=not self.owned, is_there=is_there)
            self._next_key -= 1

    def _reduce(self) -> None:
        """Sum the group's gradients, and who has any."""
        began_s = time.monotonic()
        with torch.no_grad():
            for index, (present, param) in enumerate(zip(self._present, self._params, strict=True)):
                if present:
                    continue
                if self.computed and not self.owned and param.grad is not None:  # left from an earlier backward
                    members = len(self._client.group.workers)
                    scale = 1 / members if self.adds and index in self._kept else self._scale
                    self._add(index, param.grad, self._flat.grad_views[index], scale)
                    self._present[index] = True
                else:
                    self._flat.grad_views[index].zero_()
        if self._is_scaled:
            self._is_void |= self._precision.learn(
                is_finite=self._flat.has_finite_gradients()
                and all(np.isfinite(each.values).all() for each in self._rows)
            )
        if self._is_void:
            for key in range(len(self._shards)):
                self._flat.clear_gradient(key)
            self._weight, self._rows = 0.0, []
        if any(self._num_got):
            self._times = [max(1, *counts) for counts in zip(self._times, self._num_got, strict=True)]
        self._left = [0] * len(self._left)
        self._client.sum_after(self._course.ledger.place)
        self._near.choose()
        if len(self._client.group.workers) > 1 or not self._plain or self.owned:
            self._reduce_complete()
        own_row = self._own_row()
        _, num_steps, *options = own_row
        self._course.begin_step(int(num_steps), options)
        self.num_summed += 1
        tail = self._tail(own_row)
        sums = () if self.owned else self._sums.values()
        tickets = [*sums, self._client.allreduce(tail), *self.beside_sums()]
        self._client.mail.wait("the gradients of the group", tickets=tickets)
        self._near.wait()
        own_s = self._course.ledger.catch_up() if sums else 0.0  # the last one has left the device
        self.waited_s = time.monotonic() - began_s - own_s + self._leaving_s
        self._leaving_s = 0.0
        self._read_tail(tail)
        if self._sums and not self.owned:
            self._flat.show_gradients()
        self.custom_weight = None
        self._reduced = True
        with torch.no_grad():
            for index, param in enumerate(self._params):
                self._show(index, param)

    def _tail(self, own_row: Sequence[float]) -> Array:
        """Weight, does it count, is it the script's own, was there a backward, are there several batches; then a list.

        By parameter: presence; by shard: weight that is missing; by member: its row.
        """
        weighs = self._weight > 0
        custom = weighs and self.custom_weight is not None
        row, members = [self.computed, self._group_weight, *own_row], self._client.group.workers
        rows = np.zeros((len(members), len(row)))
        rows[members.index(self._rank)] = row
        several = self._first_place not in (0, self._course.ledger.place)
        head = [self._weight, weighs, custom, self.computed, several]
        return np.array([*head, *self._present, *self._lost, *rows.reshape(-1)], np.float64)

    def _read_tail(self, tail: Array) -> None:
        weight, num_weights, num_custom, num_computing, num_accumulating = tail[:5].tolist()
        self._accumulates = num_accumulating > 0
        present, lost, rest = np.split(tail[5:], np.cumsum([len(self._params), len(self._shards)]))
        self.total_weight = weight
        self.anyone = (present > 0).tolist()
        rows = rest.reshape(len(self._client.group.workers), -1)
        self._who_computed, self.rows = rows[:, 0] > 0, rows[:, 2:]
        self._group_weight = rows[:, 1].max()  # a member may have left out some of the batches
        if np.ptp(self.rows[:, 0]):
            raise DataError(
                f"cannot sum gradients at rank {self._rank}: workers are at different batches, as one of them skipped a"
                " batch after which the others step, or the first one that they accumulate; skip a batch on all"
                " workers, by job.any(flag)"
            )
        if 0 < num_custom < num_weights:
            raise DataError(
                f"cannot weigh this step at rank {self._rank}: {num_custom:g} of {num_weights:g} workers called"
                " set_batch_weight; call it on all of them, in every step, or on none"
            )
        part = weight / (1.0 if num_custom > 0 else self._group_weight) if weight > 0 else 1.0
        self._divisor = 1.0 if self.adds and not num_custom else part
        """Of gradients that no failed backward lacks."""
        divisors = np.ones(len(self._shards))
        if num_custom > 0 or not (self.adds or (self.total_weight == self._group_weight and not lost.any())):
            # the mean is over those who have a part in it, also where others made nothing of their samples
            divisors = (weight - lost) / (1.0 if num_custom > 0 else self._group_weight)
            divisors[divisors <= 0] = 1.0
        if not self.owned:
            summed: Sequence[Any] = self._near.gradients if self._near.is_used else self._shards
            for gradient, divisor in zip(summed, divisors.tolist(), strict=True):
                if divisor != 1.0:
                    gradient /= divisor
        self.decisions.begin(
            self._sums if self.owned else {},
            divisors=divisors.tolist(),
            num_computing=int(num_computing),
            computes=self.computed,
        )

    def _show(self, index: int, param: torch.nn.Parameter) -> None:
        """Let ``p.grad`` be the group's mean gradient, or what stands for it."""
        if not self.anyone[index]:
            param.grad = None
        elif self.owned:
            param.grad = OwnedGradient(param, index, self.decisions.unscale)
        elif self._flat.grad_is_view(index):
            param.grad = self._flat.grad_views[index]
        else:
            param.grad = self._flat.grad_views[index].to(param.device, param.dtype)
        if param.grad is not None:
            self._shown[index] = param.grad
