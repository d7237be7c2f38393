"""What only a DDP script's user is told."""

from __future__ import annotations

from hpcps.core.patching import TESTED_VERSIONS, untested_version
from hpcps.worker import notices

__all__ = ["Notices"]


class Notices(notices.Notices):
    """The notices of one worker."""

    def say_unused_settings(self) -> None:
        """Name the given settings that only a native script can follow."""
        config = self._worker.config
        if config.precision:
            self.say("--precision has no effect on a DDP script; use torch.autocast in the script")
        if config.checkpoint.replicas:
            self.say("--replicas has no effect on a DDP script, which keeps its own checkpoints")
        if config.checkpoint.time_limit:
            self.say("--time-limit does not stop a DDP script, which keeps its own checkpoints; it only ends restarts")

    def warn_unbalanced(self, text: str) -> None:
        """Log why no work moves. The progress line and the diagnosis repeat it."""
        self.warn(text, key=f"even: {text}")

    def check_frameworks(self) -> None:
        """Warn about torch and each imported framework if its version is not tested."""
        for text in filter(None, map(untested_version, TESTED_VERSIONS)):
            self.warn(f"{text}; hpcps compare checks that the gradient agrees with plain DDP")
