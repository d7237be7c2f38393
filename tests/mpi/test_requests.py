"""Batches of MPI requests."""

from __future__ import annotations

import gc
import weakref
from functools import partial
from types import SimpleNamespace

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
        while requests.pending:
            requests.poll()
        assert sizes == [6]
        assert is_alive() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("kind", ["allreduce", "bucket", "bucket to a root", "broadcast"])
def test_an_abandoned_collective_keeps_its_buffer_but_not_its_callback(kind):
    """After a rank is lost, MPI goes on with the survivors' collectives, and writes their results."""
    from mpi4py import MPI

    from hpcps.transport.collectives import Collectives, WorkerComms
    from hpcps.transport.requests import Requests

    requests = Requests(fault_tolerant=True)
    comms = WorkerComms(SimpleNamespace(rank=0, control=MPI.COMM_SELF), [0])
    collectives = Collectives(requests)
    collectives.join(comms.group, [0])
    buffer = np.ones(1000, np.float32)
    model = np.ones(1)
    done = partial(lambda model, *_: None, model)
    if kind == "allreduce":
        requests.add(comms.allreduce(buffer, everyone=True), done)
    elif kind == "broadcast":
        requests.add(comms.broadcast(buffer.view(np.uint8), root=0), done)
    else:
        collectives.reduce(buffer, done, root=None if kind == "bucket" else 0)
    kept_buffer = weakref.ref(buffer)
    kept_model = weakref.ref(model)
    owner = requests.buffer_owner()
    collectives.leave()
    del requests, collectives, buffer, model, done
    gc.collect()
    assert kept_buffer() is not None
    assert kept_model() is None
    MPI.Request.Waitall(owner)
    comms.free()
    del owner
    assert kept_buffer() is None
