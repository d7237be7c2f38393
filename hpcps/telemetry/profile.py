"""What a cluster can do with a script, from the events of its warm-up: speeds, links, memory, and how sure each is."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import msgspec

from hpcps.core.cluster import HostLink
from hpcps.core.units import format_bit_rate, format_bytes, format_seconds
from hpcps.errors import ConfigError, DataError
from hpcps.telemetry.reader import RunEvents

__all__ = ["Profile", "RankProfile", "Speed", "make_profile", "read_profile"]

PROFILE_VERSION = 1


class Speed(msgspec.Struct, frozen=True, kw_only=True):
    """What a worker can do; errors are standard errors.

    Args:
        share: its samples of a balanced batch.
        samples_per_s: with those, while it computes.
        error_frac: of that.
        fixed_s: of a step, whatever its samples.
        per_sample_s: what each adds.
        per_sample_error_s: of that.
        held_samples: the most that it was seen to hold.
        max_samples: that should fit, by the peaks of its device's memory or by ``partition.caps``; 0: not known.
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
    """A rank, the most memory that it had and what its host had left; a server has no speed."""

    rank: int
    host: str
    peak_bytes: int
    free_bytes: int
    speed: Speed | None


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """A cluster with a script.

    Args:
        version: of this format.
        s_star: the most that balancing can bring.
        model_bytes: of the trained parameters that travel whole.
        ranks: in order.
        links: of each host to the first server.
    """

    version: int = PROFILE_VERSION
    s_star: float
    model_bytes: int
    ranks: tuple[RankProfile, ...]
    links: tuple[HostLink, ...]

    @property
    def prior(self) -> str:
        """The speeds as ``capacity.prior`` takes them."""
        speeds = [each.speed.samples_per_s for each in self.ranks if each.speed is not None]
        return ":".join(f"{speed / min(speeds):.3g}" for speed in speeds)

    def as_json(self) -> str:
        """What `read_profile` reads."""
        return msgspec.json.format(msgspec.json.encode(self).decode()) + "\n"

    def __str__(self) -> str:
        head = ("rank", "host", "samples/s", "share", "a step of n samples", "samples that fit", "memory", "host has")
        parts = [f"balancing can make steps up to {self.s_star:.2f} times as fast as equal shares (S*)"]
        parts.append(_table([head, *map(_row, self.ranks)]))
        links = [link for link in self.links if link.bytes_per_s]
        rows = [("host", "interface", "to the first server", f"the model's {format_bytes(self.model_bytes)} take")]
        for link in links:
            rate = f"{format_bit_rate(link.bytes_per_s)} ± {link.error_frac:.1%}"
            rows.append((link.host, link.interface or "-", rate, format_seconds(self.model_bytes / link.bytes_per_s)))
        return "\n\n".join([*parts, _table(rows) if links else "no links: all ranks are on one host"])


def _row(rank: RankProfile) -> tuple[str, ...]:
    speed, cells = rank.speed, ("serves", "", "", "")
    if speed is not None:
        sample = f"({1e3 * speed.per_sample_s:.3g} ± {1e3 * speed.per_sample_error_s:.1g})"
        cells = (
            f"{speed.samples_per_s:,.{0 if speed.samples_per_s >= 100 else 2}f} ± {speed.error_frac:.1%}",
            str(speed.share),
            f"{1e3 * speed.fixed_s:.1f} + {sample} n ms",
            f"{speed.held_samples} to about {speed.max_samples}"
            if speed.max_samples
            else f"{speed.held_samples} or more",
        )
    return str(rank.rank), rank.host, *cells, format_bytes(rank.peak_bytes), f"{format_bytes(rank.free_bytes)} free"


def _table(rows: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.rjust, row, widths)) for row in rows)


def make_profile(run: RunEvents) -> Profile:
    """Of a run that is over.

    Raises:
        DataError: it ended before speeds were measured, or files of some ranks are missing.
    """
    first, ends, steps = run.runs[0], {end.rank: end for end in run.ends}, run.by_rank()
    if len(ends) < first.world_size:
        raise DataError(
            f"cannot make a profile of {str(run.folder)!r}: got the events of {len(ends)} ranks to their end, need"
            f" {first.world_size}; choose an --out that all hosts see"
        )
    if not (run.capacities and run.shares):
        raise DataError(
            f"cannot make a profile: speeds were not known after {run.steps.step.max(initial=0)} steps, need"
            f" {first.config.capacity.settle_steps} batches with samples for every worker; give the script more"
            " epochs, or a larger global batch"
        )
    found, speeds = run.capacities[-1], {}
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
    if run.optimizers and run.optimizers[-1].on == "workers":
        model_bytes = run.optimizers[-1].model_bytes
    else:  # the members of a group push each shard once
        model_bytes = int(sum(own.raw_bytes[-1] for own in steps.values()))
    return Profile(
        s_star=found.s_star,
        model_bytes=model_bytes,
        ranks=tuple(
            RankProfile(
                rank=rank,
                host=hosts[rank],
                peak_bytes=end.peak_bytes,
                free_bytes=end.free_bytes,
                speed=speeds.get(rank),
            )
            for rank, end in sorted(ends.items())
        ),
        links=run.networks[0].links if run.networks else (),
    )


def read_profile(path: Path) -> Profile:
    """One that ``hpcps probe`` saved.

    Raises:
        ConfigError: it cannot be read, or is none.
    """
    what, need = f"cannot read profile {str(path)!r}", "need one that hpcps probe saved; run that again"
    try:
        profile = msgspec.json.decode(path.read_bytes(), type=Profile)
    except (OSError, msgspec.MsgspecError) as error:
        raise ConfigError(f"{what}: {getattr(error, 'strerror', error)}, {need}") from error
    if profile.version != PROFILE_VERSION:
        raise ConfigError(f"{what}: got version {profile.version}, {need}")
    return profile
