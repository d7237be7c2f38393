"""Whole jobs with stale gradients: nothing is lost under faults, caps hold, and the user gets a hint."""

from __future__ import annotations

import logging
import random
import threading
from typing import Any

import pytest
import torch
from faults import Faults
from ranks import Outcome, run_ranks

import hpcps.torch as ht
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import (
    CapacityConfig,
    CommConfig,
    DataConfig,
    EmulateConfig,
    RunConfig,
    StalenessConfig,
    WindowConfig,
)
from hpcps.core.layout import Roles
from hpcps.protocol.batch_messages import LoaderOpen
from hpcps.protocol.control import ServerLoad
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.control_wire import decode_control
from hpcps.runtime.job import Job
from hpcps.telemetry.event_log import EventLog


class Straggler:
    """Holds each step of the last worker until the others have made more steps, or have finished the epoch."""

    def __init__(self, *, num_workers: int, lag_steps: int) -> None:
        self._last, self._lag_steps = num_workers - 1, lag_steps
        self._changed = threading.Condition()
        self._num_steps = self._num_epochs = 0
        """Of all the other workers together."""

    def before_step(self, job: Job, epoch: int) -> None:
        with self._changed:
            if job.worker_index == self._last:
                until = self._num_steps + self._lag_steps
                self._changed.wait_for(lambda: self._num_steps >= until or self._num_epochs >= self._last * (epoch + 1))
            else:
                self._num_steps += 1
                self._changed.notify_all()

    def after_epoch(self, job: Job) -> None:
        with self._changed:
            self._num_epochs += job.worker_index != self._last
            self._changed.notify_all()


def run_job(
    config: RunConfig,
    *,
    num_workers: int,
    num_servers: int,
    num_samples: int,
    faults: Faults | None,
    straggler: Straggler | None = None,
) -> Outcome:
    """Four epochs of batches of eight; every worker returns what it used of each, and its parameters."""
    x = torch.randn(num_samples, 3, generator=torch.Generator().manual_seed(num_samples))
    data = torch.utils.data.TensorDataset(torch.arange(num_samples), x)

    def worker(job: Job) -> tuple[list[list[int]], torch.Tensor]:
        model = torch.nn.Linear(3, 200)
        for param in model.parameters():
            torch.nn.init.constant_(param, 0.1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.001), model, job)
        loader = ht.DistributedLoader(data, 8, job)
        used: list[list[int]] = []
        for epoch in job.epochs(4):
            used.append([])
            for ids, inputs in loader:
                used[-1] += ids[: job.loop.batch.assignment.count].tolist()
                optimizer.zero_grad()
                loss = (model(inputs) ** 2).mean()
                loss.backward()
                if straggler is not None:
                    straggler.before_step(job, epoch)
                optimizer.step()
                job.log(loss=loss)
            if straggler is not None:
                straggler.after_epoch(job)
            job.barrier()
        return used, model.weight.detach().clone()

    return run_ranks(
        worker, num_workers=num_workers, num_servers=num_servers, config=config, faults=faults, timeout_s=60.0
    )


def check(outcome: Outcome, *, num_samples: int, config: RunConfig) -> None:
    for epoch in range(4):
        used = sorted(number for ids, _ in outcome.results for number in ids[epoch])
        assert used == list(range(num_samples)), f"epoch {epoch}"
    first = outcome.results[0][1]
    assert bool(torch.isfinite(first).all())
    assert all(torch.equal(weight, first) for _, weight in outcome.results)
    applied = outcome.applied_weight
    refused = sum(stats.refused_weight for stats in outcome.stats)
    assert sum(stats.pushed_weight for stats in outcome.stats) + outcome.stepped_weight == applied + refused
    shards = sum(stats.num_windows > 0 for stats in outcome.stats)
    assert shards == len(outcome.stats) or outcome.stepped_weight == applied
    if not config.staleness.cap:
        assert applied == 4.0 * num_samples * 4, "four shards"


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["async", "hybrid"])
def test_jobs_run_to_their_end(mode: str) -> None:
    """Uneven data: 203 samples in batches of 8, heterogeneous workers, two servers, delays, losses and repeats."""
    config = RunConfig(
        sync_mode=mode,
        sync_group_size=2,
        heterogeneous=True,
        emulate=EmulateConfig(speeds=(4.0, 2.0, 1.0, 1.0), sample_s=0.0005),
        capacity=CapacityConfig(prior=(4.0, 2.0, 1.0, 1.0)),
        comm=CommConfig(shard_bytes=1024),
    )
    faults = Faults(seed=1, delay_s=0.001, drop_frac=0.2, repeat_frac=0.3)
    outcome = run_job(config, num_workers=4, num_servers=2, num_samples=203, faults=faults)
    check(outcome, num_samples=203, config=config)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(begin, begin + 6) for begin in range(0, 18, 6)])
