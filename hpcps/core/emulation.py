"""Emulated devices: how long a batch or an update would take on a device of a given speed.

Emulation only adds sleeps; it changes no computed value. A trace file is read once, at start-up.
Only the runtime imports this module. Workers and servers get a `Device`, and the transport a bandwidth.
"""

from __future__ import annotations

import bisect
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from hpcps.core.config import EmulateConfig, RunConfig
from hpcps.core.layout import Roles
from hpcps.core.pacing import Device
from hpcps.errors import ConfigError, LaunchError

__all__ = ["EmulatedPacer", "Emulation", "server_device", "worker_device"]


class Emulation:
    """The one reader of a job's ``emulate`` settings."""

    def __init__(self, config: RunConfig) -> None:
        self._config = own = config.emulate
        self.link_bytes_per_s = own.link_bytes_per_s
        self.has_slow_servers = any(own.server_bytes_per_s) or any(each.is_server for each in own.parsed_script())
        self.has_workers = bool(own.speeds or own.trace) or not all(each.is_server for each in own.parsed_script())
        self.check = partial(check_emulation, own)
        self.server_device = partial(server_device, own)

    def worker_device(self, worker: int) -> EmulatedDevice | None:
        """Return a worker's device. All workers get one or none, because emulated devices join further collectives."""
        return worker_device(self._config, worker) or (EmulatedDevice([]) if self.has_workers else None)

    def renumbered(
        self, workers: list[int], servers: list[int], *, by_worker: Callable[[tuple[float, ...]], tuple[float, ...]]
    ) -> EmulateConfig:
        """Return the settings for ranks that had these indices in the first attempt. ``by_worker`` reorders a list."""
        emulate = _without_trace(self._config)
        script = tuple(
            f"{change.step}:{'s' * change.is_server}{origins.index(change.index)}={change.speed!r}"
            for change in emulate.parsed_script()
            if change.index in (origins := servers if change.is_server else workers)
        )
        rates = emulate.server_bytes_per_s
        rates = tuple(rates[index] for index in servers) if len(rates) == len(servers) else rates
        return emulate.replace(speeds=by_worker(emulate.speeds), script=script, server_bytes_per_s=rates)


class EmulatedDevice(Device):
    """A device with a given speed, which may change from step to step.

    Args:
        changes: (step, seconds per unit of work from that step on), by ascending step. 0 seconds, and any step
            before the first entry, mean the real speed.
    """

    def __init__(self, changes: Sequence[tuple[int, float]]) -> None:
        self._steps = [step for step, _ in changes]
        self._unit_s = [unit_s for _, unit_s in changes]
        self._pacer = EmulatedPacer()

    def pace(self, step: int, work: float, *, began_s: float) -> None:
        self._pacer.sleep_until_done(began_s, self.seconds(step, work))

    def after_all_reduce(self, barrier: Callable[[], None]) -> None:
        barrier()

    def seconds(self, step: int, work: float) -> float:
        index = bisect.bisect_right(self._steps, step) - 1
        return work * self._unit_s[index] if index >= 0 else 0.0

    def timed_elems(self, num_elems: int) -> int:
        return 0  # it takes its time per sample

    def timed_pass_s(self, whole_s: float, served_s: float) -> float:
        return served_s  # it takes its time for the rows that move, and for nothing else


