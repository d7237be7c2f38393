"""Rows move between mock devices, whose streams are late, and the parameters are torchrun's."""

from __future__ import annotations

import datetime

import pytest
import standin
import torch
import torch.distributed as dist
from ddp_oracle import like_torchrun
from ddp_ranks import NUM_CLASSES, NUM_FEATURES, flat, make_dataset, make_model, with_hpcps, with_torch
from ranks import seeded
from torch import nn
from torch.nn.functional import cross_entropy

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("mock_device")]


def own_device(rank) -> torch.device:
    """Give a rank a device, and its process group a backend for it."""
    device = torch.device("standin", rank.index)
    torch.accelerator.set_device_index(device.index)
    store = dist.PrefixStore("standin", rank.group.get_group_store())
    backend = standin._make_backend(store, rank.index, rank.size, datetime.timedelta(seconds=30))
    rank.group._register_backend(device, dist.ProcessGroup.BackendType.CUSTOM, backend)
    return device


def training(make=make_model, *, dtype=None, more=lambda x: (), has_side_stream=False):
    def script(rank):
        device = own_device(rank)
        model = rank.wrap(make().float().to(device))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scaler = torch.amp.GradScaler(device.type, init_scale=1024.0, enabled=dtype is torch.float16)
        torch.accelerator.synchronize(device)
        with torch.Stream(device) if has_side_stream else torch.accelerator.current_stream(device):
            for x, y in rank.loader(make_dataset(160)):
                x, y, *others = (each.pin_memory().to(device, non_blocking=True) for each in (x.float(), y, *more(x)))
                optimizer.zero_grad()
                with torch.autocast(device.type, dtype, enabled=dtype is not None):
                    outputs = model(x, *others)
                assert outputs.device == device and outputs.dtype == (dtype or torch.float32)
                rank.backward(scaler.scale(cross_entropy((outputs - outputs.mean(0)).float(), y)))
                scaler.step(optimizer)
                scaler.update()
            return flat(model).cpu()

    return script


@pytest.mark.parametrize("has_side_stream", [False, True], ids=["default stream", "side stream"])
@pytest.mark.parametrize(
    ("streams", "reduce"), [("mock_device", "torch"), ("mock_device", "servers"), ("late", "servers")]
)
def test_no_row_is_read_before_its_stream_has_written_it(streams, has_side_stream, reduce, request):
    """A lazy stream would never run its half of torch's all-reduce while its host waits for the other worker."""
    request.getfixturevalue(streams)
    run = like_torchrun(training(has_side_stream=has_side_stream), atol=1e-6, comm={"reduce": reduce})
    assert [rank.sizes[-1] for rank in run.ranks] == [12, 4] and not run.warnings


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=["float16 with a scaler", "bfloat16"])
def test_autocast_differs_only_by_its_rounding(dtype):
    script = training(dtype=dtype)
    run = with_hpcps(script, comm={"reduce": "torch"})
    expected = with_torch(script)[0]
    assert [rank.sizes[-1] for rank in run.ranks] == [12, 4] and not run.warnings
    assert (run.results[0] - expected).norm() < torch.finfo(dtype).eps * (expected - flat(make_model())).norm()


class Indexing(nn.Module):
    """Records an index out of range, which on a GPU would end the process."""

    def __init__(self, combine, faults):
        super().__init__()
        with seeded(0):
            self.first, self.last = nn.Linear(NUM_FEATURES, 12), nn.Linear(12, NUM_CLASSES)
        self.combine = combine
        self.report = faults.append

    def forward(self, x, index):
        if index.max() >= len(x):
            self.report(len(x))
        return self.last(self.combine(self.first(x), index))


INDICES = {
    "a partner for each row": (lambda x: torch.arange(len(x)).flip(0), lambda x, index: x + x[index]),
    "each row's own place": (lambda x: torch.arange(len(x)), lambda x, index: x[index]),
    "the edges of a graph": (
        lambda x: torch.tensor([[0, 1, 7], [6, 7, 2]]),
        lambda x, edges: x.index_add(0, edges[0], x[edges[1]]),
    ),
    "the edges of a ring": (
        lambda x: torch.stack([torch.arange(len(x)), torch.arange(len(x)).roll(1)]),
        lambda x, edges: x.index_add(0, edges[0], x[edges[1]]),
    ),
}


@pytest.mark.parametrize("name", INDICES)
def test_an_index_into_the_rows_is_refused_before_it_is_out_of_range(name):
    index_of, combine = INDICES[name]
    faults = []
    script = training(lambda: Indexing(combine, faults), more=lambda x: [index_of(x)])
    run = like_torchrun(script, atol=1e-6, comm={"reduce": "torch"})
    assert not faults
    assert "rows of first (Linear), last (Linear) for slower ones; Indexing combines the rows" in run.notes
