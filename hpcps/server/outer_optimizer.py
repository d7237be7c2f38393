"""The servers' update from the groups' mean change: a floor under its singular values, then SGD with Nesterov momentum.

With local steps, groups push the change of their parameters instead of a gradient. The server treats the weighted mean
change like a negative gradient, so that momentum can carry progress from one period to the next. A window that holds
only part of the global batch counts as that fraction of a step. Momentum costs one more copy of the shard.

``merge.floor`` first raises the small singular values of each matrix's mean change, as described below. That keeps
no state, and commutes with the fraction of a window.

Floor, rate and momentum act only on the pieces that an optimizer has moved. A piece that a script has written
becomes the mean of the groups' values, and loses its momentum (``worker/assignments.py``). What a stalled group then
sends for that piece up to that turn is dropped, including its own write, which would undo the others' steps since.

Source: A. Douillard et al., DiLoCo: Distributed Low-Communication Training of Language Models, 2023 (arXiv:2311.08105).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from hpcps.comm.channel import Array, Bytes
from hpcps.compression.dispatch import decode
from hpcps.core.codecs import Codec
from hpcps.core.config import MergeConfig
from hpcps.core.layout import Shard, TensorSpec
from hpcps.protocol.messages import Mark, PushHeader
from hpcps.server.actions import Close

__all__ = ["OuterOptimizer", "raise_singular_values_"]

logger = logging.getLogger(__name__)

_ROUNDING_FRAC = 2**-7
"""Workers return the servers' values rounded, at worst to bfloat16."""
_NAME = "outer_momentum"
"""Checkpoints and migrations store the momentum under this name, like optimizer state."""


