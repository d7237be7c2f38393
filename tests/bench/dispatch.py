"""The table of benchmarks behind ``make bench``. It uses only the standard library, so listing them needs no .venv.

python tests/bench/dispatch.py [--only race,article] [-- ARGUMENTS OF THE BENCHMARKS]
"""

from __future__ import annotations

import argparse
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
LIBRARIES = "{libraries}/site-packages"


class Benchmark(NamedTuple):
    """A name that ONLY accepts.

    Args:
        script: its file in this folder.
        description: for the list of benchmarks.
        path: its PYTHONPATH; empty: the caller's.
        one_thread: limit OpenMP and OpenBLAS to one thread.
        launcher: the words before the script.
        libraries: the folder of PROGRAMS_DIR that make installs first.
        mpi: the same of MPI_DIR.
        needs_root: for the network lab. It is not enforced here, because --help and --judge need no lab.
    """

    script: str
    description: str
    path: str = ""
    one_thread: bool = False
    launcher: str = "{python}"
    libraries: str = ""
    mpi: str = ""
    needs_root: bool = False


BENCHMARKS = {
    "race": Benchmark(
        "race.py", "throughput on uneven clusters against plain and tuned DDP; about two hours", needs_root=True
    ),
    "article": Benchmark(
        "article.py",
        "groups of three, the servers' optimizer and the exchange's cost against DDP; 30 minutes",
        needs_root=True,
    ),
    "converge": Benchmark("converge.py", "time to a validation loss against DDP and its hooks", needs_root=True),
    "real": Benchmark(
        "real.py",
        "DDP, FSDP2 and TRL scripts on really unequal cores, all steps timed; an hour (HPCPS_DATA)",
        path=LIBRARIES,
        libraries="libraries",
    ),
    "stale": Benchmark(
        "stale.py",
        "time to a validation loss in hybrid mode, against DDP and DiLoCo; 6 hours (HPCPS_DATA)",
        path=LIBRARIES,
        libraries="torchft",
        needs_root=True,
    ),
    "target": Benchmark(
        "stale_rows.py",
        "speed to a validation loss with the article's command and across two racks; an hour (HPCPS_DATA)",
        needs_root=True,
    ),
    "recommender": Benchmark(
        "recommender.py",
        "a DLRM of 26 tables against TorchRec, over links as root; an hour",
        path=LIBRARIES,
        libraries="torchrec",
    ),
    "mechanisms": Benchmark(
        "mechanisms.py",
        "each mechanism on and off, three of them as root; 20 minutes",
        path="tests/support:docs",
        one_thread=True,
    ),
    "loss": Benchmark(
        "host_loss.py",
        "time from the loss of a host to the next step, beside torchrun; 20 minutes",
        path="{root}/tests/support",
        launcher="tests/net/inside.sh openmpi 4 {python}",
        mpi="openmpi",
        needs_root=True,
    ),
    "scale": Benchmark(
        "scale.py",
        "the coordinator with up to 10,000 simulated workers, and messages per rank; 4 minutes",
        path="tests/support",
        one_thread=True,
    ),
    "overhead": Benchmark(
        "overhead.py", "a native script's CPU time and memory beside plain torch and DDP; 10 minutes", one_thread=True
    ),
    "cpu": Benchmark("exchange_cpu.py", "CPU seconds per GB of the gradient exchange, beside gloo", needs_root=True),
    "steps": Benchmark(
        "steps.py",
        "the steps that local steps need to a validation loss, which the cost model uses; 30 minutes (HPCPS_DATA)",
        path="tests/support",
        one_thread=True,
    ),
    "merge": Benchmark(
        "merge.py",
        "final validation loss with merge.floor, against the plain mean and sync mode; 40 minutes (HPCPS_DATA)",
        one_thread=True,
    ),
    "diagnosis": Benchmark(
        "diagnosis.py",
        "the bottleneck diagnosis on jobs with one planted bottleneck each; ARGS=--record renews tests/recorded",
        needs_root=True,
    ),
}


def make_targets(benchmark: Benchmark, programs: str) -> Iterator[str]:
    """What make must build or install first."""
    yield "build"
    if benchmark.libraries:
        yield f"{programs}/{benchmark.libraries}/.installed"
    if benchmark.mpi:
        yield f".mpi/{benchmark.mpi}"


def command_line(benchmark: Benchmark, arguments: Sequence[str], programs: str) -> list[str]:
    """The words of the command, its environment variables first."""
    places = {"root": ROOT, "python": sys.executable, "libraries": ROOT / programs / benchmark.libraries}
    words = [f"PYTHONPATH={benchmark.path}"] if benchmark.path else []
    words += ["OMP_NUM_THREADS=1", "OPENBLAS_NUM_THREADS=1"] if benchmark.one_thread else []
    words += [*benchmark.launcher.split(), f"tests/bench/{benchmark.script}"]
    return [*(word.format(**places) for word in words), *arguments]


def run(words: Sequence[str]) -> int:
    """The exit code of a command. After a signal this waits for the benchmark, which must take its lab down."""
    print(shlex.join(words), flush=True)
    with subprocess.Popen(["env", *words], cwd=ROOT) as process:
        signal.signal(signal.SIGINT, lambda *_: None)  # the terminal sends it to the benchmark too
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description="Run benchmarks in turn, until one fails.")
    parser.add_argument("--only", default="", help="names with commas between them; none: list the benchmarks")
    parser.add_argument("--programs", default=".programs", help="the Makefile's PROGRAMS_DIR")
    parser.add_argument("--targets", action="store_true", help="only print the make targets that they need")
    parser.add_argument("arguments", nargs="*", help="for the benchmarks, after --")
    args = parser.parse_args(argv)
    names = args.only.replace(",", " ").split()
    if not names:
        for name, each in BENCHMARKS.items():
            print(f"{name:<15} {'as root: ' * each.needs_root}{each.description}")
        return 0
    if not set(names) <= set(BENCHMARKS):
        parser.error(f"cannot run ONLY={args.only}: need some of {' '.join(BENCHMARKS)}")
    chosen = [BENCHMARKS[name] for name in dict.fromkeys(names)]
    if args.targets:
        print(*dict.fromkeys(target for each in chosen for target in make_targets(each, args.programs)))
        return 0
    for each in chosen:
        if code := run(command_line(each, args.arguments, args.programs)):
            return code
    return 0


if __name__ == "__main__":
    sys.exit(main())
