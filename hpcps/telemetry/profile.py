"""The probe profile: speeds, links and memory of a cluster running a script, from the events of its warm-up."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from hpcps.core.cluster import HostLink
from hpcps.core.paths import user_path
from hpcps.core.units import counted, format_bit_rate, format_bytes, format_number, format_seconds
from hpcps.errors import ConfigError, DataError
from hpcps.telemetry.reader import RunEvents

__all__ = ["Profile", "RankProfile", "Speed", "make_profile", "model_bytes_of", "read_profile"]

PROFILE_VERSION = 1


class Speed(msgspec.Struct, frozen=True, kw_only=True):
    """A worker's measured speed. Errors are standard errors.

    Args:
        share: its local batch size in a balanced batch.
        samples_per_s: its throughput at that size, excluding waits.
        error_frac: relative error of that throughput.
        fixed_s: time per step that is independent of the batch size.
        per_sample_s: time per additional sample.
        per_sample_error_s: error of ``per_sample_s``.
        held_samples: the largest batch that it has run.
        max_samples: the largest batch that should fit, from peak device memory or ``partition.caps``; 0: unknown.
    """

    share: int
    samples_per_s: Annotated[float, msgspec.Meta(gt=0)]
    error_frac: float
    fixed_s: float
    per_sample_s: float
    per_sample_error_s: float
    held_samples: int
    max_samples: int


class RankProfile(msgspec.Struct, frozen=True, kw_only=True):
    """A rank with its peak memory and its host's free memory. Servers have no speed."""

    rank: int
    host: str
    peak_bytes: int
    free_bytes: int
    speed: Speed | None


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """The profile of one cluster with one script.

    Args:
        version: format version.
        s_star: maximum speedup from balancing.
        model_bytes: size of the dense trainable parameters.
        ranks: the ranks' profiles, in rank order.
        links: each host's link to the first server.
    """

    version: int = PROFILE_VERSION
    s_star: float
    model_bytes: int
    ranks: tuple[RankProfile, ...]
    links: tuple[HostLink, ...]

    @property
    def prior(self) -> str:
        """The speeds in the format of ``capacity.prior``."""
        speeds = [each.speed.samples_per_s for each in self.ranks if each.speed is not None]
        return ":".join(f"{speed / min(speeds):.3g}" for speed in speeds)

    def as_json(self) -> str:
        """Serialize the profile for `read_profile`."""
        return msgspec.json.format(msgspec.json.encode(self).decode()) + "\n"

    def __str__(self) -> str:
        head = ("rank", "host", "samples/s", "batch", "step time of n samples", "max batch", "memory", "host memory")
        parts = [f"balancing can give up to {self.s_star:.2f} times the throughput of equal batch sizes (S*)"]
        parts.append(_table([head, *map(_row, self.ranks)]))
        links = [link for link in self.links if link.bytes_per_s]
        rows = [("host", "interface", "to the first server", f"model transfer ({format_bytes(self.model_bytes)})")]
        for link in links:
            rate = f"{format_bit_rate(link.bytes_per_s)} ± {link.error_frac:.1%}"
            rows.append((link.host, link.interface or "-", rate, format_seconds(self.model_bytes / link.bytes_per_s)))
        return "\n\n".join([*parts, _table(rows) if links else "no links: all ranks are on one host"])


def _row(rank: RankProfile) -> tuple[str, ...]:
    speed = rank.speed
    cells = ("server", "", "", "")
    if speed is not None:
        sample = f"({format_number(1e3 * speed.per_sample_s)} ± {format_number(1e3 * speed.per_sample_error_s, 1)})"
        limit = f"to about {speed.max_samples}" if speed.max_samples else "or more"
        cells = (
            f"{speed.samples_per_s:,.{0 if speed.samples_per_s >= 100 else 2}f} ± {speed.error_frac:.1%}",
            str(speed.share),
            f"{1e3 * speed.fixed_s:.1f} + {sample} n ms",
            f"{speed.held_samples} {limit}",
        )
    return str(rank.rank), rank.host, *cells, format_bytes(rank.peak_bytes), f"{format_bytes(rank.free_bytes)} free"


def _table(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.rjust, row, widths)) for row in rows)


def make_profile(run: RunEvents) -> Profile:
    """Build the profile of a finished run.

    Raises:
        DataError: the run ended before speeds were measured, or the files of some ranks are missing.
    """
    first = run.runs[0]
    ends = {end.rank: end for end in run.ends}
    if len(ends) < first.world_size:
        raise DataError(
            f"cannot make a profile of {str(run.folder)!r}: got complete events of {counted(len(ends), 'rank')}, need"
            f" {first.world_size}; choose an --out that all hosts share"
        )
    if not (run.capacities and run.shares):
        raise DataError(
            f"cannot make a profile: speeds were not known after {counted(run.steps.step.max(initial=0), 'step')}, need"
            f" {first.config.capacity.settle_steps} batches with samples for every worker; give the script more"
            " epochs, or a larger global batch"
        )
    found = run.capacities[-1]
    speeds = {}
    for at, (rank, share) in enumerate(zip(found.workers, run.shares[-1].counts, strict=True)):
        size = max(1, share)
        seconds = found.fixed_s[at] + found.per_sample_s[at] * size
        far_s = found.per_sample_error_s[at] * abs(size - found.known_samples[at])
        speeds[rank] = Speed(
            share=share,
            samples_per_s=size / seconds,
            error_frac=math.hypot(found.error_frac[at], far_s / seconds),
            fixed_s=found.fixed_s[at],
            per_sample_s=found.per_sample_s[at],
            per_sample_error_s=found.per_sample_error_s[at],
            held_samples=round(found.most_samples[at]),
            max_samples=found.caps[at],
        )
    hosts = {each.rank: each.host for each in run.runs}
    ranks = tuple(
        RankProfile(
            rank=rank, host=hosts[rank], peak_bytes=end.peak_bytes, free_bytes=end.free_bytes, speed=speeds.get(rank)
        )
        for rank, end in sorted(ends.items())
    )
    links = run.networks[0].links if run.networks else ()
    return Profile(s_star=found.s_star, model_bytes=model_bytes_of(run), ranks=ranks, links=links)


def model_bytes_of(run: RunEvents) -> int:
    """Return the size of the dense trainable parameters of a run."""
    if stated := max((each.model_bytes for each in run.optimizers), default=0):
        return stated
    num_groups = len(run.groupings[-1].groups) if run.groupings else 1  # the members of each push every shard once
    return int(sum(own.raw_bytes[-1] for own in run.by_rank().values())) // num_groups


def read_profile(path: Path) -> Profile:
    """Read a profile that ``hpcps probe`` saved.

    Raises:
        ConfigError: the file is unreadable or is not a profile of this version.
    """
    what = f"cannot read profile {str(path)!r}"
    need = "need one that hpcps probe saved; run hpcps probe on the script"
    try:
        profile = msgspec.json.decode(user_path(path).read_bytes(), type=Profile)
    except (OSError, msgspec.MsgspecError) as error:
        raise ConfigError(f"{what}: {getattr(error, 'strerror', error)}, {need}") from error
    if profile.version != PROFILE_VERSION:
        raise ConfigError(f"{what}: got version {profile.version}, {need}")
    return profile
