"""``optimizer.state`` while the servers run the optimizer: a copy that is fetched when the script uses it.

A step cannot upload the script's changes to that copy, because an upload needs all workers. It refuses them instead.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, MutableMapping
from numbers import Number
from typing import Any

import torch

from hpcps.errors import DataError
from hpcps.torch.model.state_copies import check_equal
from hpcps.torch.model.trained_model import State, TrainedModel

__all__ = ["RemoteState"]

logger = logging.getLogger(__name__)

_MANY_FETCHES = 200


class RemoteState(MutableMapping[Any, Any]):
    """The state of one model's optimizer. Entries that the script adds for itself stay on this worker."""

    def __init__(self, model: TrainedModel, download: Callable[[TrainedModel], State]) -> None:
        self._model = model
        self._optimizer: Any = model.optimizer
        self._download = download
        self._entries: Any = None
        """What the script sees; None unless this object is attached."""
        self._fetched: dict[torch.Tensor, dict[str, Any]] | None = None
        """The servers' values, if the script has used the state since the last step."""
        self._server_names: dict[torch.Tensor, set[str]] = {}
        """The servers' names that are missing from a dictionary in which the script keeps values of its own."""
        self._has_new_entries = False
        """The script had entries of its own before the last step, which may have given the servers the same names."""
        self._num_fetches = 0
        self._warn_once = functools.cache(logger.warning)

    def attach(self) -> None:
        """Take the place of the optimizer's state, which the servers have received."""
        self._entries = defaultdict(dict)
        self._fetched = None
        self._server_names.clear()
        self._optimizer.state = self

    def detach(self) -> None:
        """Give the optimizer a plain dictionary again, without the servers' entries."""
        self._drop_copy()
        if self._optimizer.state is self:
            self._optimizer.state = self._entries
        self._entries = None
        self._server_names.clear()

    def check_unchanged(self) -> None:
        """Raise `DataError` if the script has changed what the servers hold; otherwise drop the copy."""
        is_used = self._is_used
        if self._entries is None or not (is_used or self._has_new_entries):
            return
        self._fetch()
        given = self._optimizer.state
        for param, held in (self._fetched or {}).items():
            for name, value in held.items():
                check_equal(name, given.get(param, {}).get(name), value)
        if given is not self:
            self._entries = defaultdict(dict, given)
            self._optimizer.state = self
        self._drop_copy()
        self._has_new_entries = is_used and any(not isinstance(each, dict) or each for each in self._entries.values())
        if self._has_new_entries:
            self._warn_once(
                "the script keeps values of its own in optimizer.state, but the servers run the optimizer, so"
                " checkpoints and state_dict() may lack them; keep them in an object that job.checkpoint registers"
            )

    def drop_outdated(self) -> None:
        """Drop the copy, because other groups have stepped since. An edited one stays, for the script to load."""
        if self._fetched is not None:
            with contextlib.suppress(DataError):
                self.check_unchanged()

    def state_dict(self) -> dict[str, Any]:
        """The script's optimizer holds the state during the call, so that its hooks and overrides see it."""
        self._model.state_copies.check()  # the result would lack their edits
        given = self._optimizer.state
        entries = given if self._is_used or self._entries else self._download_by_param()
        copies = {key: _loadable(each) for key, each in entries.items()}
        self._optimizer.state = defaultdict(dict, copies)
        try:
            saved = self._model.optimizer.state_dict()
        finally:
            self._optimizer.state = given
        is_shared = entries is given
        on_servers = (self._fetched or {}) if is_shared else entries
        for param, held in on_servers.items():
            names = filter(self._model.may_update, held)
            self._model.state_copies.watch(copies.get(param, {}), names, is_shared=is_shared)
        return saved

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
        is_assigned = any(names.intersection(self._entries.get(key, ())) for key, names in self._server_names.items())
        return is_replaced or is_assigned or self._fetched is not None

    def _download_by_param(self) -> dict[torch.Tensor, dict[str, Any]]:
        params = self._model.all_params
        return {params[number]: dict(each) for number, each in self._download(self._model).items() if each}

    def _fetch(self) -> Any:
        if self._entries is None:  # the script has kept this object, and the workers have the state again
            return self._optimizer.state
        if self._fetched is None:
            self._num_fetches += 1
            if self._num_fetches == _MANY_FETCHES:
                logger.warning("each step that uses optimizer.state downloads it from the servers; use it less often")
            with torch.inference_mode(False):
                self._fetched = self._download_by_param()
                for param, held in self._fetched.items():
                    for name in list(held):
                        self._entries[param].setdefault(name, copy.deepcopy(held[name]))
                        if not self._model.may_update(name):
                            del held[name]
        return self._entries

    def _drop_copy(self) -> None:
        self._server_names.clear()
        for param, held in (self._fetched or {}).items():
            entry = self._entries.get(param, {})
            if entry.keys() <= held.keys():
                self._entries.pop(param, None)  # left whole, because a state_dict of the script may share it
            else:
                self._server_names[param] = set(held)
                entry = {name: entry.pop(name) for name in held if name in entry}
            self._model.state_copies.watch(entry, held)
        self._fetched = None


def _loadable(entry: Any) -> Any:
    """Copy a parameter's state without the values that servers cannot hold."""
    if not isinstance(entry, dict):
        return entry
    return {name: value for name, value in entry.items() if isinstance(value, torch.Tensor | Number)}
