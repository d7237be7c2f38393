"""``hpcps compare``: run the first batches of a script twice, with equal batches and with hpcps, and compare them.

Each run is a launch of its own, which a ``SystemExit`` ends inside the training loop.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from hpcps.cli import launch, run
from hpcps.cli.options import Request, TieredParser, add_flags, add_launcher_flags, add_output_directory, read_request
from hpcps.cli.script_kind import Kind, kind_of
from hpcps.core.config import GRADIENT_SAMPLES
from hpcps.core.settings import DEFAULT_SOURCE
from hpcps.errors import ConfigError, DataError, LaunchError

if TYPE_CHECKING:
    from hpcps.telemetry.gradient_check import Recording
    from hpcps.telemetry.reader import RunEvents

__all__ = ["main", "make_parser"]

_NUM_BATCHES = 60
_OWN_FLAGS = ("--out", "--batches")
_FORCED_FLAGS = (
    "--set=capacity.probe=on", "--checkpoint-dir=", "--fault-tolerant=off", "--tensorboard=", "--prometheus=",
    "--wandb=", "--mlflow=",
)  # fmt: skip
_BASELINE_FLAGS = (
    "--heterogeneous=off", "--sync-mode=sync", "--overlap=0", "--optimizer-on=auto", "--compression=*=none",
    "--comm-mode=auto", "--local-steps=off",
)  # fmt: skip
_NOTICE = "each run stops the script early; the script writes its files as usual, and must not resume from them"
_LOSS_NOTICE = "ignore the losses and metrics that the script prints; the runs undo different numbers of updates"


def make_parser() -> argparse.ArgumentParser:
    """The parser of this command's flags."""
    parser = TieredParser(
        everyday=("--worker-num", "--server-num", "--sync-mode", "--compression", "--batches", "--out"),
        prog="hpcps compare",
        usage="hpcps compare [flags] script.py [arguments]",
        description="Run the first batches of a script twice: with plain DDP, then with hpcps and the given flags."
        " Print both throughputs, what limits the gain, and whether the gradients and the workers' models agree. For a"
        " native script, the baseline is equal batch sizes with MPI's allreduce.",
        epilog=f"{_NOTICE.capitalize()}. A script that does not import hpcps runs with --ddp.",
    )
    add_launcher_flags(parser)
    parser.add_argument(
        "--batches",
        metavar="N",
        default=str(_NUM_BATCHES),
        help=f"global batches of each run, of which the last third is timed; default: {_NUM_BATCHES}",
    )
    add_output_directory(parser, "hpcps-compare")
    add_flags(parser)
    return parser


def main(arguments: Sequence[str], environ: Mapping[str, str] = os.environ) -> int:
    """Run the command; returns the exit code of a run that failed, or 0.

    Raises:
        HpcpsError: the command line is invalid, or the script trains too few steps to measure.
    """
    from hpcps.launch.environment import launcher_hint

    hint = launcher_hint(environ)
    if hint is not None and hint.size != 1:
        with run.report_once(is_rank=True):
            raise LaunchError(f"cannot compare under {hint.launcher}: compare starts two jobs; leave the launcher out")
    request = read_request(make_parser(), arguments, environ)
    options = make_parser().parse_args(request.flags)
    kind = kind_of(request.program)
    if not (options.batches.isdecimal() and int(options.batches) >= 12):
        raise ConfigError(f"cannot compare {options.batches!r} batches: need an integer of at least 12; write 60")
    config = request.resolved.config
    directory = options.out.absolute()
    is_given = request.resolved.sources["ddp"] != DEFAULT_SOURCE
    is_patched = config.ddp if is_given else kind not in (Kind.NATIVE, Kind.ADAPTED)
    is_ddp = is_patched or kind is Kind.ADAPTED
    flags = _shared_flags(request, is_patched=is_patched, num_batches=int(options.batches))
    if config.emulate.link_bytes_per_s:
        raise ConfigError("cannot compare over emulated links: they do not slow the baseline; leave them out")
    if request.show_config:
        return launch.main(flags, environ)
    run.check_program(request.program, "hpcps compare")
    name = "torch DDP" if is_ddp else "equal batches, MPI allreduce"
    baseline = [*_BASELINE_FLAGS, f"--set=comm.reduce={'torch' if is_ddp else 'mpi'}"]
    read_request(launch.make_parser(), flags, environ)  # refuse wrong flags before the baseline runs
    print(f"hpcps compare: {_NOTICE}\nhpcps compare: {_LOSS_NOTICE}", file=sys.stderr)
    runs = []
    for label, out, own_flags in ((name, directory / "baseline", baseline), ("hpcps", directory / "hpcps", [])):
        print(f"hpcps compare: running {label}", file=sys.stderr, flush=True)
        began_s = time.time()
        for stale in out.glob(GRADIENT_SAMPLES.format("*")):
            stale.unlink()
        if code := launch.main([*flags, *own_flags, f"--log-dir={out}", "--", *request.program], environ):
            print(f"hpcps compare: the run with {label} failed", file=sys.stderr)
            return code
        runs.append(_events(out, began_s=began_s))
    _compare(runs[0], runs[1], name=name)
    return 0


def _events(out: Path, *, began_s: float) -> RunEvents:
    from hpcps.telemetry.reader import read_run

    events = read_run(out) if any(out.glob("events-r*.jsonl")) else None
    if events is None or events.last_s < began_s:
        raise DataError(
            f"cannot compare: the run left no events in {out}; the script must join the job (see --ddp), and all hosts"
            " must share --out"
        )
    return events


def _compare(baseline: RunEvents, ours: RunEvents, *, name: str) -> None:
    from hpcps.telemetry.gradient_check import check_gradients, check_replicas, doubt
    from hpcps.telemetry.summary import compare_throughput

    throughput = compare_throughput(baseline, ours, name=name)
    expected = _recordings(baseline)
    found = _recordings(ours)
    print(f"\ndetails: hpcps report {shlex.join([str(baseline.folder), str(ours.folder)])}\n\n{throughput}")
    # Hybrid mode compresses without a rule.
    is_lossy = ours.runs[0].config.compression.may_be_lossy() or any(e.reply_codec != "none" for e in ours.exchanges)
    print(check_gradients(expected, found, is_lossy=is_lossy))
    print(check_replicas(expected, found))
    reason = doubt(expected, found)
    print(f"\nverdict: NOT confirmed: {reason}" if reason else "\nverdict: agrees")


def _shared_flags(request: Request, *, is_patched: bool, num_batches: int) -> list[str]:
    """The flags of both runs, for ``hpcps launch``."""
    flags = ["--heterogeneous=on"] if request.resolved.sources["heterogeneous"] == DEFAULT_SOURCE else []
    flags += [f"--num-ranks={request.num_ranks}"] if request.num_ranks else []
    flags += [f"--launcher={request.launcher}"] if request.launcher else []
    flags += [flag for flag in request.flags if flag.partition("=")[0] not in _OWN_FLAGS]
    flags += ["--ddp=on"] if is_patched else []
    return [*flags, *_FORCED_FLAGS, f"--set=capacity.compare_batches={num_batches}"]


def _recordings(events: RunEvents) -> list[Recording]:
    from hpcps.telemetry.gradient_check import read_recordings

    first = events.runs[0]
    servers = {each.rank for each in events.runs if each.role == "server"}
    return read_recordings(events.folder, workers=[rank for rank in range(first.world_size) if rank not in servers])
