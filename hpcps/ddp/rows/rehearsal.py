"""Calls a script's module so that the calls can be compared, and so that the script cannot tell that they were made.

The module gets aliases of its parameters and copies of its buffers. Its attributes, the generators and any tensor that
it writes to are restored afterwards. Random draws are replaced by constants, because dropout would differ between a
batch and its parts, while evaluation mode would hide what a module does only in training.
"""

from __future__ import annotations

import functools
import gc
import random
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from hpcps.ddp.rows.calls import Arguments
from hpcps.ddp.rows.settings import OF_TORCH, variables_of
from hpcps.engine.device.rng import read_random, write_random
from hpcps.engine.intercept.compiler import count_graphs
from hpcps.engine.nested import tensors_in
from hpcps.engine.sharded.fsdp import groups_of
from hpcps.engine.sharded.model import is_hidden

__all__ = ["Rehearsal", "eagerly", "unreduced"]

_DRAWS = {"bernoulli": 1, "exponential": 1, "rand": 0.25, "randn": 0.5, "normal": 0.5, "uniform": 0.25}
_SEED = 39608
"""The first two draws of Python and of numpy are below 0.1, so the test enters ``if random() < p: mix``."""
_RATES = ("dropout", "dropout_p")
"""The arguments by which fused attention and recurrent kernels drop values."""


def eagerly() -> AbstractContextManager[Any]:
    """Return a context in which compiled modules run their Python code. It may begin when it is made."""
    return nullcontext() if count_graphs() is None else torch.compiler.set_stance("force_eager")


@contextmanager
def unreduced(root: Any) -> Iterator[list[torch.nn.Parameter]]:
    """Allow a backward pass inside the forward pass of an FSDP2 model, and yield its gathered parameters.

    Layers fetch and free their parameters as always. Nothing is reduced, and the script's pass stays open.
    """
    from torch.distributed.fsdp._fully_shard._fsdp_common import TrainingState

    def end_backward(group: Any, was_gathered: bool) -> None:
        group._training_state = TrainingState.POST_BACKWARD
        if not was_gathered:
            group.reshard()

    idle = Mock()
    params = []
    with ExitStack() as stack:
        for state in root._get_fsdp_state()._state_ctx.all_states:
            stack.enter_context(patch.object(state, "_training_state", state._training_state))
            stack.enter_context(patch.object(state, "_register_root_post_backward_final_callback", idle))
            for group in groups_of(state):
                end = functools.partial(end_backward, group, group.is_unsharded)
                stack.enter_context(patch.multiple(group, _training_state=group._training_state, post_backward=end))
                stack.enter_context(patch.multiple(group, _record_post_forward=idle, _backward_prefetch=idle))
                stack.callback(end)  # a layer whose inputs need no gradient is not told
                params += [each._unsharded_param for each in group.fsdp_params if hasattr(each, "_unsharded_param")]
        for param in params:
            stack.callback(setattr, param, "grad", param.grad)  # of the step's earlier micro-batches
            param.grad = None
        yield [each for each in params if each.requires_grad]


