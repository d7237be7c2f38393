"""Collects a worker's measurements for the shards whose rule is ``auto``, and applies the decisions of `CodecChoice`.

    step 3 + i      shard i benchmarks all candidates on its gradient: encode time, decode time, size, error
    every step      record the encode time and payload size of the current codec, and each link's bytes and time
    every 5 steps   once all shards are benchmarked, the policy chooses; a switch is logged and keeps the residual

Shards are evaluated together because they share the timed exchange. An exchange that includes a benchmark is not timed.
"""

from __future__ import annotations

import itertools
import logging
import statistics
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from hpcps.comm.channel import Array, Channel
from hpcps.compression.choice import NONE, ChoiceState, CodecChoice, CodecCost, CodecDecision, CodecFacts
from hpcps.compression.costs import Trial, try_codec
from hpcps.compression.device import DEVICE_CODECS, Device, Task
from hpcps.compression.encoder import ShardEncoder, fits
from hpcps.compression.rules import auto_candidates
from hpcps.core.codecs import CodecSpec
from hpcps.core.config import CompressionConfig
from hpcps.core.events import CodecEvent
from hpcps.core.plan import Shard
from hpcps.policy.link_estimate import LinkFacts
from hpcps.protocol.control import DecodeCosts
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.link_monitor import LinkMonitor

__all__ = ["AutoState", "AutoTuner", "ShardState"]

logger = logging.getLogger(__name__)

_FIRST_TRIAL_STEP = 3
_TRIAL_STEPS = 512
"""Steps between two benchmarks of a shard: gradients and machines change slowly."""
_CHOICE_STEPS = 5
_MEDIAN_SAMPLES = 9
_MIN_SAMPLES = 5
"""Exchanges with a codec before they are compared with those before the switch."""


@dataclass(slots=True)
class AutoState:
    """The measurements and policy state of one ``auto`` shard."""

    candidates: tuple[CodecSpec, ...]
    choice: ChoiceState = field(default_factory=ChoiceState)
    trials: dict[CodecSpec, Trial] = field(default_factory=dict)
    density: float = 1.0
    encode_s: deque[float] = field(default_factory=lambda: deque(maxlen=_MEDIAN_SAMPLES))
    num_bytes: int = 0
    exchange_s: deque[float] = field(default_factory=lambda: deque(maxlen=_MEDIAN_SAMPLES))
    before_s: float | None = None
    next_trial_step: int = 0
    probing: bool = False

    @property
    def ready(self) -> bool:
        """Whether all candidates are benchmarked and there is a baseline to compare a switch with."""
        return len(self.trials) + 1 >= len(self.candidates) and len(self.exchange_s) >= _MIN_SAMPLES


@dataclass(slots=True)
class ShardState:
    """A shard that this worker pushes."""

    shard: Shard
    encoder: ShardEncoder
    auto: AutoState | None
    step: int = 0
    """The last step in which this worker encoded it."""


@dataclass(slots=True)
class _Link:
    """The link to one server."""

    monitor: LinkMonitor = field(default_factory=LinkMonitor)
    raw_bytes: deque[int] = field(default_factory=lambda: deque(maxlen=_MEDIAN_SAMPLES))
    """Mean uncompressed frame size of the recent steps: the link estimate must be reliable for this size."""
    decode_s: dict[int, float] = field(default_factory=dict)
    """Seconds per element by codec, as measured by the server."""


