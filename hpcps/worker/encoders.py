"""A worker's gradient compression: one encoder per shard that it pushes."""

from __future__ import annotations

import logging
import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from hpcps.comm.channel import Array, Channel
from hpcps.compression.encoder import DEVICE_CODECS, Device, Encoded, Encoder, empty_payload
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
        self._encoders: dict[int, Encoder] = {}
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
        self._raw_bytes += shard.num_bytes
        if not counts:
            return empty_payload(gradient)
        encoded = self._encoder_of(shard).encode(gradient)
        if encoded.num_not_finite:
            self.report_not_finite(shard.key, encoded.num_not_finite, step=self._step)
        return encoded

    def encode_exactly(self, shard: Shard, values: Array) -> Encoded:
        """Like `encode`, but uncompressed and with the whole residual."""
        encoder = self._encoder_of(shard)
        spec = encoder.spec
        encoder.use(NONE)
        encoded = encoder.encode(values)
        encoder.use(spec)
        self._raw_bytes += shard.num_bytes
        return encoded

    def fits_device(self, shard: Shard) -> bool:
        """Return whether the device encodes the shard in this step, so that the host does not need its gradient."""
        return self.device is not None and self._encoder_of(shard).spec.codec in DEVICE_CODECS

    def encode_on_device(self, shards: Sequence[Shard], gradients: Mapping[int, Any]) -> dict[int, Encoded]:
        """Like `encode`, for those of the shards that have a device array under their key. Waits once for all."""
        if self.device is None or not gradients:
            return {}
        shards = [shard for shard in shards if shard.key in gradients]
        for shard in shards:
            encoder = self._encoder_of(shard)
            stays = shard.server in self._direct_servers and encoder.num_bytes >= _DIRECT_BYTES
            encoder.begin(gradients[shard.key], self.device, stays=stays)
        self.device.wait()
        return {shard.key: self.encode(shard, gradients[shard.key]) for shard in shards}

    def report_not_finite(self, key: int, count: int, *, step: int) -> None:
        """Record that a codec has found non-finite elements in a shard, or in a segment of the group's sum."""
        self._events.write(NotFiniteEvent(step=step, key=key, num_elems=count))
        if not self._warned_not_finite:
            self._warned_not_finite = True
            logger.warning("%d gradient elements are not finite; they are sent but not added to residuals", count)

    def end_step(self) -> None:
        """Count a step."""
        self._step += 1

    def volume(self) -> dict[str, int]:
        """Return the bytes since the last call: sent, received, and the uncompressed size of the pushes.

        A push counts when it is queued, and a response when it arrives, which may be during the next step.
        """
        counters = self._channel.counters
        traffic = self._channel.exchange.wire
        with_servers = counters.pushed_bytes, counters.response_bytes, self._raw_bytes
        total = *with_servers, traffic.sent_bytes, traffic.received_bytes, traffic.raw_bytes
        push, pull, raw, sent, received, summed = map(operator.sub, total, self._reported)
        self._reported = total
        if self.counts_sums:
            return {"push_bytes": push + sent, "pull_bytes": pull + received, "raw_bytes": raw + summed}
        return {"push_bytes": push, "pull_bytes": pull, "raw_bytes": raw}

    # --- regrouping --------------------------------------------------------------------------------

    def may_have_residual(self, shard: Shard) -> bool:
        """Return whether any worker may hold a residual of the shard; the result is the same on all workers."""
        return self._config.error_feedback and shard.codec != "none"

    def take_residual(self, shard: Shard) -> Array:
        """Remove and return the group's residual of a shard, scaled by the group's fraction of the batch."""
        residual = self.peek_residual(shard)
        self._encoders.pop(shard.key, None)
        return np.zeros(shard.numel, shard.dtype) if residual is None else residual

    def peek_residual(self, shard: Shard) -> Array | None:
        """Like `take_residual`, but keep the residual, and return None if there is none."""
        residual = self._encoder_of(shard).residual()
        return None if residual is None else residual * residual.dtype.type(self.batch_frac)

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
        self._encoder_of(shard).set_residual(residual)

    def _encoder_of(self, shard: Shard) -> Encoder:
        """Return a shard's encoder, with the codec of this step."""
        encoder = self._encoders.get(shard.key)
        if encoder is None:
            spec = NONE if shard.codec == AUTO else CodecSpec.parse(shard.codec)
            encoder = Encoder(spec, shard.numel, shard.dtype, feedback=self._config.error_feedback)
            self._encoders[shard.key] = encoder
        if shard.codec == AUTO and (spec := self.auto_codecs.get((shard.server, shard.dtype), NONE)) != encoder.spec:
            encoder.use(spec)
        return encoder
