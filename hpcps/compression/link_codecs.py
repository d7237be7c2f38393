"""The model of the two-hop exchange by which a `CodecTuner` chooses its ``auto`` codecs.

All members must apply the same sum, so responses use one codec: the one that the slowest link needs. Nodes with faster
links push with a less lossy codec if that costs no time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from hpcps.compression.tuner import Candidate, CodecTuner, ExchangeTime
from hpcps.policy.chunk_placement import HostRates, Volume
from hpcps.policy.racks import place_in_racks

__all__ = ["LinkCodecs", "ExchangeFacts", "choose_link_codecs", "fit_slowdown"]

FREE_STEP_FRAC = 0.005
"""A less lossy push codec may cost this fraction of the step time."""
_MAX_SLOWDOWN = 1.5
"""A longer wait has another cause than the bytes, such as a straggler."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkCodecs:
    """The codec of each node's pushes, and that of the responses."""

    push: tuple[str, ...]
    response: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeFacts:
    """The inputs of `choose_link_codecs`.

    Args:
        hosts: the worker nodes, then the server hosts.
        others: volume of the gradient; its payload sizes cover only tensors with a fixed codec.
        candidates: the codecs, in order of preference.
        backlog: for each time at which chunks became ready, the seconds until the end of backward and the fraction of
            the gradient still unsent.
        compute_s: step time without the wait for the exchange.
        slowdown: the result of `fit_slowdown`.
    """

    hosts: Sequence[HostRates]
    others: Volume
    candidates: Sequence[Candidate]
    backlog: Sequence[tuple[float, float]]
    compute_s: float
    slowdown: float = 1.0


def fit_slowdown(backlog: Sequence[tuple[float, float]], *, busy_s: float, wait_s: float) -> float:
    """Return the factor on an uncompressed plan's predicted ``busy_s`` that explains the measured wait.

    Pacing, other traffic and busy CPUs keep an exchange below the links' rates.
    """
    transfer_s = min((wait_s + left_s) / fraction for left_s, fraction in backlog)
    return min(_MAX_SLOWDOWN, max(1.0, transfer_s / busy_s))


def choose_link_codecs(tuner: CodecTuner, facts: ExchangeFacts, *, step: int) -> tuple[LinkCodecs, str]:
    """Return the codecs that leave the shortest wait after backward, and the reason."""
    num_nodes = len(facts.others.push_bytes)
    decision = tuner.decide(
        facts.candidates, lambda each: _seconds(facts, [each] * num_nodes, each), step=step, compute_s=facts.compute_s
    )
    response = decision.codec
    preferred = [each for each in facts.candidates[: facts.candidates.index(response)] if tuner.is_accurate(each.error)]
    limit_s = decision.times[response.name].wait_s + FREE_STEP_FRAC * facts.compute_s
    push = _relax(facts, response, preferred, limit_s=limit_s)
    return LinkCodecs(push=tuple(each.name for each in push), response=response.name), decision.reason


def _relax(
    facts: ExchangeFacts, response: Candidate, preferred: Sequence[Candidate], *, limit_s: float
) -> list[Candidate]:
    """Return the push codecs: all but the slowest nodes try a preferred codec, starting with the fastest."""
    rates = [host.link_bytes_per_s for host in facts.hosts[: len(facts.others.push_bytes)]]
    push = [response] * len(rates)
    for rate in sorted(set(rates), reverse=True)[:-1]:
        for other in preferred:
            tried = [other if own == rate else each for own, each in zip(rates, push, strict=True)]
            if _seconds(facts, tried, response).wait_s <= limit_s:
                push = tried
                break
    return push


def _seconds(facts: ExchangeFacts, push: Sequence[Candidate], response: Candidate) -> ExchangeTime:
    volume = Volume(
        raw_bytes=facts.others.raw_bytes,
        push_bytes=tuple(fixed + each.num_bytes for fixed, each in zip(facts.others.push_bytes, push, strict=True)),
        response_bytes=facts.others.response_bytes + response.num_bytes,
    )
    transfer_s = facts.slowdown * place_in_racks(facts.hosts, volume).seconds
    transfer_s += max(each.seconds for each in (*push, response))
    return ExchangeTime(transfer_s, max(transfer_s * fraction - left_s for left_s, fraction in facts.backlog))
