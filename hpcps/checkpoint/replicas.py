"""In-memory checkpoints, taken between those on disk. They live in /dev/shm, which outlives the processes.

each server     writes its file to its host's memory, sends replicas to other hosts ── FileWritten ──▶ coordinator
coordinator     all files and replicas are written ── CommitReplica ──▶ each server deletes the older ones
next attempt    ── OpenDirectory ──▶ each server copies its host's files to the checkpoint directory
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from hpcps.checkpoint.directory import write_index
from hpcps.checkpoint.messages import CommitReplica, FileWritten, OpenDirectory
from hpcps.comm.channel import BulkMessage, Bytes, Channel
from hpcps.files.hdf5_file import FileInfo
from hpcps.protocol.messages import BulkKind, read_head

__all__ = ["ReplicaStore", "find_holders", "last_written_s", "shortfall", "write_problem"]

logger = logging.getLogger(__name__)

_MEMORY = Path("/dev/shm")


class FileTransfer(msgspec.Struct, frozen=True, kw_only=True):
    """A checkpoint file sent to the host that keeps its replica.

    Args:
        server: the server whose state the file holds.
        place: directory name of the replica.
        facts: name, size and checksum of the file.
    """

    server: int
    place: str
    facts: FileInfo

    def __post_init__(self) -> None:
        if "/" in self.place + self.facts.name:
            raise ValueError(f"{self.place}/{self.facts.name} is not a file of a replica")


def pack_file(bulk: FileTransfer) -> bytes:
    """Return the header of a bulk message whose body is a file."""
    return bytes([BulkKind.FILE]) + msgspec.msgpack.encode(bulk)


def unpack_file(head: bytes) -> FileTransfer:
    """Parse the output of `pack_file`, without the kind byte.

    Raises:
        ProtocolError: a field is missing or has the wrong type, or the path leaves the replica directory.
    """
    transfer: FileTransfer = read_head(head, FileTransfer)
    return transfer


def find_holders(server: int, hosts: Sequence[str], replicas: int) -> tuple[int, ...]:
    """The servers that hold replicas of a server's state: the next ones in order, each on a different host.

    Args:
        server: the server whose state is replicated.
        hosts: host of each server.
        replicas: the desired number of replicas.
    """
    holders: dict[str, int] = {}
    for other in ((server + distance) % len(hosts) for distance in range(1, len(hosts))):
        if hosts[other] != hosts[server]:
            holders.setdefault(hosts[other], other)
    return tuple(holders.values())[:replicas]


def shortfall(server_hosts: Sequence[str], hosts: Sequence[str], replicas: int) -> str:
    """A warning if the servers span too few hosts for the replicas; empty: they span enough.

    Args:
        server_hosts: host of each server.
        hosts: host of each rank.
        replicas: the desired number of replicas.
    """
    used = list(dict.fromkeys(server_hosts))
    available = list(dict.fromkeys([*server_hosts, *hosts]))
    num_needed = replicas + 1
    if len(used) >= num_needed:
        return ""
    remedies = []
    if len(available) < num_needed:
        remedies.append(f"run on {num_needed} hosts or more")
    if len(server_hosts) < num_needed:
        remedies.append(f"pass --server-num {num_needed}")
    elif len(available) >= num_needed:
        remedies.append(f"pass --server-endpoints {','.join(available[:num_needed])}")
    return (
        f"--replicas {replicas} needs servers on {num_needed} hosts, but they run only on {', '.join(used)}: in-memory"
        f" checkpoints do not survive the loss of {'that host' if len(used) == 1 else 'all of these'};"
        f" {' and '.join(remedies)}"
    )


def last_written_s() -> float:
    """The Unix time of the newest in-memory checkpoint of this user's jobs on this host; 0: there is none."""
    newest_s = 0.0
    for folder in _glob(_MEMORY, f"hpcps-{os.getuid()}-*/server-*/*"):
        with contextlib.suppress(OSError):  # a running job has replaced it
            newest_s = max(newest_s, folder.stat().st_mtime)
    return newest_s


