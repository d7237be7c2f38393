"""Chooses the ``auto`` codec of each link in the two-hop exchange: the least lossy one that is fast enough.

All members must apply the same sum, so replies use one codec: the one that the slowest link needs. Nodes with faster
links push with a less lossy codec if that costs no time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hpcps.core.config import CompressionConfig
from hpcps.policy.chunk_placement import HostRates, Volume
from hpcps.policy.racks import place_in_racks

__all__ = ["Candidate", "LinkCodecChoice", "LinkCodecs", "LinkFacts"]

MIN_STEP_FRAC = 0.03
"""A lossier codec must save at least this fraction of the step time."""
FREE_STEP_FRAC = 0.005
"""A less lossy push codec may cost this fraction of the step time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A codec with its payload size and its encode plus decode time, summed over all ``auto`` tensors."""

    name: str
    num_bytes: float
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkCodecs:
    """The codec of each node's pushes, and that of the replies."""

    push: tuple[str, ...]
    reply: str


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkFacts:
    """The inputs of `LinkCodecChoice`.

    Args:
        hosts: the worker nodes, then the server hosts.
        others: volume of the gradient; its payload sizes cover only tensors with a fixed codec.
        candidates: in order of preference.
        backlog: for each time at which chunks became ready, the seconds until the end of backward and the fraction of
            the gradient still unsent.
        compute_s: step time without the wait for the exchange.
        current: the current reply codec.
    """

    hosts: Sequence[HostRates]
    others: Volume
    candidates: Sequence[Candidate]
    backlog: Sequence[tuple[float, float]]
    compute_s: float
    current: str


class LinkCodecChoice:
    """Chooses codecs by the predicted wait after backward."""

    def __init__(self, config: CompressionConfig) -> None:
        self._config = config

    def decide(self, facts: LinkFacts) -> tuple[LinkCodecs, str]:
        """Return the codecs and the reason for the choice."""
        num_nodes = len(facts.others.push_bytes)
        times = {each.name: _seconds(facts, [each] * num_nodes, each) for each in facts.candidates}
        chosen = next(each for each in facts.candidates if each.name == "none")
        for other in facts.candidates:
            transfer_s, wait_s = times[chosen.name]
            gain_frac = self._config.min_gain_frac if chosen.name == "none" else self._config.switch_gain_frac
            min_gain_s = max(gain_frac * transfer_s, MIN_STEP_FRAC * (facts.compute_s + wait_s))
            if wait_s - times[other.name][1] > min_gain_s * (0.5 if other.name == facts.current else 1.0):
                chosen = other
        push = self._relax(facts, chosen, limit_s=times[chosen.name][1] + FREE_STEP_FRAC * facts.compute_s)
        waits = ", ".join(f"{name} {1e3 * wait_s:.3g} ms" for name, (_, wait_s) in times.items())
        codecs = LinkCodecs(push=tuple(each.name for each in push), reply=chosen.name)
        return codecs, f"after {1e3 * facts.compute_s:.3g} ms of compute a step would wait: {waits}"

    @staticmethod
    def _relax(facts: LinkFacts, reply: Candidate, *, limit_s: float) -> list[Candidate]:
        """Return the push codecs: all but the slowest nodes try a preferred codec, starting with the fastest."""
        rates = [host.link_bytes_per_s for host in facts.hosts[: len(facts.others.push_bytes)]]
        push = [reply] * len(rates)
        for rate in sorted(set(rates), reverse=True)[:-1]:
            for other in facts.candidates[: facts.candidates.index(reply)]:
                tried = [other if own == rate else each for own, each in zip(rates, push, strict=True)]
                if _seconds(facts, tried, reply)[1] <= limit_s:
                    push = tried
                    break
        return push


def _seconds(facts: LinkFacts, push: Sequence[Candidate], reply: Candidate) -> tuple[float, float]:
    """Return the total exchange time and the part of it that remains after backward."""
    volume = Volume(
        raw_bytes=facts.others.raw_bytes,
        push_bytes=tuple(fixed + each.num_bytes for fixed, each in zip(facts.others.push_bytes, push, strict=True)),
        reply_bytes=facts.others.reply_bytes + reply.num_bytes,
    )
    transfer_s = place_in_racks(facts.hosts, volume).seconds + max(each.seconds for each in (*push, reply))
    return transfer_s, max(transfer_s * fraction - left_s for left_s, fraction in facts.backlog)
