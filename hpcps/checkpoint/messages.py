"""Control messages of checkpoints and resume."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = [
    "AskEnd",
    "AskPlace",
    "Gather",
    "Held",
    "Paused",
    "Place",
    "Recover",
    "Recovered",
    "Restore",
    "Restored",
    "Saved",
    "Whole",
    "Written",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Recover:
    """Worker to coordinator: go on from the newest checkpoint, and write others from now on. All workers say the same.

    Args:
        rank: world rank of the worker.
        folder: of the checkpoints.
        every_steps: global batches between two; 0: by time.
        every_s: seconds between two.
        keep: newest ones that are kept.
    """

    rank: int
    folder: str
    every_steps: int
    every_s: float
    keep: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered:
    """Coordinator to worker: the servers hold what the checkpoint has.

    Args:
        path: of the checkpoint; empty: there is none.
        refusal: why the job cannot go on from it; empty: it does.
        epochs: by loader, the next epoch.
        skips: by loader, epochs of it that the script begins again, and that are over.
        first_loader: number of the first loader that the script makes in the epoch that it begins again.
        body: what the worker said of itself; where there are others now, what the first one said.
    """

    path: str
    refusal: str
    epochs: list[int]
    skips: list[int]
    first_loader: int
    body: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore:
    """Coordinator to every server: read your shards from a checkpoint, or take what was read.

    Args:
        path: of the checkpoint; empty: there is none, and the job begins to save itself.
        goes: all servers could read it.
    """

    path: str
    goes: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """Server to coordinator: it holds them, unless there is a problem.

    Args:
        server: index of the server.
        damage: what is wrong with the files; nothing was changed.
    """

    server: int
    damage: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Gather:
    """Coordinator to every server: bring what your host's memory has of an earlier life to the folder of checkpoints.

    Args:
        home: name of the folder in that memory.
        folder: of the checkpoints.
    """

    home: str
    folder: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Whole:
    """Coordinator to every server: all have their files of a copy, which is the newest now.

    Args:
        place: of the copy; empty: a checkpoint is newer than all copies.
        index: what belongs to the files.
    """

    place: str
    index: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AskEnd:
    """Any rank to the coordinator: the job shall save itself and end.

    Args:
        rank: world rank.
        why: for the user.
    """

    rank: int
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AskPlace:
    """Worker to coordinator: an epoch of the script is about to begin, or training is over; is all to be saved first?

    Args:
        rank: world rank.
        index: how often this worker asked before; all of them take the same way.
        num_steps: steps that the script made.
        over: training is over, and all of this worker's steps are answered.
    """

    rank: int
    index: int
    num_steps: int
    over: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Coordinator to worker: where to save; empty: nothing is to be saved.

    Args:
        path: the folder.
        ends: the job ends then.
    """

    path: str
    ends: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Saved:
    """Coordinator to worker: what became of the checkpoint that all wait for.

    Args:
        place: the folder that they saved to; empty: there could be none.
        path: its name; empty: there is none.
        problem: why there can be none; empty: a later batch will do.
    """

    place: str
    path: str
    problem: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Paused:
    """Worker to every server: no push of its group is under way, and none comes before the server has answered.

    The coordinator says so for a worker that will not come to the batch where all others do.

    Args:
        rank: world rank of the worker.
        place: folder to save to.
        skips: the worker is in the middle of a step; another time.
        body: arrays that belong to the server's shards, and to the first server what the worker says of itself.
    """

    rank: int
    place: str
    skips: bool
    body: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Held:
    """Server to every worker: it has a copy of all that is to be saved."""

    server: int
    place: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Written:
    """Server to coordinator: its file is on the disk.

    Args:
        server: index of the server.
        of: server that the file is of; another one's is a copy.
        place: the folder.
        problem: why the file could not be written.
        name: of the file; empty: it was skipped, or could not be written.
        num_bytes: its size.
        checksum: of its bytes.
    """

    server: int
    of: int
    place: str
    problem: str = ""
    name: str = ""
    num_bytes: int = 0
    checksum: str = ""
