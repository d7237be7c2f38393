"""What a worker sends to the servers about shards: their layout once, and then one frame per push or pull."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Sequence
from typing import Any

from hpcps.comm.channel import RequestHandle
from hpcps.compression.encoder import Encoded
from hpcps.core.layout import Route, Shard, TensorSpec, digest
from hpcps.kernels import checksum
from hpcps.protocol.layout_wire import to_json
from hpcps.protocol.messages import FrameShape, Kind, Mark
from hpcps.protocol.table_spec import TableSpec
from hpcps.protocol.update_rule import RuleSpec
from hpcps.worker.collectives import WorkerCollectives
from hpcps.worker.state_machine import WorkerProtocol

__all__ = ["FrameSender", "describe_layout"]


def describe_layout(
    route: Route,
    tensors: tuple[TensorSpec, ...],
    *,
    rules: Sequence[RuleSpec],
    tables: Sequence[TableSpec],
    in_full: bool,
) -> dict[str, Any]:
    """Return the fields of `Register` for a shard layout. One worker sends it ``in_full``, the others a digest."""
    rule_texts = [rule.to_json() for rule in rules]
    unseeded = [dataclasses.replace(table, seed=0) for table in tables]  # the first worker's seed is used
    text = f"{to_json(tensors)}{rule_texts}{unseeded}"
    return {
        "digest": f"{digest(route)}-{hashlib.sha256(text.encode()).hexdigest()[:16]}",
        "route": to_json(route) if in_full else "",
        "tensors": to_json(tensors) if in_full else "",
        "rules": rule_texts if in_full else [],
        "tables": list(tables) if in_full else [],
    }


class FrameSender:
    """Sends frames in the name of a client's current group. ``shapes`` has each shard's frame shape, by key."""

    def __init__(self, client: WorkerCollectives, protocol: WorkerProtocol, shapes: Sequence[FrameShape]) -> None:
        self._client = client
        self._protocol = protocol
        self.shapes = shapes

    def send(
        self,
        shard: Shard,
        kind: Kind,
        *,
        encoded: Encoded,
        meta: bytes | None = None,
        weight: float = 0.0,
        share_frac: float = 0.0,
        sample_cost: float = 1.0,
        marks: Sequence[Mark] = (),
    ) -> RequestHandle:
        """Send one frame; without ``meta`` its options are zero, and its presence flags are zero or ``marks``."""
        client = self._client
        meta = bytes(marks).rjust(self.shapes[shard.key].meta_bytes, b"\0") if meta is None else meta
        is_checked = client.config.comm.checksum and not client.channel.shares_memory
        header = self._protocol.header(
            shard,
            kind,
            group=client.group,
            generation=client.grouping.generation,
            num_groups=len(client.grouping.groups),
            weight=weight,
            share_frac=share_frac,
            sample_cost=sample_cost,
            meta_bytes=len(meta),
            payload_bytes=encoded.payload.size,
            codec=encoded.codec,
            assigns=any(Mark.VALUES in mark for mark in marks),
            checksum=checksum(encoded.payload) if is_checked else 0,
        )
        return client.channel.push(shard.server, header.pack() + meta, encoded.payload)
