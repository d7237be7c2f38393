"""Loses and returns the hosts of a lab (net/netns.sh), from inside that lab."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

WAYS = ("kill", "cut", "freeze")


def _holder_file(node: str) -> Path:
    return Path(os.environ["HPCPS_NET_DIR"]) / f"{node}.pid"


def _holder(node: str) -> int:
    path = _holder_file(node)
    return int((path if path.exists() else path.with_suffix(".away")).read_text())


def kill_processes(node: str, number: int = signal.SIGKILL) -> None:
    """Signal every process of a node at once, Slurm's own too. SIGKILL ends them as a loss of power does."""
    holder = _holder(node)
    host = os.readlink(f"/proc/{holder}/ns/uts")
    for each in (signal.SIGSTOP, number):  # no process may report the end of another
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit() and int(entry.name) != holder:
                with contextlib.suppress(OSError):  # it has ended meanwhile
                    if os.readlink(entry / "ns" / "uts") == host:
                        os.kill(int(entry.name), each)


def _set_link(node: str, state: str) -> None:
    subprocess.run(["nsenter", f"--target={_holder(node)}", "--net", "ip", "link", "set", "eth0", state], check=True)


def lose(node: str, way: str) -> None:
    """Kill a node's processes, cut its link, or freeze its processes. Nothing can be started there afterwards."""
    _holder_file(node).rename(_holder_file(node).with_suffix(".away"))
    if way == "cut":
        _set_link(node, "down")
    else:
        kill_processes(node, signal.SIGKILL if way == "kill" else signal.SIGSTOP)


def bring_back(node: str) -> None:
    """Reboot a lost node; do nothing for another."""
    if not _holder_file(node).exists():
        kill_processes(node)
        _set_link(node, "up")
        _holder_file(node).with_suffix(".away").rename(_holder_file(node))


def wait_until(
    is_true: Callable[[], object], explain: Callable[[], str], limit_s: float = 120.0, *, poll_s: float = 0.1
) -> None:
    end_s = time.monotonic() + limit_s
    while not is_true():
        assert time.monotonic() < end_s, explain()
        time.sleep(poll_s)


def steps_of(folder: Path, attempt: str) -> list[list[str]]:
    """The words that net/surviving_job.py or net/surviving_script.py have written for each step of an attempt."""
    path = folder / f"steps-{attempt}"
    return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []
