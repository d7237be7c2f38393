"""Whole jobs under the divergence monitor: a caught divergence, level changes at any moment, and caps."""

from __future__ import annotations

import itertools
import logging
import random
import threading
from collections.abc import Callable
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
    DivergenceConfig,
    EmulateConfig,
    LogConfig,
    RoutingConfig,
    RunConfig,
    StalenessConfig,
    WindowConfig,
)
from hpcps.core.layout import Roles
from hpcps.policy.divergence import DivergenceDecision, DivergenceFacts, DivergencePolicy, DivergenceState
from hpcps.protocol.batch_messages import AssignmentRequest, BatchAssignment, LoaderOpen
from hpcps.protocol.control import SyncLevel
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.control_wire import decode_control
from hpcps.runtime.job import Job
from hpcps.telemetry.event_log import EventLog

DIM = 64
POINTS = torch.utils.data.TensorDataset(1.0 + 0.1 * torch.randn(512, DIM, generator=torch.Generator().manual_seed(0)))
BEST = float(0.5 * ((POINTS.tensors[0].mean(0) - POINTS.tensors[0]) ** 2).sum(1).mean())
"""The least loss of the quadratic below."""


# --- a run that diverges with the learning rate of sync ---------------------------------------------------


def descend(mode: str, *, guard: bool, num_epochs: int = 12, lookahead: bool = False) -> tuple[float, Outcome]:
    """Find the mean of the points by gradient descent, with a rate that only sync bears in its first 200 steps.

    With momentum 0.9, curvature 1 and a rate of 0.3 one step of delay is enough to make it unstable; sync is stable up
    to 3.8. A drop of the rate to 0.01 makes it stable in any mode.
    """

    def worker(job: Job) -> float:
        model = torch.nn.Module()
        model.center = torch.nn.Parameter(torch.zeros(DIM))
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.9), model, job)
        loader = ht.DistributedLoader(POINTS, 16, job)
        steps = itertools.count()
        for _ in job.epochs(num_epochs):
            for (points,) in loader:
                for group in optimizer.param_groups:
                    group["lr"] = 0.3 if next(steps) < 200 else 0.01
                optimizer.zero_grad()
                loss = 0.5 * ((model.center - points) ** 2).sum(1).mean()
                loss.backward()
                optimizer.step()
                job.log(loss=loss)
        return float(0.5 * ((model.center.detach() - POINTS.tensors[0]) ** 2).sum(1).mean())

    config = RunConfig(
        sync_mode=mode,
        divergence=DivergenceConfig(enabled=guard, hold_steps=20),
        staleness=StalenessConfig(decay="none", bound=8, lookahead=lookahead),
        routing=RoutingConfig(interval_steps=10),
    )
    outcome = run_ranks(worker, num_workers=4, config=config, faults=Faults(seed=1, delay_s=0.002), timeout_s=120.0)
    return outcome.results[0], outcome


@pytest.mark.slow
def test_a_diverging_async_run_is_caught_and_returns_to_async_when_stable() -> None:
    in_sync, outcome = descend("sync", guard=True)
    assert in_sync < 1.05 * BEST
    assert outcome.of_event("guard") == []
    free, outcome = descend("async", guard=False, num_epochs=6)  # after the drop of the rate it would recover
    assert not free < 1e9 * BEST, "without the divergence monitor it diverges"
    assert outcome.of_event("guard") == []
    guarded, outcome = descend("async", guard=True, num_epochs=32)
    assert guarded < 1.1 * BEST
    events = outcome.of_event("guard")
    levels = [event["level"] for event in events]
    top = levels.index(3)
    assert levels[: top + 1] == sorted(levels[: top + 1]), "gradients that disagree may be seen first"
    assert "best" in events[top]["reason"], "it says what it saw"
    assert levels[-3:] == [2, 1, 0], "calm after the drop of the rate"
    for before, after in itertools.pairwise(events):
        assert after["before"] == before["level"]
        assert after["step"] - before["step"] >= 20 or after["level"] == 3
    reasons = [event["reason"] for event in outcome.of_event("grouping")]
    assert reasons[1] == "divergence monitor: one group of all workers"
    assert outcome.applied_weight == 32 * len(POINTS)


