"""The rule ``auto`` for a worker's pushes to the servers: measures each link and its shards for a `CodecTuner`.

    step 3 + i      shard i benchmarks all candidates on its gradient: encode time, decode time, size, error
    every step      the link's estimate follows its traffic
    every 5 steps   once all shards are benchmarked, the tuner chooses; a switch is logged and keeps the residuals

The small frames of a codec would never reveal that the link has become faster. So a compressed link sends one step
uncompressed now and then, at growing intervals. Such a probe is not timed, nor is a step with a benchmark.
"""

from __future__ import annotations

import logging
import math
import statistics
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from hpcps.comm.channel import Array, Channel
from hpcps.compression.costs import Trial, try_codec
from hpcps.compression.device import Device
from hpcps.compression.encoder import ShardEncoder, fits
from hpcps.compression.rules import AUTO, auto_candidates
from hpcps.compression.tuner import Candidate, CodecDecision, CodecTuner, ExchangeTime
from hpcps.core.codecs import NONE, CodecSpec
from hpcps.core.config import CompressionConfig
from hpcps.core.events import CodecEvent
from hpcps.core.layout import Shard
from hpcps.policy.link_estimate import LinkFacts
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.observer import LinkMonitor

__all__ = ["AutoCodecs", "ShardState"]

logger = logging.getLogger(__name__)

_FIRST_TRIAL_STEP = 3
_TRIAL_STEPS = 512
"""Steps between two benchmarks of a shard: gradients and machines change slowly."""
_CHOICE_STEPS = 5
_MEDIAN_SAMPLES = 9
_MIN_SAMPLES = 5
"""Exchanges with a codec before they are compared with those before the switch."""
_PROBE_FRAC = 0.02
"""Fraction of the exchange time that uncompressed probes may take."""


@dataclass(slots=True)
class ShardState:
    """A shard that this worker pushes."""

    shard: Shard
    encoder: ShardEncoder
    step: int = 0
    """The last step in which this worker encoded it."""
    next_trial_step: int = 0
    trials: dict[CodecSpec, Trial] = field(default_factory=dict)
    """With ``auto``, the benchmarks of the candidates that fit it."""


@dataclass(slots=True)
class _Link:
    """The ``auto`` shards of one dtype on one server."""

    tuner: CodecTuner
    spec: CodecSpec = NONE
    """The tuner's current codec, parsed once rather than for every push."""
    monitor: LinkMonitor = field(default_factory=LinkMonitor)
    exchange_s: deque[float] = field(default_factory=lambda: deque(maxlen=_MEDIAN_SAMPLES))
    choice_step: int = 0
    num_changes: int = 0
    is_probing: bool = False
    probe_step: float = 0
    """The step of the last probe or switch; minus infinity once the link has changed."""
    num_probes: int = 0


