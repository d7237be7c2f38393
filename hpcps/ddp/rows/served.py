"""Which modules of a script's models are served: one forward pass examines them, and then the workers compare notes.

In that pass every module with parameters is tested when the script calls it, from the outside in, until one is
admitted. Afterwards all workers run the first one's rows through each admitted module. That shows a module which
computes with something that differs between the ranks.

A call is served only with the settings and the numbers that its test has seen. So if a served module fails a later test
with the same ones, something else has switched it, and the steps since then are wrong: the job ends.
"""

from __future__ import annotations

import math
import time
import zlib
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import msgspec
import torch

from hpcps.ddp.mail import Mail
from hpcps.ddp.rows.admission import ELSEWHERE, Admission, admit, relative_error
from hpcps.ddp.rows.calls import Arguments, Call, Refusal, as_bytes
from hpcps.ddp.rows.settings import Settings, changes, settings_of
from hpcps.ddp.rows.trips import Calls
from hpcps.engine.device.devices import accelerator
from hpcps.errors import DataError
from hpcps.worker.context import WorkerContext

__all__ = ["Candidate", "Name", "Served", "ServedModules", "state_of"]

Name: TypeAlias = tuple[int, str, int]
"""The number of a model, the path of one of its modules, and `Call.kind`."""

_MAX_KINDS = 8
"""Kinds of calls that are tested per module. A call may have a new one each time, as with a list of file names."""
_MAX_CHANGES = 2
"""Consecutive tests for which a module's state may have changed. After more, its parts are served instead."""
_ACROSS_DEVICES = 4
"""Other devices round differently by so much more than other batch sizes do."""


State: TypeAlias = tuple[Settings, list[int | float]]
"""What a call depends on besides its kind and its tensors: its module's settings, and the numbers among its arguments.
It may differ between the workers.
"""
_Notes: TypeAlias = tuple[list[tuple[Name, float]], list[tuple[bool, Name, str]], list[Name]]
"""A worker's admitted calls with their parts of a pass, its refusals, and the served calls with a new `State`."""


def state_of(module: torch.nn.Module, call: Call) -> State:
    """Return the state of a call that is about to run."""
    return settings_of(module), [each for each in call.leaves if not torch.is_tensor(each)]


@dataclass(frozen=True, slots=True)
class Candidate:
    """A module of a model.

    Args:
        model: the model's number, which is the same on all workers.
        path: the module's; empty for the model itself.
        module: the module.
        device: the model's.
        group: the model's process group.
        reduced: the ids of the parameters whose gradients are averaged; None for a model with sharded parameters.
        root: the model itself; None for that.
    """

    model: int
    path: str
    module: torch.nn.Module
    device: torch.device
    group: Any
    reduced: Collection[int] | None
    root: torch.nn.Module | None = None

    def __str__(self) -> str:
        return f"{self.path} ({type(self.module).__name__})" if self.path else type(self.module).__name__


@dataclass(frozen=True, slots=True)
class Served:
    """A kind of call that all workers have admitted.

    Args:
        title: its module, for the user.
        admission: this worker's.
        state: the one with which this worker has tested it.
        params: the ids of its module's parameters.
        digest: workers with the same one have been compared in their states.
        time_frac: the part of a forward pass of its model that one call takes, and ``total_frac`` that of all calls.
    """

    title: str
    admission: Admission
    state: State
    params: frozenset[int]
    digest: int
    time_frac: float
    total_frac: float