class Rehearsal:
    """Some calls of one module, inside `staged`.

    Args:
        module: the module.
        forward: its method.

    Attributes:
        aliases: by the id of a parameter, the one that stands in for it and receives its gradient.
        operators: what the calls have computed.
    """

    def __init__(self, module: torch.nn.Module, forward: Callable[..., Any]) -> None:
        self.aliases: dict[int, torch.nn.Parameter] = {}
        self._layers = list(module.modules())
        self._forward = forward
        self.operators = _Operators()
        self._random = read_random()
        self._containers = [each for layer in self._layers for each in _containers(layer)]

    @contextmanager
    def staged(self) -> Iterator[None]:
        """Undo all effects of the calls in this context."""
        with ExitStack() as stack:
            stack.callback(write_random, self._random)
            stack.callback(self._restore, list(map(_contents, self._containers)))
            stack.callback(self.operators.undo_writes)
            # A cast that is cached without a gradient would cut the parameter off from the script's own graph.
            stack.callback(torch.set_autocast_cache_enabled, torch.is_autocast_cache_enabled())
            torch.set_autocast_cache_enabled(False)
            stack.enter_context(eagerly())
            stack.enter_context(warnings.catch_warnings())
            warnings.simplefilter("ignore")
            for layer in self._layers:
                for scope, name in variables_of(type(layer)):  # type: ignore[arg-type]
                    if isinstance(scope.get(name), int | float):  # a global count
                        stack.callback(scope.__setitem__, name, scope[name])
                for name, buffer in layer._buffers.items():
                    layer._buffers[name] = None if buffer is None else buffer.detach().clone()
                    self.operators.copies |= _storages(layer._buffers[name])
                    stack.callback(layer._buffers.__setitem__, name, buffer)
                for name, param in layer._parameters.items():
                    if id(param) in self.aliases:
                        layer._parameters[name] = self.aliases[id(param)]
                        stack.callback(layer._parameters.__setitem__, name, param)
            with self.operators:
                yield

    def copy(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return a copy of an input. Whatever is computed from it must not outlive the calls."""
        given = tensor.detach().clone()
        self.operators.derived |= _storages(given)
        self.operators.copies |= _storages(given)
        return given

    def is_derived(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor depends on the rows, as a frozen embedding's output does that needs a gradient."""
        return bool(_storages(tensor) & self.operators.derived)

    def call(self, arguments: Arguments) -> Any:
        """Call the module, always with the same states of the generators."""
        write_random(self._random)
        random.seed(_SEED)
        np.random.seed(_SEED)
        return self._forward(*arguments[0], **arguments[1])

    @property
    def has_written(self) -> bool:
        """After `staged`, whether the calls have written to an input, a buffer or a tensor that outlives them."""
        return self.operators.has_written_copy or bool(self.operators.overwritten)

    def tensors(self) -> list[torch.Tensor]:
        """Return the tensors among the attributes and buffers of the module and its parts."""
        values = (each.values() if isinstance(each, dict) else each for each in self._containers)
        return [tensor for each in values for value in list(each) for tensor in _members(value)]

    def has_tensors(self, tensors: list[torch.Tensor]) -> bool:
        """Return whether those have the values that `tensors` has returned. A call may compute a weight anew."""
        found = self.tensors()
        return len(found) == len(tensors) and all(a is b or a.equal(b) for a, b in zip(found, tensors, strict=True))

    def take_leftovers(self) -> bool:
        """After `staged`, return whether the script still holds values of the rows, and take them out of its lists."""
        derived: set[Any] = self.operators.derived
        if all(each.expired() for each in derived):
            return False
        gc.collect()
        if not (left := {each for each in derived if not each.expired()}):
            return False
        for each in gc.get_objects():
            while type(each) is list and each and left & _storages(_members(each[-1])):
                each.pop()
        return True

    def _restore(self, state: list[Any]) -> None:
        for container, saved in zip(self._containers, state, strict=True):
            if isinstance(container, dict):
                for name in container.keys() - saved.keys():
                    del container[name]
                for name, value in saved.items():
                    if name not in container or container[name] is not value:  # some classes are read-only
                        container[name] = value
            elif list(map(id, container)) != list(map(id, saved)):
                container.clear()
                container += saved


class _Operators(TorchDispatchMode):
    """Makes random draws constant, and follows the memory that the operators read and write.

    Attributes:
        derived: the storages that depend on the rows, and ``dtypes`` their types.
        copies: the storages that stand in for the script's inputs and buffers.
        has_written_copy: an operator has written to one of them.
        overwritten: the earlier contents of storages that no operator has made, for as long as those exist.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.derived: set[StorageWeakRef] = set()
        self.dtypes: set[torch.dtype] = set()
        self._made: set[StorageWeakRef] = set()
        self.copies: set[StorageWeakRef] = set()
        self.has_written_copy = False
        self.overwritten: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()

    def undo_writes(self) -> None:
        for storage, before in self.overwritten.items():
            storage.copy_(before)

    def _before_write(self, tensor: torch.Tensor) -> None:
        written = _storages(tensor)
        if written & self.copies:
            self.has_written_copy = True
        elif not written <= self._made and tensor.untyped_storage() not in self.overwritten:
            self.overwritten[tensor.untyped_storage()] = tensor.untyped_storage().clone()  # type: ignore[no-untyped-call]

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if is_hidden():  # a sharded model is fetching its parameters
            return func(*args, **kwargs)
        args = list(args)
        for place, argument in enumerate(func._schema.arguments):
            is_positional = place < len(args)
            value = args[place] if is_positional else kwargs.get(argument.name)
            if argument.name in (*_RATES, "generator") and value is not None:
                given: Any = args if is_positional else kwargs
                given[place if is_positional else argument.name] = None if argument.name == "generator" else 0.0
            elif argument.alias_info is not None and argument.alias_info.is_write:
                for each in tensors_in(value):
                    self._before_write(each)
        name = func.overloadpacket.__name__
        result = func(*args, **kwargs)
        if name == "native_dropout":
            result = args[0].clone(), result[1].fill_(True)
        elif (constant := _DRAWS.get(name.removesuffix("_like").rstrip("_"))) is not None:
            result.fill_(constant)
        read = _storages((args, kwargs))
        made = _storages(result)
        self._made |= made if name == "lift_fresh" else made - read
        if read & self.derived:
            self.derived |= made & self._made
            self.dtypes |= {each.dtype for each in tensors_in(result)}
        return result


def _storages(value: object) -> set[StorageWeakRef]:
    dense = (each for each in tensors_in(value) if torch._C._has_storage(each))
    return {StorageWeakRef(each.untyped_storage()) for each in dense}  # type: ignore[no-untyped-call]


def _members(item: Any) -> list[torch.Tensor]:
    """Return the tensors that a list's item is or directly holds. Any object of the process may be passed."""
    members = item.values() if type(item) is dict else item if type(item) in (list, tuple) else [item]
    return [each for each in members if type(each) is torch.Tensor]


def _containers(layer: torch.nn.Module) -> Iterator[Any]:
    """Yield a module's dicts of attributes and buffers, and the lists, dicts and plain objects among them."""
    yield from (vars(layer), layer._buffers)
    for name, value in vars(layer).items():
        if name in OF_TORCH or isinstance(value, torch.Tensor) or callable(value):
            continue
        if isinstance(value, list | deque | dict):
            yield value
        elif isinstance(getattr(value, "__dict__", None), dict):
            yield vars(value)


def _contents(container: Any) -> dict[Any, Any] | list[Any]:
    return dict(container) if isinstance(container, dict) else list(container)
