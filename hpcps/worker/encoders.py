"""A worker's gradient compression: one encoder per shard that it pushes."""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from hpcps.comm.channel import Array, Channel
from hpcps.compression.device import DEVICE_CODECS, Device
from hpcps.compression.encoder import Encoded, ShardEncoder, empty_payload, fits
from hpcps.compression.rules import AUTO
from hpcps.core.codecs import NONE, CodecSpec
from hpcps.core.config import RunConfig
from hpcps.core.events import NotFiniteEvent
from hpcps.core.layout import Shard
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.collectives import WorkerCollectives

__all__ = ["Compression"]

logger = logging.getLogger(__name__)

POOLED_AT_ONCE = 8
"""Shards whose residuals are all-reduced together: more would take memory, fewer would add latency."""

_DIRECT_BYTES = 32 * 1024
"""Smaller payloads are copied to the host together, because GPU-aware MPI does a handshake per message. An estimate."""


@dataclass(slots=True)
class _ShardState:
    """A shard that this worker pushes."""

    shard: Shard
    encoder: ShardEncoder


class Compression:
    """The encoders of one worker.

    Args:
        channel: the worker's channel, which counts the traffic.
        config: the run's settings.
        events: records non-finite gradients.
    """

    def __init__(self, channel: Channel, config: RunConfig, *, events: EventLog) -> None:
        self.auto_codecs: dict[tuple[int, str], CodecSpec] = {}
        """The codec of the rule ``auto`` by server index and dtype. A change keeps the residuals."""
        self.batch_frac = 1.0
        """The group's fraction of the global batch in the last push."""
        self.device: Device | None = None
        """The device that encodes gradients, which then are not copied to the host."""
        self._direct_servers: frozenset[int] = frozenset()
        """Servers that receive payloads directly from device memory."""
        self._may_send_direct = config.comm.gpu_aware and not config.comm.checksum
        self._channel = channel
        self._config = config.compression
        self._events = events
        self._states: dict[int, _ShardState] = {}
        self._step = 1
        self._raw_bytes = 0
        self._reported = (0,) * 6
        self.counts_sums = True
        """Whether `volume` includes the group's sum; it does unless the group also pushes to the servers."""
        self._warned_not_finite = False

    def use_device(self, device: Device | None) -> None:
        """Encode on a device where possible, or on the host for None. Testing GPU-aware MPI may take seconds."""
        self.device = device
        if device is not None and self._may_send_direct:
            self._direct_servers = self._channel.gpu_direct_servers(device.enter)

    # --- one step ----------------------------------------------------------------------------------

    def encode(self, shard: Shard, gradient: Array, *, counts: bool = True) -> Encoded:
        """Return the payload of this step's push; it is valid until the next call for the shard.

        Args:
            shard: a shard that this worker pushes.
            gradient: has the shard's size and dtype.
            counts: False for a gradient of weight 0: it is not sent, and the residual is kept for a later step.
        """
        if not counts:
            self._raw_bytes += shard.num_bytes
            return empty_payload(gradient)
        state = self._state_of(shard)
        encoded = state.encoder.encode(gradient)
        self._record_encoded(state, encoded)
        return encoded

    def encode_exactly(self, shard: Shard, values: Array) -> Encoded:
        """Like `encode`, but uncompressed and with the whole residual."""
        encoder = self._state_of(shard).encoder
        spec = encoder.spec
        encoder.use(NONE)
        encoded = encoder.encode(values)
        encoder.use(spec)
        self._raw_bytes += shard.num_bytes
        return encoded

    def fits_device(self, shard: Shard) -> bool:
        """Return whether the device encodes the shard in this step, so that the host does not need its gradient."""
        return self.device is not None and self._state_of(shard).encoder.spec.codec in DEVICE_CODECS

    def encode_on_device(self, gradients: Mapping[int, Any]) -> dict[int, Encoded]:
        """Like `encode`, for device arrays by shard key. `fits_device` must be True for each shard."""
        if self.device is None or not gradients:
            return {}
        states = {key: self._states[key] for key in gradients}
        payloads = self.device.encode(
            {
                key: state.encoder.begin(gradients[key], self.device)._replace(keep_on_device=self._sends_direct(state))
                for key, state in states.items()
            }
        )
        encoded = {key: Encoded(states[key].encoder.spec.codec, *each) for key, each in payloads.items()}
        for key, state in states.items():
            self._record_encoded(state, encoded[key])
        return encoded

    def _sends_direct(self, state: _ShardState) -> bool:
        num_bytes = state.encoder.spec.wire_bytes(state.shard.numel)
        return state.shard.server in self._direct_servers and num_bytes >= _DIRECT_BYTES

    def _record_encoded(self, state: _ShardState, encoded: Encoded) -> None:
        self._raw_bytes += state.shard.num_bytes
        if encoded.num_not_finite:
            self._report_not_finite(state.shard, encoded.num_not_finite)

    def end_step(self) -> None:
        """Count a step."""
        self._step += 1

    def volume(self) -> dict[str, int]:
        """Return the bytes since the last call: sent, received, and the uncompressed size of the pushes.

        A push counts when it is queued, and a response when it arrives, which may be during the next step.
        """
        counters = self._channel.counters
        traffic = self._channel.exchange.traffic
        with_servers = counters.pushed_bytes, counters.response_bytes, self._raw_bytes
        total = *with_servers, traffic.sent_bytes, traffic.received_bytes, traffic.raw_bytes
        push, pull, raw, sent, received, summed = map(operator.sub, total, self._reported)
        self._reported = total
        if self.counts_sums:
            return {"push_bytes": push + sent, "pull_bytes": pull + received, "raw_bytes": raw + summed}
        return {"push_bytes": push, "pull_bytes": pull, "raw_bytes": raw}

    def reroute(self, shard: Shard) -> None:
        """Follow a shard to another server, and keep its residual."""
        if (state := self._states.get(shard.key)) is not None:
            state.shard = shard

    # --- regrouping --------------------------------------------------------------------------------

    def may_have_residual(self, shard: Shard) -> bool:
        """Return whether any worker may hold a residual of the shard; the result is the same on all workers."""
        return self._config.error_feedback and shard.codec != "none"

    def take_residual(self, shard: Shard) -> Array:
        """Remove and return the group's residual of a shard, scaled by the group's fraction of the batch."""
        state = self._states.get(shard.key)
        residual = state.encoder.take_residual() if state is not None else None
        if residual is None:
            return np.zeros(shard.numel, shard.dtype)
        residual *= residual.dtype.type(self.batch_frac)
        return residual

    def peek_residual(self, shard: Shard) -> Array | None:
        """Like `take_residual`, but keep the residual, and return None if there is none."""
        state = self._states.get(shard.key)
        residual = state.encoder.take_residual() if state is not None else None
        if state is None or residual is None:
            return None
        state.encoder.put_residual(residual)
        scaled: Array = residual * residual.dtype.type(self.batch_frac)
        return scaled

    def pool_residuals(
        self, shards: Sequence[Shard], client: WorkerCollectives, *, owns: Callable[[int], bool]
    ) -> None:
        """Sum the old groups' error-feedback residuals, weighted by their fractions of the global batch.

        Every new group gets the whole sum, because the servers weight its pushes by its own fraction.
        """
        shards = [shard for shard in shards if self.may_have_residual(shard)]
        for first in range(0, len(shards), POOLED_AT_ONCE):
            batch = shards[first : first + POOLED_AT_ONCE]
            totals = [self.take_residual(shard) for shard in batch]
            client.control.wait(
                "the other groups' residuals", handles=[client.allreduce(each, everyone=True) for each in totals]
            )
            for shard, total in zip(batch, totals, strict=True):
                if owns(shard.key):
                    self.set_residual(shard, total)

    def set_residual(self, shard: Shard, residual: Array) -> None:
        """Replace the residual of a shard, taking ownership of the array."""
        state = self._state_of(shard)
        state.encoder.put_residual(residual)

    # --- internals ---------------------------------------------------------------------------------

    def _state_of(self, shard: Shard) -> _ShardState:
        """Return a shard's state, with the codec of this step."""
        state = self._states.get(shard.key) or self._open(shard)
        spec = self.auto_codecs.get((shard.server, shard.dtype), NONE)
        if shard.codec == AUTO and spec != state.encoder.spec:
            state.encoder.use(spec)
        return state

    def _open(self, shard: Shard) -> _ShardState:
        encoder = ShardEncoder(shard.numel, shard.dtype, feedback=self._config.error_feedback)
        spec = NONE if shard.codec == AUTO else CodecSpec.parse(shard.codec)
        encoder.use(spec)
        if not fits(spec, numel=shard.numel, dtype=shard.dtype):
            logger.info("shard %d is sent uncompressed: %s would be larger than %d B", shard.key, spec, shard.num_bytes)
        state = _ShardState(shard, encoder)
        self._states[shard.key] = state
        return state

    def _report_not_finite(self, shard: Shard, count: int) -> None:
        self._events.write(NotFiniteEvent(step=self._step, key=shard.key, num_elems=count))
        if not self._warned_not_finite:
            self._warned_not_finite = True
            logger.warning(
                "the gradient of shard %d has %d elements that are not finite; they never enter the residual",
                shard.key,
                count,
            )