class AutoCodecs:
    """Chooses the codecs of one worker's ``auto`` shards.

    Args:
        channel: the worker's channel, which counts the traffic of each link.
        config: the compression settings.
        events: records codec switches.
        clock: monotonic seconds.
    """

    def __init__(
        self, channel: Channel, config: CompressionConfig, *, events: EventLog, clock: Callable[[], float]
    ) -> None:
        self._channel = channel
        self._config = config
        self._events = events
        self._clock = clock
        self._links: defaultdict[tuple[int, str], _Link] = defaultdict(lambda: _Link(CodecTuner(config)))
        self._step = 1
        self._last_trial_step = 0
        self._compute_s: deque[float] = deque(maxlen=_MEDIAN_SAMPLES)

    def first_trial_step(self, num_earlier: int) -> int:
        """Return when a new shard is benchmarked, after that many others."""
        return max(_FIRST_TRIAL_STEP, self._step) + num_earlier

    def codec_of(self, state: ShardState) -> CodecSpec:
        """Return the codec for this step's push of an ``auto`` shard, which it may not fit."""
        link = self._links[state.shard.server, state.shard.dtype]
        # A shard that has joined the link since the choice was not part of the check of the error bound.
        trial = state.trials.get(link.spec)
        is_accurate = link.tuner.is_accurate(math.inf if trial is None else trial.error)
        return link.spec if is_accurate and not link.is_probing else NONE

    def is_trial_due(self, state: ShardState) -> bool:
        """Return whether the shard should be benchmarked in this step."""
        return state.shard.codec == AUTO and self._step >= state.next_trial_step

    def run_trials(self, state: ShardState, gradient: Array, device: Device | None) -> None:
        """Benchmark all candidates on a gradient. If it is not finite, the next step tries again."""
        if not np.isfinite(gradient).all():
            return
        shard = state.shard
        state.next_trial_step = self._step + _TRIAL_STEPS
        self._last_trial_step = self._step
        state.trials[NONE] = Trial(encode_s=0.0, decode_s=0.0, num_bytes=shard.num_bytes, error=0.0)
        for spec in auto_candidates(self._config, shard.dtype):
            if spec != NONE and fits(spec, numel=shard.numel, dtype=shard.dtype):
                state.trials[spec] = try_codec(spec, gradient, device=device, clock=self._clock)

    def end_step(self, pushed: Sequence[ShardState], *, exchange_s: float, step_s: float, is_overlapped: bool) -> None:
        """Record a step's measurements and choose codecs if that is due; see `Compression.end_step`."""
        by_link: dict[tuple[int, str], list[ShardState]] = defaultdict(list)
        for state in pushed:
            if state.shard.codec == AUTO:
                by_link[state.shard.server, state.shard.dtype].append(state)
        for key in by_link:
            self._links[key].monitor.poll(self._channel.link_use(key[0]), number=self._step)
        is_timed = self._last_trial_step != self._step and not any(self._links[key].is_probing for key in by_link)
        if is_timed:
            self._compute_s.append(max(0.0, step_s - exchange_s))
        is_ready = all(each.trials for own in by_link.values() for each in own)
        for key, states in by_link.items():
            link = self._links[key]
            link.is_probing = False
            if is_timed:
                link.exchange_s.append(exchange_s)
            if is_ready and len(link.exchange_s) >= _MIN_SAMPLES and self._step >= link.choice_step:
                link.choice_step = self._step + _CHOICE_STEPS
                frame_bytes = [each.shard.num_bytes for each in pushed if each.shard.server == key[0]]
                self._choose(link, states, frame_bytes, is_overlapped=is_overlapped)
        self._step += 1

    def _choose(
        self, link: _Link, states: Sequence[ShardState], frame_bytes: Sequence[int], *, is_overlapped: bool
    ) -> None:
        """Choose a link's codec. ``frame_bytes`` are the uncompressed sizes of all its frames, of any rule."""
        facts = link.monitor.estimate.facts(sum(frame_bytes) // len(frame_bytes))
        if not facts.num_transfers:
            return
        if facts.num_changes != link.num_changes:
            link.num_changes = facts.num_changes
            link.probe_step = -math.inf
            link.num_probes = 0
            link.tuner.forget()
        compute_s = statistics.median(self._compute_s)
        own_frac = sum(each.shard.num_bytes for each in states) / sum(frame_bytes)
        hidden_s = compute_s * own_frac if is_overlapped else 0.0

        def predict(candidate: Candidate) -> ExchangeTime:
            transfer_s = len(states) * facts.seconds(candidate.num_bytes / len(states))
            return ExchangeTime(transfer_s + candidate.seconds, max(0.0, transfer_s - hidden_s) + candidate.seconds)

        before = link.tuner.current
        candidates = [_candidate(spec, states) for spec in auto_candidates(self._config, states[0].shard.dtype)]
        if not facts.trusted:  # small frames understate the bandwidth, so they justify no other lossy codec
            candidates = [each for each in candidates if each.name in ("none", before)]
        measured_s = statistics.median(link.exchange_s)
        decision = link.tuner.decide(candidates, predict, step=self._step, compute_s=compute_s, measured_s=measured_s)
        if decision.codec.name != before:
            link.spec = CodecSpec.parse(decision.codec.name)
            link.exchange_s.clear()
            link.probe_step = self._step
            link.num_probes = 0
            self._log_switch(states, before, decision, candidates, facts)
        elif before != "none" and not facts.trusted:
            self._consider_probe(link, decision.times["none"].total_s / decision.times[before].total_s)

    def _consider_probe(self, link: _Link, cost_steps: float) -> None:
        """Send the next step uncompressed if enough steps have passed; that costs as much as ``cost_steps`` others."""
        interval = max(self._config.hold_steps, math.ceil(cost_steps / _PROBE_FRAC)) << link.num_probes
        if self._step >= link.probe_step + interval:
            link.is_probing = True
            link.probe_step = self._step
            link.num_probes += 1

    def _log_switch(
        self,
        states: Sequence[ShardState],
        before: str,
        decision: CodecDecision,
        candidates: Sequence[Candidate],
        link: LinkFacts,
    ) -> None:
        reason = f"{decision.codec.name}: {decision.reason}"
        logger.info("pushes to server %d use %s", states[0].shard.server, reason)
        for state in states:
            frac = state.shard.num_bytes / sum(each.shard.num_bytes for each in states)
            self._events.write(
                CodecEvent(
                    step=state.step,
                    key=state.shard.key,
                    server=state.shard.server,
                    codec=decision.codec.name,
                    codec_before=before,
                    predicted_s={name: frac * times.wait_s for name, times in decision.times.items()},
                    wire_bytes={each.name: round(frac * each.num_bytes) for each in candidates},
                    link_bytes_per_s=link.bytes_per_s,
                    reason=reason,
                )
            )


def _candidate(spec: CodecSpec, states: Sequence[ShardState]) -> Candidate:
    """Sum a codec's benchmarks over shards. Those that it does not fit stay uncompressed."""
    trials = [state.trials.get(spec, state.trials[NONE]) for state in states]
    return Candidate(
        name=str(spec),
        num_bytes=sum(each.num_bytes for each in trials),
        seconds=sum(each.encode_s + each.decode_s for each in trials),
        error=max(each.error for each in trials),
    )