class OuterOptimizer:
    """The outer optimizer of one shard.

    ``assigned_at`` has, by piece, the generation and the clock of its last assignment, and is updated in place.
    It migrates; no push outlives a checkpoint.
    """

    def __init__(
        self, shard: Shard, tensors: Sequence[TensorSpec], config: MergeConfig, assigned_at: dict[int, tuple[int, int]]
    ) -> None:
        self._shard = shard
        self._tensors = tensors
        self._config = config
        self._momentum: Array | None = None
        self._ranges = [slice(piece.offset, piece.offset + piece.numel) for piece in shard.pieces]
        self._assigned: dict[int, tuple[Array, list[PushHeader]]] = {}
        """By piece: the mean of the values in the window, and their pushes. Such a window closes at once."""
        self.assigned_at = assigned_at
        self._has_warned = False

    def take_change(self, header: PushHeader, payload: Bytes, *, newest_clock: int) -> tuple[PushHeader, Bytes]:
        """Keep the assigned pieces of a push for `updated`, and return the push without them and outdated ones."""
        pushed_at = (header.generation, header.clock)
        is_late = header.clock < newest_clock
        outdated = {index for index, at in self.assigned_at.items() if is_late and pushed_at <= at}
        if not (header.assigns or outdated):
            return header, payload
        if header.codec is Codec.NONE:
            change = payload.view(self._shard.dtype).copy()
        else:
            change = np.empty(self._shard.numel, self._shard.dtype)
            decode(header.codec, payload, change)
        assigned = {index for index, mark in enumerate(header.presence) if mark & Mark.VALUES} - outdated
        for index in assigned:
            values = change[self._ranges[index]]
            mean, pushes = self._assigned.setdefault(index, (values.copy(), []))
            pushes.append(header)
            _blend_(mean, values, header.weight / sum(each.weight for each in pushes))
        for index in assigned | outdated:
            change[self._ranges[index]] = 0
        if assigned and header.clock < newest_clock - 1:
            logger.warning(
                "rank %d has written to the weights of shard %d while its group was %d merges behind, which replaces"
                " the other groups' newer steps on them; put a barrier before the write",
                header.sender,
                header.key,
                newest_clock - header.clock,
            )
        kept = bytes(0 if index in outdated else mark for index, mark in enumerate(header.presence))
        return replace(header, codec=Codec.NONE, presence=kept), change.view(np.uint8)

    def updated(self, values: Array, change: Array, marks: Sequence[int], window: Close) -> Array:
        """Return the values after a window, given its mean change and the union of its pieces' marks."""
        with np.errstate(all="ignore"):
            result: Array = change * window.step_frac
            for index, at in enumerate(self._ranges):
                if index in self._assigned:
                    result[at] = self._assign(index, values[at], change[at], mark=marks[index], window=window)
                    continue
                if marks[index] & Mark.MOVED:
                    self._accelerate_(result[at], index, step_frac=window.step_frac)
                elif not marks[index]:
                    result[at] = 0
                result[at] += values[at]
        return result

    def before_load(self, old: Array, new: Array) -> None:
        """Forget the momentum of the pieces that get other values from a worker."""
        self.assigned_at.clear()
        for at in self._ranges:
            if self._momentum is not None and not np.allclose(new[at], old[at], rtol=_ROUNDING_FRAC, atol=1e-7):
                self._momentum[at] = 0

    def state(self) -> dict[str, Array]:
        """Return the momentum by ``<piece>/<name>``, without a copy."""
        if self._momentum is None:
            return {}
        return {f"{index}/{_NAME}": self._momentum[at] for index, at in enumerate(self._ranges)}

    def take_state(self, state: Mapping[str, Array]) -> dict[str, Array]:
        """Load the entries that `state` has made, if there are any, and return the others."""
        others = dict(state)
        for index, at in enumerate(self._ranges):
            saved = others.pop(f"{index}/{_NAME}", None)
            if saved is not None and self._config.outer_momentum:
                if self._momentum is None:
                    self._momentum = np.zeros(self._shard.numel, self._shard.dtype)
                self._momentum[at] = saved
        return others

    def _accelerate_(self, update: Array, index: int, *, step_frac: float) -> None:
        piece = self._shard.pieces[index]
        if self._config.floor and (row_elems := self._tensors[piece.tensor].row_elems):
            raise_singular_values_(update, start=piece.start, row_elems=row_elems, factor=self._config.floor)
        if decay := self._config.outer_momentum:
            if self._momentum is None:
                self._momentum = np.zeros(self._shard.numel, update.dtype)
            momentum = self._momentum[self._ranges[index]]
            momentum *= decay**step_frac
            momentum += update
            update += (decay * step_frac) * momentum
        update *= self._config.outer_lr

    def _assign(self, index: int, values: Array, change: Array, *, mark: int, window: Close) -> Array:
        mean, pushes = self._assigned.pop(index)
        self.assigned_at[index] = min((each.generation, each.clock) for each in pushes)
        if self._momentum is not None:
            self._momentum[self._ranges[index]] = 0
        others_frac = 1 - sum(each.weight for each in pushes) / window.total_weight
        if mark & Mark.TRAINED and not mark & Mark.REPLACES and others_frac > 0:
            _blend_(mean, values + change / others_frac, others_frac)
        elif mark & Mark.MOVED and not self._has_warned:
            self._has_warned = True
            logger.info(
                "the script has written to a parameter of shard %d in some groups only; all groups take those values",
                self._shard.key,
            )
        return mean


def _blend_(mean: Array, values: Array, frac: float) -> None:
    """Move a mean towards some values. Equal elements keep their bits, even infinite ones."""
    with np.errstate(all="ignore"):
        np.add(mean, frac * (values - mean), out=mean, where=values != mean)


# --- the floor ---------------------------------------------------------------------------------------
# Raises the small singular values of a matrix's change, tile by tile, with matrix products only.
#
# A few directions dominate the change of a weight matrix, and the mean over groups shrinks the others further. For a
# tile X = U S V' the rule keeps the singular vectors, and raises each singular value to at least t = factor * mean(S):
#
#     Z = (X X')^(-1/2) = U S^-1 U'
#     D = t I - Z X X' = U (t - S) U'      what each singular value lacks
#     X += (D + sign(D) D) / 2 Z X         its positive part
#
# Both Z and sign(D) come from a Newton-Schulz iteration, which is several times faster than an SVD, and works on
# matrices of a quarter of a tile's size. It resolves singular values down to `_LEAST_FRAC` of the tile's norm. Smaller
# ones, such as rounding noise, are raised less and count less in the mean.
#
# Tiles make the cost linear in the parameters, and let a shard work on its own rows of a matrix. The result therefore
# depends on where shards begin. A row that two shards share keeps the plain mean.


