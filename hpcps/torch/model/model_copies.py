"""Finds the copies that a script keeps of its parameters, such as a moving average, a teacher or its best weights.

A copy is a module, or a list or dict of tensors, that is not trained. Its tensors have the shapes of parameters, and
their values are near a combination of the present parameters and the initial ones.
"""

from __future__ import annotations

import gc
import zlib
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from hpcps.worker.client import Array

__all__ = ["ModelCopies", "ModelCopy", "is_plain", "sample"]

_MODULE = "a module"
_NUM_SAMPLED = 256
_MAX_RESIDUAL_FRAC = 0.6
"""Of a copy's norm, that the parameters do not explain. For unrelated values it is near 1."""
_MAX_SOUGHT = 256
_MAX_COPIES = 64
"""More tensors of one shape for each parameter that has it are data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelCopy:
    """One copy.

    Args:
        name: for messages.
        form: a digest of its names and shapes, by which other workers find theirs; 0 for a tensor by itself
            and for a history of snapshots.
        tensors: those of its tensors that have the shapes of parameters.
        distance: from the present parameters.
    """

    name: str
    form: int
    tensors: list[torch.Tensor]
    distance: float


class ModelCopies:
    """The copies of some parameters, whose present values count as the initial ones."""

    def __init__(self, params: Sequence[torch.Tensor]) -> None:
        self._params = [each for each in params if is_plain(each) and each.is_floating_point()]
        self._initial = self._sample_by_shape()

    def find(self, objects: list[Any], known: Iterable[torch.Tensor]) -> list[ModelCopy]:
        """Search the process's tensors and modules. Gradients, optimizer state and ``known`` tensors are left out."""
        loose = self._candidates(objects, known)
        if not loose:
            return []
        present = self._sample_by_shape()
        left = {each.data_ptr() for each in loose}
        copies = []
        for name, entries in _holders(objects, loose, left):
            own = {
                each.data_ptr(): (key, each) for key, each in entries if self._fits(each) and each.data_ptr() in left
            }
            tensors = [each for _, each in own.values()]
            left -= own.keys()
            if tensors and (distance := self._distance(tensors, present)) is not None:
                form = repr([(key, each.shape, each.dtype) for key, each in own.values()])
                is_history = not name.startswith(_MODULE) and self._exceeds_model(tensors)
                digest = 1 + zlib.crc32((name + form).encode()) if name and not is_history else 0
                name = name or f"a tensor of shape {list(tensors[0].shape)}"
                copies.append(ModelCopy(name=name, form=digest, tensors=tensors, distance=distance))
        return copies

    def resembles(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor is a copy of one parameter."""
        return self._fits(tensor) and self._distance([tensor], self._sample_by_shape()) is not None

    def _exceeds_model(self, tensors: list[torch.Tensor]) -> bool:
        return any(
            count > len(self._initial[shape]) for shape, count in Counter(each.shape for each in tensors).items()
        )

    def _fits(self, tensor: Any) -> bool:
        return is_plain(tensor) and tensor.shape in self._initial and tensor.is_floating_point()

    def _candidates(self, objects: list[Any], known: Iterable[torch.Tensor]) -> list[torch.Tensor]:
        tensors = [each for each in objects if self._fits(each) and each.is_leaf]
        others = [*known, *self._params]
        others += [part for each in tensors if each.grad is not None for part in (each, each.grad)]
        for optimizer in (each for each in objects if issubclass(type(each), torch.optim.Optimizer)):
            states = vars(optimizer).get("state", {}).values()
            others += [each for state in states if isinstance(state, dict) for each in state.values()]
        taken = {each.untyped_storage().data_ptr() for each in others if is_plain(each)}
        by_shape = defaultdict(list)
        for each in tensors:
            if each.untyped_storage().data_ptr() not in taken:
                by_shape[each.shape].append(each)
        for shape, same in by_shape.items():
            if len(same) > _MAX_COPIES * len(self._initial[shape]):
                same[:] = [each for each in same if type(each) is torch.nn.Parameter]
        return [each for same in by_shape.values() for each in same]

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

    def _distance(self, tensors: list[torch.Tensor], present: dict[tuple[int, ...], Array]) -> float | None:
        """None if they are no copy."""
        columns = []
        for tensor in tensors:
            values = sample(tensor)
            both = np.stack([present[tensor.shape], self._initial[tensor.shape]])
            with np.errstate(all="ignore"):
                nearest = np.square(both - values).sum(axis=2).min(axis=0).argmin()
            columns.append(np.stack([values, *both[:, nearest]], axis=1))
        table = np.concatenate(columns)
        if not np.isfinite(table).all():
            return None
        own = table[:, 0]
        factors = np.linalg.lstsq(table[:, 1:], own, rcond=None)[0]
        # Two factors explain much of a few unrelated numbers.
        limit = _MAX_RESIDUAL_FRAC * max(0.0, 1 - 4 / len(own)) * np.linalg.norm(own)
        is_copy = np.linalg.norm(table[:, 1:] @ factors - own) < limit and 0 < factors.sum()
        return float(np.linalg.norm(own - table[:, 1])) if is_copy else None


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


def _holders(
    objects: list[Any], loose: list[torch.Tensor], left: set[int]
) -> Iterator[tuple[str, list[tuple[str, Any]]]]:
    """Yield the outermost modules, then containers of tensors, then each tensor without a name.

    The caller removes from ``left`` the addresses of the tensors that it has dealt with.
    """
    modules = [each for each in objects if issubclass(type(each), torch.nn.Module) and "_modules" in vars(each)]
    inner = {id(child) for each in modules for child in each._modules.values()}
    for module in (each for each in modules if id(each) not in inner):
        layers = list(torch.nn.Module.named_modules(module))
        for table in ("_parameters", "_buffers"):
            entries = [(f"{path}.{key}", each) for path, layer in layers for key, each in vars(layer)[table].items()]
            yield f"{_MODULE} {type(module).__name__}", entries
    # The search takes longer with each tensor. Views are mostly those of a buffer of gradients.
    sought = tuple(each for each in loose if each.data_ptr() in left and each._base is None)
    referrers = gc.get_referrers(*sought[:: 1 + len(sought) // _MAX_SOUGHT]) if sought else []
    found = [
        each for each in referrers if issubclass(type(each), dict | list) and each is not loose and each is not objects
    ]
    for each in sorted(found, key=lambda each: (-len(each), type(each).__name__)):
        pairs = list(dict.items(each) if isinstance(each, dict) else enumerate(each))
        if all(issubclass(type(value), torch.Tensor) for _, value in pairs):
            name = f"a {type(each).__name__} of {len(pairs)} tensors"
            yield name, [(key if isinstance(key, str) else "", value) for key, value in pairs]
    for tensor in loose:
        yield "", [("", tensor)]
