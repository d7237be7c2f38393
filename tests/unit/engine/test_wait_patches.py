"""Which calls of torch are reported as waits for other ranks."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch.distributed import all_reduce

from hpcps.engine.intercept.wait_patches import unwatch_waits, watch_waits


class Watcher:
    num_begun = 0
    num_ended = 0

    def begin_wait(self):
        self.num_begun += 1
        return True

    def end_wait(self):
        self.num_ended += 1


@pytest.fixture
def watcher(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr("sys.excepthook", lambda *_: None)  # torch replaces it
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    made = Watcher()
    watch_waits(made)
    yield made
    unwatch_waits(made)
    dist.destroy_process_group()


CALLS = {
    "imported earlier": lambda: all_reduce(torch.ones(1)),
    "handle": lambda: dist.broadcast(torch.ones(1), 0, async_op=True).wait(),
    "future": lambda: all_reduce(torch.ones(1), async_op=True).get_future().wait(),
    "objects": lambda: dist.all_gather_object([None], "text"),
    "barrier": dist.barrier,
}


@pytest.mark.parametrize("name", CALLS)
def test_a_collective_and_its_wait_are_reported(watcher, name):
    CALLS[name]()
    assert watcher.num_begun == watcher.num_ended >= 2


def test_the_bucket_rebuild_and_the_buffer_broadcast_are_reported(watcher):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.BatchNorm1d(2))
    before = watcher.num_ended
    model(torch.ones(2, 2))
    assert watcher.num_ended == before + 2


def test_a_background_thread_is_not_reported(watcher):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(dist.barrier).result()
    assert not watcher.num_begun


def test_a_python_process_group_gets_the_inherited_method_and_its_error(watcher):
    class Group(dist.ProcessGroup):
        pass

    with pytest.raises(RuntimeError, match="backend"):
        Group(0, 1).allreduce([torch.ones(1)])
    assert watcher.num_begun == watcher.num_ended == 1
