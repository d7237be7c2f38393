"""One server's part in checkpoints: copy what it holds as it is at one moment, write it while training goes on.

every worker   its last push is answered ── Paused ──▶                 ◀── Held ── trains on
every server                                 all have come ────────────────┘
               copies a shard whenever it is idle, or before the shard's next update; writes all ── Written ──▶
coordinator                                                           all have written: names the checkpoint
"""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path

from hpcps.checkpoint.hdf5_file import FileFacts, write_file
from hpcps.checkpoint.messages import Held, Paused, Written
from hpcps.checkpoint.reader import Saved, SavedShard
from hpcps.checkpoint.replicas import ReplicaStore, problem_of
from hpcps.checkpoint.restore import open_saved
from hpcps.checkpoint.snapshot import Snapshot
from hpcps.comm.channel import Array, Channel
from hpcps.core.plan import TensorSpec
from hpcps.embedding.server import Rows
from hpcps.errors import StorageError
from hpcps.protocol.arrays import read_arrays
from hpcps.protocol.control_wire import encode_control
from hpcps.server.shard_store import ShardStore
from hpcps.server.state_machine import ServerProtocol

__all__ = ["CheckpointWriter"]

logger = logging.getLogger(__name__)

_KEPT = 8
_NICE = 10
"""Steps go first."""


class CheckpointWriter:
    """The checkpoints of one server.

    Args:
        channel: the server's channel.
        server: index of this server.
        workers: world ranks of the workers.
        tensors: the model.
        store: the server's shards.
        protocol: their state machine.
        copies: what is saved between two checkpoints.
        rows: of embedding tables.
    """

    def __init__(
        self,
        channel: Channel,
        *,
        server: int,
        workers: Sequence[int],
        tensors: Sequence[TensorSpec],
        store: ShardStore,
        protocol: ServerProtocol,
        copies: ReplicaStore,
        rows: Rows,
    ) -> None:
        self._channel = channel
        self._server = server
        self._workers = workers
        self._tensors = tensors
        self._store = store
        self._protocol = protocol
        self._copies = copies
        self._rows = rows
        self._paused: dict[str, dict[int, Paused]] = {}
        """By folder: workers that have paused."""
        self._over: deque[str] = deque(maxlen=_KEPT)
        """Folders of the last ones that nobody waits for any more."""
        self._read: dict[int, SavedShard] = {}
        self._snapshot = Snapshot(store, rows)
        self._saves = False
        self._next: tuple[str, dict[str, Array]] | None = None
        """Where the snapshot will be written, and what else will be."""
        self._writer = ThreadPoolExecutor(1, "hpcps-checkpoint", os.nice, (_NICE,))  # of this thread alone
        self.failed = False
        """The last file could not be written."""
        self._writing: tuple[str, Future[FileFacts]] | None = None

    @property
    def busy(self) -> bool:
        """True until the last file is written."""
        return self._next is not None or self._writing is not None

    @property
    def copies(self) -> bool:
        """True while there is something to copy: ``look`` again soon."""
        return self._snapshot.under_way

    def begin(self) -> None:
        """The job will save itself."""
        self._saves = not self._channel.shares_memory

    def close(self) -> None:
        """Wait for the file that is being written."""
        self._writer.shutdown(cancel_futures=True)

    def on_paused(self, message: Paused) -> Written | None:
        """A worker has paused; once all have, they may go on. Returns what the coordinator is to hear, if anything."""
        held = encode_control(Held(server=self._server, place=message.place))
        if message.place in self._over:
            self._channel.send(message.rank, held)
            return None
        came = self._paused.setdefault(message.place, {})
        came.setdefault(message.rank, message)
        if len(came) < len(self._workers):
            return None
        del self._paused[message.place]
        self._over.append(message.place)
        for rank in self._workers:
            self._channel.send(rank, held)
        if any(each.skips for each in came.values()):
            for key in self._store.keys:
                self._store.take_residuals(key)
            return self._told(message.place)
        self._saves = False
        try:
            self._snapshot.begin()
        except OSError as error:
            self.failed = True
            return self._told(message.place, problem=error.strerror or str(error))
        self._next = message.place, self._of_workers(came)
        while self._snapshot.under_way and self._channel.shares_memory:  # a script may change its parameters
            self._snapshot.resume_from()
        return None

    def look(self) -> Written | None:
        """Copy another shard. Returns what has become of the file that is being written; None: it still is."""
        if self._saves and self._store.newest > 1:  # by now optimizers remember all that they will
            self._saves = False
            self._writer.submit(self._snapshot.preparation())
        self._snapshot.resume_from()
        if self._next is not None and not self._snapshot.under_way:
            (place, arrays), self._next = self._next, None
            arrays |= self._snapshot.arrays()
            path = self._copies.folder(place) / f"server-{self._server}.h5"
            self._writing = place, self._writer.submit(_write, path, arrays)
        if self._writing is None or not self._writing[1].done():
            return None
        (place, future), self._writing = self._writing, None
        problem = problem_of(future)
        self.failed = bool(problem)
        if problem:
            return self._told(place, problem=problem)
        facts = future.result()
        self._copies.share(place, facts)
        return self._told(place, facts)

    def read(self, path: Path, saved: Saved | None = None) -> str:
        """Read the state of all shards here from a checkpoint. Returns what is wrong with it, if anything."""
        try:
            saved = saved or open_saved(path)
            self._rows.read(saved)
            self._read = {key: saved.shard(self._store.shard(key), self._tensors) for key in sorted(self._store.keys)}
            return ""
        except StorageError as error:
            return str(error)

    def take(self) -> str:
        """Let all shards here go on from what was read; nothing can be wrong with it."""
        self._rows.resume_from()
        found, self._read = self._read, {}
        for key, shard in found.items():
            owed = {"owed": shard.owed, **shard.residuals}
            self._store.resume_from(key, shard.values, shard.memory, owed=owed, version=self._protocol.renew(key))
        return ""

    def _told(self, place: str, facts: FileFacts | None = None, *, problem: str = "") -> Written:
        found = asdict(facts) if facts is not None else {}
        return Written(server=self._server, of=self._server, place=place, problem=problem, **found)

    @staticmethod
    def _of_workers(came: Mapping[int, Paused]) -> dict[str, Array]:
        """What the workers' codecs owe of shards, added up, and what each worker says of itself."""
        found: dict[str, Array] = {}
        for _, message in sorted(came.items()):
            for name, array in read_arrays(message.body).items():
                found[name] = found[name] + array if name in found else array
        return found


def _write(path: Path, arrays: dict[str, Array]) -> FileFacts:
    path.parent.mkdir(parents=True, exist_ok=True)
    return write_file(path, arrays)
