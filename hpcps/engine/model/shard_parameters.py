"""Reads and writes a model's parameters by shard, wherever they are stored. Their storage and versions stay.

Some optimizers compute the parameters from their state instead of continuing from them: master weights, the initial
point of MADGRAD, the ``z`` of schedule-free optimizers. A merge moves that state too, or a step would undo it.
Such state correlates with the parameters, and has their scale. State that is all zeros is tested by a few steps.
"""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.optim import Optimizer

from hpcps.core.layout import Piece, Shard
from hpcps.engine.intercept.optimizer_hooks import steps_as_torch
from hpcps.engine.model.flat import wire_dtype
from hpcps.engine.model.optimizer_trial import is_initial_point
from hpcps.engine.model.write_watch import WriteWatch
from hpcps.errors import ConfigError
from hpcps.worker.client import Array

__all__ = ["ShardParameters", "change_piece_", "read_piece"]

logger = logging.getLogger(__name__)

_SAMPLED_TENSORS = 8
_SAMPLED_VALUES = 16
_WATCHED_VALUES = 1024
_UNDONE_EPS = 2
"""The rounding that is left of a change and its inverse, as of a schedule-free optimizer's ``eval`` and ``train``."""
_MAX_UNDONE = 8
"""Merges of a shard in a row. With few parameters, a step may undo one by chance."""
TORCH_STATE = frozenset(
    {"acc_delta", "ax", "exp_avg", "exp_avg_sq", "exp_inf", "grad_avg", "max_exp_avg_sq", "momentum_buffer", "prev"}
    | {"col_var", "eta", "mu", "mu_product", "row_var", "square_avg", "step", "step_size", "sum", "variance"}
)
"""The state of ``torch.optim``, whose optimizers all continue from the parameters."""
_MAX_SAMPLED = 1 << 14
"""Values of one tensor."""
_MIN_CORRELATION = 0.2
"""That of an initial point from which the parameters have moved by five times its norm."""
_CHANCE_SIGMAS = 5.0
_SURE_CORRELATION = 0.9
_MAX_SCALE_FACTOR = 3.0
"""Weight decay correlates a moment with the parameters too, but at a far smaller scale."""


class ParameterCopies:
    """The copies that some optimizers keep."""

    def __init__(self, optimizers: Callable[[], Iterable[Optimizer]]) -> None:
        self._optimizers = optimizers
        self._is_copy: weakref.WeakKeyDictionary[Optimizer, dict[str, bool]] = weakref.WeakKeyDictionary()
        """By the name of a state, judged once over all parameters."""

    def of(self, param: torch.Tensor) -> list[torch.Tensor]:
        """Return the copies of a parameter."""
        copies: dict[int, torch.Tensor] = {}  # by address: a wrapper may share its state with an inner optimizer
        for optimizer in self._optimizers():
            is_copy = self._is_copy.setdefault(optimizer, {})
            for name, value in _shaped_state(optimizer, param):
                if name not in is_copy:
                    is_copy[name] = _resembles_parameters(optimizer, name)
                    verdict = "is a copy of the parameters, so merges update it" if is_copy[name] else "is not merged"
                    logger.info("the state %r of %s %s", name, type(optimizer).__name__, verdict)
                if is_copy[name]:
                    copies[value.data_ptr()] = value
        return list(copies.values())


