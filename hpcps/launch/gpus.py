"""Counts the GPUs of hosts before any rank exists, without loading torch into the launching process."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from hpcps.errors import LaunchError
from hpcps.launch.environment import integer_in, output_of

__all__ = ["ASK_HOST", "count_gpus", "count_remote_gpus"]

_DEVICE_FILES = ("nvidiactl", "kfd", "dri", "dxg", "accel")
"""Device files of NVIDIA, AMD, Intel, WSL and other accelerators. Without any, the slow import of torch is skipped."""
_ASK_TORCH = (
    "from hpcps.engine.device.devices import accelerator as a; print('GPUs:', a().device_count() if a() else 0)"
)
ASK_HOST = "import os; from hpcps.launch.gpus import count_gpus; print('GPUs:', count_gpus(os.environ))"
"""The program that `count_remote_gpus` needs on each host."""


def count_gpus(
    environ: Mapping[str, str], dev_root: Path = Path("/dev"), run: Callable[[Sequence[str]], str] = output_of
) -> int:
    """The number of GPUs that Slurm has given the job on this host, else the number that torch sees."""
    if (given := integer_in(environ, "SLURM_GPUS_ON_NODE")) is not None:
        return given
    if not any((dev_root / name).exists() for name in _DEVICE_FILES):
        return 0
    found = re.search(r"^GPUs: (\d+)$", run([sys.executable, "-c", _ASK_TORCH]), re.MULTILINE)
    return int(found[1]) if found else 0


def count_remote_gpus(outputs: Mapping[str, str]) -> list[int]:
    """The GPUs of some hosts, given the output of `ASK_HOST` on each.

    Raises:
        LaunchError: a host gives no count.
    """
    counts = []
    for host, text in outputs.items():
        found = re.search(r"^GPUs: (\d+)$", text, re.MULTILINE)
        if found is None:
            raise LaunchError(
                f"cannot count the GPUs of {host}: got {text.strip()[-200:]!r}; check that ssh reaches it, or pass a"
                " number as --nproc-per-node"
            )
        counts.append(int(found[1]))
    return counts
