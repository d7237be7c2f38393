"""What a DDP script's user is told about the run: each notice once, by the first worker."""

from __future__ import annotations

import logging

from hpcps.core.events import ScriptEvent
from hpcps.core.patching import TESTED_VERSIONS, untested_version
from hpcps.worker.context import WorkerContext

__all__ = ["Notices"]

logger = logging.getLogger(__name__)


class Notices:
    """The notices of one worker.

    Attributes:
        warnings: the warnings so far.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.warnings: list[str] = []
        self._worker = worker
        self._given: set[str] = set()

    def say(self, text: str) -> None:
        """Log a decision on the console and in the events."""
        if self._is_new(text):
            self._worker.client.report(ScriptEvent(text=text))

    def has_said(self, start: str) -> bool:
        """Return whether a notice has begun with these words."""
        return any(text.startswith(start) for text in self._given)

    def say_unused_settings(self) -> None:
        """Name the given settings that only a native script can follow."""
        config = self._worker.config
        if config.precision:
            self.say("--precision has no effect on a DDP script; use torch.autocast in the script")
        if config.checkpoint.replicas:
            self.say("--replicas has no effect on a DDP script, which keeps its own checkpoints")
        if config.checkpoint.time_limit:
            self.say("--time-limit does not stop a DDP script, which keeps its own checkpoints; it only ends restarts")

    def say_groups_wait(self, cause: str) -> None:
        """Log why the groups of hybrid mode wait for each other."""
        self.say(f"the groups wait for each other in every step, because {cause}; local steps still save their traffic")

    def warn(self, text: str, *, key: str = "", is_local: bool = False) -> None:
        """Log a warning, unless one with the same text or ``key`` has been logged. Any worker logs a local one."""
        if self._is_new(key or text):
            self.warnings.append(text)
            self._worker.client.report(ScriptEvent(text=text, warning=key or "other"))
            if is_local or self._worker.worker_index == 0:
                logger.warning("%s", text)

    def warn_unbalanced(self, text: str) -> None:
        """Log why no work moves. The progress line and the diagnosis repeat it."""
        self.warn(text, key=f"even: {text}")

    def check_frameworks(self) -> None:
        """Warn about torch and each imported framework if its version is not tested."""
        for text in filter(None, map(untested_version, TESTED_VERSIONS)):
            self.warn(f"{text}; hpcps compare checks that the gradient agrees with plain DDP")

    def _is_new(self, key: str) -> bool:
        is_new = key not in self._given
        self._given.add(key)
        return is_new
