"""Reading and diagnosing synthetic event files."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any, get_type_hints

import msgspec
import pytest

from hpcps.core.cluster import HostLink
from hpcps.core.config import EmulateConfig, RunConfig
from hpcps.core.events import EVENT_VERSION, Event, RunEvent, Span, StepEvent
from hpcps.core.instances import subclasses
from hpcps.errors import DataError
from hpcps.telemetry.diagnosis import SETTLE_STEPS
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.findings import WorkerTimes
from hpcps.telemetry.reader import read_run
from hpcps.telemetry.summary import diagnose

Fields = dict[str, Any]
times = partial(WorkerTimes, push_bytes=12, pull_bytes=40)


def write(folder: Path, rank: int, events: list[Fields], *, tail: str = "", began_s: float = 1.0) -> Path:
    """Write one rank's file; rank 0 serves."""
    path = folder / f"events-r{rank:03d}.jsonl"
    first = {"event": "run", "version": EVENT_VERSION, "began_s": began_s, "host": "a", "world_size": 3, "config": {}}
    first["role"] = "server" if rank == 0 else "worker"
    head = {"t_s": 0.0, "rank": rank}
    path.write_text("".join(json.dumps({**head, **event}) + "\n" for event in [first, *events]) + tail)
    return path


def step(number: int, end_s: float, step_s: float, num_samples: int, *, compute_s: float = 0.0) -> Fields:
    return {
        "event": "step", "t_s": end_s, "step": number + 1, "epoch": 0, "num_samples": num_samples, "staleness": 0,
        "compute_s": compute_s, "wait_s": step_s - compute_s, "step_s": step_s,
        "push_bytes": 12, "pull_bytes": 40, "raw_bytes": 36,
    }  # fmt: skip


def partition_event(t_s: float, counts: list[int], reason: str) -> Fields:
    return {"event": "shares", "t_s": t_s, "step": 0, "counts": counts, "workers": [1, 2], "reason": reason}


def counters(num_pushes: int, mean: float, largest: float) -> Fields:
    return {
        "event": "server", "num_pushes": num_pushes, "num_windows": 1, "num_refused": 0, "queue_max": 2,
        "payload_bytes": 8, "raw_bytes": 16, "num_skipped": 0, "pushed_weight": 1, "applied_weight": 1,
        "refused_weight": 0, "staleness_mean": mean, "staleness_max": largest, "num_moves": 0, "moved_bytes": 0,
        "num_relayed": 0, "cost_bias": 0, "groups": [], "num_used": [], "num_decayed": [], "num_dropped": [],
        "num_late": [],
    }  # fmt: skip


def two_phases(slow: bool) -> list[Fields]:
    """30 steps of 1/4 s with 100 samples, then 25 of 1/8 s; the fast worker's batch size grows from 100 to 150."""
    first, then = (0.25, 0.09375) if slow else (0.0625, 0.125)
    steps = [step(n, 0.25 * (n + 1), 0.25, 100, compute_s=first) for n in range(30)]
    later = 50 if slow else 150
    return steps + [step(30 + n, 7.5 + 0.125 * (n + 1), 0.125, later, compute_s=then) for n in range(25)]


def balanced_run(folder: Path) -> None:
    write(
        folder,
        0,
        [
            partition_event(0.0, [100, 100], "warm-up: equal shares"),
            partition_event(7.5, [150, 50], "fit: 22 steps a worker"),
        ],
    )
    write(folder, 1, two_phases(slow=False))
    write(folder, 2, two_phases(slow=True))


def test_written_events_are_read_back(tmp_path: Path) -> None:
    """Whatever the writer writes, the reader has: an event of each kind, as one that is written says it."""
    samples = {
        int: EVENT_VERSION, float: 0.5, float | None: None, str: "why", bool: True, tuple[int, ...]: (1, 2),
        tuple[float, ...]: (0.5, 2.0), tuple[Span, ...]: (Span("push", 1.0, 2.0, "", 8),), dict[int, float]: {1: 0.5},
        tuple[tuple[int, ...], ...]: ((1, 2), (3,)), tuple[tuple[int, int], ...]: ((0, 1),),
        Mapping[str, float | None]: {"auc": 0.5, "loss": None}, dict[str, float]: {"fp16": 0.5},
        dict[str, int]: {"fp16": 2}, tuple[str, ...]: ("a", "b"),
        tuple[HostLink, ...]: (HostLink(host="a", way="messages"),),
        RunConfig: RunConfig(emulate=EmulateConfig(speeds=(3.0, 1.0), script=("300:0=1",))),
    }  # fmt: skip
    kinds = [kind for kind in subclasses([Event]) if not kind.__subclasses__()]
    kinds.sort(key=lambda kind: (kind is not RunEvent, kind.__name__))
    made = []
    for kind in kinds:
        own = {name: hint for name, hint in get_type_hints(kind).items() if name not in ("t_s", "rank")}
        made.append(kind(**{name: samples[hint] for name, hint in own.items()}))
    with EventLog(tmp_path, rank=2) as log:
        for event in made:
            log.write(event)
    run = read_run(tmp_path)
    [row] = run.steps.tolist()
    events = [*run.events, StepEvent(**dict(zip(run.steps.dtype.names, row, strict=True)))]
    found = {type(event): event for event in events}
    assert len(found) == len(kinds) == len(events)
    for event in made:
        read = found[type(event)]
        assert read == msgspec.structs.replace(event, t_s=read.t_s, rank=2)
        assert str(read)