_TILE_ROWS = 64
_TILE_COLUMNS = 256
_BAND_ELEMS = 2**17
"""About this many elements are processed at once, so that the temporary arrays fit a core's cache."""
_LEAST_FRAC = 0.01
_LARGEST = 0.99
"""Rounding must not leave a value above 1, where the first cubic changes its sign."""
_LEAST_NORM = 1e-15
"""Below this, squares underflow in float32."""


def raise_singular_values_(change: Array, *, start: int, row_elems: int, factor: float) -> None:
    """Apply the rule to the whole rows of a piece. Zeros stay, and so do vectors and tiles that are not finite.

    Args:
        change: of the piece, contiguous and one-dimensional.
        start: index of its first element in the tensor.
        row_elems: length of the tensor's rows, at least 1.
        factor: the floor, as a multiple of a tile's mean singular value.
    """
    rows = change[-start % row_elems :]
    matrix = rows[: rows.size - rows.size % row_elems].reshape(-1, row_elems)
    band_rows = _TILE_ROWS * max(1, _BAND_ELEMS // _TILE_ROWS // row_elems)
    for band in np.split(matrix, [*range(band_rows, len(matrix), band_rows), len(matrix) // _TILE_ROWS * _TILE_ROWS]):
        for block in np.split(band, [row_elems // _TILE_COLUMNS * _TILE_COLUMNS], axis=1):
            height, width = min(_TILE_ROWS, len(block)), min(_TILE_COLUMNS, block.shape[1])
            if min(height, width) > 1:
                tiles = block.reshape(len(block) // height, height, -1, width).swapaxes(1, 2)
                _raise_(tiles if height <= width else tiles.swapaxes(2, 3), factor)


def _raise_(tiles: Array, factor: float) -> None:
    """The last two dims are a tile, which is at least as wide as high."""
    norms = np.sqrt(np.einsum("abij,abij->ab", tiles, tiles))
    chosen = np.isfinite(norms) & (norms > _LEAST_NORM)
    scales = norms[chosen, None, None] / _LARGEST
    unit = tiles[chosen] / scales
    identity = np.eye(unit.shape[1], dtype=unit.dtype)
    gram = unit @ unit.swapaxes(1, 2)
    root, projection = identity, gram  # Z, and Z gram Z
    for linear, cubic in _cubics():
        step = linear * identity - cubic * projection
        root = step @ root
        projection = step @ projection @ step
    singular = root @ gram
    floors = factor * _trace(singular) / _trace(projection)  # the divisor is the rank
    lacks = floors * identity - singular
    sign = lacks * (_LARGEST / np.maximum(floors, 1))
    for linear, cubic in _cubics():
        sign = sign @ (linear * identity - cubic * (sign @ sign))
    lacks += sign @ lacks
    tiles[chosen] += (lacks * (scales / 2)) @ root @ unit * (unit != 0)


def _trace(matrices: Array) -> Array:
    return np.asarray(np.einsum("aii->a", matrices))[:, None, None]


def _cubics() -> Iterator[tuple[float, float]]:
    """Yield the a and b of maps a x - b x^3 that, in turn, move all values between `_LEAST_FRAC` and 1 to 1."""
    low = _LEAST_FRAC
    while low < 0.99:
        # The cubic maps [low, 1] into [new low, 1], and this gain makes the new low as high as it can be.
        gain = (3 / (1 + low + low**2)) ** 0.5
        yield 1.5 * gain, 0.5 * gain**3
        low *= 1.5 * gain - 0.5 * gain**3 * low**2
