"""Stands in for the ``forward`` method of a model's modules, to examine them or to move their rows.

The stand-ins are attributes of the modules only during a training forward pass of their model, so copies and pickles
of it never see them. While nothing needs to move there are none.
"""

from __future__ import annotations

import contextlib
import functools
import math
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch

from hpcps.ddp.mail import Mail
from hpcps.ddp.rows.calls import Arguments, Call, Refusal, has_rows, leaves_of
from hpcps.ddp.rows.moves import Edge, RowCosts, balanced_rows, choose_rows
from hpcps.ddp.rows.rehearsal import eagerly
from hpcps.ddp.rows.served import Candidate, Name, Served, ServedModules, state_of
from hpcps.ddp.rows.trips import Calls, Offer, Share, Trips
from hpcps.engine.intercept.autograd import uncompiled
from hpcps.engine.nested import leading_length, tensors_in
from hpcps.worker.context import WorkerContext

__all__ = ["ModelRows", "Offload", "Plan"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What moves until the next agreement.

    Args:
        edges: those of this worker, which only sends or only receives.
        active: the calls whose rows may move, each with its weight among those of its model.
        sample_s: this worker's time per sample; 0 to move rows whatever that costs.
        s_per_byte: by the worker at the other end.
        size_ratio: the samples that this worker is to compute, over those that it draws.
    """

    edges: Sequence[Edge] = ()
    active: dict[Name, float] = field(default_factory=dict)
    sample_s: float = 0.0
    s_per_byte: Sequence[float] = ()
    size_ratio: float = 1.0


class ModelRows:
    """The modules of one model.

    Args:
        root: the model itself.
        is_lasting: its stand-ins must be in place before its pass begins. Such a model cannot be copied.

    Attributes:
        is_examined: its next forward passes test its modules, until a step ends.
        is_new: it has never been examined.
        returns_rows: whether its first outputs have had one row per sample; None before.
        mark: is in the metadata of its outputs' nodes.
    """

    def __init__(self, root: Candidate, *, is_lasting: bool) -> None:
        self.root = root
        self.is_lasting = is_lasting
        self.is_examined = False
        self.is_new = True
        self.returns_rows: bool | None = None
        self.mark = f"hpcps.model.{root.model}"
        self._stand_ins: dict[str, tuple[torch.nn.Module, _StandIn]] = {}

    def install(self, paths: Sequence[str] | None, begin: Callable[..., Calls]) -> None:
        """Stand in for these modules; None: for all that may be admitted."""
        self.uninstall()
        root = self.root
        if paths is None:
            # A model that returns its loss is not called again: it may be a whole training step, which logs.
            modules = root.module.named_modules()
            paths = [
                path for path, each in modules if (path or self.returns_rows) and any(True for _ in each.parameters())
            ]
        for path in paths:
            module = root.module.get_submodule(path)
            if self._stand_ins.get(path, (None,))[0] is not module:
                candidate = replace(root, path=path, module=module, root=root.module)
                self._stand_ins[path] = module, _StandIn(functools.partial(begin, candidate))
            self._stand_ins[path][1].install(module)

    def uninstall(self) -> None:
        """Give the modules their methods back."""
        for module, stand_in in self._stand_ins.values():
            stand_in.uninstall(module)


class Offload:
    """One worker's part.

    Attributes:
        modules: what is served.
        trips: moves the rows.
        plan: what moves.
        is_stopped: it takes part with no rows.
        has_new_kind: a served module has been called in a way or a state that is not tested.
        has_moved: it has given rows away since this was last reset.
    """

    def __init__(self, worker: WorkerContext, mail: Mail) -> None:
        self.modules = ServedModules(worker, mail)
        self.trips = Trips(mail)
        self.plan = Plan()
        self.is_stopped = False
        self.has_new_kind = False
        self.has_moved = False
        self._index = worker.worker_index
        self._running: ModelRows | None = None
        self._num_samples = 0
        self._num_elems = 0
        self._began_s = 0.0
        self._is_inside = False
        """An outer module is being served."""
        self._examined: weakref.WeakSet[ModelRows] = weakref.WeakSet()
        self._eager = contextlib.ExitStack()

    def prepare(self, model: ModelRows) -> None:
        """Put the stand-ins in place that a model's next forward pass needs."""
        paths = {path for number, path, _ in self.plan.active if number == model.root.model and self.plan.edges}
        model.install(None if model.is_examined else sorted(paths), self._begin)

    def begin_forward(self, model: ModelRows, inputs: object) -> None:
        """Run last before a training forward pass."""
        if self._running is not None or not (self.plan.edges or model.is_examined or model.returns_rows is None):
            return
        self._running = model
        self._num_samples = leading_length(inputs) or 1
        self._num_elems = sum(each.numel() for each in tensors_in(inputs))
        if not model.is_lasting:
            self.prepare(model)
        if model.is_examined:
            if not self._examined:  # until the step ends, because checkpointed layers run again in backward
                self._eager.enter_context(eagerly())
            self._examined.add(model)
            self._began_s = self.modules.now_s(model.root.device) - self.modules.test_s

    def end_forward(self, model: ModelRows, outputs: object) -> None:
        """Run after a forward pass, also after one that raised."""
        if self._running is not model:
            return
        self._running = None
        if not model.is_lasting:
            model.uninstall()
        if model.is_examined:
            seconds = self.modules.now_s(model.root.device) - self.modules.test_s - self._began_s
            self.modules.pass_s.setdefault(model.root.model, []).append(seconds)
        if model.returns_rows is None:
            model.returns_rows = False
            with contextlib.suppress(Refusal):
                model.returns_rows = has_rows(leaves_of(outputs), self._num_samples)
        for each in tensors_in(outputs):
            if each.grad_fn is not None:
                each.grad_fn.metadata[model.mark] = True  # type: ignore[index]

    def before_backward(self, losses: Sequence[torch.Tensor], syncing: Sequence[ModelRows]) -> list[torch.Tensor]:
        """Return the further roots that a backward pass needs, which reduces the gradients of the ``syncing``."""
        peers = [each.sender + each.receiver - self._index for each in self.plan.edges]
        return self.trips.before_backward(losses, {each.mark: each.root.model for each in syncing}, peers)

    def end_step(self) -> None:
        """Run on all workers when a gradient has been reduced."""
        self.trips.end_step()
        self._running = None  # FSDP does not report the end of a pass that has raised
        while self._examined:
            model = self._examined.pop()
            model.is_examined = False
            model.uninstall()
        self._eager.close()

    def close(self) -> None:
        """Run on all workers when they stop balancing for good."""
        self.plan = Plan()
        self._eager.close()

    def _begin(self, candidate: Candidate, forward: Callable[..., Any], arguments: Arguments) -> Calls:
        model = self._running
        is_plain = self._is_inside or self.modules.is_testing
        if model is None or is_plain or not torch.is_grad_enabled() or _is_checkpointed():
            return (yield arguments)
        if not model.is_examined:
            calls = self._share(candidate, arguments)
        elif admission := self.modules.examine(candidate, forward, arguments):
            calls = self._outermost(self.modules.timed(candidate, admission, arguments))
        else:
            return (yield arguments)
        return (yield from calls)

    def _outermost(self, calls: Calls) -> Calls:
        self._is_inside = True
        try:
            return (yield from calls)
        finally:
            self._is_inside = False

    def _share(self, candidate: Candidate, arguments: Arguments) -> Calls:
        senders = [each.sender for each in self.plan.edges if each.receiver == self._index]
        receivers = [each.receiver for each in self.plan.edges if each.sender == self._index]
        name = candidate.model, candidate.path, 0
        with contextlib.suppress(Refusal):
            call = Call(candidate.module, arguments)
            name = candidate.model, candidate.path, call.kind
        served = self.modules.served[name] if name in self.plan.active else None
        is_changed = served is not None and served.state != state_of(candidate.module, call)
        if served is None or is_changed or self.is_stopped or self.trips.has_waited_in_vain:
            self.has_new_kind |= is_changed or not self.modules.is_known(name)
            self.trips.skip(senders=senders, receivers=receivers)
            return (yield arguments)
        own = Offer(served.digest, call.shape, call.num_elems)
        if senders:
            calls = self.trips.take(call, candidate.model, senders, own)
        else:
            choose = functools.partial(self._choose, call, own, served, self.plan.active[name])
            calls = self.trips.give(call, candidate.model, receivers, choose)
        return (yield from self._outermost(calls))

    def _choose(
        self, call: Call, own: Offer, served: Served, weight: float, offers: dict[int, Offer]
    ) -> dict[int, Share]:
        """Return the rows for each receiver. Their own calls may be longer or shorter than this one."""
        shares = {}
        row_elems = max(1, call.num_elems) / max(1, call.num_rows)
        spare = call.num_rows - served.admission.least
        carried = 0.0
        for edge in self.plan.edges:
            offer = offers.get(edge.receiver)
            if offer is None or offer.name != own.name:
                continue
            their_rows = offer.num_elems / row_elems
            wanted = balanced_rows(edge, call.num_rows, their_rows) + carried
            most = min(spare, math.floor(wanted + 0.5))
            carried = wanted - most
            count, is_joined = choose_rows(
                edge,
                self._costs(call, served, edge),
                own_rows=call.num_rows,
                their_rows=their_rows,
                most=most,
                least_apart=math.inf if served.admission.must_join else served.admission.least,
                may_join=own.shape == offer.shape != 0,
            )
            if count:
                spare -= count
                frac = weight * count / call.num_rows
                shares[edge.receiver] = Share(count, int(is_joined), frac * self._num_samples, frac * self._num_elems)
        self.has_moved |= bool(shares)
        return shares

    def _costs(self, call: Call, served: Served, edge: Edge) -> RowCosts:
        s_per_elem = self.plan.s_per_byte[edge.receiver] * call.num_elems / max(1, call.num_rows)
        compute_s = self.plan.sample_s * served.time_frac * self._num_samples / max(1, call.num_rows)
        return RowCosts(
            compute_s=compute_s or 1e3,
            in_s=served.admission.in_bytes * s_per_elem,
            out_s=served.admission.out_bytes * s_per_elem,
            has_input_gradient=any(each.requires_grad for each in tensors_in(call.leaves)),
        )


class _StandIn:
    """Makes the calls that ``begin(forward, arguments)`` asks for. They stay compiled where the script compiles."""

    def __init__(self, begin: Callable[[Callable[..., Any], Arguments], Calls]) -> None:
        self._own: Any = None
        self._forward: Any = None

        def forward(*args: Any, **kwargs: Any) -> Any:
            original = self._forward
            calls = _uncompiled_call(begin, original, (args, kwargs))
            try:
                is_done, value = _advance(calls, None)
                while not is_done:
                    is_done, value = _advance(calls, original(*value[0], **value[1]))
            finally:
                _uncompiled_call(calls.close)
            return value

        from torch._dynamo.eval_frame import skip_code
        from torch._dynamo.symbolic_convert import InstructionTranslator

        eager = torch.compiler.disable(forward, recursive=False)  # type: ignore[no-untyped-call]
        is_one_graph = torch.compiler.assume_constant_result(lambda: InstructionTranslator.current_tx().one_graph)  # type: ignore[no-untyped-call]

        def traced(*args: Any, **kwargs: Any) -> Any:
            """With ``fullgraph=True``, leaving the graph would be an error, so the rows stay."""
            if torch.compiler.is_dynamo_compiling() and is_one_graph():  # `is_compiling` is true in all threads
                return self._forward(*args, **kwargs)
            return eager(*args, **kwargs)

        skip_code(traced.__code__)  # it is traced only as a part of its caller
        self._function: Any = traced

    def install(self, module: torch.nn.Module) -> None:
        self._own = vars(module).get("forward")
        self._forward = self._function.__wrapped__ = module.forward  # callers read its signature
        vars(module)["forward"] = self._function

    def uninstall(self, module: torch.nn.Module) -> None:
        if vars(module).get("forward") is self._function:  # Lightning replaces the method during the call
            del vars(module)["forward"]
            if self._own is not None:
                vars(module)["forward"] = self._own


@uncompiled
def _uncompiled_call(function: Callable[..., Any], *args: Any) -> Any:
    return function(*args)


@uncompiled
def _advance(calls: Calls, result: object) -> tuple[bool, Any]:
    try:
        return False, calls.send(result)
    except StopIteration as end:
        return True, end.value


def _is_checkpointed() -> bool:
    """Whether a call will be repeated in backward, where the other worker would not take part."""
    hooks = getattr(torch._C._autograd, "_top_saved_tensors_default_hooks", None)
    if hooks is None:  # before torch 2.8, all that can be known is whether there are any hooks
        return _has_saved_tensor_hooks()
    found = hooks(True)
    return found is not None and getattr(found[0], "__module__", "") == "torch.utils.checkpoint"


def _has_saved_tensor_hooks() -> bool:
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks(""):
            return False
    except RuntimeError:
        return True
