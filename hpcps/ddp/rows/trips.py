"""The way of some rows to a faster worker and back. Only the two workers take part.

    receiver   ready ------------->  its own rows, then those     outputs -->    backward of both    rows' -->
    sender            plan, rows -->  the rows that it has kept            loss, outputs' -->  backward

Sending and receiving are autograd functions, each the other's transpose, so gradients of any order take the way back.
A worker's own tensors pass through them, which ties them into its graph.

The scripts need not make the same calls. A worker stops waiting for a call when the other one has begun the step's
last backward pass, or after its patience. By that pass a sender has sent the gradient of all rows or has dropped them,
and a receiver includes all rows that were not dropped, also if its own loss does not use that call.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import torch
from torch._C._autograd import _get_sequence_nr

from hpcps.ddp.mail import Key, Mail
from hpcps.ddp.rows.calls import Arguments, Call, Leaves, has_rows, leaves_of, rows_of, with_leaves
from hpcps.engine.intercept.autograd import graph_nodes

__all__ = ["Calls", "Offer", "Share", "Trips", "pooled"]

Calls: TypeAlias = Generator[Arguments, Any, Any]
"""Yields the arguments of each call of the module, is sent its result, and returns the result for the script."""

_CLOSE = "close"
_GRADIENT_STEPS = 256
"""Steps after its call for which a gradient is kept."""
_NOTHING: Leaves = []
"""The message that declines a call, or drops the gradient of its rows."""


class Offer(NamedTuple):
    """A receiver's call: a digest of its module, kind and settings, `Call.shape` and `Call.num_elems`."""

    name: int
    shape: int
    num_elems: int


class Share(NamedTuple):
    """What a sender gives to one receiver. ``samples`` and ``elems`` are of its batch, and serve the timing."""

    num_rows: int
    is_joined: int
    samples: float
    elems: float


@dataclass(frozen=True, slots=True)
class _Route:
    mail: Mail
    peer: int
    key: Key

    def about(self, what: str) -> _Route:
        return replace(self, key=(*self.key[:2], what))

    @property
    def back(self) -> _Route:
        return self.about(f"{self.key[2]}'")

    def send(self, leaves: Sequence[object]) -> None:
        self.mail.send(self.peer, self.key, leaves)

    def receive(self) -> Leaves:
        return self.mail.receive(self.peer, self.key)

    def peek(self) -> Leaves | None:
        return self.mail.peek(self.peer, self.key)


