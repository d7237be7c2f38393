"""What the scripts of real.py share: two unequal devices without a sleep, and a clock. Import it before torch.

Each worker gets one core. Unless DEVICES=equal, the second may use only the oldest vector instructions of an x86 CPU.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from pathlib import Path

RANK = int(os.environ["RANK"])
DATA = Path(os.environ["HPCPS_DATA"])

os.sched_setaffinity(0, {sorted(os.sched_getaffinity(0))[RANK]})
if RANK == 1 and os.environ.get("DEVICES") != "equal":
    # oneDNN and MKL read these at their first operation
    os.environ["ONEDNN_MAX_CPU_ISA"] = "SSE41"
    os.environ["MKL_CBWR"] = "COMPATIBLE"


class Clock:
    """Times every step. Create it just before the first one."""

    def __init__(self) -> None:
        self._ended_s = time.monotonic()
        self._steps_s: list[float] = []
        self._sizes: list[int] = []

    def end_step(self, local_batch: int) -> None:
        now_s = time.monotonic()
        self._steps_s.append(now_s - self._ended_s)
        self._sizes.append(local_batch)
        self._ended_s = now_s

    def save(self, *, parameters: Sequence[float] = (), s_star: float = 0.0) -> None:
        if RANK == 0:
            result = {"steps_s": self._steps_s, "sizes": self._sizes, "parameters": list(parameters), "s_star": s_star}
            Path(os.environ["RESULT"]).write_text(json.dumps(result))
