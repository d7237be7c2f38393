"""Allows one running job per checkpoint directory, even if the hosts share neither file locks nor a clock.

The lock is a lease: a file that names its holder, which increments a counter in it every second.

    the holder is                   its lease is taken over
    on this host                    as soon as its process is gone
    a lost rank of this launch      immediately
    on another host                 once the counter has not changed for ``EXPIRY_S``

A holder that was only suspended can thus lose its lease, so it confirms the lease before it changes the directory.
"""

from __future__ import annotations

import contextlib
import errno
import json
import logging
import os
import socket
import threading
import time
import uuid
from pathlib import Path

import msgspec

from hpcps.core.config import LAUNCH_VARIABLE
from hpcps.errors import ConfigError

__all__ = ["LOCK_NAME", "DirectoryLock"]

logger = logging.getLogger(__name__)

LOCK_NAME = ".hpcps-lock"
RENEW_S = 1.0
"""Time between two renewals of a lease."""
EXPIRY_S = 15.0
"""Time without a renewal after which a holder on another host counts as dead."""
GRACE_S = 3.0
"""Time that a live holder gets to exit: the ranks of a killed job outlive their launcher by a second or two."""
_POLL_S = 0.05


class _Lease(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of the lock file.

    Args:
        token: unique to the holder.
        host: the holder's host name.
        pid: the holder's process id.
        process: the result of `_identify` for that process.
        mpi_job: the name of the holder's launch or MPI job; empty: there is none.
        num_renewals: a counter of which only changes matter.
    """

    token: str = ""
    host: str = ""
    pid: int = 0
    process: str = ""
    mpi_job: str = ""
    num_renewals: int = 0

    @classmethod
    def decode(cls, data: bytes) -> _Lease:
        """A file that is being written, or whose writer was killed, counts as the lease of an unknown holder."""
        try:
            return msgspec.json.decode(data, type=cls)
        except (msgspec.DecodeError, ValueError):
            return cls()

    def encode(self) -> bytes:
        """Padded to a fixed size, so that a renewal overwrites all of it and needs no new disk space."""
        return json.dumps(msgspec.structs.asdict(self)).encode().ljust(1024)

    @property
    def holder(self) -> str:
        return f"process {self.pid} on {self.host}" if self.token else "an unknown process"


class DirectoryLock:
    """The exclusive right to write checkpoints to a directory.

    Args:
        folder: an existing directory.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._path = folder / LOCK_NAME
        self._lease = _Lease(
            token=uuid.uuid4().hex,
            host=socket.gethostname(),
            pid=os.getpid(),
            process=_identify(os.getpid()),
            mpi_job=os.environ.get(LAUNCH_VARIABLE) or os.environ.get("PMIX_NAMESPACE", ""),
        )
        self._thread = threading.current_thread()
        self._mutex = threading.Lock()
        self._released = threading.Event()
        self._renewed_s = 0.0
        self._lost_to = ""

    def acquire(self) -> None:
        """Take the lock.

        Raises:
            ConfigError: another running job holds it.
            OSError: the directory cannot be written.
        """
        for other in list(_held):  # a job that was never closed, as when a notebook cell runs again
            if other._thread is self._thread and other._folder.resolve() == self._folder.resolve():
                other.release()
        self._wait_for_lease()
        self._renewed_s = time.monotonic()
        _held.add(self)
        threading.Thread(target=self._keep_renewing, name="hpcps-lock", daemon=True).start()

    def confirm(self) -> None:
        """Check that this job still holds the lock.

        Raises:
            OSError: it does not, or the lease cannot be written.
        """
        self._renew()
        if self._lost_to:
            raise OSError(errno.EBUSY, f"{self._lost_to} took over the directory")
        if self._released.is_set():
            raise OSError(errno.EBUSY, "this job has released the directory")

    def release(self) -> None:
        """Release the lock; further calls do nothing."""
        if self not in _held:
            return
        with self._mutex:
            _held.discard(self)
            self._released.set()
            with contextlib.suppress(OSError):
                if _Lease.decode(self._path.read_bytes()).token == self._lease.token:
                    self._path.unlink()

    def _wait_for_lease(self) -> None:
        began_s = renewed_s = time.monotonic()
        before: _Lease | None = None
        is_announced = False
        while not self._create():
            now_s = time.monotonic()
            lease = self._read_other()
            is_own = bool(lease.mpi_job) and lease.mpi_job == self._lease.mpi_job and lease.host != self._lease.host
            if not is_own and lease.process and lease.process.split()[:-1] == self._lease.process.split()[:-1]:
                is_alive = lease.process == _identify(lease.pid)
                is_dead = not is_alive
            else:
                is_alive = before not in (None, lease)  # an earlier renewal may have been a dying holder's last
                renewed_s = now_s if is_alive else renewed_s
                is_dead = now_s - renewed_s >= EXPIRY_S or (is_own and renewed_s == began_s)
            before = lease
            if is_dead:
                self._path.unlink(missing_ok=True)
                continue
            if now_s - began_s >= GRACE_S and is_alive:
                raise ConfigError(
                    f"cannot write checkpoints to {self._folder}: the directory is in use by another job"
                    f" ({lease.holder}); give each job its own --checkpoint-dir, or stop the other job first"
                )
            if now_s - renewed_s >= GRACE_S and not is_announced:
                is_announced = True
                logger.warning("waiting up to %.0f s for the lock of %s on %s", EXPIRY_S, lease.holder, self._folder)
            time.sleep(_POLL_S)

    def _read_other(self) -> _Lease:
        """The lease in the lock file. If the file is private to another user, its time shows the renewals."""
        with contextlib.suppress(FileNotFoundError):  # just released, or a network file system does not show it yet
            try:
                return _Lease.decode(self._path.read_bytes())
            except PermissionError:
                return _Lease(num_renewals=self._path.stat().st_mtime_ns)
        return _Lease()

    def _create(self) -> bool:
        """Create the lock file; False if it already exists."""
        try:
            file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)
        except FileExistsError:
            return False
        try:
            os.write(file, self._lease.encode())
        except OSError:
            self._path.unlink()
            raise
        finally:
            os.close(file)
        return True

    def _keep_renewing(self) -> None:
        while not self._released.wait(RENEW_S) and not self._lost_to:
            with contextlib.suppress(OSError):  # the next checkpoint reports it
                self._renew()

    def _renew(self) -> None:
        """Reopens the file each time, because NFS only guarantees close-to-open consistency."""
        with self._mutex:
            if self._released.is_set() or self._lost_to:
                return
            before_s = self._renewed_s
            self._renewed_s = time.monotonic()
            try:
                with open(self._path, "r+b", buffering=0) as file:
                    found = _Lease.decode(file.read())
                    if found.token == self._lease.token:
                        self._lease = msgspec.structs.replace(self._lease, num_renewals=self._lease.num_renewals + 1)
                        os.pwrite(file.fileno(), self._lease.encode(), 0)
                    else:
                        self._lost_to = f"another job ({found.holder})"
            except FileNotFoundError:
                # Either the user removed the file, or a job took the expired lease and has finished since.
                if self._renewed_s - before_s >= EXPIRY_S or not self._create():
                    self._lost_to = "another job"


def _identify(pid: int) -> str:
    """Words that name a running process: where its number is valid, and lastly its start time. Empty: there is none."""
    try:
        state, *fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return "" if state == "Z" else f"{boot} {os.readlink('/proc/self/ns/pid')} {os.getuid()} {fields[18]}"
    except OSError:
        return ""


_held: set[DirectoryLock] = set()
