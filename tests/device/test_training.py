"""Training on a device gives the same results as on the CPU, whatever the script does to its tensors.

Bit by bit on the mock device; a GPU adds in another order.
"""

from __future__ import annotations

import contextlib
import copy
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CheckpointConfig, CommConfig, CompressionConfig, MergeConfig, RunConfig
from hpcps.core.layout import Piece, Shard
from hpcps.engine.device.devices import accelerator
from hpcps.engine.reduce.chunk_transfers import ChunkTransfers
from hpcps.engine.update.on_servers import ShardValues
from hpcps.runtime.job import Job
from hpcps.worker.step_metrics import StepMetrics

KIND = "cuda" if torch.cuda.is_available() else "standin"
ROUNDING = 1e-3 if KIND == "cuda" else 0.0
mock_device = pytest.mark.usefixtures("mock_device")

torch.manual_seed(4)
MODEL = nn.Sequential(nn.Linear(16, 30), nn.Tanh(), nn.Linear(30, 6), nn.Tanh(), nn.Linear(6, 1))
POINTS = torch.randn(70, 16)
BUSY_S = 100.0  # simulated
Change = Callable[[ht.DistributedOptimizer, nn.Module], object]


def clamp(optimizer: ht.DistributedOptimizer, model: nn.Module) -> None:
    for param in model.parameters():
        param.data.clamp_(-0.1, 0.1)


def scale_data(optimizer: ht.DistributedOptimizer, model: nn.Module) -> None:
    for param in model.parameters():
        param.grad.data.mul_(0.5)


def replace_gradient(optimizer: ht.DistributedOptimizer, model: nn.Module) -> None:
    for param in model.parameters():
        param.grad = param.grad.sign()


CHANGES: dict[str, Change] = {
    "nothing": lambda optimizer, model: None,
    "clips": lambda optimizer, model: torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1),
    "clips by the optimizer": lambda optimizer, model: optimizer.clip_grad_norm_(0.1),
    "clamps weights": clamp,
    "scales p.grad.data": scale_data,
    "replaces p.grad": replace_gradient,
    "turns p.grad round": lambda optimizer, model: model[0].bias.grad.copy_(model[0].bias.grad.flip(0)),
    "turns weights round": lambda optimizer, model: model[2].bias.data.copy_(model[2].bias.data.flip(0)),
}


def train(
    job: Job,
    device: str,
    change: Change,
    *,
    dtype: torch.dtype = torch.float32,
    kind: Any = torch.optim.Adam,
    **options: Any,
) -> list[Any]:
    place = (
        torch.device(device, job.worker_index % accelerator().device_count())
        if device != "cpu"
        else torch.device("cpu")
    )
    model = copy.deepcopy(MODEL).to(place, dtype)
    model[2].weight.data = model[2].weight.data.t().contiguous().t()  # memory in an order of its own
    adam = kind(model.parameters(), lr=0.01)
    optimizer = ht.DistributedOptimizer(adam, model, job, **options)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS, POINTS.sum(1)), 12, job)
    for _ in job.epochs(2):
        for x, y in loader:
            optimizer.zero_grad()
            job.backward((model(x.to(place, dtype)).squeeze(1) - y.to(place, dtype)).square().mean())
            change(optimizer, model)
            optimizer.step()
    return [param.detach().cpu() for param in model.parameters()]


def both(config: RunConfig, change: Change, *, num_workers: int = 2, **options: Any) -> tuple[Any, Any]:
    """The parameters after training on the CPU, and on the device."""

    def on(device: str) -> Any:
        return run_ranks(
            lambda job: train(job, device, change, **options), num_workers=num_workers, config=config
        ).results

    return on("cpu"), on(KIND)


SMALL = RunConfig(comm=CommConfig(shard_bytes=1024))


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.usefixtures("both_places")
def test_script_variants_give_the_cpu_result(name: str, num_workers: int) -> None:
    expected, got = both(SMALL, CHANGES[name], num_workers=num_workers)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "options"),
    [
        (SMALL, {"gradients": "owned"}),
        (SMALL, {"gradients": "owned", "max_grad_norm": 0.1}),
        (SMALL, {"dtype": torch.float64}),
        (SMALL, {"dtype": torch.bfloat16}),
        (RunConfig(comm=SMALL.comm, overlap=1), {}),
        (RunConfig(comm=SMALL.comm, precision=("fp16",)), {"dtype": torch.float16}),
        (RunConfig(comm=SMALL.comm, compression=CompressionConfig(rules=("*=int8",))), {}),
        (RunConfig(comm=SMALL.comm, compression=CompressionConfig(rules=("*=int8",), where="device")), {}),
    ],
    ids=["owned", "owned, clipped", "float64", "bfloat16", "overlap", "a loss scaled too much", "int8", "int8 there"],
)
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.usefixtures("both_places")
def test_all_settings_give_the_cpu_result(config: RunConfig, options: dict[str, Any], num_workers: int) -> None:
    expected, got = both(config, CHANGES["nothing"], num_workers=num_workers, **options)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"dtype": torch.bfloat16}, {"gradients": "owned"}, {"loss": "sum"}],
    ids=["plain", "bfloat16", "owned", "sum"],
)
@pytest.mark.usefixtures("both_places")
def test_one_process_trains_on_the_device(options: dict[str, Any]) -> None:
    change = CHANGES["nothing" if "gradients" in options else "clamps weights"]
    with ht.init() as job:
        assert job.device == f"{KIND}:0"
        got = train(job, KIND, change, **options)
    with ht.init() as job:
        expected = train(job, "cpu", change, **options)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 2])
