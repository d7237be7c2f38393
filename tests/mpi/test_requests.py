"""Batches of MPI requests."""

from __future__ import annotations

import gc
import weakref
from functools import partial

import numpy as np
import pytest

pytestmark = pytest.mark.mpi


def test_a_sent_buffer_is_freed_without_a_garbage_collection():
    from mpi4py import MPI

    from hpcps.transport.requests import Requests

    requests = Requests()
    body = np.zeros(6, np.uint8)
    is_alive = weakref.ref(body)
    sizes = []
    gc.disable()
    try:
        sends = (partial(MPI.COMM_SELF.Isend, piece, MPI.PROC_NULL) for piece in np.split(body, 3))
        requests.add_batch(sends, lambda kept=body: sizes.append(kept.size), max_inflight=2)
        del body
        while not sizes:
            requests.poll()
        assert sizes == [6]
        assert is_alive() is None
    finally:
        gc.enable()
