"""Translates lines of event format 2, which version 0.1 wrote at first, into the fields of today's events.

That format has no progress, network or end events, and no start time that all ranks share.
"""

from __future__ import annotations

import json
import math
from typing import Any

__all__ = ["VERSION", "upgrade_line"]

VERSION = 2

_HEAD = ("v", "t_s", "rank", "role", "event")


def upgrade_line(line: bytes) -> dict[str, Any]:
    """Parse one line. Fields that today's event lacks stay in the result.

    Raises:
        ValueError: the line is not an event of format 2.
    """
    fields = json.loads(line)  # msgspec would reject the NaN and Infinity that this format allows
    try:
        if fields["v"] != VERSION:
            raise ValueError(f"a line of format {fields['v']} in a file of format {VERSION}")
        return {**fields, "event": str(fields["event"]), **_new_fields(fields)}
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"a field is missing or has the wrong type: {error}") from error


def _new_fields(old: dict[str, Any]) -> dict[str, Any]:
    match old["event"]:
        case "run":
            return {"version": VERSION, "began_s": old["t_s"]}
        case "summary":
            values = {name: value for name, value in old.items() if name not in _HEAD}
            return {"values": {name: value if math.isfinite(value) else None for name, value in values.items()}}
        case "capacity":
            unknown = [0.0] * len(old["workers"])
            return {"per_sample_error_s": unknown, "known_samples": unknown, "most_samples": unknown}
        case "costs":
            return {"error_frac": old["error"]}
        case "stale":
            return {"num_groups": old["groups"]}
    return {}
