"""Whether MPI reads a device's memory, so that payloads need not cross to the host before they leave.

A library says what it was built for, not what works, and one that is wrong crashes: so another process tries it.
"""

from __future__ import annotations

import ctypes
import logging
import os
import pickle
import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcps.core.units import MiB
from hpcps.transport.base import Bytes

__all__ = ["is_built_for_devices", "reads_devices", "send_to_self"]

logger = logging.getLogger(__name__)

_LIMIT_S = 60.0
"""Time to load torch and start a device, on a host whose other workers do the same."""
_OF_A_RANK = re.compile(r"PMI|PRTE_|HYD|SLURM_|MPI_LOCAL|OMPI_(?!MCA_)|OMPI_MCA_(ess|orte)")
"""Variables by which a process takes itself for a rank of this job; what the user set for MPI is none of them."""


def is_built_for_devices() -> bool:
    """What the library says of itself; Open MPI and MPICH have the same function for it."""
    query = getattr(ctypes.CDLL(MPI.__file__), "MPIX_Query_cuda_support", None)
    return query is not None and bool(query())


def reads_devices(enter: Callable[[Bytes], Any]) -> bool:
    """True if MPI, in a process of its own, sends what lies on a device.

    Args:
        enter: copies bytes to the device, which is the thread's current one from then on; it can be pickled.
    """
    try:
        subprocess.run(
            [sys.executable, "-c", f"import {__name__} as trial; trial.send_to_self()"],
            input=pickle.dumps(enter),
            env={name: value for name, value in os.environ.items() if not _OF_A_RANK.match(name)},
            capture_output=True,
            timeout=_LIMIT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        last_line = (getattr(error, "stderr", None) or b"").decode(errors="replace").strip().rpartition("\n")[2]
        logger.info("payloads leave by way of the host, MPI cannot read the device: %s %s", error, last_line)
        return False
    logger.info("payloads for other hosts leave from the device's memory")
    return True


def send_to_self() -> None:
    """What the other process does."""
    enter = pickle.load(sys.stdin.buffer)
    given = np.arange(MiB).astype(np.uint8)
    sent, got = enter(given), enter(np.zeros_like(given))
    MPI.COMM_SELF.Sendrecv([sent, MPI.BYTE], dest=0, recvbuf=[got, MPI.BYTE], source=0)
    if not np.array_equal(got, given):
        raise ValueError("other bytes came than were sent")
