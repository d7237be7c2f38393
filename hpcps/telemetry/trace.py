"""Merges the traced steps of a run into one timeline, in the Trace Event Format of Perfetto and Chrome.

Each rank is a process and each kind of span a track. Overlapping spans of one kind, such as the pushes of several
shards, merge into one slice. All times use one rank's clock; `hpcps.comm.tracing` measures the clock offsets.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from hpcps.core.events import SPAN_KINDS, Span
from hpcps.telemetry.reader import RunEvents

__all__ = ["Clock", "Trace", "align", "make_trace"]

_LABELS = {"answer": "pull response", "share": "forward response"}
"""Display names of the span kinds whose stored name differs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Clock:
    """A rank's clock offset from the reference clock, and the bound on its error."""

    ahead_s: float = 0.0
    error_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Trace:
    """A timeline in the Trace Event Format, with the clock offsets of its ranks and its duration."""

    events: list[dict[str, object]]
    clocks: Mapping[int, Clock]
    seconds: float


def align(lags_s: Mapping[int, Mapping[int, float]]) -> dict[int, Clock]:
    """Estimate the clock offsets of all ranks that exchanged ticks, relative to the rank with the most peers.

    A tick cannot arrive before it is sent, so a clock's offset from its peer is at most the lag of the peer's ticks and
    at least minus the lag of its own. If a known offset lies within these bounds, as on a shared host, that offset is
    used; otherwise the midpoint.

    Args:
        lags_s: by rank and peer, the minimum of arrival time (own clock) minus send time (peer's clock).

    Source: F. Cristian, Probabilistic clock synchronization, Distributed Computing 3 (1989).
    """
    known = [max(sorted(lags_s), key=lambda rank: len(lags_s[rank]))]
    clocks = {known[0]: Clock()}
    for rank in known:  # the list grows during the loop
        own = clocks[rank]
        for peer, lag_s in sorted(lags_s[rank].items()):
            if peer not in clocks and rank in lags_s.get(peer, {}):
                least_s = own.ahead_s - lag_s
                most_s = own.ahead_s + lags_s[peer][rank]
                fitting = (each.ahead_s for each in clocks.values() if least_s <= each.ahead_s <= most_s)
                ahead_s = next(fitting, (least_s + most_s) / 2)
                clocks[peer] = Clock(ahead_s=ahead_s, error_s=own.error_s + max(ahead_s - least_s, most_s - ahead_s))
                known.append(peer)
    return clocks


def make_trace(run: RunEvents, name: str) -> Trace:
    """Build the timeline of the named trace, omitting ranks whose clock offset is unknown."""
    parts = [part for part in run.traces if part.trace == name]
    clocks = align({part.rank: part.lags_s for part in parts})
    spans = {rank: [span for part in parts if part.rank == rank for span in part.spans] for rank in sorted(clocks)}
    times = [
        t_s - clocks[rank].ahead_s for rank in spans for span in spans[rank] for t_s in (span.began_s, span.ended_s)
    ]
    first_s = min(times, default=0.0)
    places = {each.rank: each for each in run.runs}
    events: list[dict[str, object]] = []
    for rank, own in spans.items():
        process = {"pid": rank + 1}  # pid 0 is reserved for the kernel
        events += _named("process", f"rank {rank}: {places[rank].role} on {places[rank].host}", process, order=rank)
        for order, kind in enumerate(SPAN_KINDS):
            track = {**process, "tid": max(spans) + 2 + len(SPAN_KINDS) * rank + order}  # distinct from all pids
            slices = list(_overlapping(span for span in own if span.kind == kind))
            events += _named("thread", _LABELS.get(kind, kind), track, order=order) if slices else []
            events += [{**track, **_slice(each, zero_s=first_s + clocks[rank].ahead_s)} for each in slices]
    return Trace(events=events, clocks=clocks, seconds=max(times, default=0.0) - first_s)


def _named(what: str, name: str, place: Mapping[str, int], *, order: int) -> list[dict[str, object]]:
    facts = {"name": name, "sort_index": order}
    return [{"ph": "M", "name": f"{what}_{key}", **place, "args": {key: value}} for key, value in facts.items()]


def _overlapping(spans: Iterable[Span]) -> Iterator[list[Span]]:
    together: list[Span] = []
    end_s = -math.inf
    for span in sorted(spans, key=lambda span: span.began_s):
        if together and span.began_s >= end_s:
            yield together
            together = []
        together.append(span)
        end_s = max(end_s, span.ended_s)
    if together:
        yield together


def _slice(spans: list[Span], *, zero_s: float) -> dict[str, object]:
    began_us, ended_us = (
        round(1e6 * (t_s - zero_s)) for t_s in (spans[0].began_s, max(each.ended_s for each in spans))
    )
    kind = spans[0].kind
    what = ", ".join(sorted({span.what for span in spans}))
    facts = {"what": what, "count": len(spans), "bytes": sum(span.num_bytes for span in spans)}
    name = f"step {what}" if kind == "step" else _LABELS.get(kind, kind)
    return {"ph": "X", "name": name, "cat": kind, "ts": began_us, "dur": ended_us - began_us, "args": facts}