def test_the_script_has_a_default_device(num_workers: int, both_places: str) -> None:
    """It is the script's alone: what hpcps keeps on the host stays there, and a server in the same process too."""

    def worker(job: Job) -> list[Any]:
        with torch.device(KIND, job.worker_index % accelerator().device_count()):
            found = train(job, KIND, CHANGES["clips by the optimizer"], kind=torch.optim.NAdam)
            assert isinstance(job.mean(torch.ones(()).item()), float)
            return found

    def plain(job: Job) -> list[Any]:
        return train(job, "cpu", CHANGES["clips by the optimizer"], kind=torch.optim.NAdam)

    def run(script: Callable[[Job], list[Any]]) -> list[Any]:
        if num_workers:
            return run_ranks(script, num_workers=num_workers, config=SMALL).results
        with ht.init() as job:
            return script(job)

    rounding = ROUNDING if num_workers and both_places == "servers" else 1e-5  # torch has another loop for devices
    torch.testing.assert_close(run(worker), run(plain), rtol=rounding, atol=rounding)


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [0, 1])
def test_a_resumed_job_restores_the_device_rng(tmp_path: Path, num_workers: int) -> None:
    generator = None if KIND == "cuda" else accelerator().generator

    def worker(job: Job) -> list[float]:
        model = copy.deepcopy(MODEL).to(KIND)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS), 12, job)
        drawn = []
        for _ in job.epochs(2):
            for (x,) in loader:
                drawn.append(float(torch.rand((), generator=generator, device=KIND if generator is None else "cpu")))
                optimizer.zero_grad()
                model(x.to(KIND)).square().mean().backward()
                optimizer.step()
        return drawn

    def run() -> list[float]:
        settings = {"dir": str(tmp_path), "every": "3", "keep": 100}
        if not num_workers:
            return ht.run(worker, checkpoint=settings) or []
        config = RunConfig(checkpoint=CheckpointConfig(**settings))
        return run_ranks(worker, num_workers=1, config=config).results[0]

    whole = run()
    for path in sorted(tmp_path.iterdir())[1:]:
        shutil.rmtree(path)
    later = run()
    assert len(whole) == 12
    assert 0 < len(later) < 12
    assert later == whole[-len(later) :]


@pytest.mark.slow
@pytest.mark.usefixtures("late")
@pytest.mark.parametrize("missing", ["for the gradient to be whole", "for the copy"])
@pytest.mark.usefixtures("on_servers")
def test_a_missing_wait_is_detected(monkeypatch: pytest.MonkeyPatch, missing: str) -> None:
    """The tests above can fail."""

    if "copy" in missing:
        monkeypatch.setattr("hpcps.engine.reduce.chunk_transfers.record_event", lambda *_: None)
    else:
        monkeypatch.setattr(ChunkTransfers, "_after_compute", lambda self, stream: self._module.stream(stream))
    expected, got = both(SMALL, CHANGES["nothing"])
    assert not all(map(torch.equal, got[0], expected[0]))


@pytest.mark.slow
@pytest.mark.usefixtures("simulated")
@pytest.mark.parametrize(("mode", "sums"), [("sync", "mock_device"), ("sync", "nccl"), ("async", "mock_device")])
@pytest.mark.parametrize("habit", ["", "reads the gradient", "accumulates"])
@pytest.mark.usefixtures("both_places")
def test_device_time_counts_as_compute_time(mode: str, sums: str, habit: str, request: pytest.FixtureRequest) -> None:
    """The host is done with a backward when the device has hardly begun, and batch sizes follow the step times."""
    request.getfixturevalue(sums)

    def worker(job: Job) -> None:
        place = torch.device("standin", job.worker_index)
        torch.standin.set_device(place.index)
        model = copy.deepcopy(MODEL).to(place)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS), 12, job)
        model[0].weight.register_hook(lambda _: torch.ops.standin.work(BUSY_S * job.rank))
        for _ in job.epochs(1):
            for number, (x,) in enumerate(loader):
                first = habit == "accumulates" and number % 2 == 0
                with optimizer.no_sync() if first else contextlib.nullcontext():
                    model(x.to(place)).square().mean().backward()
                if habit == "reads the gradient":
                    model[0].weight.grad.sum().item()
                if not first:
                    optimizer.step()
                    optimizer.zero_grad()

    events = run_ranks(worker, num_workers=2, config=RunConfig(sync_mode=mode)).worker_events
    for rank, each in enumerate(events, start=1):
        seconds = [fields["compute_s"] for name, fields in each if name == "step"]
        num_batches = 1 + (habit == "accumulates")
        assert seconds
        assert seconds == pytest.approx([rank * num_batches * BUSY_S] * len(seconds), rel=1e-3)


