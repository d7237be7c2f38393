"""Copies of what servers hold, newer than the last checkpoint: in the memory of their hosts, which outlives processes.

each server    writes its file to its host's memory, and sends it to other hosts ── Written ──▶ coordinator
coordinator    all files are there ── Whole ──▶ each server: this copy is the newest, those before it go
next life      ── Gather ──▶ each server brings what its host has to the folder of checkpoints: the newest may be there
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np

from hpcps.checkpoint.directory import write_index
from hpcps.checkpoint.hdf5_file import FileFacts
from hpcps.checkpoint.messages import Gather, Whole, Written
from hpcps.comm.channel import BulkMessage, Bytes, Channel
from hpcps.server.bulk_messages import FileTransfer, pack_file, unpack_file

__all__ = ["ReplicaStore", "find_holders", "problem_of"]

_MEMORY = Path("/dev/shm")


def find_holders(server: int, hosts: Sequence[str], replicas: int) -> tuple[int, ...]:
    """Servers that keep a copy of one's state: the next ones, each on another host.

    Args:
        server: whose state it is.
        hosts: host of each server.
        replicas: how many there should be.
    """
    holders: dict[str, int] = {}
    for other in ((server + distance) % len(hosts) for distance in range(1, len(hosts))):
        if hosts[other] != hosts[server]:
            holders.setdefault(hosts[other], other)
    return tuple(holders.values())[:replicas]


class ReplicaStore:
    """What one server keeps in its host's memory, of itself and of others.

    Args:
        channel: the server's channel.
        server: index of this server.
        holders: servers that keep a copy of this one's state too.
    """

    def __init__(self, channel: Channel, *, server: int, holders: Sequence[int]) -> None:
        self._channel = channel
        self._server = server
        self._holders = holders
        self._home: Path | None = None
        self._old: list[Path] = []
        """Copies of earlier lives."""
        self._writer = ThreadPoolExecutor(1, "hpcps-copies")
        self._writing: list[tuple[FileTransfer, Future[None]]] = []

    @property
    def busy(self) -> bool:
        """True while another server's file is being written."""
        return bool(self._writing)

    def folder(self, place: str) -> Path:
        """Where this server writes to: a checkpoint's place is a path of its own, a copy's is a name."""
        return Path(place) if self._home is None else self._home / f"server-{self._server}" / place

    def gather(self, message: Gather) -> str:
        """Bring what earlier lives left in this host's memory to the folder of checkpoints; returns why it cannot."""
        home = self._home = _MEMORY / message.home
        try:
            for other in _MEMORY.glob(f"{message.home.rpartition('-')[0]}-*"):
                if other != home:  # the folder that it belonged to was deleted
                    shutil.rmtree(other, ignore_errors=True)
            home.mkdir(mode=0o700, exist_ok=True)
            if home.lstat().st_uid != os.getuid():
                return f"{home} belongs to another user"
            self._old = list(home.glob("server-*/*"))
            for file in (file for place in self._old for file in place.iterdir()):
                goal = Path(message.folder, file.parent.name, file.name)
                if not goal.exists():
                    goal.parent.mkdir(exist_ok=True)
                    part = goal.with_name(f"{goal.name}.{self._server}")
                    shutil.copyfile(file, part)
                    part.rename(goal)
        except OSError as error:
            return str(error)
        return ""

    def share(self, place: str, facts: FileFacts) -> None:
        """This server's file is written: send it to those who keep a copy, unless it belongs to a checkpoint."""
        for server in self._holders if not Path(place).is_absolute() else ():
            head = pack_file(FileTransfer(server=self._server, place=place, facts=facts))
            self._channel.bulk(
                self._channel.servers[server], head, np.memmap(self.folder(place) / facts.name, np.uint8, "r")
            )

    def take(self, head: bytes, bulk: BulkMessage) -> None:
        """Keep the file of another server."""
        found = unpack_file(head)
        future = self._writer.submit(_write, self.folder(found.place), found.facts.name, bulk.body)
        future.add_done_callback(lambda _: bulk.release())
        self._writing.append((found, future))

    def look(self) -> list[Written]:
        """What has become of other servers' files since the last look."""
        done = [pair for pair in self._writing if pair[1].done()]
        self._writing = [pair for pair in self._writing if pair not in done]
        return [
            Written(
                server=self._server, of=each.server, place=each.place, problem=problem_of(future), **asdict(each.facts)
            )
            for each, future in done
        ]

    def keep(self, message: Whole) -> None:
        """A copy is whole, or a checkpoint is newer than all copies: those before it are of no use."""
        for folder in {*self._old, *_found(self.folder(""), "*")}:
            if folder.name != message.place:
                shutil.rmtree(folder, ignore_errors=True)
        self._old = []
        if message.place:
            with contextlib.suppress(OSError):  # the one before is gone, the next one may have room
                write_index(self.folder(message.place), message.index)

    def close(self, *, drops: bool) -> None:
        """Wait for the files that are being written; folders without a copy go.

        Args:
            drops: so do all copies.
        """
        self._writer.shutdown(cancel_futures=True)
        if self._home is not None:
            if drops:
                self.keep(Whole(place="", index=""))
            for folder in (*_found(self._home, "server-*"), self._home):
                with contextlib.suppress(OSError):
                    folder.rmdir()


def _found(folder: Path, pattern: str) -> list[Path]:
    """What is there; meanwhile another server of this host may end, and take empty folders along."""
    try:
        return list(folder.glob(pattern))
    except FileNotFoundError:
        return []


def problem_of(future: Future[Any]) -> str:
    """Why a file could not be written; empty: it was."""
    error = future.exception()
    if error is not None and not isinstance(error, OSError):
        raise error
    return "" if error is None else error.strerror or str(error)


def _write(folder: Path, name: str, body: Bytes) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / name, "wb") as file:
        file.write(body.data)
