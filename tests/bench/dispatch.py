"""The table of benchmarks behind ``make bench``. It uses only the standard library, so listing them needs no .venv.

python tests/bench/dispatch.py [--only race,net|help] [-- ARGUMENTS OF THE BENCHMARKS]
"""

from __future__ import annotations

import argparse
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
LIBRARIES = "{libraries}/site-packages"


class Command(NamedTuple):
    """A script of this folder.

    Args:
        script: its file.
        args: if ARGS are given, whether to pass them on, ignore them, or skip this command.
        path: its PYTHONPATH; empty: the caller's.
        one_thread: limit OpenMP and OpenBLAS to one thread.
        launcher: the words before the script.
    """

    script: str
    args: Literal["pass", "ignore", "skip"] = "pass"
    path: str = ""
    one_thread: bool = False
    launcher: str = "{python}"


class Benchmark(NamedTuple):
    """A name that ONLY accepts.

    Args:
        description: for ONLY=help.
        commands: run in this order.
        libraries: the folder of PROGRAMS_DIR that make installs first.
        mpi: the same of MPI_DIR.
        needs_root: for the network lab. It is not enforced here, because --help and --judge need no lab.
    """

    description: str
    commands: Sequence[Command]
    libraries: str = ""
    mpi: str = ""
    needs_root: bool = False


BENCHMARKS = {
    "host": Benchmark(
        "one-host figures against plain torch and DDP (the default)", [Command("bench.py", args="ignore")]
    ),
    "flights": Benchmark(
        "each mode against DDP on 327,346 flights and four emulated workers; 6 minutes", [Command("flights.py")]
    ),
    "race": Benchmark(
        "throughput on uneven clusters against plain and tuned DDP; about two hours (ARGS=--help)",
        [Command("race.py")],
        needs_root=True,
    ),
    "article": Benchmark(
        "groups of three, the servers' optimizer and the exchange's cost against DDP; 25 minutes (ARGS=--help)",
        [Command("article.py")],
        needs_root=True,
    ),
    "converge": Benchmark(
        "time to a validation loss against DDP and its hooks (ARGS=--help)", [Command("converge.py")], needs_root=True
    ),
    "real": Benchmark(
        "DDP, FSDP2 and TRL scripts on really unequal cores, all steps timed; an hour (HPCPS_DATA, ARGS=--help)",
        [Command("real.py", path=LIBRARIES)],
        libraries="libraries",
    ),
    "finetune": Benchmark(
        "distilgpt2 by an unchanged Trainer script, against torchrun; 6 minutes (HPCPS_DATA)", [Command("finetune.py")]
    ),
    "stale": Benchmark(
        "time to a validation loss in hybrid mode, against DDP and DiLoCo; 6 hours (HPCPS_DATA, ARGS=--help)",
        [Command("stale.py", path=LIBRARIES)],
        libraries="torchft",
        needs_root=True,
    ),
    "target": Benchmark(
        "speed to a validation loss with the article's command and across two racks; an hour (HPCPS_DATA, ARGS=--help)",
        [Command("stale_rows.py")],
        needs_root=True,
    ),
    "recommender": Benchmark(
        "a DLRM of 26 tables against TorchRec, over links as root; without ARGS also files and AUC;"
        " an hour (HPCPS_DATA, ARGS=--help)",
        [
            Command("recommender.py", path=LIBRARIES),
            Command("files.py", args="skip", one_thread=True),
            Command("clicks.py", args="skip", one_thread=True),
        ],
        libraries="torchrec",
    ),
    "steps": Benchmark(
        "the steps that local steps need to a validation loss, by groups and period; 30 minutes (HPCPS_DATA)",
        [Command("steps.py", one_thread=True, path="tests/support")],
    ),
    "net": Benchmark(
        "communication alone against DDP on the same links", [Command("net.py", args="ignore")], needs_root=True
    ),
    "plan": Benchmark(
        "the forecasts of hpcps plan against the race and five drawn clusters; 80 minutes",
        [Command("plan.py")],
        needs_root=True,
    ),
    "scale": Benchmark(
        "the coordinator with up to 10,000 simulated workers, and messages per rank; 4 minutes",
        [Command("scale.py", one_thread=True, path="tests/support")],
    ),
    "soak": Benchmark("memory and descriptors during a million pushes in async mode; 10 minutes", [Command("soak.py")]),
    "codecs": Benchmark(
        "codec kernels against the same operations in torch", [Command("codecs.py", args="ignore", one_thread=True)]
    ),
    "rows": Benchmark(
        "embedding row kernels against the same operations in torch", [Command("rows.py", args="ignore")]
    ),
    "chooser": Benchmark(
        "the codec auto against each fixed codec, on links of 50 Mb/s to 40 Gb/s; 10 minutes",
        [Command("chooser.py", args="ignore")],
    ),
    "quality": Benchmark(
        "effect of codecs and mixed precision on model quality",
        [
            Command("quality.py", args="ignore"),
            Command("precision.py", args="ignore"),
            Command("safeguards.py", args="ignore"),
        ],
    ),
    "mechanisms": Benchmark(
        "each mechanism on and off, three of them as root; 20 minutes (ARGS=--help)",
        [Command("mechanisms.py", one_thread=True, path="tests/support:docs")],
    ),
    "adaptive": Benchmark(
        "adaptation to changing speeds and servers; 20 minutes (HPCPS_DATA)", [Command("adaptive.py", args="ignore")]
    ),
    "large": Benchmark(
        "a model of 2.2 GB in one tensor; needs 18 GB of memory",
        [Command("large.py", args="ignore", launcher="{python} -m hpcps launch -n 3 --server-num 1")],
    ),
    "embeddings": Benchmark(
        "server-side tables: against torch, over links (as root), cache, memory limit, 1e8 rows",
        [Command("embeddings.py", args="ignore")],
    ),
    "checkpoint": Benchmark("step time and file size with checkpoints", [Command("checkpoint.py", args="ignore")]),
    "cpu": Benchmark(
        "CPU seconds per GB of the gradient exchange, beside gloo", [Command("exchange_cpu.py")], needs_root=True
    ),
    "loss": Benchmark(
        "time from the loss of a host to the next step, beside torchrun; 20 minutes",
        [Command("host_loss.py", path="{root}/tests/support", launcher="tests/net/inside.sh openmpi 4 {python}")],
        mpi="openmpi",
        needs_root=True,
    ),
    "events": Benchmark(
        "overhead of events, and the report of 200 ranks", [Command("events.py", args="ignore", path="tests/support")]
    ),
    "diagnosis": Benchmark(
        "the bottleneck diagnosis on jobs with one planted bottleneck each",
        [Command("diagnosis.py", args="ignore")],
        needs_root=True,
    ),
    "ends": Benchmark(
        "200 jobs end cleanly, half of them under load; ARGS=--jobs=N for fewer",
        [Command("ends.py", path="{root}/tests/support:{root}/tests/slurm")],
    ),
    "idle": Benchmark("CPU use of waiting ranks", [Command("idle.py", args="ignore")]),
}
OLD_NAMES = {"verdicts": "diagnosis"}


