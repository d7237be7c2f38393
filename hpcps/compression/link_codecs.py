"""Which codec each link of the two-hop exchange uses under the rule ``auto``: the least lossy one that is quick enough.

The reply has one codec, because all members must apply the same sum, and it is the one that the slowest link needs.
Nodes with quicker links then push with less loss where that costs no time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hpcps.compression.config import CompressionConfig
from hpcps.policy.chunk_placement import HostRates, Volume
from hpcps.policy.racks import place_in_racks

__all__ = ["Candidate", "LinkCodecChoice", "LinkCodecs", "LinkFacts"]

LEAST_STEP_FRAC = 0.03
"""A lossier codec must save at least this part of a step."""
FREE_STEP_FRAC = 0.005
"""A less lossy push may cost this part of a step."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """A codec, and its payload bytes and seconds of encoding and decoding for all tensors under ``auto``."""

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
    """What a choice rests on.

    Args:
        hosts: the nodes of workers, then the hosts of servers.
        others: volume of the gradient; of its payloads only those under a fixed rule.
        candidates: in order of preference.
        backlog: for each moment at which chunks became ready, the seconds left to the end of backward and the fraction
            of the gradient that was still to be sent.
        compute_s: of a step, without its wait for the exchange.
        current: the codec of the replies now.
    """

    hosts: Sequence[HostRates]
    others: Volume
    candidates: Sequence[Candidate]
    backlog: Sequence[tuple[float, float]]
    compute_s: float
    current: str


class LinkCodecChoice:
    """Choose by the time that a step would wait after backward."""

    def __init__(self, config: CompressionConfig) -> None:
        self._config = config

    def decide(self, facts: LinkFacts) -> tuple[LinkCodecs, str]:
        """The codecs, and the reason with its numbers."""
        num_nodes = len(facts.others.push_bytes)
        times = {each.name: _seconds(facts, [each] * num_nodes, each) for each in facts.candidates}
        chosen = next(each for each in facts.candidates if each.name == "none")
        for other in facts.candidates:
            transfer_s, wait_s = times[chosen.name]
            gain_frac = self._config.min_gain_frac if chosen.name == "none" else self._config.switch_gain_frac
            least_s = max(gain_frac * transfer_s, LEAST_STEP_FRAC * (facts.compute_s + wait_s))
            if wait_s - times[other.name][1] > least_s * (0.5 if other.name == facts.current else 1.0):
                chosen = other
        push = self._relax(facts, chosen, limit_s=times[chosen.name][1] + FREE_STEP_FRAC * facts.compute_s)
        waits = ", ".join(f"{name} {1e3 * wait_s:.3g} ms" for name, (_, wait_s) in times.items())
        codecs = LinkCodecs(push=tuple(each.name for each in push), reply=chosen.name)
        return codecs, f"after {1e3 * facts.compute_s:.3g} ms of compute a step would wait: {waits}"

    @staticmethod
    def _relax(facts: LinkFacts, reply: Candidate, *, limit_s: float) -> list[Candidate]:
        """The pushes: nodes that are quicker than the slowest take a preferred codec, the quickest first."""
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
    """What the exchange takes in all, and what of it is left after backward."""
    volume = Volume(
        raw_bytes=facts.others.raw_bytes,
        push_bytes=tuple(fixed + each.num_bytes for fixed, each in zip(facts.others.push_bytes, push, strict=True)),
        reply_bytes=facts.others.reply_bytes + reply.num_bytes,
    )
    transfer_s = place_in_racks(facts.hosts, volume).seconds + max(each.seconds for each in (*push, reply))
    return transfer_s, max(transfer_s * fraction - left_s for left_s, fraction in facts.backlog)