def test_random_jobs_lose_and_repeat_nothing(seeds: range) -> None:
    for seed in seeds:
        rng = random.Random(seed)
        num_workers, num_samples = rng.randint(2, 4), rng.choice([150, 301, 400])
        config = RunConfig(
            sync_mode=rng.choice(["async", "hybrid"]),
            sync_group_size=rng.choice([1, 2]),
            overlap=rng.choice([0, 1]),
            window=WindowConfig(
                quorum_frac=rng.choice([0.3, 0.5, 1.0]), deadline=rng.choice(["mad", "fixed"]), fixed_s=0.002
            ),
            staleness=StalenessConfig(
                decay=rng.choice(["none", "inverse"]),
                cap=rng.choice([0, 0, 2]),
                bound=rng.choice([0, 2, 4]),
                ssp=rng.choice([0, 0, 1, 5]),
            ),
            comm=CommConfig(shard_bytes=1024),
            data=DataConfig(prefetch_steps=rng.choice([1, 2, 4])),
        )
        faults = Faults(seed=seed, delay_s=0.001, drop_frac=rng.choice([0.0, 0.2]), repeat_frac=rng.choice([0.0, 0.3]))
        try:
            outcome = run_job(
                config,
                num_workers=num_workers,
                num_servers=rng.randint(1, 2),
                num_samples=num_samples,
                faults=faults if rng.random() < 0.7 else None,
            )
            check(outcome, num_samples=num_samples, config=config)
        except BaseException as error:
            raise AssertionError(f"seed {seed}: {error!r} with {num_workers} workers and {config}") from error


# --- a cap on the delay -----------------------------------------------------------------------------------


def capped(cap: int, over_cap: str) -> list[dict[str, Any]]:
    """A slow worker beside three fast ones; returns the closing event of the server."""
    config = RunConfig(
        sync_mode="async",
        window=WindowConfig(quorum_frac=0.25, deadline="fixed", fixed_s=0.0005),
        staleness=StalenessConfig(cap=cap, over_cap=over_cap, bound=1),
    )
    straggler = Straggler(num_workers=4, lag_steps=16)
    outcome = run_job(config, num_workers=4, num_servers=1, num_samples=400, faults=None, straggler=straggler)
    return outcome.of_event("server")


@pytest.mark.slow
def test_a_worker_whose_pushes_are_always_dropped_is_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        (event,) = capped(1, "drop")
    assert event["groups"] == [[1, 0], [1, 1], [1, 2], [1, 3]]
    assert event["num_dropped"][3] > 8
    total = sum(sum(event[name]) for name in ("num_used", "num_decayed", "num_dropped"))
    assert total == event["num_pushes"]
    assert sum(event["num_dropped"]) == event["num_refused"]
    assert sum(event["num_late"]) > 0
    warnings = [record.getMessage() for record in caplog.records if "no longer contributes" in record.getMessage()]
    assert any(
        warning.startswith("rank 4 no longer contributes to training: its last 8 pushes were dropped, the last for")
        for warning in warnings
    )
    assert len(warnings) < event["num_refused"] / 4, "and not at every push"


@pytest.mark.slow
def test_a_clamp_keeps_every_push() -> None:
    (event,) = capped(1, "clamp")
    assert event["num_refused"] == sum(event["num_dropped"]) == 0
    assert event["num_decayed"][3] > 8, "while the others are at work"
    assert event["applied_weight"] == event["pushed_weight"]


# --- the coordinator's side ---------------------------------------------------------------------------------


class Line:
    """A channel that keeps what is sent."""

    rank = 0

    def __init__(self) -> None:
        self.sent: list[tuple[int, ControlMessage]] = []

    def send(self, rank: int, data: bytes) -> None:
        self.sent.append((rank, decode_control(data)))


def test_very_stale_gradients_are_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    roles = Roles(servers=(0,), workers=(1, 2, 3, 4))
    service = CoordinatorService(Line(), RunConfig(sync_mode="async"), roles=roles, events=EventLog(None, rank=0))
    for rank in roles.workers:
        service.on_message(LoaderOpen(rank=rank, loader=0, num_samples=4000, global_batch=8, trains=True))
    assert len(service.state.grouping.groups) == 4
    counts = dict.fromkeys(("server", "raw_bytes", "memory_bytes", "busy_s"), 0)
    with caplog.at_level(logging.INFO):
        for each in (11.9, 12.1, 13.0):
            load = ServerLoad(version=20, seconds=1.0, keys=[], pushes=[], staleness=each, **counts)
            service.on_message(load)
    assert [each for each in caplog.messages if "versions old" in each] == [
        "gradients are 12.1 versions old; lower staleness.bound, set staleness.ssp, or use a smaller learning rate or"
        " momentum than in sync"
    ]