def make_targets(benchmark: Benchmark, programs: str) -> Iterator[str]:
    """What make must build or install first."""
    yield "build"
    if benchmark.libraries:
        yield f"{programs}/{benchmark.libraries}/.installed"
    if benchmark.mpi:
        yield f".mpi/{benchmark.mpi}"


def command_lines(benchmark: Benchmark, arguments: Sequence[str], programs: str) -> Iterator[list[str]]:
    """The words of each command, its environment variables first."""
    places = {"root": ROOT, "python": sys.executable, "libraries": ROOT / programs / benchmark.libraries}
    for command in benchmark.commands:
        if arguments and command.args == "skip":
            continue
        words = [f"PYTHONPATH={command.path}"] if command.path else []
        words += ["OMP_NUM_THREADS=1", "OPENBLAS_NUM_THREADS=1"] if command.one_thread else []
        words += [*command.launcher.split(), f"tests/bench/{command.script}"]
        yield [*(word.format(**places) for word in words), *(arguments if command.args == "pass" else ())]


def run(words: Sequence[str]) -> int:
    """The exit code of a command. After a signal this waits for the benchmark, which must take its lab down."""
    print(shlex.join(words), flush=True)
    with subprocess.Popen(["env", *words], cwd=ROOT) as process:
        signal.signal(signal.SIGINT, lambda *_: None)  # the terminal sends it to the benchmark too
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
    return process.returncode if process.returncode >= 0 else 128 - process.returncode


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description="Run benchmarks in turn, until one fails.")
    parser.add_argument("--only", default="", help="names with commas between them, or help; default: host")
    parser.add_argument("--programs", default=".programs", help="the Makefile's PROGRAMS_DIR")
    parser.add_argument("--targets", action="store_true", help="only print the make targets that they need")
    parser.add_argument("arguments", nargs="*", help="for the benchmarks, after --")
    args = parser.parse_args(argv)
    if args.only == "help":
        for name, each in BENCHMARKS.items():
            print(f"{name:<15} {'as root: ' * each.needs_root}{each.description}")
        return 0
    names = [OLD_NAMES.get(name, name) for name in args.only.replace(",", " ").split()] or ["host"]
    if not set(names) <= set(BENCHMARKS):
        parser.error(f"cannot run ONLY={args.only}: need some of {' '.join(BENCHMARKS)}")
    chosen = [BENCHMARKS[name] for name in dict.fromkeys(names)]
    if args.targets:
        print(*dict.fromkeys(target for each in chosen for target in make_targets(each, args.programs)))
        return 0
    for each in chosen:
        for words in command_lines(each, args.arguments, args.programs):
            if code := run(words):
                return code
    return 0


if __name__ == "__main__":
    sys.exit(main())