class Trips:
    """One worker's trips.

    Attributes:
        patience_s: how long it waits for the other worker to make a call.
        has_waited_in_vain: that time has passed in this step, as while the other worker saves a checkpoint.
    """

    def __init__(self, mail: Mail) -> None:
        self.patience_s = 0.0
        self.has_waited_in_vain = False
        self._gained = np.zeros(2)
        self._mail = mail
        self._step = 0
        self._num_calls = 0
        self._given: dict[_Route, tuple[object, weakref.ref[Any]]] = {}
        """The outputs that no backward pass has reached yet: their model, and their node."""
        self._taken: dict[_Route, tuple[object, torch.Tensor]] = {}
        """The same for the outputs that it has returned, with a scalar from which a backward pass reaches them."""

    def take_gained(self) -> tuple[float, float]:
        """Return the samples and input elements that it has taken over since the last call, less those given away."""
        samples, elems = self._gained.tolist()
        self._gained[:] = 0
        return samples, elems

    def skip(self, *, senders: Sequence[int], receivers: Sequence[int]) -> None:
        """Take part in a call with no rows."""
        for route in self._routes([*senders, *receivers]):
            route.about("ready" if route.peer in senders else "share").send(_NOTHING)

    def give(
        self,
        call: Call,
        model: object,
        receivers: Sequence[int],
        choose: Callable[[dict[int, Offer]], dict[int, Share]],
    ) -> Calls:
        """Run a call with the help of the receivers that make it too. ``choose`` returns their shares."""
        routes = self._routes(receivers)
        offers = {route.peer: Offer(*found) for route in routes if (found := self._await(route.about("ready")))}
        shares = choose(offers)
        for route in routes:
            route.about("share").send(shares.get(route.peer, _NOTHING))
        routes = [route for route in routes if route.peer in shares]
        num_kept = start = call.num_rows - sum(each.num_rows for each in shares.values())
        kept = call.part(call.leaves, 0, num_kept)
        for route in routes:
            share = shares[route.peer]
            kept, _ = _send(route.about("rows"), kept, call.part(call.leaves, start, share.num_rows))
            start += share.num_rows
        if routes:
            result = yield call.arguments(kept)
            outputs = leaves_of(result)
            is_whole = has_rows(outputs, num_kept)
            parts = []
            for route in routes:
                route = route.about("outputs")
                theirs = route.receive()
                if _trailing(theirs) != _trailing(outputs):
                    is_whole = False
                    route.back.send(_NOTHING)
                    continue
                outputs, theirs, node = _receive(route, outputs, theirs, _places(outputs))
                parts.append(theirs)
                if node is not None:
                    self._given[route] = model, weakref.ref(node)
            if is_whole:
                self._gained -= np.sum([(each.samples, each.elems) for each in shares.values()], axis=0)
                return with_leaves(result, pooled([outputs, *parts]))
            for route in (each.about("outputs") for each in routes):  # the others must not wait for these gradients
                if self._given.pop(route, None):
                    route.back.send(_NOTHING)
        return (yield call.arguments(call.leaves))

    def take(self, call: Call, model: object, senders: Sequence[int], offer: Offer) -> Calls:
        """Run a call, and the rows of the senders that make it too."""
        routes = self._routes(senders)
        for route in routes:
            route.about("ready").send(offer)
        found = {route: self._await(route.about("share")) for route in routes}
        shares = {route: Share(*each) for route, each in found.items() if each}
        unanswered = {route for route, each in found.items() if each != _NOTHING}  # a late sender may still send rows
        try:
            if shares:
                return (yield from self._serve(call, model, shares, unanswered))
        finally:
            for route in unanswered:
                route.about("outputs").send(_NOTHING)
        return (yield call.arguments(call.leaves))

    def reaches_any(self, roots: Sequence[torch.Tensor]) -> bool:
        """Return whether some tensors depend on rows that have travelled."""
        nodes = graph_nodes(each.grad_fn for each in roots)
        return any(isinstance(getattr(node, "route", None), _Route) for node in nodes)

    def before_backward(
        self, losses: Sequence[torch.Tensor], syncing: dict[object, object], peers: Sequence[int]
    ) -> list[torch.Tensor]:
        """Return the further roots that a backward pass needs.

        Args:
            losses: its roots.
            syncing: the models that reduce their gradients if it reaches them, by the mark on their outputs' nodes.
            peers: the workers that this one gives rows to, or takes rows from.
        """
        unreached = {*self._given, *self._taken}
        if not (peers or unreached):
            return []
        marks = set(syncing)
        for node in graph_nodes(each.grad_fn for each in losses):
            unreached.discard(getattr(node, "route", None))
            if marks:
                marks.difference_update(node.metadata)
            if not (unreached or marks):
                break
        closed = [model for mark, model in syncing.items() if mark not in marks]
        self._given = {route: each for route, each in self._given.items() if route in unreached}
        self._taken = {route: each for route, each in self._taken.items() if route in unreached}
        if not closed:
            return []
        for route in [route for route, (model, _) in self._given.items() if model in closed]:
            del self._given[route]
            route.back.send(_NOTHING)
        for peer in peers:
            self._mail.send(peer, (self._step, 0, _CLOSE), _NOTHING)
        owed = [route for route, (model, _) in self._taken.items() if model in closed]
        for route in owed:
            self._mail.wait(route.peer, lambda: self._has_closed(route.peer) or route.back.peek() is not None)  # noqa: B023
        self._forget_dropped()
        return [self._taken.pop(route)[1] for route in owed if route in self._taken]

    def end_step(self) -> None:
        """Run on all workers when a gradient has been reduced."""
        step = self._step
        # A gradient may come a step early, as that of a generator does after its discriminator's step.
        self._mail.discard(lambda key: key[0] <= step - _GRADIENT_STEPS * key[2].endswith("'"))
        self._step += 1
        self._num_calls = 0
        self.has_waited_in_vain = False

    def _serve(self, call: Call, model: object, shares: dict[_Route, Share], unanswered: set[_Route]) -> Calls:
        places = _places(call.leaves)
        own = call.leaves
        arrived = {}
        for route, share in shares.items():
            # Other rows travel while it computes its own, unless their gradient must be tied to that of its own.
            if share.is_joined or any(_requires_grad(each) for each in own):
                own, arrived[route], _ = _receive(route.about("rows"), own, route.about("rows").receive(), places)
        joined = [route for route, share in shares.items() if share.is_joined]
        began = _get_sequence_nr()
        result = yield call.arguments(call.join([own, *(arrived[route] for route in joined)]))
        found = leaves_of(result)
        if not has_rows(found, call.num_rows + sum(shares[route].num_rows for route in joined)):
            return (yield call.arguments(call.leaves)) if joined else result
        outputs = rows_of(found, 0, call.num_rows) if joined else found
        start = call.num_rows
        for route in [*joined, *(each for each in shares if each not in joined)]:
            share = shares[route]
            if share.is_joined:
                theirs = rows_of(found, start, share.num_rows)
                start += share.num_rows
            else:
                rows = arrived.get(route) or _placed(route.about("rows").receive(), places)
                first = _get_sequence_nr()
                theirs = leaves_of((yield call.arguments(rows)))
                _interleave(theirs, first, began)
            unanswered.discard(route)
            outputs, root = _send(route.about("outputs"), outputs, theirs)
            self._gained += share.samples, share.elems
            if root.requires_grad:
                self._taken[route.about("outputs")] = model, root
        return with_leaves(result, outputs)

    def _routes(self, peers: Sequence[int]) -> list[_Route]:
        """Begin a call. Forward passes that never get a backward pass must not pile up on the receivers."""
        self._num_calls += 1
        for route in [route for route, (_, node) in self._given.items() if node() is None]:
            del self._given[route]
            route.back.send(_NOTHING)
        self._forget_dropped()
        return [_Route(self._mail, peer, (self._step, self._num_calls, "")) for peer in peers]

    def _forget_dropped(self) -> None:
        for route in [each for each in self._taken if each.back.peek() == _NOTHING]:
            del self._taken[route]

    def _await(self, route: _Route) -> Leaves | None:
        """Return the other worker's first message about a call; None if it does not make that call."""

        def is_decided() -> bool:
            return route.peek() is not None or self._has_closed(route.peer)

        self.has_waited_in_vain |= not self._mail.wait(route.peer, is_decided, at_most_s=self.patience_s)
        return None if route.peek() is None else route.receive()

    def _has_closed(self, peer: int) -> bool:
        return self._mail.peek(peer, (self._step, 0, _CLOSE)) is not None