# --- any level at any moment ------------------------------------------------------------------------------


def follow(levels: Callable[[int], int], monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the level of every job be this function of the step."""

    def decide(policy: DivergencePolicy, facts: DivergenceFacts, memory: DivergenceState) -> DivergenceDecision:
        level = levels(facts.step)
        return DivergenceDecision(level=level, state=DivergenceState(level=level), reason="told to")

    monkeypatch.setattr(DivergencePolicy, "decide", decide)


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
@pytest.mark.parametrize("level", [1, 2, 3])
def test_jobs_run_to_their_end_at_every_level(mode: str, level: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Uneven data: 203 samples in batches of 8, heterogeneous workers, two servers, delays, losses and repeats."""
    follow(lambda step: level, monkeypatch)
    config = RunConfig(
        sync_mode=mode,
        sync_group_size=2,
        heterogeneous=True,
        emulate=EmulateConfig(speeds=(4.0, 2.0, 1.0, 1.0), sample_s=0.0005),
        capacity=CapacityConfig(prior=(4.0, 2.0, 1.0, 1.0)),
        comm=CommConfig(shard_bytes=1024),
    )
    faults = Faults(seed=level, delay_s=0.001, drop_frac=0.2, repeat_frac=0.3)
    outcome = run_job(config, num_workers=4, num_servers=2, num_samples=203, faults=faults)
    check(outcome, num_samples=203, config=config)
    assert [event["level"] for event in outcome.of_event("guard")] == [level]
    together = [event for event in outcome.of_event("grouping") if len(event["groups"]) == 1]
    assert bool(together) == (level == 3)


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(begin, begin + 6) for begin in range(0, 18, 6)])
def test_levels_may_change_at_any_moment(seeds: range, monkeypatch: pytest.MonkeyPatch) -> None:
    """Random jobs whose level changes at nearly every check; nothing is lost, repeated or timed out."""
    for seed in seeds:
        rng = random.Random(seed)
        levels = [rng.randint(0, 3) for _ in range(40)]
        follow(lambda step, levels=levels: levels[step // 10 % 40], monkeypatch)  # type: ignore[misc]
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
        divergence=DivergenceConfig(enabled=False),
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


def test_a_level_goes_to_all_servers_and_into_the_progress_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    follow(lambda step: step // 10 + 1, monkeypatch)
    line = Line()
    config = RunConfig(sync_mode="async", log=LogConfig(progress_s=1e-9))
    roles = Roles(servers=(0, 1, 2), workers=(3, 4))
    coordination = CoordinatorService(line, config, roles=roles, events=EventLog(None, rank=0))  # type: ignore[arg-type]
    for rank in roles.workers:
        coordination.on_message(LoaderOpen(rank=rank, loader=0, num_samples=4000, global_batch=8, trains=True))

    def work(index: int) -> None:
        for rank in roles.workers:
            request = AssignmentRequest(
                rank=rank,
                loader=0,
                epoch=0,
                index=index,
                num_epochs=1,
                timed=[4.0, 0.01],
                logged=["loss"],
                sums=[2.0],
                weights=[4.0],
                staleness=index % 4,
                num_samples=4,
                done=index,
            )
            coordination.on_message(request)

    for index in range(9):
        work(index)
    coordination.idle()
    shown = capsys.readouterr().err
    assert "loss 0.5000, staleness up to 3" in shown
    assert "sync level" not in shown
    assert coordination.take_own_messages() == []
    work(9)
    coordination.idle()
    assert "staleness up to 1, sync level 2, ETA" in capsys.readouterr().err
    assert coordination.take_own_messages() == [SyncLevel(level=2)]
    assert coordination.take_own_messages() == [], "it is taken once"
    levels = [(rank, message) for rank, message in line.sent if isinstance(message, SyncLevel)]
    assert levels == [(1, SyncLevel(level=2)), (2, SyncLevel(level=2))]
    for index in range(10, 24):
        work(index)
    assert coordination.take_own_messages() == [SyncLevel(level=3)]
    orders = [message for _, message in line.sent if isinstance(message, BatchAssignment)]
    assert orders[0].generation == 1
    assert orders[-1].generation == 2, "from level 3 on all workers are one group"
    assert orders[-1].groups in ([], [[3, 4]])