def test_events_of_a_newer_hpcps_are_skipped(tmp_path: Path) -> None:
    write(tmp_path, 1, [{"event": "a later invention", "what": None}, {**step(0, 0.2, 0.2, 4), "later_s": 0.3}])
    assert [event.num_samples for event in read_run(tmp_path).steps] == [4]


def test_files_of_an_earlier_run_do_not_count(tmp_path: Path) -> None:
    """A rank that was killed before it put its old file aside leaves one of the run before."""
    write(tmp_path, 1, [step(0, 0.2, 0.2, 4)], began_s=5.0)
    write(tmp_path, 2, [step(0, 0.2, 0.2, 8)], began_s=4.0)
    assert [event.rank for event in read_run(tmp_path).steps] == [1]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("{oops", "JSON is malformed"),
        (json.dumps({**step(0, 1.0, 1.0, 4), "step": "x"}), r"Expected `int`, got `str` - at `\$.step`"),
        (json.dumps({"event": "summary", "values": [1]}), "Expected `object`, got `array`"),
    ],
)
def test_a_bad_line_is_an_error_with_file_and_line(tmp_path: Path, line: str, why: str) -> None:
    path = write(tmp_path, 1, [step(0, 0.2, 0.2, 4)], tail=line + "\n")
    with pytest.raises(
        DataError, match=rf"cannot read events of '{path}' line 3: got .*{why}.*; remove it, or read it"
    ):
        read_run(tmp_path)


def test_a_file_that_cannot_be_read_is_an_error_with_a_remedy(tmp_path: Path) -> None:
    path = tmp_path / "events-r000.jsonl"
    path.mkdir()  # root may read whatever is a file
    with pytest.raises(DataError, match=rf"cannot read events of '{path}': Is a directory, .*; ask the owner"):
        read_run(tmp_path)


def test_events_of_another_format_are_refused(tmp_path: Path) -> None:
    (tmp_path / "events-r000.jsonl").write_text('{"v":1,"t_s":1.0,"rank":0,"role":"server","event":"run"}\n')
    with pytest.raises(DataError, match=r"line 1: got event 'run' of version 1, need one of event format 4"):
        read_run(tmp_path)


def test_a_line_still_being_written_is_left_out(tmp_path: Path) -> None:
    write(tmp_path, 1, [step(0, 0.2, 0.2, 4)], tail='{"event":"step","t_s":0.4,"ra')
    (tmp_path / "events-r002.jsonl").write_text('{"event":"run","t_s":0.4,"ra')
    (tmp_path / "events-r003.jsonl").touch()
    assert len(read_run(tmp_path).steps) == 1


def test_a_folder_without_events_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "rank-000.log").write_text("no events\n")
    with pytest.raises(DataError, match=r"cannot read run .*: got no event, need files events-r000\.jsonl"):
        read_run(tmp_path)


def test_the_diagnosis_is_of_the_steps_after_the_new_partition(tmp_path: Path) -> None:
    balanced_run(tmp_path)
    diagnosis = diagnose(read_run(tmp_path))
    assert diagnosis.samples_per_s == pytest.approx(200 / 0.125)
    assert diagnosis.workers == (
        times(rank=1, num_steps=25, num_samples=150, compute_s=0.125, wait_s=0.0, step_s=0.125),
        times(rank=2, num_steps=25, num_samples=50, compute_s=0.09375, wait_s=0.03125, step_s=0.125),
    )


@pytest.mark.parametrize("events", [[], [partition_event(0.0, [10, 10], "equal shares: heterogeneous is off")]])
def test_without_a_new_partition_only_the_first_steps_are_left_out(tmp_path: Path, events: list[Fields]) -> None:
    assert SETTLE_STEPS == 22
    # The first 22 steps take 1 s, the other 21 take 0.5 s.
    ends = [float(n + 1) for n in range(22)] + [22 + 0.5 * (n + 1) for n in range(21)]
    steps = [step(n, end_s, 1.0 if n < 22 else 0.5, 10, compute_s=0.5) for n, end_s in enumerate(ends)]
    write(tmp_path, 0, [*events, counters(4, 0.0, 0)])
    write(tmp_path, 1, steps)
    write(tmp_path, 2, steps)
    diagnosis = diagnose(read_run(tmp_path))
    assert ([worker.num_steps for worker in diagnosis.workers], diagnosis.samples_per_s) == ([21, 21], 40.0)


def test_a_run_without_steps_is_an_error(tmp_path: Path) -> None:
    write(tmp_path, 0, [counters(0, 0.0, 0)])
    with pytest.raises(DataError, match="got no step with samples"):
        diagnose(read_run(tmp_path))


@pytest.mark.slow
def test_importing_the_package_loads_nothing_heavy() -> None:
    code = (
        "import sys, hpcps.telemetry.reader, hpcps.telemetry.summary;"
        "print([name for name in ('matplotlib', 'torch', 'mpi4py', 'h5py') if name in sys.modules])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert done.stdout.strip() == "[]"
