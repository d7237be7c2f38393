"""Detects GPU-aware MPI, which sends payloads from device memory without host staging.

A library reports how it was built, not what works, and a wrong report ends in a crash. A subprocess therefore tests it.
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

_TIMEOUT_S = 60.0
"""Time to import torch and initialize a device while the host's other workers do the same."""
_RANK_VARIABLES = re.compile(r"PMI|PRTE_|HYD|SLURM_|MPI_LOCAL|OMPI_(?!MCA_)|OMPI_MCA_(ess|orte)")
"""Environment variables that make a process join this job as a rank. The user's own MPI settings do not match."""


def is_built_for_devices() -> bool:
    """Return whether the library reports CUDA support; Open MPI and MPICH export the same query."""
    query = getattr(ctypes.CDLL(MPI.__file__), "MPIX_Query_cuda_support", None)
    return query is not None and bool(query())


def reads_devices(enter: Callable[[Bytes], Any]) -> bool:
    """Return whether MPI can send device memory, tested in a subprocess.

    Args:
        enter: picklable; copies bytes to the device and makes it the calling thread's current device.
    """
    try:
        subprocess.run(
            [sys.executable, "-c", f"import {__name__} as trial; trial.send_to_self()"],
            input=pickle.dumps(enter),
            env={name: value for name, value in os.environ.items() if not _RANK_VARIABLES.match(name)},
            capture_output=True,
            timeout=_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        last_line = (getattr(error, "stderr", None) or b"").decode(errors="replace").strip().rpartition("\n")[2]
        logger.info("payloads are staged through host memory, MPI cannot read device memory: %s %s", error, last_line)
        return False
    logger.info("payloads for other hosts are sent directly from device memory")
    return True


def send_to_self() -> None:
    """Run the test; this is the entry point of the subprocess."""
    enter = pickle.load(sys.stdin.buffer)
    given = np.arange(MiB).astype(np.uint8)
    sent = enter(given)
    got = enter(np.zeros_like(given))
    MPI.COMM_SELF.Sendrecv([sent, MPI.BYTE], dest=0, recvbuf=[got, MPI.BYTE], source=0)
    if not np.array_equal(got, given):
        raise ValueError("the received bytes differ from the sent bytes")
