"""Each mechanism on and off, in a case that it is made for (mechanisms_cases.py). The cases with links need root.

Each seed has one run of either side, in alternating order. A run is timed from its first batch until all workers have
the final model. A mechanism must gain 1.1 in speed in the median, or lower the validation loss with every seed.

Devices are emulated by delays. Where they set the pace, the ranks are threads of this process, with the product's code
on the in-process transport. Where links or cores do, they are MPI processes.

Stalls (5 % of a worker's steps), round trips and the slow server are delays too. Routing samples the load every 10
steps instead of 50. Server threads share the cores with the worker and shorten only the server's half of the step, so
they cannot reach their limit. Without lookahead or the pull wait, the model is unstable at half the learning rate that
is best for one process.

    PYTHONPATH=tests/support:docs python tests/bench/mechanisms.py [--rows speed,decay] [--seeds 1,2,3] [--store]
"""

from __future__ import annotations

import argparse
import copy
import os
import shutil
import signal
import statistics
import sys
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from faults import Faults, Network
from mechanisms_cases import CASES, VARIANTS, Case, Side
from mechanisms_rank import run_worker
from mechanisms_workload import Workload
from net import HERE, LIMIT_S, in_lab, open_lab, run_hpcps, run_ranks, shape_links
from performance_page import markdown_table
from ranks import Outcome
from ranks import run_ranks as run_threads
from runs import ROOT, Figure, launch_words, read_results, run_program
from storing import Round, Store, add_store_option

from hpcps.core.settings import Layer, resolve
from hpcps.transport.tags import Stream, Tag

SPEED_BAR = 1.1
LOSS_BAR = 1.001
"""Above 1, so that equal losses do not pass."""


class DistantNetwork(Network):
    """Delays the pushes and responses of some workers by a fixed time."""

    def __init__(self, latencies_s: Sequence[float], *sizes: int, **options: Any) -> None:
        super().__init__(*sizes, **options | {"faults": Faults(seed=0)})  # which starts the delay line
        self._latencies_s = dict(zip(self.workers, latencies_s, strict=False))

    def carry(self, source: int, target: int, kind: Tag | Stream, arrive: Callable[[], None]) -> None:
        if kind in (Tag.PUSH, Tag.RESPONSE) and (latency_s := self._latencies_s.get(max(source, target))):
            self._delay_line.at(latency_s, partial(self.call, arrive))
        else:
            self.call(arrive)


def run_in_process(case: Case, side: Side, seed: int) -> Outcome:
    work = case.work
    torch.manual_seed(seed)
    model = work.model()
    with mock.patch("ranks.Network", partial(DistantNetwork, work.latencies_s)):
        return run_threads(
            lambda job: run_worker(job, copy.deepcopy(model), work=work, side=side, seed=seed),
            num_workers=len(work.speeds),
            num_servers=work.num_servers,
            config=resolve([Layer(source="script", values={**case.settings, **side.settings})]).config,
            timeout_s=LIMIT_S,
        )


def run_processes(case: Case, side: Side, arguments: list[str], log: Path) -> str:
    """What the ranks printed."""
    work = case.work
    script = HERE / "mechanisms_rank.py"
    num_workers = len(work.speeds)
    flags = [f"--set={name}={value}" for name, value in {**case.settings, **side.settings}.items()]
    if not work.link_mbit:
        shutil.rmtree(log.with_suffix(""), ignore_errors=True)
        flags += [f"--server-num={work.num_servers}", f"--log-dir={log.with_suffix('')}"]
        words = launch_words(work.num_servers + num_workers, flags, script, arguments)
        threads = f"OMP_NUM_THREADS={side.server_threads}"
        return run_program(["env", threads, *words], name=log.stem, limit_s=LIMIT_S, log=log)
    command = [str(script), *arguments]
    with open_lab():
        shape_links(work.link_mbit[work.num_servers if side.is_ddp else 0 :])
        if side.is_ddp:
            return run_ranks([(in_lab(node + 1), 1) for node in range(num_workers)], ["python", *command], log)
        return run_hpcps(flags, command, log, num_workers=num_workers, num_servers=work.num_servers)


def run_pair(name: str, seed: int, out: Path) -> Round:
    case = CASES[name]
    pair = {}
    for state in ("on", "off") if seed % 2 else ("off", "on"):
        side = getattr(case, state)
        if case.work.link_mbit or case.work.is_launched:
            log = out / f"{name}-{state}-{seed}.log"
            (found,) = read_results(run_processes(case, side, [name, state, str(seed)], log))
        else:
            found = run_in_process(case, side, seed).results[0]
        pair[state] = {key: round(value, 4) for key, value in found.items()}
    if case.limit:
        pair["on"]["limit"] = round(float(case.limit(case.work, seed)), 3)
    print(f"{name}, seed {seed}: {pair}", file=sys.stderr, flush=True)
    return pair


def gains(pairs: Sequence[Round], key: str) -> list[float]:
    """For each seed, ``seconds`` or ``loss`` without the mechanism over that with it."""
    return [pair["off"][key] / pair["on"][key] for pair in pairs if key in pair["on"]]


def figure_of(name: str, pairs: Sequence[Round]) -> Figure:
    if CASES[name].limit is None:
        return Figure(name=f"mechanisms_{name}_loss", value=min(gains(pairs, "loss")), bar=LOSS_BAR)
    return Figure(name=f"mechanisms_{name}", value=statistics.median(gains(pairs, "seconds")), bar=SPEED_BAR)


def cells_of(pairs: Sequence[Round]) -> list[str]:
    """Each seed's speed, limit and loss."""
    limits = [pair["on"]["limit"] for pair in pairs if "limit" in pair["on"]]
    columns = (gains(pairs, "seconds"), limits, [1 / gain for gain in gains(pairs, "loss")])
    return [" ".join(f"{value:.3f}" for value in column) for column in columns]


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure each mechanism on and off.")
    usual = [name for name in CASES if name not in VARIANTS]
    parser.add_argument("--rows", default=",".join(usual), help=f"default: %(default)s; also {','.join(VARIANTS)}")
    parser.add_argument("--seeds", default="1,2,3", help="default: %(default)s")
    add_store_option(parser)
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-mechanisms", help="folder of the logs")
    args = parser.parse_args()
    if unknown := set(args.rows.split(",")) - CASES.keys():
        parser.error(f"unknown rows {sorted(unknown)}; choose from {', '.join(CASES)}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the lab is taken down
    warm_up = Case(labels=("", "", ""), work=Workload(step_s=0.0, num_steps=3))
    run_in_process(warm_up, Side(), 0)  # the first job's imports belong to neither side
    store = Store("mechanisms", is_on=args.store)
    rows = {}
    for name in args.rows.split(","):
        case = CASES[name]
        if case.work.link_mbit and os.geteuid():
            print(f"left out: {name}: the network lab needs root")
            continue
        pairs = {seed: run_pair(name, seed, args.out.resolve()) for seed in map(int, args.seeds.split(","))}
        store.add(name, pairs.items(), setup={"labels": case.labels, "num_steps": case.work.num_steps}, by_seed=True)
        rows[name] = list(pairs.values())
    heads = ("Mechanism", "Case", "Off", "Speed, on / off", "Limit", "Loss, on / off")
    print(markdown_table(heads, [[*CASES[name].labels, *cells_of(row)] for name, row in rows.items()]))
    print("\n".join(figure_of(name, row).line() for name, row in rows.items()))


if __name__ == "__main__":
    main()