def pooled(results: Sequence[Leaves]) -> Leaves:
    """Return the rows of several results as one."""
    return [torch.cat(column) if torch.is_tensor(column[0]) else column[0] for column in zip(*results, strict=True)]


class _Send(torch.autograd.Function):
    """Sends the last of its arguments. It returns a scalar, and the first ``num_own`` as they are."""

    @staticmethod
    def forward(ctx: Any, route: _Route, num_own: int, *leaves: Any) -> tuple[torch.Tensor, ...]:
        ctx.set_materialize_grads(False)
        ctx.route = route
        ctx.places = _places(leaves[num_own:])
        route.send(leaves[num_own:])
        return torch.zeros(()), *(each.detach() for each in leaves[:num_own])

    @staticmethod
    def backward(ctx: Any, _: object, *own: Any) -> tuple[Any, ...]:
        route = ctx.route.back
        gradients, theirs, _ = _receive(route, list(own), route.receive() or [None] * len(ctx.places), ctx.places)
        return None, None, *gradients, *theirs


class _Receive(torch.autograd.Function):
    """Returns its own tensors as they are, and then those that have arrived."""

    @staticmethod
    def forward(ctx: Any, route: _Route, theirs: Leaves, needs_grad: list[bool], *own: Any) -> tuple[Any, ...]:
        ctx.set_materialize_grads(False)
        ctx.route = route
        ctx.num_own = len(own)
        constants = (each for each, needs in zip(theirs, needs_grad, strict=True) if not needs)
        ctx.mark_non_differentiable(*filter(torch.is_tensor, constants))
        return *(each.detach() for each in own), *theirs

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> tuple[Any, ...]:
        own, _ = _send(ctx.route.back, list(gradients[: ctx.num_own]), list(gradients[ctx.num_own :]))
        return None, None, None, *own


