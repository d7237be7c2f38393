"""What a DDP script's user is told about the run: each notice once, by the first worker."""

from __future__ import annotations

import json
import logging

from hpcps.core.events import ScriptEvent
from hpcps.core.patching import TESTED_VERSIONS, untested_version
from hpcps.protocol.control import DecisionReport
from hpcps.worker.context import WorkerContext

__all__ = ["Notices"]

logger = logging.getLogger(__name__)


class Notices:
    """The notices of one worker.

    Attributes:
        warnings: the warnings so far.
        not_reassigned: the latest notice on why micro-batches are not reassigned, or "".
        at_close: a warning about what this worker has found, if the script ends before all workers have checked it.
        unshared: notices that wait for `exchange`.
    """

    def __init__(self, worker: WorkerContext) -> None:
        self.warnings: list[str] = []
        self.not_reassigned = ""
        self.at_close = ""
        self.unshared: list[str] = []
        self._worker = worker
        self._given: set[str] = set()
        self._withheld: dict[str, None] | None = {}
        """What `say_differs` has been told while all batches are torchrun's; None afterwards."""

    def say(self, text: str) -> None:
        """Log a decision on the console and in the events."""
        if self._is_new(text):
            self._worker.client.report(ScriptEvent(text=text))

    def say_not_reassigned(self, reason: str, *, may_split: bool = True) -> None:
        """Log why micro-batches are not reassigned. It is a warning only if they will not be split instead."""
        text = f"micro-batches are not reassigned to faster workers: {reason}"
        if may_split:
            self.not_reassigned = text
            self.say(text)
        else:
            self.warn_unbalanced(text)

    def say_differs(self, layers: str) -> None:
        """Name what makes a result depend on the split, once batches are uneven, unless an earlier notice has."""
        start = "results are not identical to torchrun's: the model has "
        if self._withheld is not None:
            self._withheld[layers] = None
        elif not any(text.startswith(start) and layers in text for text in self._given):
            self.say(start + layers)

    def say_unverified(self, claim: str) -> None:
        """Name an assumption of balancing that no check has covered. Work must be uneven by now."""
        text = f"could not verify {claim}; `hpcps compare` checks the first steps against plain DDP"
        if self._worker.worker_index == 0:
            self.say(text)
        elif self._is_new(text):
            self.unshared.append(text)

    def exchange(self) -> None:
        """Let the first worker say what only others have found. Collective over the workers."""
        with self._worker.metrics.waiting():
            found = self._worker.client.gather_bytes(json.dumps(self.unshared).encode(), "the other workers' notices")
        self.unshared = []
        for text in (each for texts in found for each in json.loads(texts)):
            self.say(text)

    def note_uneven(self) -> None:
        """Run when a batch is not the one that torchrun gives this worker."""
        withheld = self._withheld or {}
        self._withheld = None
        for layers in withheld:
            self.say_differs(layers)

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
        """Log why batch sizes stay equal. The progress line and the diagnosis repeat it."""
        self.warn(text, key=f"even: {text}")

    def check_frameworks(self) -> None:
        """Warn about torch and each imported framework if its version is not tested."""
        for text in filter(None, map(untested_version, TESTED_VERSIONS)):
            self.warn(f"{text}; hpcps compare checks that the gradient agrees with plain DDP")

    def close(self) -> None:
        """Run when the script has ended."""
        client = self._worker.client
        for text in self.unshared:
            client.control.send_to_coordinator(DecisionReport(rank=client.rank, event=ScriptEvent(text=text)))
        if self.at_close:
            self.warn(self.at_close, is_local=True)

    def _is_new(self, key: str) -> bool:
        is_new = key not in self._given
        self._given.add(key)
        return is_new
