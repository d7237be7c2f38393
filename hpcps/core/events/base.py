"""The fields and the stored name that every event has."""

from __future__ import annotations

import re

import msgspec

MAX_LISTED = 16
"""Maximum number of ranks listed in a message."""


def _name(kind: str) -> str:
    """``GroupingFixedEvent`` is ``grouping_fixed`` in the file."""
    return re.sub(r"(?<!^)(?=[A-Z])", "_", kind.removesuffix("Event")).lower()


class Event(msgspec.Struct, frozen=True, kw_only=True, gc=False, tag_field="event", tag=_name):
    """The fields of every event, filled in by the writer.

    Args:
        t_s: wall-clock time at the end of the event.
        rank: world rank of the writer.
    """

    t_s: float = 0.0
    rank: int = -1

    @property
    def name(self) -> str:
        """The event's tag in the file."""
        return str(self.__struct_config__.tag)

    def __str__(self) -> str:
        own = (name for name in self.__struct_fields__ if name not in Event.__struct_fields__)
        return f"{self.name}: {', '.join(f'{name} {_short(getattr(self, name))}' for name in own)}"


def _short(value: object) -> str:
    """Format a value, with floats rounded to four digits."""
    if isinstance(value, float):
        return f"{value:.4g}"
    return f"[{', '.join(map(_short, value))}]" if isinstance(value, (list, tuple)) else str(value)
