"""The exception hierarchy. Callers branch on the type and the fields, never on the text.

Messages have the form ``cannot <do what>: <got>, <limit or need>; <remedy>``. This module neither logs nor exits.
"""

from __future__ import annotations

__all__ = [
    "ChannelError",
    "ConfigError",
    "DataError",
    "DeadlineError",
    "HpcpsError",
    "LaunchError",
    "NotBuiltError",
    "PlanError",
    "PlanMismatchError",
    "ProtocolError",
    "StorageError",
]


class HpcpsError(Exception):
    """Base class of all hpcps errors.

    Args:
        message: the complete text for the user.
        rank: world rank on which the error occurred; -1 if unknown.
        key: the shard key concerned; -1 for none.
        op: the operation in progress; empty for none.
    """

    def __init__(self, message: str, *, rank: int = -1, key: int = -1, op: str = "") -> None:
        super().__init__(message)
        self.rank = rank
        self.key = key
        self.op = op


class ConfigError(HpcpsError):
    """A setting is unknown, of the wrong type or out of range."""


class LaunchError(HpcpsError):
    """The launcher, the MPI library and the settings do not fit together."""


class PlanError(HpcpsError):
    """No batch sizes, groups or shards satisfy the constraints, as with more workers than samples in a batch."""


class PlanMismatchError(PlanError):
    """Ranks that must share a shard layout computed different ones."""


class ProtocolError(HpcpsError):
    """A message violates the protocol: wrong magic, version, size, key or state."""


class ChannelError(HpcpsError):
    """A transport operation failed."""


class DeadlineError(ChannelError):
    """A wait timed out; the message names the rank, the peer and what was awaited."""


class DataError(HpcpsError):
    """The user's data or model cannot be trained as given."""


class NotBuiltError(HpcpsError):
    """An optional component is missing; the message names the root cause and the remedy."""


class StorageError(HpcpsError):
    """A file is damaged, missing, or of the wrong kind."""


def version_error(problem: str, *, rank: int = -1, key: int = -1, op: str = "") -> ProtocolError:
    """Return the error, with its remedy, for a message that no rank with the same version of hpcps would send."""
    return ProtocolError(f"{problem}; run the same hpcps on every rank", rank=rank, key=key, op=op)


def early_exit_error(rank: int, *, leaver: int, num_batches: float) -> DataError:
    """Return the error for a worker that stays in a loop which ``leaver`` has left after ``num_batches``."""
    return DataError(
        f"cannot continue the loop over training batches at rank {rank}: rank {leaver} left it after"
        f" {num_batches:.0f} batches; break on all workers after the same batch, by job.any(flag) if only one knows the"
        " condition (in a DDP script, an all_reduce of the flag); a stream must have the same length on all",
        rank=rank,
    )
