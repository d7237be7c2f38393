"""Which checkpoint a job goes on from, on the first server: the newest that is sound, for all servers together.

with copies   Recover ──▶ │ ── Gather ──▶ each server brings them ── Restored ──▶ │
all workers   Recover ──▶ │ coordinator: newest ── Restore ──▶ │ each server reads its shards ── Restored ──▶ │
all could     ── Restore, goes ──▶ │ each server takes them ── Restored ──▶ │ ── Recovered ──▶ workers
one could not                       the checkpoint before it
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from hpcps.checkpoint.directory import Checkpoints, mark_damaged, read_checkpoint
from hpcps.checkpoint.hdf5_file import read_file
from hpcps.checkpoint.messages import Gather, Recover, Recovered, Restore, Restored
from hpcps.checkpoint.reader import Saved, misfits
from hpcps.coordinator.state_machine import NOWHERE, Position
from hpcps.core.plan import TensorSpec
from hpcps.core.update_rule import RuleSpec
from hpcps.errors import ConfigError, StorageError
from hpcps.protocol.control import ControlMessage
from hpcps.protocol.plan_wire import route_from_json, tensors_from_json

__all__ = ["Recovery", "open_saved"]

_FREE = ("foreach", "fused")
"""Settings of an optimizer that change no result."""


def open_saved(path: Path) -> Saved:
    """A checkpoint to read the state of shards from.

    Raises:
        StorageError: its index is damaged.
    """
    checkpoint = read_checkpoint(path)
    about = checkpoint.about
    return Saved(checkpoint, route=route_from_json(about["route"]), tensors=tensors_from_json(about["tensors"]))


class Recovery:
    """Asked by the coordination for its part.

    Args:
        workers: world ranks of the workers.
        num_servers: servers of the job.
        seed: of the order of samples.
        replicas: hosts that keep a copy between two checkpoints; 0: there is none.
        tell_worker: sends a message to a worker (a world rank).
        tell_servers: sends a message to every server, this one too.
        tell: told of what users want to know.
    """

    def __init__(
        self,
        *,
        workers: Sequence[int],
        num_servers: int,
        seed: int,
        replicas: int,
        send_to_worker: Callable[[int, ControlMessage], None],
        send_to_servers: Callable[[ControlMessage], None],
        tell: Callable[[str], None],
    ) -> None:
        self._workers = tuple(workers)
        self._num_servers = num_servers
        self._seed = seed
        self._replicas = replicas
        self._send_to_worker = send_to_worker
        self._send_to_servers = send_to_servers
        self._tell = tell
        self._asked: dict[int, Recover] = {}
        self._candidates: list[Path] = []
        self._restored: dict[int, Restored] = {}
        self._gathers: Checkpoints | None = None
        """Where servers bring their copies."""
        self._goes = False
        self._tensors: Sequence[TensorSpec] = ()
        self._rules: Sequence[str] = ()
        self._tables: list[list[str | int]] = []
        self.path = Path()
        """The checkpoint that servers read."""
        self.saved: Saved | None = None
        """What is in it."""
        self.position: Position = NOWHERE
        """Where the job stood then."""

    def open(self, tensors: Sequence[TensorSpec], rules: Sequence[str], tables: Sequence[list[str | int]]) -> None:
        """The plan is known, and rows and width of embedding tables."""
        self._tensors, self._rules, self._tables = tensors, rules, list(tables)

    def on_recover(self, message: Recover) -> Checkpoints | None:
        """A worker wants to go on from a checkpoint. Once all do, returns the folder, and looks for the newest one."""
        self._asked[message.rank] = message
        if len(self._asked) < len(self._workers):
            return None
        self._asked = {}
        folder = Checkpoints(Path(message.folder).absolute(), keep=message.keep)
        try:
            folder.lock()
            home = folder.home() if self._replicas else ""
        except ConfigError as error:
            self._answer("", refusal=str(error))
            return None
        except OSError as error:
            folder.unlock()
            refusal = (
                f"cannot write checkpoints to {folder.folder}: {error.strerror}; name a folder that servers can write"
            )
            self._answer("", refusal=refusal)
            return None
        if home:
            folder.clear()
            self._gathers = folder
            self._send_to_servers(Gather(home=home, folder=str(folder.folder)))
        else:
            self._candidates = folder.newest_first()
            self._try_next()
        return folder

    def on_restored(self, message: Restored) -> bool:
        """A server read its shards, or took them; True once all have taken them."""
        self._restored[message.server] = message
        if len(self._restored) < self._num_servers:
            return False
        damage = next((each.damage for each in self._restored.values() if each.damage), "")
        self._restored = {}
        if self._gathers is not None:
            if damage:
                self._tell(f"cannot use the copies in a host's memory: {damage}; the newest checkpoint is used")
            self._gathers.take_in()
            self._candidates, self._gathers = self._gathers.newest_first(), None
            self._try_next()
        elif damage:
            if self._pass_over(damage):
                self._try_next()
        elif not self._goes:
            self._goes = True
            self._send_to_servers(Restore(path=str(self.path), goes=True))
        else:
            number = self.position["num_batches"]
            sys.stderr.write(f"hpcps: goes on from {self.path}, after {number} global batches\n")
            self._answer(str(self.path))
            self.saved = None
            return True
        return False

    def _try_next(self) -> None:
        self._goes = False
        while self._candidates:
            self.path = self._candidates.pop(0)
            try:
                self.position = read_checkpoint(self.path).about
                wrong = misfits(tensors_from_json(self.position["tensors"]), self._tensors) or self._other_settings()
                if wrong:
                    more = f" and {len(wrong) - 5} more" if len(wrong) > 5 else ""
                    self._answer(
                        "",
                        refusal=f"cannot go on from {self.path}: it is of another job: {', '.join(wrong[:5])}{more};"
                        " make model and optimizer as when it was saved, or use another folder",
                    )
                    return
                self.saved = open_saved(self.path)
                self.saved.arrays(0)  # what workers said of themselves is there
                self._send_to_servers(Restore(path=str(self.path)))
                return
            except ConfigError as error:
                self._answer("", refusal=str(error))
                return
            except StorageError as error:
                if not self._pass_over(str(error)):
                    return
        self.position, self.saved = NOWHERE, None
        self._send_to_servers(Restore(path=""))
        self._answer("")

    def _other_settings(self) -> list[str]:
        """What else differs between the job that was saved and this one."""
        found = []
        if self.position["seed"] != self._seed:
            found.append(f"its samples came in the order of seed {self.position['seed']}, now it is {self._seed}")
        if self.position.get("tables", []) != self._tables:
            found.append(f"its embedding tables were {self.position.get('tables', [])}, are {self._tables}")
        for before, now in zip(map(RuleSpec.from_json, self.position["rules"]), self._rules, strict=True):
            new = RuleSpec.from_json(now)
            if before.kind != new.kind or len(before.options) != len(new.options):
                found.append(
                    f"its optimizer was {before.kind} with {len(before.options)} parameter groups, is {new.kind} with"
                    f" {len(new.options)}"
                )
                continue
            flags = [
                {name: value for row in each.flags for name, value in row if name not in _FREE}
                for each in (before, new)
            ]
            found += [
                f"its optimizer had {name}={flags[0][name]}, has {value}"
                for name, value in flags[1].items()
                if flags[0].get(name, value) != value
            ]
        return found

    def _pass_over(self, why: str) -> bool:
        """A damaged checkpoint stands in nobody's way any more, under another name.

        Returns: False for one that may be sound, as a host cannot read it; the job does not begin without it.
        """
        if not _is_damaged(self.path):
            self._answer(
                "",
                refusal=f"cannot go on from {self.path}: {why}; let the hosts of all servers read it, or move it away"
                " to go on from the one before",
            )
            return False
        self._tell(f"{why}; the checkpoint before it is tried")
        mark_damaged(self.path)
        return True

    def _answer(self, path: str, *, refusal: str = "") -> None:
        arrays = self.saved.arrays(0) if path and self.saved is not None else {}
        same = path and self.position["num_workers"] == len(self._workers)
        loaders = self.position["loaders"] if path else []
        epochs, skips = [loader[0] for loader in loaders], [loader[3] for loader in loaders]
        for index, rank in enumerate(self._workers):
            body = arrays[f"workers/{index if same else 0}"].tobytes() if path else b""
            self._send_to_worker(
                rank,
                Recovered(
                    path=path,
                    refusal=refusal,
                    epochs=epochs,
                    skips=skips,
                    first_loader=self.position["first_loader"],
                    body=body,
                ),
            )


def _is_damaged(path: Path) -> bool:
    """True if something is missing or changed in a checkpoint; False if this host reads it, or may not."""
    try:
        for facts in read_checkpoint(path).files:
            read_file(path, facts)
    except StorageError as error:
        return not isinstance(error.__cause__, OSError) or isinstance(error.__cause__, FileNotFoundError)
    return False