class EmulatedPacer:
    """Sleeps until an emulated device would be done, and subtracts any oversleep from later sleeps.

    Args:
        clock: monotonic time in seconds.
        sleep: sleeps for at least the given seconds.
    """

    def __init__(
        self, *, clock: Callable[[], float] = time.monotonic, sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._overslept_s = 0.0

    def sleep_until_done(self, began_s: float, seconds: float) -> None:
        """Sleep until ``seconds`` after ``began_s``; return at once if that time has passed.

        The oversleep carried forward is capped at ``seconds``, so the device does not look fast for long after a stall.
        """
        end_s = began_s + seconds
        left_s = end_s - self._clock()
        if left_s <= 0:
            return
        credit_s = min(left_s, self._overslept_s)
        if credit_s < left_s:
            self._sleep(left_s - credit_s)
            self._overslept_s = min(seconds, max(0.0, self._clock() - (end_s - credit_s)))
        else:
            self._overslept_s -= credit_s


def read_trace(path: str | Path) -> dict[int, tuple[float, ...]]:
    """Return each worker's seconds per sample by ascending step, from lines ``STEP SECONDS ...`` and # comments.

    Raises:
        ConfigError: the file is unreadable, has no step, or has an invalid line; names file and line.
    """
    try:
        lines = Path(path).read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise ConfigError(f"cannot read trace {str(path)!r}: {reason}; correct emulate.trace") from error
    rows: dict[int, tuple[float, ...]] = {}
    for number, line in enumerate(lines, start=1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        problem = _problem(words, after=next(reversed(rows), -1), num_workers=len(next(iter(rows.values()), ())))
        if problem:
            raise ConfigError(f"cannot read trace {str(path)!r} line {number}: {problem}; correct the line")
        rows[int(words[0])] = tuple(map(float, words[1:]))
    if not rows:
        raise ConfigError(
            f"cannot read trace {str(path)!r}: got {len(lines)} lines without a step, need lines 'STEP SECONDS ...';"
            " correct emulate.trace"
        )
    return rows


def _problem(words: Sequence[str], *, after: int, num_workers: int) -> str:
    """What is wrong with a line of a trace; empty if it is valid."""
    if not (words[0].isascii() and words[0].isdigit()):
        return f"got step {words[0]!r}, need an integer"
    if int(words[0]) <= after:
        return f"got step {words[0]} after step {after}, need ascending steps"
    for word in words[1:]:
        try:
            fits = 0 < float(word) < math.inf
        except ValueError:
            fits = False
        if not fits:
            return f"got {word!r}, need seconds above 0"
    wanted = num_workers or max(1, len(words) - 1)
    if len(words) - 1 != wanted:
        return f"got {len(words) - 1} numbers after the step, need {wanted}, one per worker"
    return ""


def worker_device(config: EmulateConfig, worker: int) -> EmulatedDevice | None:
    """The emulated device of the worker with this index, or None. Its unit of work is a sample.

    Raises:
        ConfigError: the trace cannot be read.
    """
    if config.trace:
        (_, first), *later = read_trace(config.trace).items()  # the first line applies from step 0
        return EmulatedDevice([(step, row[worker]) for step, row in [(0, first), *later]])
    changes = [(0, config.sample_s / config.speeds[worker])] if config.speeds else []
    changes += [
        (change.step, config.sample_s / change.speed)
        for change in config.parsed_script()
        if not change.is_server and change.index == worker
    ]
    return EmulatedDevice(changes) if changes else None


def server_device(config: EmulateConfig, server: int) -> EmulatedDevice | None:
    """The emulated device of the server with this index, or None. Its unit of work is an uncompressed gradient byte."""
    changes = [(0, config.server_bytes_per_s[server])] if config.server_bytes_per_s else []
    changes += [
        (change.step, change.speed) for change in config.parsed_script() if change.is_server and change.index == server
    ]
    return EmulatedDevice([(step, 1 / rate if rate else 0.0) for step, rate in changes]) if changes else None


def check_emulation(config: EmulateConfig, roles: Roles) -> None:
    """Check at start-up that the emulation settings fit the ranks of the job.

    Raises:
        ConfigError: the trace cannot be read.
        LaunchError: a list does not have one number per rank, or the script names a rank that does not exist.
    """
    num_workers = len(roles.workers)
    num_servers = len(roles.servers)
    _check_count("speeds", config.speeds, num_workers, "per worker", "--emulate-speeds")
    _check_count("server rates", config.server_bytes_per_s, num_servers, "per server", "--emulate-server-bytes-per-s")
    for change in config.parsed_script():
        role, count = ("server", num_servers) if change.is_server else ("worker", num_workers)
        if change.index >= count:
            raise LaunchError(
                f"cannot emulate a change at step {change.step}: got {role} {change.index}, need 0 to {count - 1};"
                " change --emulate-script or the number of ranks"
            )
    if config.trace:
        num_columns = len(next(iter(read_trace(config.trace).values())))
        if num_columns != num_workers:
            raise LaunchError(
                f"cannot emulate trace {config.trace!r}: got {num_columns} workers, need {num_workers};"
                " change the file or the number of ranks"
            )


def _check_count(what: str, values: Sequence[float], count: int, each: str, flag: str) -> None:
    if values and len(values) != count:
        raise LaunchError(
            f"cannot emulate {what} {':'.join(f'{value:g}' for value in values)}: got {len(values)}, need {count},"
            f" one {each}; change {flag} or the number of ranks"
        )


def _without_trace(emulate: EmulateConfig) -> EmulateConfig:
    """Express a trace file, whose columns are those of the first attempt, as speeds and their changes."""
    if not emulate.trace:
        return emulate
    (_, first), *later = read_trace(emulate.trace).items()
    changes = [f"{step}:{at}={emulate.sample_s / unit_s!r}" for step, row in later for at, unit_s in enumerate(row)]
    speeds = tuple(emulate.sample_s / unit_s for unit_s in first)
    return emulate.replace(trace="", speeds=speeds, script=(*emulate.script, *changes))