class ReplicaStore:
    """One server's in-memory checkpoints: its own files, and replicas of other servers' files.

    Args:
        channel: the server's channel.
        server: index of this server.
        holders: the servers that hold replicas of this server's state.
    """

    def __init__(self, channel: Channel, *, server: int, holders: Sequence[int]) -> None:
        self._channel = channel
        self._server = server
        self._holders = holders
        self._root: Path | None = None
        self._old: list[Path] = []
        """In-memory checkpoints of earlier attempts."""
        self._executor = ThreadPoolExecutor(1, "hpcps-copies")
        self._writing: list[tuple[FileTransfer, Future[None]]] = []

    @property
    def busy(self) -> bool:
        """True while a replica of another server's file is being written."""
        return bool(self._writing)

    def folder(self, place: str) -> Path:
        """The directory that this server writes to. A location on disk is an absolute path; one in memory is a name."""
        return Path(place) if self._root is None else self._root / f"server-{self._server}" / place

    def gather(self, message: OpenDirectory) -> None:
        """Copy this host's in-memory checkpoints to the checkpoint directory. Without them, those on disk remain."""
        root = self._root = _MEMORY / message.memory_dir
        try:
            for other in _MEMORY.glob(f"{message.memory_dir.rpartition('-')[0]}-*"):
                if other != root:  # its checkpoint directory was deleted
                    shutil.rmtree(other, ignore_errors=True)
            root.mkdir(mode=0o700, exist_ok=True)
            if root.lstat().st_uid != os.getuid():
                raise PermissionError(f"{root} belongs to another user")
            self._old = list(root.glob("server-*/*"))
            for file in (file for place in self._old for file in place.iterdir()):
                target = Path(message.directory, file.parent.name, file.name)
                if not target.exists():
                    target.parent.mkdir(exist_ok=True)
                    part = target.with_name(f"{target.name}.{self._server}")
                    shutil.copyfile(file, part)
                    part.rename(target)
        except OSError as error:
            logger.warning("cannot use a host's in-memory checkpoints: %s; using the newest one on disk", error)

    def replicate(self, place: str, facts: FileInfo) -> None:
        """Send this server's written file to the replica holders, unless it belongs to a checkpoint on disk."""
        if Path(place).is_absolute():
            return
        head = pack_file(FileTransfer(server=self._server, place=place, facts=facts))
        path = self.folder(place) / facts.name
        for server in self._holders:
            self._channel.bulk(self._channel.servers[server], head, np.memmap(path, np.uint8, "r"))

    def receive(self, head: bytes, bulk: BulkMessage) -> None:
        """Store a replica of another server's file."""
        transfer = unpack_file(head)
        future = self._executor.submit(_write, self.folder(transfer.place), transfer.facts.name, bulk.body)
        future.add_done_callback(lambda _: bulk.release())
        self._writing.append((transfer, future))

    def poll(self) -> list[FileWritten]:
        """Reports on the replicas whose writes have ended since the last poll."""
        done = [pair for pair in self._writing if pair[1].done()]
        self._writing = [pair for pair in self._writing if pair not in done]
        return [
            FileWritten(
                server=self._server,
                owner=each.server,
                location=each.place,
                problem=write_problem(future),
                **asdict(each.facts),
            )
            for each, future in done
        ]

    def commit(self, message: CommitReplica) -> None:
        """Write the index of the new in-memory checkpoint, if there is one, then delete the older ones.

        In this order the host has a complete checkpoint whenever the server is killed.
        """
        has_index = self._write_index(message)
        for folder in {*self._old, *_glob(self.folder(""), "*")}:
            if folder.name != message.location:
                shutil.rmtree(folder, ignore_errors=True)
        self._old = []
        if not has_index:
            self._write_index(message)  # it may fit now

    def _write_index(self, message: CommitReplica) -> bool:
        try:
            if message.location:
                write_index(self.folder(message.location), message.index)
        except OSError:
            return False
        return True

    def close(self, *, delete: bool) -> None:
        """Wait for running writes, and remove empty directories.

        Args:
            delete: also delete all in-memory checkpoints.
        """
        self._executor.shutdown(cancel_futures=True)
        if self._root is not None:
            if delete:
                self.commit(CommitReplica(location="", index=""))
            for folder in (*_glob(self._root, "server-*"), self._root):
                with contextlib.suppress(OSError):
                    folder.rmdir()


def _glob(folder: Path, pattern: str) -> list[Path]:
    """Like ``glob``, but another server on this host may exit meanwhile and remove empty directories."""
    try:
        return list(folder.glob(pattern))
    except FileNotFoundError:
        return []


def write_problem(future: Future[Any]) -> str:
    """Why a finished write failed; empty: it succeeded."""
    error = future.exception()
    if error is not None and not isinstance(error, OSError):
        raise error
    return "" if error is None else error.strerror or str(error)


def _write(folder: Path, name: str, body: Bytes) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / name).write_bytes(body.data)
