"""The copies that a script keeps of its parameters, such as a moving average or a teacher.

Candidates are the modules that the script reads while it trains, and the objects that it has registered. A copy is not
trained, has the shapes of parameters, and its values are near a combination of the present parameters and the initial.
"""

from __future__ import annotations

import weakref
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.engine.intercept.read_patches import note_reads
from hpcps.worker.client import Array

__all__ = ["ModelCopies", "is_plain", "sample"]

_NUM_SAMPLED = 256
_MAX_RESIDUAL_FRAC = 0.6
"""Of a copy's norm, that the parameters do not explain. For unrelated values it is near 1."""
_MAX_DEPTH = 4


class ModelCopies:
    """The copies of some parameters, whose present values count as the initial ones; ``num_steps`` is the worker's."""

    def __init__(self, params: Sequence[torch.Tensor], num_steps: Callable[[], int]) -> None:
        self._params = [each for each in params if is_plain(each) and each.is_floating_point()]
        self._initial = self._sample_by_shape()
        self._num_steps = num_steps
        self._first_step = num_steps()
        self._names: weakref.WeakKeyDictionary[torch.nn.Module, str] = weakref.WeakKeyDictionary()
        self._counts: Counter[str] = Counter()
        """The modules of each class that were first read in each step."""
        note_reads(self._note)

    def find(self, registered: Mapping[str, Any], known: Iterable[torch.Tensor]) -> dict[str, list[torch.Tensor]]:
        """Return the candidates' untrained tensors with the shapes of parameters, by names that all workers share."""
        taken = {each.untyped_storage().data_ptr() for each in (*known, *self._params) if is_plain(each)}
        found = {}
        for name, values in _holders({**registered, **{name: each for each, name in self._names.items()}}):
            free = (each for each in values if self._fits(each) and each.untyped_storage().data_ptr() not in taken)
            if tensors := list({each.data_ptr(): each for each in free}.values()):
                taken.update(each.untyped_storage().data_ptr() for each in tensors)
                found[name] = tensors
        return found

    def resemble(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Return whether some tensors are a copy of parameters."""
        if not all(map(self._fits, tensors)):
            return False
        present = self._sample_by_shape()
        columns = []
        for tensor in tensors:
            values = sample(tensor)
            both = np.stack([present[tensor.shape], self._initial[tensor.shape]])
            with np.errstate(all="ignore"):
                nearest = np.square(both - values).sum(axis=2).min(axis=0).argmin()
            columns.append(np.stack([values, *both[:, nearest]], axis=1))
        table = np.concatenate(columns)
        if not np.isfinite(table).all():
            return False
        own = table[:, 0]
        factors = np.linalg.lstsq(table[:, 1:], own, rcond=None)[0]
        # Two factors explain much of a few unrelated numbers.
        limit = _MAX_RESIDUAL_FRAC * max(0.0, 1 - 4 / len(own)) * np.linalg.norm(own)
        return bool(np.linalg.norm(table[:, 1:] @ factors - own) < limit and 0 < factors.sum())

    def _note(self, module: torch.nn.Module) -> None:
        if type(module).__hash__ is object.__hash__ and module not in self._names:
            name = f"{type(module).__name__} of step {self._num_steps() - self._first_step}"
            self._counts[name] += 1
            self._names[module] = f"{name}, number {self._counts[name]}"

    def _fits(self, tensor: Any) -> bool:
        is_untrained = is_plain(tensor) and tensor.is_leaf and tensor.grad is None
        return is_untrained and tensor.shape in self._initial and tensor.is_floating_point()

    def _sample_by_shape(self) -> dict[tuple[int, ...], Array]:
        """A row for each parameter, and one for the vector of all."""
        rows: dict[tuple[int, ...], list[Array]] = defaultdict(list)
        total = sum(param.numel() for param in self._params)
        stride = _stride(total)
        parts = []
        start = 0
        for param in self._params:
            rows[param.shape].append(sample(param))
            parts.append(param.data.reshape(-1)[-start % stride :: stride].cpu().double())
            start += param.numel()
        if parts:
            rows[total,].append(torch.cat(parts).numpy())
        return {shape: np.stack(each) for shape, each in rows.items()}


def is_plain(tensor: Any) -> bool:
    """Return whether an object is a dense tensor with elements in memory."""
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout is not torch.strided:
        return False
    if tensor.is_meta or tensor.is_nested or tensor.is_quantized or not tensor.numel():
        return False
    try:
        return bool(tensor.untyped_storage().nbytes() and tensor.untyped_storage().data_ptr())
    except RuntimeError:  # a wrapper of functorch, or the overwritten output of a CUDA graph
        return False


def sample(tensor: torch.Tensor) -> Array:
    """Return a copy of evenly spaced elements."""
    return tensor.data.reshape(-1)[:: _stride(tensor.numel())].real.cpu().double().numpy().copy()


def _stride(numel: int) -> int:
    return numel // _NUM_SAMPLED | 1


def _holders(value: object, name: str = "", depth: int = _MAX_DEPTH) -> Iterator[tuple[str, list[Any]]]:
    """Yield the parameters and the buffers of each module in a value, and the entries of each dict and list."""
    if isinstance(value, torch.nn.Module):
        layers = [layer for _, layer in torch.nn.Module.named_modules(value)] if "_modules" in vars(value) else []
        yield f"{name}.parameters", [each for layer in layers for each in layer._parameters.values()]
        yield f"{name}.buffers", [each for layer in layers for each in layer._buffers.values()]
    elif depth and isinstance(value, dict | list | tuple):
        entries = dict(value) if isinstance(value, dict) else dict(enumerate(value))
        yield name, list(entries.values())
        for at, (key, each) in enumerate(entries.items()):
            yield from _holders(each, f"{name}[{key if isinstance(key, str) else at!r}]", depth - 1)
