"""``optimizer.state`` while the servers run the optimizer: a read-only copy, downloaded when the script uses it.

In plain PyTorch an edit of the state, or of the state in a ``state_dict``, changes the next step. An upload needs all
workers, so here the edit itself raises. An assignment of equal values is accepted, because scripts move loaded state to
their device.
"""

from __future__ import annotations

import copy
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any, NoReturn

import numpy as np
import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from hpcps.engine.model.trained_model import State, TrainedModel
from hpcps.errors import DataError

__all__ = ["RemoteState"]

logger = logging.getLogger(__name__)

_MANY_FETCHES = 200


def _refuse(*_: object) -> NoReturn:
    raise DataError(
        "cannot change the optimizer's state: the script has a read-only copy, because the servers run the optimizer;"
        " change saved = copy.deepcopy(optimizer.state_dict()), and call optimizer.load_state_dict(saved) on the"
        " DistributedOptimizer of all workers. Keep values of your own in an object that job.checkpoint registers"
    )


class RemoteState(MutableMapping[Any, Any]):
    """The state of one model's optimizer. As in torch, a parameter without state has an empty dictionary."""

    def __init__(self, model: TrainedModel, download: Callable[[TrainedModel], State]) -> None:
        self._model = model
        self._optimizer: Any = model.optimizer
        self._download = download
        self._is_attached = False
        self._copy: dict[torch.Tensor, _ReadOnlyDict] | None = None
        self._num_fetches = 0

    def attach(self) -> None:
        """Take the place of the optimizer's state, which the servers have received."""
        self._is_attached = True
        self._copy = None
        self._optimizer.state = self

    def detach(self) -> None:
        """Give the optimizer an empty dictionary again."""
        self._is_attached = False
        self._copy = None
        if self._optimizer.state is self:
            self._optimizer.state = defaultdict(dict)

    def expire(self) -> None:
        """Drop the copy, or raise `DataError` if the script has given the optimizer another state."""
        if self._optimizer.state is not self:
            _check_equal({key: each for key, each in self._optimizer.state.items() if each}, self)
        self.attach()

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's ``state_dict`` with the servers' latest values."""
        self.expire()
        return _StateDict(self._optimizer.state_dict())

    def __getitem__(self, key: Any) -> Any:
        return self.get(key, _ReadOnlyDict())

    def __setitem__(self, key: Any, value: Any) -> None:
        _check_equal(value, self[key])

    def __delitem__(self, key: Any) -> None:
        self[key] = {}

    def __iter__(self) -> Iterator[Any]:
        return iter(self._fetch())

    def __len__(self) -> int:
        return len(self._fetch())

    def __contains__(self, key: Any) -> bool:
        return key in self._fetch()

    def get(self, key: Any, default: Any = None) -> Any:
        return self._fetch().get(key, default)

    def copy(self) -> Any:
        """Return a plain dictionary of the read-only entries."""
        return defaultdict(dict, self)

    def __reduce__(self) -> Any:
        return defaultdict, (dict,), None, None, iter(self.items())

    def __repr__(self) -> str:
        return repr(self._fetch())

    def _fetch(self) -> Any:
        if not self._is_attached:  # the script has kept this object
            return self._optimizer.state
        if self._copy is None:
            self._num_fetches += 1
            if self._num_fetches == _MANY_FETCHES:
                logger.warning("each step that reads the optimizer's state downloads it; read it less often")
            params = self._model.all_params
            with torch.inference_mode(False):  # an inference tensor has no version counter
                found = tree_map_only(torch.Tensor, _seal, self._download(self._model))
            self._copy = {params[number]: _ReadOnlyDict(each) for number, each in found.items() if each}
        return self._copy


class _PlainWhenCopied(dict[Any, Any]):
    def __deepcopy__(self, memo: dict[int, Any]) -> dict[Any, Any]:
        return copy.deepcopy(dict(self), memo)

    def __reduce__(self) -> Any:
        return OrderedDict, (), None, None, iter(self.items())  # with weights_only, torch.load cannot call dict


class _StateDict(_PlainWhenCopied):
    def copy(self) -> dict[str, Any]:
        """Torch's ``load_state_dict`` calls this, and then steps the tensors in place."""
        return copy.deepcopy(self)


class _ReadOnlyDict(_PlainWhenCopied):
    """One parameter's state."""

    is_read_only = True
    __delitem__ = __ior__ = pop = popitem = clear = _refuse

    def __setitem__(self, key: Any, value: Any) -> None:
        _check_equal(value, self.get(key))

    def setdefault(self, key: Any, default: Any = None) -> Any:
        return self[key] if key in self else _refuse()

    def update(self, *args: Any, **kwargs: Any) -> None:
        _check_equal({**self, **dict(*args, **kwargs)}, self)


class _ReadOnlyTensor(torch.Tensor):
    """Its views are read-only too. Everything that is computed from it is a plain tensor."""

    is_read_only = True

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        with torch._C.DisableTorchFunctionSubclass():
            if func == torch.Tensor.data.__set__:  # type: ignore[attr-defined]
                return _check_equal(args[1], args[0])
            own = [each for each in tree_leaves((args, kwargs)) if isinstance(each, cls)]
            versions = [each._version for each in own]
            args, kwargs = tree_map_only(cls, torch.Tensor.detach, (args, kwargs or {}))
            result = func(*args, **kwargs)
            if versions != [each._version for each in own]:
                _refuse()
            if isinstance(result, np.ndarray):
                result.flags.writeable = False
            memory = {each.untyped_storage().data_ptr() for each in own}
            return tree_map_only(torch.Tensor, lambda each: _seal(each) if _address(each) in memory else each, result)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return self.clone()


def _seal(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.as_subclass(_ReadOnlyTensor)


def _address(tensor: torch.Tensor) -> int | None:
    return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided and tensor.numel() else None


def _check_equal(given: Any, held: Any) -> None:
    """Refuse other values than those of the servers. The device and the dtype may differ."""
    if isinstance(given, Mapping) and isinstance(held, Mapping) and set(given) == set(held):
        for key in held:
            _check_equal(given[key], held[key])
        return
    if not all(isinstance(each, torch.Tensor | int | float) for each in (given, held)):
        _refuse()
    new, old = (torch.as_tensor(each).cpu() for each in (given, held))
    if new.shape != old.shape or not ((new == old) | (new.isnan() & old.isnan())).all():
        _refuse()