@pytest.mark.usefixtures("simulated")
def test_the_wait_of_sync_batch_norm_is_not_compute_time(monkeypatch: pytest.MonkeyPatch) -> None:
    def worker(job: Job) -> None:
        wait = job.loop.client.control.wait

        def wait_long(what: str, *arguments: Any, **options: Any) -> Any:
            torch.ops.standin.host_time(10 * BUSY_S * ("SyncBatchNorm" in what))
            return wait(what, *arguments, **options)

        monkeypatch.setattr(job.loop.client.control, "wait", wait_long)
        place = torch.device("standin", job.worker_index)
        torch.standin.set_device(place.index)
        model = torch.nn.SyncBatchNorm(POINTS.shape[1]).to(place)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        for (x,) in ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS), 12, job):
            torch.ops.standin.work(BUSY_S)
            model(x.to(place)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()

    steps = run_ranks(worker, num_workers=2).of_event("step")
    assert min(each["step_s"] for each in steps) > 10 * BUSY_S
    assert [each["compute_s"] for each in steps] == pytest.approx([BUSY_S] * len(steps), rel=1e-2)


@pytest.mark.slow
@pytest.mark.usefixtures("both_places")
def test_a_device_that_lags_more_than_the_host_waited_gives_no_negative_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    catch_up = StepMetrics.sync_device
    monkeypatch.setattr(StepMetrics, "sync_device", lambda self: catch_up(self) + 1000.0)
    outcome = run_ranks(lambda job: train(job, KIND, CHANGES["nothing"]), num_workers=2)
    assert min(each["wait_s"] for each in outcome.of_event("step")) >= 0


def counts() -> list[int]:
    """Bytes that went to devices, bytes that came from them, and waits for them."""
    return [getattr(torch.ops.standin, name)() for name in ("bytes_in", "bytes_out", "num_waits")]


def crossed(
    config: RunConfig, *, width: int, num_workers: int = 1, num_layers: int = 6, **options: Any
) -> tuple[int, list[int]]:
    """Elements of a small model, and what all workers move in a step: bytes to devices, bytes from them, and waits.

    It is the fifth step. Steps 1, 2, 4, 8 and every 16th wait once more, to compare the replicas.
    """
    num_elems = 0
    together = threading.Barrier(num_workers)
    found: list[list[int]] = []

    def worker(job: Job) -> None:
        nonlocal num_elems
        place = torch.device("standin", job.worker_index)
        model = nn.Sequential(*(nn.Linear(width, width) for _ in range(num_layers))).to(place)
        num_elems = sum(param.numel() for param in model.parameters())
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        x = torch.randn(8, width, device=place)
        for _ in range(5):
            loss = model(x).square().mean()
            together.wait()
            before = counts()
            together.wait()
            loss.backward()
            optimizer.step()
            together.wait()
            found.append([now - then for now, then in zip(counts(), before, strict=True)])
            optimizer.zero_grad()

    run_ranks(worker, num_workers=num_workers, config=config, **options)
    return num_elems, found[-1]


@pytest.mark.slow
@mock_device
@pytest.mark.parametrize(("num_workers", "num_layers", "overlap"), [(1, 6, 0), (1, 60, 1), (2, 6, 1), (2, 60, 0)])
@pytest.mark.usefixtures("on_servers")
def test_host_device_transfers_per_step(num_workers: int, num_layers: int, overlap: int) -> None:
    """A sum takes the gradients out and the means in. A step takes its own shards out and the values in.

    For any number of tensors and shards, a step waits once for the checksums of the weights and once for its shards.
    A sum waits for the device's clock, unless the device has caught up by then.
    """
    config = RunConfig(comm=CommConfig(shard_bytes=10_000), overlap=overlap)
    num_elems, found = crossed(config, width=40, num_layers=num_layers, num_workers=num_workers)
    bytes_in, bytes_out, num_waits = (each / num_workers for each in found)
    assert bytes_in == pytest.approx(num_workers * 4 * num_elems, rel=0.01)
    assert bytes_out == pytest.approx(4 * num_elems * ((num_workers > 1) + 1 / num_workers), rel=0.01)
    assert num_waits <= 2 + (num_workers > 1)


@pytest.mark.usefixtures("late")
def test_the_host_may_overwrite_values_that_have_been_sent() -> None:
    param = torch.zeros(5000, device=torch.device(KIND, 1))
    piece = Piece(tensor=0, start=0, stop=5000, offset=0)
    values = ShardValues([param], [Shard(key=0, server=0, dtype="float32", begin=0, numel=5000, pieces=(piece,))])
    for number in range(3):
        values.destinations[0][:] = torch.full([5000], float(number)).numpy()
        values.wait_uploads()
        values._kept[0].fill_(-1)
        assert param.unique().tolist() == [number]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"amsgrad": True}, {"foreach": False}], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.usefixtures("both_places")
