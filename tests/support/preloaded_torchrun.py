"""Runs torchrun in a fork of a process that has imported the libraries already.

Imports take nearly all the time of a small script, and the oracle of 500 scripts would pay for them on every rank.
"""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

__all__ = ["torchrun"]

_PRELOADED = ["torch._dynamo", "torch.distributed.run", "accelerate", "lightning", "transformers.trainer"]


@contextlib.contextmanager
def torchrun(words: Sequence[str], folder: Path, environ: Mapping[str, str]) -> Iterator[Callable[[float], int | None]]:
    """Start torchrun with flags and a script, and yield a function that waits some seconds for its exit code."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_PRELOADED)
    process = context.Process(target=_run, args=(list(words), folder, dict(environ)))
    process.start()

    def wait(timeout_s: float) -> int | None:
        process.join(timeout_s)
        return process.exitcode

    try:
        yield wait
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.kill()
        process.join()


def _run(words: list[str], folder: Path, environ: dict[str, str]) -> None:
    import torch.distributed.run

    gc.freeze()  # a collection would copy every page of the parent
    sys.path.insert(0, os.path.dirname(words[-1]))
    os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environ)
    output = os.open("output.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    torch.set_num_threads(1)
    words = ["--run-path", "--start-method=fork", *words]
    _start_ranks_together(int(torch.distributed.run.parse_args(words).nproc_per_node))
    torch.distributed.run.main(words)


def _start_ranks_together(num_ranks: int) -> None:
    """Keep each rank from running its script until torchrun has forked the last one.

    When a rank connects to torchrun's store, a thread of torchrun looks up its host name. A rank that is forked during
    that lookup inherits the locked mutex of glibc's resolver, and hangs in its own first lookup.
    """
    import torch.distributed.run

    all_forked = multiprocessing.get_context("fork").Barrier(num_ranks)
    run_script = torch.distributed.run.run_script_path

    def run_after_last_fork(*words: str) -> None:
        all_forked.wait()
        run_script(*words)

    torch.distributed.run.run_script_path = run_after_last_fork