class ServedModules:
    """One worker's findings.

    Attributes:
        served: what the workers have agreed on.
        refused: why other calls are not served, from the outside in.
        private: the ids of parameters whose local gradient the script asks for.
        pass_s: by model, the times of the passes that it has examined since the last agreement, without their tests.
        is_testing: a test is calling a module.
        test_s: the time of all tests so far.
    """

    def __init__(self, worker: WorkerContext, mail: Mail) -> None:
        self.served: dict[Name, Served] = {}
        self.refused: dict[Name, str] = {}
        self.private: set[int] = set()
        self.pass_s: dict[int, list[float]] = {}
        self.is_testing = False
        self.test_s = 0.0
        self._worker = worker
        self._mail = mail
        self._admitted: dict[Name, tuple[Candidate, Admission]] = {}
        self._tested: set[Name] = set()
        self._refusals: dict[Name, tuple[bool, Name, str]] = {}
        self._states: dict[Name, tuple[State, int]] = {}
        """That of a call's latest test, and the number of consecutive tests for which it had changed."""

    def is_known(self, name: Name) -> bool:
        """Return whether a call needs no further test."""
        return name in self.served or name in self.refused or self._num_kinds(name) >= _MAX_KINDS

    def examine(self, candidate: Candidate, forward: Callable[..., Any], arguments: Arguments) -> Admission | None:
        """Test a call, unless one of its kind has been tested in this step. Return None if it is refused."""
        try:
            call = Call(candidate.module, arguments)
        except Refusal as refusal:
            self._refuse((candidate.model, candidate.path, 0), candidate, refusal)
            return None
        name = candidate.model, candidate.path, call.kind
        is_sharded = candidate.reduced is None
        if name in self.served and call.num_rows <= self.served[name].admission.least and not is_sharded:
            return self.served[name].admission  # the short last batch of an epoch shows nothing
        state = state_of(candidate.module, call)
        # The kinds may differ between the workers, and those of a sharded model must make the same tests.
        tested = (*name[:2], 0) if is_sharded else name
        if tested not in self._tested and (is_sharded or name in self.served or self._num_kinds(name) < _MAX_KINDS):
            self._tested.add(tested)
            before, num_changes = self._states.get(name, (state, 0))
            self._states[name] = state, 0 if state == before else num_changes + 1
            changed = next(iter(changes(before[0], state[0])), "a number among its arguments")
            self.is_testing = True
            began_s = self.now_s(candidate.device)
            try:
                with self._worker.metrics.waiting():
                    self._admitted[name] = candidate, self._admit(name, candidate, forward, call, changed)
            except Refusal as refusal:
                self._refuse(name, candidate, refusal)
            finally:
                self.is_testing = False
                self.test_s += self.now_s(candidate.device) - began_s
        is_admitted = name in self._admitted and (is_sharded or state == self._states[name][0])
        return self._admitted[name][1] if is_admitted else None

    def timed(self, candidate: Candidate, admission: Admission, arguments: Arguments) -> Calls:
        """Make the script's call of an admitted module, in the pass that examines it."""
        began_s = self.now_s(candidate.device)
        result = yield arguments
        admission.seconds += self.now_s(candidate.device) - began_s
        admission.num_calls += 1
        return result

    def agree(self, *, has_moved: bool) -> None:
        """Serve what all workers have admitted. Collective over the workers.

        Raises:
            DataError: a served module has failed its test in the same state, and some worker ``has_moved`` rows.
        """
        admitted, refused, changed = zip(*self._gather_notes(), strict=True)
        fracs = list(map(dict, admitted))
        has_groups = len(self._worker.client.grouping.groups) > 1
        before = list(self.served)
        unchanged = set(before).difference(*changed)
        refusals = sorted((each for own in refused for each in own), key=lambda each: ELSEWHERE not in each[2])
        # In one batch, rounding may flip a choice such as an expert's, so all workers' batches must show a failure.
        num_certain = Counter(name for is_certain, name, _ in refusals if is_certain)
        self.refused.update((name, reason) for _, name, reason in refusals)
        for name in (name for name in fracs[0] if all(name in each for each in fracs)):
            candidate, admission = self._admitted[name]
            try:
                # A sharded layer cannot run outside its model's pass. Groups must send parameters, so only once.
                if candidate.reduced is not None and not (has_groups and name in unchanged):
                    self._compare_workers(candidate, admission, differing=candidate.reduced if has_groups else ())
                self._serve(name, frac=min(1.0, sum(each[name] for each in fracs) / len(fracs)))
            except Refusal as refusal:
                self._refuse(name, candidate, refusal)
        self.served = {name: each for name, each in self.served.items() if name not in self.refused}
        self._admitted, self._refusals, self.pass_s, self._tested = {}, {}, {}, set()
        for name in (name for name in before if name in self.refused):
            if not (has_moved and name in unchanged):
                self._worker.notices.say(f"rows no longer move, because {self.refused[name]}")
            elif num_certain[name] < len(fracs):
                self._worker.notices.warn(f"rows no longer move; a test could not rule out that {self.refused[name]}")
            else:
                raise DataError(
                    f"cannot continue: {self.refused[name]} now, and other workers have computed its rows; resume from"
                    " before that began, and switch it on by an attribute of the module or pass --heterogeneous off"
                )

    @staticmethod
    def now_s(device: torch.device) -> float:
        """Return the time at which a device has finished its work."""
        if device.type != "cpu":
            accelerator(device).current_stream(device).synchronize()
        return time.monotonic()

    def _gather_notes(self) -> list[_Notes]:
        seconds = {name: each.seconds for name, (_, each) in self._admitted.items()}
        totals = {}
        for model, passes_s in self.pass_s.items():
            served_s = sum(each for name, each in seconds.items() if name[0] == model)
            totals[model] = self._worker.metrics.device.timed_pass_s(sum(passes_s), served_s)
        fracs = [(name, each / (totals[name[0]] or 1)) for name, each in seconds.items()]
        changed = [name for name, each in self.served.items() if each.state != self._states[name][0]]
        own = fracs, list(self._refusals.values()), changed
        found = self._worker.client.gather_bytes(msgspec.json.encode(own), "the other workers' modules")
        return [msgspec.json.decode(each, type=_Notes) for each in found]

    def _serve(self, name: Name, *, frac: float) -> None:
        candidate, admission = self._admitted[name]
        state = self._states[name][0]
        # The workers were compared after the pass, so what a script sets only for the pass must be the same on all.
        digest = zlib.crc32(repr((name, changes(settings_of(candidate.module), state[0]))).encode())
        params = frozenset(map(id, candidate.module.parameters()))
        call_frac = frac * len(self.pass_s[name[0]]) / max(1, admission.num_calls)
        facts = replace(admission, rows=[], replay=lambda *_: [])  # the script may free its model
        self.served[name] = Served(str(candidate), facts, state, params, digest, call_frac, frac)
        self.refused.pop(name, None)

    def _admit(
        self, name: Name, candidate: Candidate, forward: Callable[..., Any], call: Call, changed: str
    ) -> Admission:
        reason = self._objection(name, candidate, changed)
        is_sharded = candidate.reduced is None
        if not (self._holds_on_all(not reason) if is_sharded else not reason):
            raise Refusal(reason or ELSEWHERE)
        sharded = (candidate.root or candidate.module, self._holds_on_all) if is_sharded else None
        admission = admit(candidate.module, forward, call, group=candidate.group, sharded=sharded)
        # Calls of different kinds are not served, and could not take each other's rows.
        if is_sharded and len(set(self._gather(call.kind))) == 1:
            self._compare_workers(candidate, admission, differing=())
        return admission

    def _objection(self, name: Name, candidate: Candidate, changed: str) -> str:
        params = [each for each in candidate.module.parameters() if each.requires_grad]
        if candidate.reduced is not None and any(id(each) not in candidate.reduced for each in params):
            return "has a parameter that each rank trains by itself"
        if any(each._backward_hooks or id(each) in self.private for each in params):
            return "has a parameter whose local gradient the script reads, by a hook or torch.autograd.grad"
        if any(layer._backward_hooks or layer._backward_pre_hooks for layer in list(candidate.module.modules())[1:]):
            return "has a layer with a backward hook"
        if any(isinstance(layer, torch.jit.ScriptModule) for layer in candidate.module.modules()):
            return "has a TorchScript layer, whose state cannot be tested"
        return f"has settings that keep changing ({changed})" if self._states[name][1] > _MAX_CHANGES else ""

    def _gather(self, value: float) -> Any:
        return self._worker.client.gather([value], "the other workers to test a module")[:, 0]

    def _holds_on_all(self, holds: bool) -> bool:
        return bool(self._gather(holds).all())

    def _compare_workers(self, candidate: Candidate, admission: Admission, *, differing: Collection[int]) -> None:
        """Refuse a module unless all workers get the first one's outputs for its rows. Collective over the workers.

        All use the first one's values of the parameters with the ids ``differing``.
        """
        key = -1, 0, "probe"
        rows = self._mail.broadcast(key, admission.rows)
        values = {}
        for param in candidate.module.parameters():
            if id(param) in differing:
                data = as_bytes(param)
                self._worker.client.broadcast(data)
                values[param] = torch.from_numpy(data).view(param.dtype).view(param.shape)
        was_testing, self.is_testing = self.is_testing, True
        try:
            params = {id(own): torch.nn.Parameter(each.to(own.device)) for own, each in values.items()}
            outputs = admission.replay(_like(rows, admission.rows), params)
        except Exception:  # the code is the script's, and may need what its caller has prepared
            outputs = []
        finally:
            self.is_testing = was_testing
        expected = self._mail.broadcast(key, outputs)
        is_complete = outputs and len(expected) == len(outputs)
        error = self._gather(relative_error(outputs, _like(expected, outputs)) if is_complete else math.nan).max()
        if not error <= _ACROSS_DEVICES * self._gather(admission.tolerance).max():
            # Never certain: in these few rows, another device or a worker's own generator may flip a choice.
            raise Refusal("gives other outputs on other workers for the same rows")

    def _refuse(self, name: Name, candidate: Candidate, refusal: Refusal) -> None:
        self.refused[name] = f"{candidate} {refusal}"
        self._refusals[name] = refusal.is_certain, name, self.refused[name]

    def _num_kinds(self, name: Name) -> int:
        return sum(each[:2] == name[:2] for each in {*self.served, *self.refused, *self._admitted} - {name})


def _like(leaves: list[Any], own: list[Any]) -> list[Any]:
    return [each.to(like) if torch.is_tensor(each) else each for each, like in zip(leaves, own, strict=True)]