def test_one_process_is_plain_pytorch(options: dict[str, Any], dtype: torch.dtype) -> None:
    """To the bit, and what it saves too."""
    points = POINTS[:12].to(KIND, dtype)

    def steps(model: nn.Module, optimizer: Any, num_steps: int) -> list[torch.Tensor]:
        for _ in range(num_steps):
            optimizer.zero_grad()
            model(points).square().mean().backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        return [param.detach().cpu() for param in model.parameters()]

    def made() -> tuple[nn.Module, torch.optim.Optimizer]:
        model = copy.deepcopy(MODEL).to(KIND, dtype)
        return model, torch.optim.Adam(model.parameters(), lr=0.01, **options)

    model, adam = made()
    expected = steps(model, adam, 8)
    state = adam.state_dict()["state"]
    saved: Any = None
    for num_steps in (5, 3):
        with ht.init() as job:
            model, adam = made()
            optimizer = ht.DistributedOptimizer(adam, model, job)
            if saved is not None:
                model.load_state_dict(saved[0])
                optimizer.load_state_dict(saved[1])
            got = steps(model, optimizer, num_steps)
            saved = {name: value.cpu() for name, value in model.state_dict().items()}, optimizer.state_dict()
    assert all(map(torch.equal, got, expected))
    for number, kept in state.items():
        assert all(torch.equal(saved[1]["state"][number][name], value.cpu()) for name, value in kept.items())


@mock_device
def test_one_process_makes_no_host_device_transfers() -> None:
    def worker(job: Job) -> None:
        model = copy.deepcopy(MODEL).to("standin")
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9), model, job)
        for _ in range(3):
            loss = model(POINTS.to("standin")).square().mean()
            before = counts()
            loss.backward()
            optimizer.step()
            assert counts() == before

    ht.run(worker)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nothing", "clamps weights", "scales p.grad.data"])
@pytest.mark.parametrize("group_size", [1, 2])
def test_local_steps(name: str, group_size: int) -> None:
    merge = MergeConfig(max_delay_frac=0)
    config = RunConfig(sync_mode="hybrid", sync_group_size=group_size, local_steps="3", merge=merge, comm=SMALL.comm)
    expected, got = both(config, CHANGES[name], num_workers=2 * group_size)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nothing", "clips", "scales p.grad.data", "replaces p.grad"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.usefixtures("both_places")
def test_changes_of_an_unreduced_gradient_give_the_cpu_result(name: str, dtype: torch.dtype) -> None:
    def accumulate(optimizer: ht.DistributedOptimizer, model: nn.Module) -> None:
        for _ in range(2):
            with optimizer.no_sync():
                model(POINTS[:6].to(model[0].weight)).mean().backward()
            CHANGES[name](optimizer, model)
        optimizer.average_gradients()

    expected, got = both(SMALL, accumulate, dtype=dtype)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
def test_another_tensor_can_take_the_memory_of_an_unreduced_gradient() -> None:
    def halve(optimizer: ht.DistributedOptimizer, model: nn.Module) -> None:
        with optimizer.no_sync():
            model(POINTS[:6].to(model[0].weight)).mean().backward()
        for param in model.parameters():
            other = param.new_empty(0)
            other.data = param.grad
            other.mul_(0.5)
        optimizer.average_gradients()

    expected, got = both(SMALL, halve)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)


@pytest.mark.slow
@pytest.mark.usefixtures("both_places")
def test_a_kept_gradient_survives_the_next_backward_pass() -> None:
    def mix(optimizer: ht.DistributedOptimizer, model: nn.Module) -> None:
        kept = [param.grad.detach() for param in model.parameters()]
        copies = [gradient.clone() for gradient in kept]
        optimizer.zero_grad()
        model(POINTS[:6].to(model[0].weight)).mean().backward()
        for param, gradient, copied in zip(model.parameters(), kept, copies, strict=True):
            assert torch.equal(gradient.cpu(), copied.cpu())
            param.grad.data = param.grad + gradient

    expected, got = both(SMALL, mix)
    torch.testing.assert_close(got, expected, rtol=ROUNDING, atol=ROUNDING)
