"""What the user is told about a run: each notice once, by the first worker."""

from __future__ import annotations

import logging

from hpcps.core.events import ScriptEvent
from hpcps.worker.collectives import WorkerCollectives

__all__ = ["Notices"]

logger = logging.getLogger(__name__)


class Notices:
    """The notices of one worker.

    Attributes:
        warnings: the warnings so far.
    """

    def __init__(self, client: WorkerCollectives) -> None:
        self.warnings: list[str] = []
        self._client = client
        self._given: set[str] = set()

    def say(self, text: str, *, key: str = "") -> None:
        """Log a decision on the console and in the events, unless one with the same text or ``key`` has been logged."""
        if self._is_new(key or text):
            self._client.report(ScriptEvent(text=text))

    def warn(self, text: str, *, key: str = "", is_local: bool = False) -> None:
        """Log a warning, unless one with the same text or ``key`` has been logged. Any worker logs a local one."""
        if self._is_new(key or text):
            self.warnings.append(text)
            self._client.report(ScriptEvent(text=text, warning=key or "other"))
            if is_local or self._client.rank == self._client.roles.workers[0]:
                logger.warning("%s", text)

    def warn_unbalanced(self, text: str) -> None:
        """Log why no work moves. The progress line and the diagnosis repeat it."""
        self.warn(text, key=f"even: {text}")

    def _is_new(self, key: str) -> bool:
        is_new = key not in self._given
        self._given.add(key)
        return is_new
