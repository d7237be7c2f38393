"""A device with too little memory for its worker's local batch; the job continues."""

from __future__ import annotations

import gc
from functools import partial

import pytest
import torch
from ranks import run_ranks
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import CompressionConfig, EmulateConfig, RunConfig
from hpcps.core.units import MiB
from hpcps.runtime.job import Job
from hpcps.torch.device.devices import memory_meter, oom_counter
from hpcps.torch.update import offloaded_state

SAMPLE_BYTES = 90 * MiB
MOST = 11
"""Samples that fit in the 1 GiB of the mock device."""
BATCH, NUM_BATCHES = 32, 40


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_batch_that_does_not_fit_is_discarded_and_the_next_are_smaller(mode: str) -> None:
    def worker(job: Job) -> tuple[list[int], list[int], float]:
        place = torch.device("standin", job.worker_index)
        job.loop.metrics.watch_memory(memory_meter(str(place)), oom_counter(str(place)))
        model = torch.nn.Linear(1, 1, bias=False).to(place)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        data = TensorDataset(torch.ones(BATCH * NUM_BATCHES, 1))
        fits, fails = [], []
        for (x,) in ht.DistributedLoader(data, BATCH, job):
            has_failed = False
            try:
                torch.empty(0 if job.is_first else len(x) * SAMPLE_BYTES, dtype=torch.uint8, device=place)
            except torch.OutOfMemoryError:
                has_failed = True
                fails.append(len(x))
            if job.any(has_failed):
                continue
            optimizer.zero_grad()
            model(x.to(place)).mean().backward()
            optimizer.step()
            fits.append(len(x))
        job.finish()
        return fits, fails, model.weight.item()

    config = RunConfig(sync_mode=mode, heterogeneous=True, emulate=EmulateConfig(speeds=(1.0, 1.0), sample_s=0.0005))
    (others, none, weight), (fits, fails, same) = run_ranks(worker, num_workers=2, config=config).results
    assert not none
    assert fails and min(fails) > MOST >= max(fits)
    assert len(fits) > NUM_BATCHES / 2
    assert others[-1] + fits[-1] == BATCH
    assert weight == same


def adagrad_job(job: Job | None, *, device: str, beside_bytes: int, how: str) -> tuple[torch.Tensor, str]:
    """Weights and the state's device, of 16 MiB each; a forward holds ``beside_bytes`` more."""
    place = torch.device(device, job.worker_index) if job else torch.device("cpu")
    model = torch.nn.ParameterList([torch.ones(4 * MiB)]).to(place)
    wrapped = torch.optim.Adagrad(model.parameters(), lr=0.1)
    optimizer = ht.DistributedOptimizer(wrapped, model, job) if job else wrapped
    if how == "loaded":
        state = {0: {"step": torch.tensor(1.0), "sum": torch.ones(4 * MiB)}}
        optimizer.load_state_dict({"param_groups": optimizer.state_dict()["param_groups"], "state": state})
    for _ in range(0 if how == "no step" else 3):
        optimizer.zero_grad()
        activations = torch.empty(beside_bytes, dtype=torch.uint8, device=place)
        del activations
        model[0].sum().backward()
        optimizer.step()
    if job:
        job.close()
    return model[0].detach().cpu(), "".join(each["sum"].device.type for each in wrapped.state.values())


@pytest.mark.slow
@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize(
    ("how", "fits"), [("no step", True), ("made", True), ("made", False), ("loaded", True), ("loaded", False)]
)
def test_state_from_before_the_first_batch_goes_to_the_servers_if_both_do_not_fit(
    how: str, fits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The device has 1024 MiB; parameters and the gradient's buffer take 32 of them."""
    monkeypatch.setattr(offloaded_state, "_MIN_DEVICE_FRAC", 0.01)
    gc.collect()
    for index in range(2):
        torch.accelerator.reset_peak_memory_stats(index)
    worker = partial(adagrad_job, device="standin", beside_bytes=(500 if fits else 984) * MiB, how=how)
    outcome = run_ranks(worker, num_workers=2)
    expected, _ = adagrad_job(None, device="cpu", beside_bytes=0, how=how)
    assert [each["on"] for each in outcome.of_event("optimizer")] == ["workers", "servers"][: 2 - fits]
    for weights, place in outcome.results:
        torch.testing.assert_close(weights, expected)
        assert place == "standin" * fits


@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize(("least_frac", "before"), [(0.0, "cpu"), (0.05, "standin")])
def test_state_tensors_stay_the_same_objects_and_small_ones_stay_in_place(
    least_frac: float, before: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def worker(job: Job) -> None:
        models = [torch.nn.ParameterList([torch.ones(9)]).to(f"standin:{job.worker_index}") for _ in range(2)]
        wrapped = [torch.optim.Adagrad(model.parameters()) for model in models]
        held = [each.state[model[0]]["sum"] for each, model in zip(wrapped, models, strict=True)]
        optimizers = [ht.DistributedOptimizer(each, model, job) for each, model in zip(wrapped, models, strict=True)]
        assert [each.device.type for each in held] == [before] * 2
        (models[0][0].sum() + models[1][0].sum()).backward()
        for optimizer in optimizers:
            optimizer.step()
        assert [(each.device.type, float(each.sum())) for each in held] == [("standin", 9.0)] * 2

    monkeypatch.setattr(offloaded_state, "_MIN_DEVICE_FRAC", least_frac)
    run_ranks(worker, num_workers=2)


@pytest.mark.usefixtures("mock_device")
@pytest.mark.parametrize(("codec", "place"), [("none", "workers"), ("int8", "servers")])
def test_residuals_count_beside_the_state(codec: str, place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """There is memory for one and a half more copies of the model, and the momentum takes one."""

    def worker(job: Job) -> None:
        model = torch.nn.ParameterList([torch.ones(1024)]).to(f"standin:{job.worker_index}")
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), model, job)
        model[0].sum().backward()
        optimizer.step()

    monkeypatch.setattr("hpcps.torch.update.site.available_memory", lambda *_, at_peak: 6 * 1024 if at_peak else None)
    config = RunConfig(compression=CompressionConfig(rules=(f"*={codec}",), where="device"))
    assert run_ranks(worker, num_workers=2, config=config).of_event("optimizer")[-1]["on"] == place
