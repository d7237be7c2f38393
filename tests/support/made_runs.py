"""Events of synthetic sync runs, in which a step is the slowest worker's compute plus the exchange."""

from __future__ import annotations

import contextlib
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import numpy as np

from hpcps.core.config import RunConfig
from hpcps.core.events import (
    ChangeEvent,
    GroupingEvent,
    LinksEvent,
    LoadEvent,
    ProgressEvent,
    RunEvent,
    SharesEvent,
    StepEvent,
)
from hpcps.telemetry.event_log import LINE_STEPS, StepTables, as_steps
from hpcps.telemetry.reader import RunEvents

__all__ = ["made_run", "recorded", "save"]

MODEL_BYTES = 8_000_000


def made_run(
    speeds: Sequence[float],
    *,
    balanced: bool = True,
    global_batch: int = 0,
    exchange_s: float = 0.002,
    busy_frac: Sequence[float] = (0.02,),
    links: Mapping[int, float] | None = None,
    slower: tuple[int, float] | None = None,
    num_groups: int = 1,
    num_steps: int = 100,
    noise: float = 0.0,
) -> RunEvents:
    """A run of workers with speeds in samples/s.

    Args:
        speeds: of ranks 1, 2, ..., in the end.
        balanced: batch sizes follow speeds, or are equal.
        global_batch: samples of a step; 0: half a second of all workers' work.
        exchange_s: of each step.
        busy_frac: part of the time that each server works.
        links: bytes/s of each rank's link, where they are known.
        slower: a rank, and how many times as long it takes since the middle of the run.
        num_groups: workers are dealt out to so many groups, each with steps of its own.
        num_steps: of each worker.
        noise: spread of each step.
    """
    rng = np.random.default_rng(0)
    ranks, v = tuple(range(1, len(speeds) + 1)), np.array(speeds)
    batch = global_batch or round(v.sum() / 2)
    counts = np.maximum(1, np.round(batch * v / v.sum() if balanced else np.full(len(v), batch / len(v)))).astype(int)
    mode = "sync" if num_groups == 1 else "hybrid"
    steps, progress, loads = [], [], []
    compute_s = (counts / v) * (1 + noise * rng.random((num_steps, len(v))))
    groups = [np.arange(first, len(v), num_groups) for first in range(num_groups)]
    for group in groups:
        ends_s = np.cumsum(compute_s[:, group].max(axis=1) + exchange_s).tolist()
        for member in group:
            for number, end_s in enumerate(ends_s):
                step_s = end_s - (ends_s[number - 1] if number else 0.0)
                steps.append(
                    StepEvent(
                        t_s=end_s, rank=int(member) + 1, step=number + 1, epoch=0, num_samples=int(counts[member]),
                        compute_s=float(compute_s[number, member]), wait_s=step_s - float(compute_s[number, member]),
                        step_s=step_s, staleness=float(num_groups - 1), push_bytes=MODEL_BYTES, pull_bytes=MODEL_BYTES,
                        raw_bytes=MODEL_BYTES,
                    )
                )  # fmt: skip
    end_s = max(step.t_s for step in steps)
    rate, s_star = batch * num_steps / end_s, float(v.mean() / v.min())
    for part in np.linspace(0.05, 1, 40).tolist():
        progress.append(
            ProgressEvent(
                t_s=part * end_s, rank=0, num_samples=round(rate * part * end_s), samples_per_s=rate,
                ideal_samples_per_s=float(v.sum()), s_star=s_star, logged={"loss": 2.3 * 0.1**part},
            )
        )  # fmt: skip
        for server, busy in enumerate(busy_frac):
            loads.append(
                LoadEvent(
                    t_s=part * end_s, rank=0, server=server, version=1, seconds=1.0, busy_s=busy, cpu_s=busy,
                    raw_bytes=MODEL_BYTES, queue=round(10 * busy), num_pushes=9, num_late=0, staleness=0.0,
                )
            )  # fmt: skip
    changes = []
    if slower:
        rank, ratio = slower
        changes.append(ChangeEvent(t_s=end_s / 2, worker=rank, ratio=ratio, steps=9, reason=f"{ratio} times"))
    return RunEvents(
        folder=Path("made"),
        runs=(
            RunEvent(
                began_s=0.0, role="server", host="a", world_size=len(v) + len(busy_frac),
                config=RunConfig(sync_mode=mode, heterogeneous=balanced),
            ),
        ),
        steps=as_steps(sorted(steps, key=lambda step: (step.rank, step.step))),
        progress=tuple(progress),
        loads=tuple(loads),
        changes=tuple(changes),
        shares=(SharesEvent(step=1, workers=ranks, counts=tuple(counts.tolist()), reason="speeds as measured"),),
        groupings=(
            GroupingEvent(
                generation=1, groups=tuple(tuple((group + 1).tolist()) for group in groups), before_samples_per_s=0.0,
                samples_per_s=rate, reason="like speeds",
            ),
        ),
        links=tuple(
            LinksEvent(worker=rank, pull_bytes_per_s=(rate,))
            for rank, rate in (links or {}).items()
        ),
    )  # fmt: skip


def save(run: RunEvents, folder: Path) -> Path:
    """The files of a run, as its ranks would have written them."""
    folder.mkdir(parents=True)
    by_rank, events = run.by_rank(), [event for event in run.events if not isinstance(event, RunEvent)]
    for rank in range(run.runs[0].world_size):
        rows = by_rank[rank].tolist() if rank in by_rank else []
        steps = [StepEvent(**dict(zip(run.steps.dtype.names, row, strict=True))) for row in rows]
        role, host = "worker" if steps else "server", f"gpu-{rank // 4:02d}"
        first = msgspec.structs.replace(run.runs[0], rank=rank, role=role, host=host)
        lines = [first, *(event for event in events if max(event.rank, 0) == rank), *steps[:LINE_STEPS]]
        (folder / f"events-r{rank:03d}.jsonl").write_bytes(msgspec.json.Encoder().encode_lines(lines))
        with contextlib.closing(StepTables(folder, rank=rank, began_s=first.began_s)) as tables:
            for step in steps[LINE_STEPS:]:
                tables.add(step)
    return folder


def recorded(kind: str, folder: Path) -> Path:
    """The files of a real run with one injected bottleneck; tests/bench/diagnosis.py says which, and records them."""
    with tarfile.open(Path(__file__).parents[1] / "recorded" / f"{kind}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(folder)
    return folder
