"""Queues a worker's pull responses until their values are copied into the model.

A compressed response is a delta from an earlier one. Deltas are added in version order to a private copy of the shard;
a delta that arrives before its base waits for it. Full values supersede everything older, so a delta stream that a
migration or regrouping interrupts needs no terminator.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from hpcps.comm.channel import Array, PullResponse
from hpcps.compression import dispatch
from hpcps.core.codecs import Codec
from hpcps.protocol.messages import FULL, Kind, ResponseHeader, read_head
from hpcps.worker.state_machine import WorkerProtocol

__all__ = ["Destination", "PullResponses"]


class Destination(Protocol):
    """Takes all values of a shard, as an array does."""

    @property
    def dtype(self) -> Any: ...

    def __setitem__(self, index: slice, values: Array, /) -> None: ...


class PullResponses:
    """The pull responses of one worker.

    Args:
        protocol: notified of every response, and of every version that is copied into the model.
        num_keys: the number of shards.
    """

    def __init__(self, protocol: WorkerProtocol, *, num_keys: int) -> None:
        self._protocol = protocol
        self._queued: list[list[tuple[ResponseHeader, PullResponse]]] = [[] for _ in range(num_keys)]
        self._bases: dict[int, tuple[int, Array]] = {}
        """For each shard with compressed responses: the version that the deltas have reached, and its values."""
        self._inexact: set[int] = set()
        """Shards whose values in the model come from deltas or from a prediction."""

    def add(self, response: PullResponse) -> None:
        """Queue a response."""
        header = read_head(response.head, ResponseHeader)
        self._protocol.on_response(header)
        self._queued[header.key].append((header, response))

    def take(self, key: int, out: Destination, *, clock: int) -> bool:
        """Take the response to exactly one step. Returns False if it has not arrived.

        Args:
            key: the shard.
            out: the destination of its values.
            clock: the step; steps before the group's first have no response, and nothing is copied for them.
        """
        if clock >= self._protocol.since_clock:
            if not any(header.clock == clock for header, _ in self._queued[key]):
                return False
            return not self._take_newest(key, out, lambda header: header.clock <= clock)
        return True

    def take_newest(self, key: int, out: Destination, *, kind: Kind, clock: int) -> bool:
        """Take a shard's newest response. Returns False until a frame of this kind and clock, or later, has one."""
        if self._protocol.response_clock(key, kind) < clock:
            return False
        return all(header.clock > clock for header in self._take_newest(key, out, lambda _: True))

    def is_exact(self, key: int) -> bool:
        """Return whether the values that were taken last are exactly those of their version."""
        return key not in self._inexact

    def note_overwritten(self, key: int) -> None:
        """Record that the destination no longer holds those values, so that the next response is always copied."""
        self._inexact.add(key)

    def clear(self) -> None:
        """Release all queued responses."""
        for queue in self._queued:
            while queue:
                queue.pop()[1].release()

    def _take_newest(self, key: int, out: Destination, among: Callable[[ResponseHeader], bool]) -> list[ResponseHeader]:
        """Apply the selected responses in version order, since a migration can reorder them.

        Returns: the deltas that still wait for their base.
        """
        selected = [pair for pair in self._queued[key] if among(pair[0])]
        selected.sort(key=lambda pair: (pair[0].version, pair[0].base_version == FULL, not pair[0].is_predicted))
        self._queued[key] = [pair for pair in self._queued[key] if not among(pair[0])]
        version = self._protocol.used(key)
        values = None
        waiting = []
        for header, response in selected:
            is_full = header.base_version == FULL
            if header.version < version or (header.version == version and not is_full):
                continue
            if is_full:
                has_exact_copy = header.version == version and values is None and key not in self._inexact
                full = self._apply_full(header, response.body.view(out.dtype))
                version = header.version
                values = None if has_exact_copy else full
            elif key in self._bases and header.base_version == self._bases[key][0]:
                version = header.version
                values = self._apply_delta(header, response)
            else:
                waiting.append((header, response))
        if values is not None:
            out[:] = values
            self._protocol.on_taken(key, version=version)
        waiting = [pair for pair in waiting if pair[0].version > version]
        self._queued[key] += waiting
        for pair in selected:
            if pair not in waiting:
                pair[1].release()
        return [header for header, _ in waiting]

    def _apply_full(self, header: ResponseHeader, values: Array) -> Array:
        """Record full values, keeping a copy as the base if deltas will follow."""
        (self._inexact.add if header.is_predicted else self._inexact.discard)(header.key)
        if header.codec is not Codec.NONE:
            self._bases[header.key] = header.version, values.copy()
        return values

    def _apply_delta(self, header: ResponseHeader, response: PullResponse) -> Array:
        """Add a delta to its base, and return the result."""
        values = self._bases[header.key][1]
        dispatch.decode_accumulate(values, [response.body], [header.codec], [1.0])
        self._bases[header.key] = header.version, values
        self._inexact.add(header.key)
        return values
