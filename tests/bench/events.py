"""What it costs to see a run: steps of 10 ms with events over steps without, and the report of a large run.

Two workers and a server train; a step sleeps 7 ms and really computes and exchanges for the rest. All workers write
their events for ten steps and none for the next ten, so the host's load affects both alike. The large run is synthetic.

    PYTHONPATH=tests/support python tests/bench/events.py
"""

from __future__ import annotations

import shutil
import sys
import time
from pathlib import Path

import numpy as np
from runs import ROOT, Figure, launch_words, read_results, run_program, write_result

from hpcps.telemetry.event_log import LINE_STEPS, EventLog

OUT = ROOT / "out" / "events"
BLOCK_STEPS = 10
NUM_STEPS = 4 * LINE_STEPS  # half of those with events are lines, half are rows
SLEEP_S = 0.007
WIDTHS = (8, 10, 10)


def train() -> None:
    from mlp import make_data, make_model, make_optimizer, train_step
    from torch.utils.data import TensorDataset

    import hpcps
    import hpcps.torch as ht

    with hpcps.init() as job:
        model = make_model(WIDTHS)
        optimizer = ht.DistributedOptimizer(make_optimizer("momentum", model), model, job)
        metrics = job.loop.metrics
        logs, ends_s = (metrics._events, EventLog(None, rank=job.rank)), [time.perf_counter()]
        for step, batch in enumerate(ht.DistributedLoader(TensorDataset(*make_data(8 * NUM_STEPS, WIDTHS)), 8, job)):
            metrics._events = logs[step // BLOCK_STEPS % 2]
            time.sleep(SLEEP_S)
            train_step(model, optimizer, *batch)
            ends_s.append(time.perf_counter())
        if job.is_first:
            write_result(steps_s=np.diff(ends_s).tolist())


def step_figures() -> list[Figure]:
    words = launch_words(3, ["--log-dir", str(OUT / "steps")], Path(__file__).resolve(), ["train"])
    [found] = read_results(run_program(words, name="steps", limit_s=300, log=OUT / "steps.log"))
    blocks_s = np.reshape(found["steps_s"], (2, -1, 2, BLOCK_STEPS)).mean(axis=-1)
    figures = []
    for name, pairs_s in zip(("lines", "rows"), blocks_s, strict=True):
        with_s, without_s = np.median(pairs_s, axis=0)
        print(f"a step with events as {name}: {1e3 * with_s:.3f} ms, without: {1e3 * without_s:.3f} ms")
        ratio = float(np.median(pairs_s[:, 0] / pairs_s[:, 1]))
        figures.append(Figure(name=f"events_{name}", value=ratio, bar=1.01, at_most=True))
    return figures


def report_figures() -> list[Figure]:
    from made_runs import made_run, save

    folder = save(
        made_run([100.0 * (1 + rank % 3) for rank in range(199)], num_steps=10_000, noise=0.05), OUT / "large"
    )
    on_disk = sum(512 * path.stat().st_blocks for path in folder.iterdir())
    began_s = time.perf_counter()
    run_program(
        [sys.executable, "-m", "hpcps", "report", str(folder)], name="report", limit_s=300, log=OUT / "large.log"
    )
    seconds = time.perf_counter() - began_s
    print(f"200 ranks of 10,000 steps: {on_disk / 1e6:.0f} MB of events")
    return [
        Figure(name="report_seconds", value=seconds, bar=20, at_most=True),
        Figure(name="report_megabytes", value=(folder / "report.html").stat().st_size / 1e6, bar=10, at_most=True),
    ]


def main() -> None:
    shutil.rmtree(OUT, ignore_errors=True)
    print("\n".join(figure.line() for figure in [*step_figures(), *report_figures()]))


if __name__ == "__main__":
    train() if sys.argv[1:] == ["train"] else main()