class AutoTuner:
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
        self._choice = CodecChoice(config)
        self._links: defaultdict[int, _Link] = defaultdict(_Link)
        self._measured_steps = 1
        """Does not advance while a codec is pinned."""
        self._trial_in_step = False

    def new_state(self, shard: Shard, *, delay_steps: int) -> AutoState:
        """Return the initial state of a shard; ``delay_steps`` staggers the benchmarks of different shards."""
        specs = auto_candidates(self._config, shard.dtype)
        candidates = tuple(spec for spec in specs if fits(spec, numel=shard.numel, dtype=shard.dtype))
        return AutoState(candidates, next_trial_step=max(_FIRST_TRIAL_STEP, self._measured_steps) + delay_steps)

    def on_decode_costs(self, costs: DecodeCosts) -> None:
        """Record a server's decoding times."""
        self._links[costs.server].decode_s = dict(zip(costs.codecs, costs.elem_s, strict=True))

    def is_trial_due(self, auto: AutoState) -> bool:
        """Return whether the shard should be benchmarked in this step."""
        return self._measured_steps >= auto.next_trial_step

    def run_trials(self, auto: AutoState, gradient: Array, device: Device | None) -> None:
        """Benchmark all candidates on a gradient. If it is not finite, the next step tries again."""
        if not np.isfinite(gradient).all():
            return
        auto.next_trial_step = self._measured_steps + _TRIAL_STEPS
        self._trial_in_step = True
        auto.density = np.count_nonzero(gradient) / gradient.size
        for spec in auto.candidates:
            if spec == NONE:
                continue
            trial = try_codec(spec, gradient, clock=self._clock)
            if device is not None and spec.codec in DEVICE_CODECS:
                trial = trial._replace(encode_s=self._time_on_device(device, spec, gradient))
            auto.trials[spec] = trial

    def end_step(self, pushed: list[ShardState], *, exchange_s: float, hidden_s: float, is_pinned: bool) -> None:
        """Record a step's measurements and choose codecs if that is due; see `Compression.end_step`."""
        shards = [(state, state.auto) for state in pushed if state.auto is not None]
        for server in {state.shard.server for state, _ in shards}:
            link, use = self._links[server], self._channel.link_use(server)
            raw_bytes = [state.shard.num_bytes for state in pushed if state.shard.server == server]
            link.raw_bytes.append(sum(raw_bytes) // len(raw_bytes))
            link.monitor.poll(use, number=self._measured_steps, counts=not is_pinned)
        if not is_pinned:
            self._record_exchange(shards, exchange_s)
            if self._measured_steps % _CHOICE_STEPS == 0 and all(auto.ready for _, auto in shards):
                self._choose_all(shards, hidden_s, num_elems=max(1, sum(state.shard.numel for state in pushed)))
            self._measured_steps += 1
        self._trial_in_step = False

    def _time_on_device(self, device: Device, spec: CodecSpec, gradient: Array) -> float:
        task, marks_s = Task(spec, device.put(gradient), device.put(np.zeros_like(gradient))), [self._clock()]
        for _ in range(2):  # the first call loads the kernels
            device.encode({-1: task})
            marks_s.append(self._clock())
        return min(after - before for before, after in itertools.pairwise(marks_s))

    def _record_exchange(self, shards: list[tuple[ShardState, AutoState]], exchange_s: float) -> None:
        """End a probe, or record the exchange time unless the step had a benchmark."""
        probed = any(auto.probing for _, auto in shards)
        for state, auto in shards:
            if auto.probing:
                auto.probing = False
                state.encoder.use(auto.choice.spec)
            if not probed and not self._trial_in_step:
                auto.exchange_s.append(exchange_s)

    def _choose_all(self, shards: list[tuple[ShardState, AutoState]], hidden_s: float, *, num_elems: int) -> None:
        """Choose for all ``auto`` shards. Times are split by size; ``num_elems`` is the total of all pushed shards."""
        estimates = {}
        for server in {state.shard.server for state, _ in shards}:
            link = self._links[server]
            estimates[server] = link.monitor.estimate.facts(round(statistics.fmean(link.raw_bytes)))
        for state, auto in shards:
            if estimates[state.shard.server].num_transfers:
                frac = state.shard.numel / num_elems
                self._choose(state, auto, estimates[state.shard.server], hidden_s=hidden_s * frac, frac=frac)
        probed = {state.shard.server for state, auto in shards if auto.probing}
        for state, auto in shards:
            if state.shard.server in probed:  # probe with all shards of a link: a mean over mixed codecs is useless
                auto.probing = True
                state.encoder.use(NONE)

    def _choose(self, state: ShardState, auto: AutoState, link: LinkFacts, *, hidden_s: float, frac: float) -> None:
        exchange_s = statistics.median(auto.exchange_s)
        facts = CodecFacts(
            now_step=self._measured_steps,
            numel=state.shard.numel,
            itemsize=state.shard.itemsize,
            link=link,
            costs=tuple(self._cost(spec, state.shard, auto) for spec in auto.candidates),
            hidden_s=hidden_s,
            density=auto.density,
            measured_s=exchange_s * frac,
            measured_before_s=None if auto.before_s is None else auto.before_s * frac,
            state=auto.choice,
        )
        decision = self._choice.decide(facts)
        if decision.switched:
            self._log_switch(state, auto, decision, link_rate=link.bytes_per_s)
            auto.before_s = exchange_s
            auto.exchange_s.clear()
            auto.encode_s.clear()
        auto.choice = decision.state
        auto.probing = decision.probe
        state.encoder.use(decision.spec)

    def _cost(self, spec: CodecSpec, shard: Shard, auto: AutoState) -> CodecCost:
        """Return a candidate's cost: from recent steps if it is in use, else from its benchmark."""
        numel, link = shard.numel, self._links[shard.server]
        if spec == NONE:
            return CodecCost(spec=spec, encode_s=0.0, decode_s=link.decode_s.get(spec.codec, 0.0) * numel)
        trial = auto.trials[spec]
        in_use = spec == auto.choice.spec and len(auto.encode_s) >= _MIN_SAMPLES
        return CodecCost(
            spec=spec,
            encode_s=statistics.median(auto.encode_s) if in_use else trial.encode_s,
            decode_s=link.decode_s.get(spec.codec, trial.decode_s / numel) * numel,
            wire_bytes=auto.num_bytes if in_use else trial.num_bytes,
            error=trial.error,
        )

    def _log_switch(self, state: ShardState, auto: AutoState, decision: CodecDecision, *, link_rate: float) -> None:
        logger.info("shard %d: %s", state.shard.key, decision.reason)
        self._events.write(
            CodecEvent(
                step=state.step,
                key=state.shard.key,
                server=state.shard.server,
                codec=str(decision.spec),
                codec_before=str(auto.choice.spec),
                predicted_s={str(cost.spec): cost.seconds for cost in decision.costs},
                wire_bytes={str(cost.spec): round(cost.wire_bytes) for cost in decision.costs},
                link_bytes_per_s=link_rate,
                reason=decision.reason,
            )
        )
