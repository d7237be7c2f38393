"""Which modules of a script's models are served: one forward pass examines them, and then the workers compare notes.

In that pass every module with parameters is tested when the script calls it, from the outside in, until one is
admitted. Afterwards all workers run the first one's rows through each admitted module. That shows a module which
computes with something that differs between the ranks.
"""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, TypeAlias

import msgspec
import torch

from hpcps.ddp.mail import Mail
from hpcps.ddp.rows.admission import RETURNS_LOSS, Admission, admit, are_close
from hpcps.ddp.rows.calls import Arguments, Call, Refusal, Settings, leaves_of
from hpcps.ddp.rows.trips import Calls
from hpcps.torch.device.devices import accelerator
from hpcps.worker.context import WorkerContext

__all__ = ["Candidate", "Name", "Served", "ServedModules"]

Name: TypeAlias = tuple[int, str, int]
"""The number of a model, the path of one of its modules, and `Call.kind`."""

_MAX_KINDS = 8
"""Kinds of calls that are tested per module. A call may have a new one each time, as with a list of file names."""
_ACROSS_DEVICES = 4
"""Other devices round differently by so much more than other batch sizes do."""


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
    """

    model: int
    path: str
    module: torch.nn.Module
    device: torch.device
    group: Any
    reduced: Collection[int] | None

    def __str__(self) -> str:
        return f"{self.path} ({type(self.module).__name__})" if self.path else type(self.module).__name__


@dataclass(frozen=True, slots=True)
class Served:
    """A kind of call that all workers have admitted.

    Args:
        title: its module, for the user.
        admission: this worker's.
        settings: those with which the workers have compared it.
        params: the ids of its module's parameters.
        digest: of its `Name`.
        time_frac: the part of a forward pass of its model that one call takes, and ``total_frac`` that of all calls.
    """

    title: str
    admission: Admission
    settings: Settings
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
        has_news: it has tested a module since the last agreement.
        is_testing: a test is calling a module.
        test_s: the time of all tests so far.
    """

    def __init__(self, worker: WorkerContext, mail: Mail) -> None:
        self.served: dict[Name, Served] = {}
        self.refused: dict[Name, str] = {}
        self.private: set[int] = set()
        self.has_news = False
        self.is_testing = False
        self.test_s = 0.0
        self._worker = worker
        self._mail = mail
        self._admitted: dict[Name, tuple[Candidate, Admission]] = {}
        self._tested: set[Name] = set()
        self._with_loss: set[Name] = set()
        self._pass_s: dict[int, list[float]] = {}

    def is_known(self, name: Name) -> bool:
        """Return whether a call needs no further test."""
        return name in self.served or name in self.refused or self._num_kinds(name) >= _MAX_KINDS

    def examine(self, candidate: Candidate, forward: Callable[..., Any], arguments: Arguments) -> Admission | None:
        """Test a call, unless one of its kind has been tested in this step. Return None if it is refused."""
        try:
            call = Call(candidate.module, arguments)
        except Refusal as refusal:
            self._refuse((candidate.model, candidate.path, 0), candidate, str(refusal))
            return None
        name = candidate.model, candidate.path, call.kind
        is_sharded = candidate.reduced is None
        if name in self.served and call.num_rows <= self.served[name].admission.least and not is_sharded:
            return self.served[name].admission  # the short last batch of an epoch shows nothing
        # The kinds may differ between the workers, and those of a sharded model must make the same tests.
        tested = (*name[:2], 0) if is_sharded else name
        if tested not in self._tested and (is_sharded or name in self.served or self._num_kinds(name) < _MAX_KINDS):
            self._tested.add(tested)
            self.has_news = self.is_testing = True
            began_s = self.now_s(candidate.device)
            try:
                with self._worker.metrics.waiting():
                    self._admitted[name] = candidate, self._admit(candidate, forward, call)
            except Refusal as refusal:
                self._refuse(name, candidate, str(refusal))
            finally:
                self.is_testing = False
                self.test_s += self.now_s(candidate.device) - began_s
        return self._admitted[name][1] if name in self._admitted else None

    def observed(self, candidate: Candidate, arguments: Arguments) -> Calls:
        """Make a call inside the test of an outer module. One that returns a loss then needs no test of its own."""
        result = yield arguments
        with suppress(Refusal):
            if any(torch.is_tensor(each) and not each.dim() for each in leaves_of(result)):
                self._with_loss.add((candidate.model, candidate.path, Call(candidate.module, arguments).kind))
        return result

    def timed(self, candidate: Candidate, admission: Admission, arguments: Arguments) -> Calls:
        """Make the script's call of an admitted module, in the pass that examines it."""
        began_s = self.now_s(candidate.device)
        result = yield arguments
        admission.seconds += self.now_s(candidate.device) - began_s
        admission.num_calls += 1
        return result

    def add_pass(self, model: int, seconds: float) -> None:
        """Record the time of an examined forward pass, without its tests."""
        self._pass_s.setdefault(model, []).append(seconds)
        self.has_news = True

    def agree(self) -> list[str]:
        """Serve what all workers have admitted; return the modules that are no longer. Collective over the workers."""
        client = self._worker.client
        seconds = {name: each.seconds for name, (_, each) in self._admitted.items()}
        totals = {}
        for model, passes_s in self._pass_s.items():
            served_s = sum(each for name, each in seconds.items() if name[0] == model)
            totals[model] = self._worker.metrics.device.timed_pass_s(sum(passes_s), served_s)
        own = [(name, each / (totals[name[0]] or 1)) for name, each in seconds.items()]
        found = client.gather_bytes(msgspec.json.encode([own, list(self.refused)]), "the other workers' modules")
        notes = [msgspec.json.decode(each, type=tuple[list[tuple[Name, float]], list[Name]]) for each in found]
        fracs = [dict(admitted) for admitted, _ in notes]
        common = [name for name in fracs[0] if all(name in each for each in fracs)]
        matches = [self._matches_first(number, name) for number, name in enumerate(common)]
        verdicts = client.gather([*matches, True], "the other workers' modules").min(axis=0)
        before = dict(self.served)
        for name, (candidate, admission) in self._admitted.items():
            if name in common and verdicts[common.index(name)]:
                frac = min(1.0, sum(each[name] for each in fracs) / len(fracs))
                digest = zlib.crc32(repr(name).encode())
                params = frozenset(map(id, candidate.module.parameters()))
                call_frac = frac * len(self._pass_s[name[0]]) / max(1, admission.num_calls)
                facts = replace(admission, rows=[], replay=list)  # the script may free its model
                self.served[name] = Served(
                    str(candidate), facts, Settings(candidate.module), params, digest, call_frac, frac
                )
                self.refused.pop(name, None)
            elif name in common:
                self._refuse(name, candidate, "gives other outputs on other workers for the same rows")
        for name in {name for _, refused in notes for name in refused} | self.refused.keys():
            if name not in common or name in self.refused:
                self.served.pop(name, None)
                self.refused.setdefault(name, f"{name[1] or 'the model'} is refused on another worker")
        self._admitted = {}
        self._tested = set()
        self._with_loss = set()
        self._pass_s = {}
        self.has_news = False
        return [self.refused[name] for name in before if name not in self.served]

    @staticmethod
    def now_s(device: torch.device) -> float:
        """Return the time at which a device has finished its work."""
        if device.type != "cpu":
            accelerator(device).current_stream(device).synchronize()
        return time.monotonic()

    def _admit(self, candidate: Candidate, forward: Callable[..., Any], call: Call) -> Admission:
        layers = list(candidate.module.modules())
        params = [each for each in candidate.module.parameters() if each.requires_grad]
        if candidate.reduced is not None and any(id(each) not in candidate.reduced for each in params):
            raise Refusal("has a parameter that each rank trains by itself")
        if any(each._backward_hooks or id(each) in self.private for each in params):
            raise Refusal("has a parameter whose local gradient the script reads, by a hook or torch.autograd.grad")
        if any(layer._backward_hooks or layer._backward_pre_hooks for layer in layers[1:]):
            raise Refusal("has a layer with a backward hook")
        agree = self._holds_on_all if candidate.reduced is None else None
        if agree is None and (candidate.model, candidate.path, call.kind) in self._with_loss:
            raise Refusal(RETURNS_LOSS)
        return admit(candidate.module, forward, call, group=candidate.group, agree=agree)

    def _holds_on_all(self, holds: bool) -> bool:
        return bool(self._worker.client.gather([holds], "the other workers to test a module").all())

    def _matches_first(self, number: int, name: Name) -> bool:
        """Return whether a module gives the first worker's outputs for its rows. Collective over the workers."""
        candidate, admission = self._admitted[name]
        # A sharded layer cannot run outside its model's pass, and the parameters of groups differ on purpose.
        if candidate.reduced is None or len(self._worker.client.grouping.groups) > 1:
            return True
        key = -1, number, "probe"
        rows = self._mail.broadcast(key, admission.rows)
        self.is_testing = True
        try:
            outputs = admission.replay(_like(rows, admission.rows))
        except Exception:  # the code is the script's, and may need what its caller has prepared
            outputs = []
        finally:
            self.is_testing = False
        tolerance, *expected = self._mail.broadcast(key, [admission.tolerance, *outputs])
        if not outputs or len(expected) != len(outputs):
            return False
        return are_close(outputs, _like(expected, outputs), _ACROSS_DEVICES * max(tolerance, admission.tolerance))

    def _refuse(self, name: Name, candidate: Candidate, reason: str) -> None:
        self.refused[name] = f"{candidate} {reason}"

    def _num_kinds(self, name: Name) -> int:
        return sum(each[:2] == name[:2] for each in {*self.served, *self.refused, *self._admitted} - {name})


def _like(leaves: list[Any], own: list[Any]) -> list[Any]:
    return [each.to(like) if torch.is_tensor(each) else each for each, like in zip(leaves, own, strict=True)]
