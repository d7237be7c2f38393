"""Raises the small singular values of a matrix's change, tile by tile, with matrix products only.

A few directions dominate the change of a weight matrix, and the mean over groups shrinks the others further. For a tile
X = U S V' the rule keeps the singular vectors, and raises each singular value to at least t = factor * mean(S):

    Q = U V'                           the polar factor of X
    D = t I - Q' X = V (t - S) V'      what each singular value lacks
    X += Q (D + sign(D) D) / 2         its positive part

Both Q and sign(D) come from a Newton-Schulz iteration, which is several times faster than an SVD. It resolves singular
values down to `_LEAST_FRAC` of the tile's norm. Smaller ones, such as rounding noise, are raised less and count less in
the mean. Tiles make the cost linear in the parameters, and let a shard work on its own rows of a matrix.
The result therefore depends on where shards begin. A row that two shards share keeps the plain mean.
"""

from __future__ import annotations

import numpy as np

from hpcps.comm.channel import Array

__all__ = ["raise_singular_values_"]

_TILE = 64
"""Rows and columns of a tile."""
_BAND_ELEMS = 2**16
"""About this many elements are processed at once, so that the temporary arrays fit a core's cache."""
_LEAST_FRAC = 0.01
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
    band_rows = _TILE * max(1, _BAND_ELEMS // _TILE // row_elems)
    for band in np.split(matrix, [*range(band_rows, len(matrix), band_rows), len(matrix) // _TILE * _TILE]):
        for block in np.split(band, [row_elems // _TILE * _TILE], axis=1):
            height, width = (min(_TILE, size) for size in block.shape)
            if min(height, width) > 1:
                tiles = block.reshape(len(block) // height, height, -1, width).swapaxes(1, 2)
                _raise_(tiles if height >= width else tiles.swapaxes(2, 3), factor)


def _raise_(tiles: Array, factor: float) -> None:
    """The last two dims are a tile, which is at least as high as wide."""
    norms = np.sqrt(np.einsum("abij,abij->ab", tiles, tiles))
    chosen = np.isfinite(norms) & (norms > _LEAST_NORM)
    scales = norms[chosen, None, None]
    unit = tiles[chosen] / scales
    polar = _polar(unit)
    floors = factor * _inner(polar, unit) / _inner(polar, polar)  # the divisor is the rank
    lacks = floors * np.eye(unit.shape[2], dtype=unit.dtype) - polar.swapaxes(1, 2) @ unit
    lacks += _polar(lacks / np.maximum(floors, 1)) @ lacks
    tiles[chosen] += polar @ lacks * (scales / 2) * (unit != 0)


def _inner(first: Array, second: Array) -> Array:
    return np.asarray(np.einsum("aij,aij->a", first, second))[:, None, None]


def _polar(matrices: Array) -> Array:
    """Move the singular values between `_LEAST_FRAC` and 1 to 1. For a symmetric matrix, that gives its sign."""
    low = _LEAST_FRAC
    identity = np.eye(matrices.shape[2], dtype=matrices.dtype)
    matrices = matrices * 0.99  # rounding must not leave a value above 1, where the first cubic changes its sign
    while low < 0.99:
        # The cubic maps [low, 1] into [new low, 1], and this gain makes the new low as high as it can be.
        gain = (3 / (1 + low + low**2)) ** 0.5
        matrices = matrices @ (1.5 * gain * identity - (0.5 * gain**3 * matrices).swapaxes(1, 2) @ matrices)
        low *= 1.5 * gain - 0.5 * gain**3 * low**2
    return matrices
