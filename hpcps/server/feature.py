"""How a feature plugs into a server: it registers its handlers, and `ServerLoop` calls its lifecycle methods.

`hpcps.runtime.features` lists the features.
"""

from __future__ import annotations

import math

from hpcps.server.parts import ServerParts

__all__ = ["Feature"]


class Feature:
    """A part of a server besides the dense push path. Subclasses override the methods that they need."""

    @property
    def busy(self) -> bool:
        """True while background work is running that the server must finish before it exits."""
        return False

    @property
    def state_dir(self) -> str:
        """The directory in which the feature keeps state for a later attempt; empty: there is none."""
        return ""

    def open(self, parts: ServerParts) -> None:
        """The shard layout is known. Called again, before training, for each further optimizer of the script."""

    def poll(self) -> None:
        """Advance background work; called at the end of every turn."""

    def before_sleep(self) -> float:
        """Called between two turns of a dedicated server. Returns the longest allowed sleep in seconds."""
        return math.inf

    def stop(self) -> None:
        """Finish background work."""

    def release(self) -> None:
        """Release what other jobs may wait for. Also called after an error, and possibly more than once."""

    def close(self) -> None:
        """Free the remaining resources after a normal end."""
