"""Counts the GPUs of this host before any rank exists, without loading torch into the launching process."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from hpcps.launch.environment import output_of

__all__ = ["count_gpus"]

_DEVICE_FILES = ("nvidiactl", "kfd", "dri", "dxg", "accel")
"""Those of NVIDIA, AMD, Intel, WSL and other accelerators. Without any, the seconds of importing torch are saved."""
_ASK_TORCH = "from hpcps.torch.devices import accelerator as a; print('GPUs:', a().device_count() if a() else 0)"


def count_gpus(
    environ: Mapping[str, str], dev_root: Path = Path("/dev"), run: Callable[[Sequence[str]], str] = output_of
) -> int:
    """The number of GPUs that Slurm has given the job on this host, else the number that torch sees."""
    given = environ.get("SLURM_GPUS_ON_NODE", "")
    if given.isdecimal():
        return int(given)
    if not any((dev_root / name).exists() for name in _DEVICE_FILES):
        return 0
    found = re.search(r"^GPUs: (\d+)$", run([sys.executable, "-c", _ASK_TORCH]), re.MULTILINE)
    return int(found[1]) if found else 0
