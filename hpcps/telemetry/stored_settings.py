"""Translates the settings in a stored ``run`` event, which keep the names of the version that wrote them."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

__all__ = ["current_settings"]

_RENAMED = {
    "survive": "fault_tolerant",
    "capacity.follow": "rebalance",
    "partition.min_share": "min_batch_size",
    "partition.max_share": "max_batch_size",
    "routing.move": "migrate",
    "staleness.patience": "pull_wait_frac",
    "staleness.patience_s": "pull_wait_s",
    "comm.sums": "intra_node_reduce",
    "comm.num_slots": "max_inflight_pushes",
    "comm.pushes_at_once": "max_inflight_pushes",
    "comm.silence_s": "heartbeat_timeout_s",
    "compression.replies": "responses",
    "data.plan_steps": "lease_steps",
}
_PACKED = re.compile(r"(^|=)\s*packed\s*$", re.IGNORECASE)


def current_settings(stored: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """The stored settings under today's names. Those that no longer exist stay, and the decoder ignores them."""
    current = {}
    for name, value in stored.items():
        name = _RENAMED.get(prefix + name, name)
        current[name] = current_settings(value, f"{name}.") if isinstance(value, dict) else value
    if prefix == "compression.":  # the codec packed was lossless, as none is
        for name in current.keys() & {"rules", "auto_codecs"}:
            current[name] = list(dict.fromkeys(_PACKED.sub(r"\1none", text) for text in current[name]))
    if prefix == "routing." and current.get("spare_frac") == 0:
        current["migrate"] = False
    return current
