"""Answers that came to a worker, until its model takes their values.

A compressed answer is the difference from an earlier one. Differences are added in the order of
their versions to a copy that only they change; one that overtook its base waits for it. Full values replace all that
is older, so a stream that a migration or a regrouping cut off needs no end.
"""

from __future__ import annotations

from collections.abc import Callable

from hpcps import kernels
from hpcps.comm.channel import Array, PullResponse
from hpcps.compression.spec import Codec
from hpcps.kernels.gpu.arrays import address_of
from hpcps.protocol.messages import FULL, Kind, ResponseHeader
from hpcps.worker.state_machine import WorkerProtocol

__all__ = ["PullResponses"]


class PullResponses:
    """Answers of one worker.

    Args:
        protocol: told of every answer, and of every version that the model takes.
        num_keys: shards of the route.
    """

    def __init__(self, protocol: WorkerProtocol, *, num_keys: int) -> None:
        self._protocol = protocol
        self._came: list[list[tuple[ResponseHeader, PullResponse]]] = [[] for _ in range(num_keys)]
        self._held: dict[int, tuple[int, Array]] = {}
        """By shard with compressed answers: the version that their sum has reached, and that sum."""
        self._inexact: set[int] = set()
        """Shards whose values in the model are such a sum, or a prediction."""

    def add(self, answer: PullResponse) -> None:
        """An answer came; that to first values has none, and only tells that they arrived."""
        header = ResponseHeader.unpack(answer.head)
        self._protocol.on_response(header)
        if header.kind is Kind.INIT:
            answer.release()
        else:
            self._came[header.key].append((header, answer))

    def take(self, key: int, out: Array, *, clock: int) -> bool:
        """Take the answer to one step and no other; False if it has not come.

        Args:
            key: the shard.
            out: where its values go.
            clock: the step; one before the group's first has no answer, and nothing is taken.
        """
        if clock >= self._protocol.since_clock:
            if not any(header.clock == clock for header, _ in self._came[key]):
                return False
            return not self._take_newest(key, out, lambda header: header.clock <= clock)
        return True

    def take_newest(self, key: int, out: Array, *, kind: Kind, clock: int) -> bool:
        """Take the newest of a shard's answers; False if a frame of a kind, or a later one, is not answered yet."""
        if self._protocol.answered(key, kind) < clock:
            return False
        return all(header.clock > clock for header in self._take_newest(key, out, lambda _: True))

    def clear(self) -> None:
        """Nobody takes what is left."""
        for came in self._came:
            while came:
                came.pop()[1].release()

    def _take_newest(self, key: int, out: Array, among: Callable[[ResponseHeader], bool]) -> list[ResponseHeader]:
        """An answer may overtake another one where its shard moved meanwhile: the version tells which is newer.

        Returns: the differences that still wait for their base.
        """
        came = [pair for pair in self._came[key] if among(pair[0])]
        came.sort(key=lambda pair: (pair[0].version, pair[0].base_version == FULL, not pair[0].is_predicted))
        self._came[key] = [pair for pair in self._came[key] if not among(pair[0])]
        version, values, waiting = self._protocol.used(key), None, []
        for header, answer in came:
            if header.base_version == FULL and header.version >= version:
                full = answer.body.view(out.dtype)
                if header.version > version or key in self._inexact or values is not None:
                    version, values = header.version, full
                (self._inexact.add if header.is_predicted else self._inexact.discard)(key)
                if header.codec is not Codec.NONE:
                    self._held[key] = header.version, full.copy()
            elif header.base_version != FULL and key in self._held and header.base_version == self._held[key][0]:
                if header.version > version:
                    version, values = header.version, self._held[key][1]
                    kernels.decode_accumulate(values, [answer.body], [header.codec], [1.0])
                    self._held[key] = version, values
                    self._inexact.add(key)
            elif header.base_version != FULL:
                waiting.append((header, answer))
        if values is not None:
            if address_of(values) != address_of(out):
                out[:] = values
            self._protocol.on_taken(key, version=version)
        waiting = [pair for pair in waiting if pair[0].version > version]
        self._came[key] += waiting
        for pair in came:
            if pair not in waiting:
                pair[1].release()
        return [header for header, _ in waiting]
