"""``optimizer.state`` while the servers run the optimizer: a copy that is fetched when the script uses it.

A step cannot upload the script's changes to that copy, because an upload needs all workers. It refuses them instead.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any

import torch

from hpcps.errors import DataError
from hpcps.torch.model.trained_model import State, TrainedModel

__all__ = ["RemoteState"]


class RemoteState(MutableMapping[Any, Any]):
    """The state of one model's optimizer. Entries that the script adds for itself stay on this worker."""

    def __init__(self, model: TrainedModel, download: Callable[[TrainedModel], State]) -> None:
        self._model = model
        self._optimizer: Any = model.optimizer
        self._download = download
        self._entries: Any = None
        """The optimizer's own dictionary, while this object is in its place."""
        self._fetched: dict[torch.Tensor, dict[str, Any]] | None = None
        """The servers' values, if the script has used the state since the last step."""

    def attach(self) -> None:
        """Take the place of the optimizer's state, which the servers have received."""
        self.detach()
        self._entries = self._optimizer.state
        self._entries.clear()
        self._optimizer.state = self

    def detach(self) -> None:
        """Give the optimizer its own dictionary back, without the servers' entries."""
        self.forget()
        if self._optimizer.state is self:
            self._optimizer.state = self._entries
        self._entries = None

    def forget(self) -> None:
        """Drop the copy, because the servers' state changes."""
        for param, names in (self._fetched or {}).items():
            for name in names:
                self._entries.get(param, {}).pop(name, None)
        for key in list(self._entries or ()):
            if isinstance(self._entries[key], dict) and not self._entries[key]:
                del self._entries[key]
        self._fetched = None

    def check_unchanged(self) -> None:
        """Raise `DataError` if the script has changed what the servers hold; otherwise drop the copy."""
        if not self._is_used:
            return
        self._fetch()
        given = self._optimizer.state
        for param, held in (self._fetched or {}).items():
            for name, value in held.items():
                if not _is_equal(given.get(param, {}).get(name), value):
                    raise DataError(
                        f"cannot step: the script has changed {name!r} in optimizer.state, which is a copy while the"
                        " servers run the optimizer; after the change, call"
                        " optimizer.load_state_dict(optimizer.state_dict()) on the DistributedOptimizer of all workers"
                    )
        if given is not self:
            self._entries = given
            self._optimizer.state = self
        self.forget()

    def state_dict(self) -> dict[str, Any]:
        """The script's optimizer holds the state during the call, so that its hooks and overrides see it."""
        given = self._optimizer.state
        entries = given if self._is_used else self._download_by_param()
        self._optimizer.state = defaultdict(dict, {key: copy.copy(each) for key, each in entries.items()})
        try:
            return self._model.optimizer.state_dict()
        finally:
            self._optimizer.state = given

    def __getitem__(self, key: Any) -> Any:
        return self._fetch()[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self._fetch()[key] = value

    def __delitem__(self, key: Any) -> None:
        del self._fetch()[key]

    def __iter__(self) -> Iterator[Any]:
        return iter(self._fetch())

    def __len__(self) -> int:
        return len(self._fetch())

    def __contains__(self, key: Any) -> bool:
        return key in self._fetch()

    # The inherited methods expect a KeyError, which a defaultdict never raises.
    def get(self, key: Any, default: Any = None) -> Any:
        return self._fetch().get(key, default)

    def pop(self, key: Any, *default: Any) -> Any:
        return self._fetch().pop(key, *default)

    def setdefault(self, key: Any, default: Any = None) -> Any:
        return self._fetch().setdefault(key, default)

    def copy(self) -> Any:
        """Return a plain dictionary."""
        return self._fetch().copy()

    def __reduce__(self) -> Any:
        return defaultdict, (dict,), None, None, iter(self.items())

    def __repr__(self) -> str:
        return repr(self._fetch())

    @property
    def _is_used(self) -> bool:
        is_replaced = self._entries is not None and self._optimizer.state is not self
        return is_replaced or self._fetched is not None or bool(self._entries)

    def _download_by_param(self) -> dict[torch.Tensor, dict[str, Any]]:
        params = self._model.all_params
        return {params[number]: dict(each) for number, each in self._download(self._model).items() if each}

    def _fetch(self) -> Any:
        if self._entries is None:  # the script has kept this object, and the workers have the state again
            return self._optimizer.state
        if self._fetched is None:
            with torch.inference_mode(False):
                self._fetched = self._download_by_param()
                for param, held in self._fetched.items():
                    for name, value in held.items():
                        self._entries.setdefault(param, {}).setdefault(name, copy.deepcopy(value))
        return self._entries


def _is_equal(given: Any, held: Any) -> bool:
    """Compare values alone, because scripts move loaded state to their device."""
    if given is None or held is None:
        return given is held
    own = torch.as_tensor(given).cpu()
    other = torch.as_tensor(held).cpu()
    return own.shape == other.shape and bool(((own == other) | (own.isnan() & other.isnan())).all())
