"""Train on the flights of 2013 with four uneven workers, and show what balancing is worth.

One machine with two cores plays a server and four workers whose device speeds are emulated as 3:2:1:1: a sample takes
0.35 ms on a device of speed 1, far longer than its real computation, so that the emulated devices set the pace and not
the two cores. An equal split then takes 512 x 0.35 = 179 ms a step, a balanced one 2048 x 0.35 / 7 = 102 ms.
The first run, sync with equal batch sizes, is the baseline of every speed-up. The last row is torch DDP on the same
emulated devices, with equal batch sizes and no server. A figure that falls short is printed as SHORT and does not make
this program fail; a run that fails does.

    python tests/bench/flights.py [--out FOLDER] [--epochs N] [--rows N]
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import dataclass
from pathlib import Path

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table
from runs import ROOT, Figure, launch_words, read_results, run_program

from hpcps.cli.main import main as hpcps
from hpcps.telemetry.reader import RunEvents, read_run
from hpcps.telemetry.summary import RunSummary, efficiency, s_star_of_speeds, summarize

SPEEDS = (3.0, 2.0, 1.0, 1.0)
S_STAR = s_star_of_speeds(SPEEDS)
SAMPLE_S = 0.00035  # seconds that a sample takes on a device of speed 1
GLOBAL_BATCH = 2048
AUC_BAR = 0.766  # logistic regression on the same columns, one-hot
EFFICIENCY_BAR = 0.93
RUN_LIMIT_S = 600.0
HEADS = ("mode", "heterogeneous", "samples/s", "speed-up", "S*", "efficiency", "test AUC", "staleness mean / max")


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """One of the four runs of hpcps."""

    mode: str
    heterogeneous: bool

    @property
    def name(self) -> str:
        return f"{self.mode}-{'on' if self.heterogeneous else 'off'}"


SETUPS = (
    Setup(mode="sync", heterogeneous=False),
    Setup(mode="sync", heterogeneous=True),
    Setup(mode="hybrid", heterogeneous=True),
    Setup(mode="async", heterogeneous=True),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What a run did, and its speed-up over the first."""

    setup: Setup
    summary: RunSummary
    speedup: float
    test_auc: float

    @property
    def efficiency(self) -> float:
        return efficiency(self.speedup, S_STAR)


def command(setup: Setup, folder: Path, args: argparse.Namespace) -> list[str]:
    """The command line of one run."""
    flags = ["--server-num", "1", "--sync-mode", setup.mode, *(["--heterogeneous"] if setup.heterogeneous else [])]
    flags += ["--emulate-speeds", ":".join(f"{speed:g}" for speed in SPEEDS), "--emulate-sample-s", str(SAMPLE_S)]
    arguments = ["--batch", str(GLOBAL_BATCH), "--epochs", str(args.epochs), "--rows", str(args.rows)]
    script = ROOT / "examples" / "flights.py"
    return launch_words(len(SPEEDS) + 1, [*flags, "--log-dir", str(folder)], script, arguments)


def run_one(setup: Setup, folder: Path, args: argparse.Namespace) -> RunEvents:
    """Run one setup to its end and read its events; leave the program if it fails."""
    folder.mkdir(parents=True, exist_ok=True)
    for stale in folder.glob("events-r*.jsonl"):
        stale.unlink()
    words = command(setup, folder, args)
    print(f"\n$ {' '.join(words)}", flush=True)
    run_program(words, name=setup.name, limit_s=RUN_LIMIT_S)
    return read_run(folder)


def run_ddp(out: Path, args: argparse.Namespace) -> dict[str, float]:
    """Samples a second and test AUC of torch DDP."""
    words = [sys.executable, str(Path(__file__).with_name("flights_ddp.py")), "--batch", str(GLOBAL_BATCH)]
    words += ["--epochs", str(args.epochs), "--rows", str(args.rows)]
    words += ["--sample-s", *(f"{SAMPLE_S / speed:g}" for speed in SPEEDS)]
    print(f"\n$ {' '.join(words)}", flush=True)
    (result,) = read_results(run_program(words, name="ddp", limit_s=RUN_LIMIT_S, log=out / "ddp.log"))
    return result


def figure_lines(results: list[Result]) -> list[str]:
    """One line for each figure that has a bar."""
    figures = []
    for result in results:
        mode, heterogeneous = result.setup.mode, result.setup.heterogeneous
        if heterogeneous and mode != "async":
            figures.append(Figure(name=f"flights_efficiency_{mode}", value=result.efficiency, bar=EFFICIENCY_BAR))
        suffix = mode if heterogeneous else "baseline"
        figures.append(Figure(name=f"flights_auc_{suffix}", value=result.test_auc, bar=AUC_BAR))
    return [figure.line() for figure in figures]


def table_of(results: list[Result], ddp: dict[str, float]) -> Table:
    """A run a row, the baseline first."""
    table = Table(title="Flights, 4 workers of speeds 3:2:1:1 and 1 server", title_justify="left", box=SIMPLE_HEAD)
    for index, head in enumerate(HEADS):
        table.add_column(head, justify="left" if index < 2 else "right")
    for result in results:
        summary, heterogeneous = result.summary, result.setup.heterogeneous
        table.add_row(
            result.setup.mode,
            "on" if heterogeneous else "off",
            f"{summary.samples_per_s:,.0f}",
            f"{result.speedup:.2f}",
            f"{S_STAR:.2f}",
            f"{result.efficiency:.3f}" if heterogeneous else "baseline",
            f"{result.test_auc:.3f}",
            f"{summary.staleness_mean:.2f} / {summary.staleness_max:.0f}",
        )
    speedup = ddp["samples_per_s"] / results[0].summary.samples_per_s
    cells = (f"{ddp['samples_per_s']:,.0f}", f"{speedup:.2f}", f"{S_STAR:.2f}", "-", f"{ddp['test_auc']:.3f}")
    table.add_row("torch DDP", "-", *cells, "-")
    return table


def main() -> None:
    parser = argparse.ArgumentParser(description="Train on flights with four uneven workers, by hpcps and by DDP.")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "flights", help="logs, events and report")
    parser.add_argument("--epochs", type=int, default=2, help="epochs of each run")
    parser.add_argument("--rows", type=int, default=0, help="use only so many flights; 0: all")
    args = parser.parse_args()
    out = args.out.resolve()
    runs = [run_one(setup, out / setup.name, args) for setup in SETUPS]
    ddp = run_ddp(out, args)
    summaries = [summarize(run) for run in runs]
    results = [
        Result(
            setup=setup,
            summary=summary,
            speedup=summary.samples_per_s / summaries[0].samples_per_s,
            test_auc=run.metric("test_auc"),
        )
        for setup, run, summary in zip(SETUPS, runs, summaries, strict=True)
    ]
    print()
    Console(width=120).print(table_of(results, ddp))
    print("\n".join(figure_lines(results)), "\n")
    hpcps(["report", str(out / "sync-on"), str(out / "sync-off"), "--out", str(out / "report.html")])


if __name__ == "__main__":
    main()
