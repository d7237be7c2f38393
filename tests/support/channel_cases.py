"""Parameters and data for the tests of the MPI channel."""

from __future__ import annotations

import numpy as np
import pytest

from hpcps.comm.channel import Bytes

MODES = pytest.mark.parametrize("mode", ["auto", "messages", "rma"])
HOSTS = pytest.mark.parametrize("hosts", [0, 2], ids=["", "two-hosts"])


def random_bytes(size: int, *seed: int) -> Bytes:
    return np.random.default_rng(seed).integers(0, 256, size, np.uint8)
