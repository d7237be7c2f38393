"""Raises the small singular values of a matrix's change, tile by tile, with matrix products only.

A few directions dominate the change of a weight matrix, and the mean over groups shrinks the others further. For a tile
X = U S V' the rule keeps the singular vectors, and raises each singular value to at least t = factor * mean(S):

    Z = (X X')^(-1/2) = U S^-1 U'
    D = t I - Z X X' = U (t - S) U'      what each singular value lacks
    X += (D + sign(D) D) / 2 Z X         its positive part

Both Z and sign(D) come from a Newton-Schulz iteration, which is several times faster than an SVD, and works on matrices
of a quarter of a tile's size. It resolves singular values down to `_LEAST_FRAC` of the tile's norm. Smaller ones, such
as rounding noise, are raised less and count less in the mean.

Tiles make the cost linear in the parameters, and let a shard work on its own rows of a matrix.
The result therefore depends on where shards begin. A row that two shards share keeps the plain mean.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from hpcps.comm.channel import Array

__all__ = ["raise_singular_values_"]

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