def _shaped_state(optimizer: Optimizer, param: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    state: Any = optimizer.state.get(param)
    if not isinstance(state, dict):
        return
    for name, value in state.items():
        if name in TORCH_STATE or not isinstance(value, torch.Tensor) or value.is_sparse or value.shape != param.shape:
            continue
        is_number = value.is_floating_point() or value.is_complex()
        if is_number and value.is_complex() == param.is_complex() and value.data_ptr() != param.data_ptr():
            yield name, value


@torch.no_grad()
def _resembles_parameters(optimizer: Optimizer, name: str) -> bool:
    sums = torch.zeros(2, 2, dtype=torch.float64, device="cpu")
    num_values = 0
    for param in (param for group in optimizer.param_groups for param in group["params"] if param.numel()):
        if (value := dict(_shaped_state(optimizer, param)).get(name)) is not None:
            stride = 1 + param.numel() // _MAX_SAMPLED
            pair = torch.stack([each.reshape(-1)[::stride].real.cpu().double() for each in (value, param)])
            pair -= pair.mean(dim=1, keepdim=True)  # gains near 1 must not resemble a moment that starts at 1
            sums += pair @ pair.T
            num_values += pair.shape[1]
    (state_sum, product_sum), (_, param_sum) = sums.tolist()
    if state_sum == 0:
        return is_initial_point(optimizer, name)
    by_chance = _CHANCE_SIGMAS / math.sqrt(max(1, num_values))
    least = min(_SURE_CORRELATION, max(_MIN_CORRELATION, by_chance))
    has_scale = state_sum / _MAX_SCALE_FACTOR < product_sum < state_sum * _MAX_SCALE_FACTOR
    return bool(has_scale and product_sum > least * math.sqrt(state_sum * param_sum))


class ShardParameters:
    """Some parameters, numbered as in the servers' route.

    Args:
        params: the parameters.
        optimizers: returns their optimizers, whose `ParameterCopies` move with them.
    """

    def __init__(
        self, params: Sequence[torch.Tensor], optimizers: Callable[[], Iterable[torch.optim.Optimizer]] = tuple
    ) -> None:
        self._params = params
        self._copies = ParameterCopies(optimizers)
        self._sample: list[torch.Tensor] = []
        self._watch: WriteWatch | None = None
        self._optimizers = optimizers
        self._merges: dict[Piece, tuple[torch.Tensor, torch.Tensor]] = {}
        """Some values before and after each merge that no step has followed."""
        self._num_undone: dict[Piece, int] = {}
        self._is_written_by_script = False

    def read(self, shard: Shard) -> Array:
        """Return a copy of a shard's values on the host."""
        values = np.empty(shard.numel, shard.dtype)
        for piece, part in _pieces(shard, values):
            part.copy_(self._range(piece))
        return values

    def parts(self, shard: Shard) -> list[tuple[int, Array]]:
        """Return the offset and the host values of each piece of a shard, without a copy where that is possible."""
        dtype = wire_dtype(self._params[shard.pieces[0].tensor].dtype)
        return [(piece.offset, self._range(piece).cpu().to(dtype).numpy()) for piece in shard.pieces]

    def write(self, shard: Shard, values: Array) -> None:
        """Replace a shard's values."""
        for piece, given in _pieces(shard, values):
            param = self._params[piece.tensor]
            for copy in self._copies.of(param):
                old = self._range(piece)
                change_piece_(copy, piece, given.to(old.dtype).to(given.dtype) - old.cpu(), _add)
            change_piece_(param, piece, given, torch.Tensor.copy_)

    def add(self, shard: Shard, values: Array) -> None:
        """Add to a shard's values."""
        for piece, given in _pieces(shard, values):
            param = self._params[piece.tensor]
            for tensor in (param, *self._copies.of(param)):
                change_piece_(tensor, piece, given, _add)

    def lend(self, shards: Iterable[tuple[Shard, Array]], skipped: Collection[int]) -> Callable[[], None]:
        """Replace the values of all parameters but some, until the returned function is called.

        That function restores the bits, apart from the values that the script has written and not undone.
        """
        params = {index: param for index, param in enumerate(self._params) if index not in skipped}
        own = [_on_host(param) for param in params.values()]
        for piece, given in (each for shard, values in shards for each in _pieces(shard, values)):
            if piece.tensor in params:
                change_piece_(params[piece.tensor], piece, given, torch.Tensor.copy_)
        lent = [_on_host(param) for param in params.values()]

        def restore() -> None:
            for param, before, given in zip(params.values(), own, lent, strict=True):
                now = param.data.cpu()
                param.data.copy_(before if _is_rounding(now, given) else before.where(now == given, now))

        return restore

    @contextmanager
    def merging(self, shard: Shard) -> Iterator[None]:
        """Remember a merge for `check_merges`, unless only torch's code changes the parameters: it keeps no copy."""
        optimizers = list(self._optimizers())
        is_torch = not self._is_written_by_script and bool(optimizers) and all(map(steps_as_torch, optimizers))
        piece = max(shard.pieces, key=lambda each: each.numel * self._params[each.tensor].requires_grad)
        before = None if is_torch else self._watched(piece)
        yield
        if before is not None:
            self._merges[piece] = before, self._watched(piece)

    def check_merges(self, period: int) -> None:
        """Raise `ConfigError` if the step after each merge returns to the values before it.

        A gradual pull toward a copy only weakens the merges: the groups stay coupled, and the loss keeps falling.
        """
        max_frac = min(0.5, 0.15 * period)  # a group's own momentum takes back up to 1 / period of a merge in one step
        for piece, (before, merged) in list(self._merges.items()):
            if torch.equal(stepped := self._watched(piece), merged):
                continue
            del self._merges[piece]
            is_undone = stepped.dist(before) < max_frac * merged.dist(before)
            self._num_undone[piece] = self._num_undone.get(piece, 0) + 1 if is_undone else 0
            if self._num_undone[piece] >= _MAX_UNDONE:
                raise ConfigError(
                    f"cannot train with local steps: the optimizer or the script has undone {_MAX_UNDONE} merges in a"
                    " row, so it computes the parameters from a copy that merges do not update, such as master weights;"
                    " use --sync-mode sync, or keep that copy in optimizer.state[param]"
                )

    def frozen(self) -> list[int]:
        """Return the indices of the parameters that get no gradient."""
        return [index for index, param in enumerate(self._params) if not param.requires_grad]

    def changed(self, indices: Iterable[int] | None = None) -> dict[int, float]:
        """Return the parameters that have changed since `note_values`; see `WriteWatch.changed`."""
        changed = {} if self._watch is None else self._watch.changed(indices)
        self._is_written_by_script |= any(self._params[index].requires_grad for index in changed)
        return changed

    def note_values(self, indices: Iterable[int] | None = None) -> None:
        """Remember signatures of all parameters or of some, and a sample. They stay on the device, so nothing waits."""
        if self._watch is None:
            self._watch = WriteWatch(self._params)
        else:
            self._watch.note(indices)
        self._sample = [each.clone() for each in self._sampled()]

    def changed_frac(self) -> float:
        """Return the fraction of that sample that has changed since."""
        pairs = list(zip(self._sample, self._sampled(), strict=True))
        num_changed = sum(int((old.cpu() != new.cpu()).sum()) for old, new in pairs)
        return num_changed / max(1, sum(old.numel() for old, _ in pairs))

    def _range(self, piece: Piece) -> torch.Tensor:
        return read_piece(self._params[piece.tensor], piece)

    def _watched(self, piece: Piece) -> torch.Tensor:
        return self._range(piece)[:: piece.numel // _WATCHED_VALUES | 1].cpu().to(torch.float64, copy=True)

    def _sampled(self) -> list[torch.Tensor]:
        chosen = self._params[:: max(1, len(self._params) // _SAMPLED_TENSORS)]
        rows = [param.data[(0,) * (param.dim() - 1)] for param in chosen if param.numel()]
        return [row.reshape(-1)[:_SAMPLED_VALUES] for row in rows]


def _is_rounding(now: torch.Tensor, given: torch.Tensor) -> bool:
    """Every element is judged. A norm of the changes would hide a clamp of a few, above all in 16 bits."""
    eps = _UNDONE_EPS * torch.finfo(given.dtype).eps
    return torch.allclose(now, given, rtol=eps, atol=eps * given.abs().mean().nan_to_num().item())


def _on_host(param: torch.Tensor) -> torch.Tensor:
    return param.data.to("cpu", copy=True)


def _pieces(shard: Shard, values: Array) -> list[tuple[Piece, torch.Tensor]]:
    return [(piece, torch.from_numpy(values[piece.offset : piece.offset + piece.numel])) for piece in shard.pieces]


def read_piece(tensor: torch.Tensor, piece: Piece) -> torch.Tensor:
    """Return a piece of a tensor by logical index: a flat view if it is contiguous, otherwise a copy."""
    rows, part = _rows(tensor, piece)
    return rows.contiguous().view(-1)[part]


def change_piece_(
    tensor: torch.Tensor, piece: Piece, given: torch.Tensor, change_: Callable[[torch.Tensor, torch.Tensor], object]
) -> None:
    """Apply ``change_`` to a piece of a tensor and to ``given``. The tensor's version stays."""
    rows, part = _rows(tensor, piece)
    whole = rows.contiguous()
    change_(whole.view(-1)[part], given)
    if whole is not rows:
        rows.copy_(whole)


def _rows(tensor: torch.Tensor, piece: Piece) -> tuple[torch.Tensor, slice]:
    """Return real-valued rows that hold a piece, and its range in them. They are few if they must be copied."""
    data = torch.view_as_real(tensor.data) if tensor.is_complex() else tensor.data
    if data.is_contiguous():
        return data, slice(piece.start, piece.stop)
    row_elems = data.numel() // len(data)
    first, start = divmod(piece.start, row_elems)
    return data[first : -(-piece.stop // row_elems)], slice(start, start + piece.numel)


def _add(own: torch.Tensor, given: torch.Tensor) -> None:
    own.add_(given.to(own.device))