class _Place(NamedTuple):
    """Where and how a worker holds a tensor."""

    device: torch.device
    dtype: torch.dtype
    layout: torch.memory_format
    requires_grad: bool


def _send(route: _Route, own: Leaves, theirs: Leaves) -> tuple[Leaves, torch.Tensor]:
    tied = list(filter(_requires_grad, own))
    root, *passed = _Send.apply(route, len(tied), *tied, *theirs)  # type: ignore[no-untyped-call]
    return _with_tied(own, passed), root


def _receive(route: _Route, own: Leaves, theirs: Leaves, places: Sequence[_Place | None]) -> tuple[Leaves, Leaves, Any]:
    """Return the own leaves, the received ones, and the node that sends their gradients; None if they have none."""
    theirs = _placed(theirs, places)
    tied = list(filter(_requires_grad, own))
    if not (tied and torch.is_grad_enabled()):
        return own, theirs, None
    needs_grad = [place is not None and place.requires_grad for place in places]
    results = _Receive.apply(route, theirs, needs_grad, *tied)  # type: ignore[no-untyped-call]
    return _with_tied(own, results[: len(tied)]), list(results[len(tied) :]), results[0].grad_fn


def _with_tied(leaves: Leaves, tied: Sequence[torch.Tensor]) -> Leaves:
    remaining = iter(tied)
    return [next(remaining) if _requires_grad(each) else each for each in leaves]


def _requires_grad(leaf: object) -> bool:
    return isinstance(leaf, torch.Tensor) and leaf.requires_grad


def _places(leaves: Sequence[Any]) -> list[_Place | None]:
    def place(leaf: torch.Tensor) -> _Place:
        is_last = not leaf.is_contiguous() and leaf.is_contiguous(memory_format=torch.channels_last)
        layout = torch.channels_last if is_last else torch.contiguous_format
        return _Place(leaf.device, leaf.dtype, layout, leaf.requires_grad)

    return [place(each) if torch.is_tensor(each) else None for each in leaves]


def _placed(leaves: Leaves, places: Sequence[_Place | None]) -> Leaves:
    def upload(leaf: torch.Tensor, place: _Place) -> torch.Tensor:
        source = leaf if place.device.type == "cpu" else leaf.pin_memory()  # or the host would wait for the device
        return source.to(place.device, place.dtype, non_blocking=True, memory_format=place.layout)

    return [upload(each, at) if at and torch.is_tensor(each) else each for each, at in zip(leaves, places, strict=True)]


def _trailing(leaves: Leaves) -> list[object]:
    return [each.shape[1:] if torch.is_tensor(each) else None for each in leaves]


def _interleave(outputs: Leaves, first: int, own_first: int) -> None:
    """Let the backward pass of a second call run layer by layer beside that of the first.

    Autograd runs the newest node first. It would finish no gradient before one call is done, which delays the sums.
    """
    last = _get_sequence_nr()
    stack: list[Any] = [each.grad_fn for each in outputs if torch.is_tensor(each)]
    while stack:
        node = stack.pop()
        if node is not None and first <= node._sequence_nr() < last:
            node._set_sequence_nr(min(first - 1, node._sequence_nr() - first + own_first))
            stack += [each for each, _ in node.next_functions]
