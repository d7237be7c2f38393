"""Control messages of checkpoints and resume. ``resume.py``, ``save.py`` and ``feature.py`` have their sequence."""

from __future__ import annotations

from msgspec import field

from hpcps.protocol.control_base import ControlMessage, Natural, NonNegative, check_lengths

__all__ = [
    "StopRequest",
    "SaveQuery",
    "CommitReplica",
    "FileWritten",
    "JobClosed",
    "OpenDirectory",
    "SnapshotStarted",
    "LoadCheckpoint",
    "LoadResult",
    "WorkerPaused",
    "SaveDecision",
    "ResumeRequest",
    "ResumeResponse",
    "SaveResult",
    "StartEntry",
    "StartRequest",
    "StartResult",
]


class ResumeRequest(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: resume from the newest checkpoint, and save periodically. All workers send equal settings.

    Args:
        rank: world rank of the worker.
        directory: the checkpoint directory.
        every_steps: global batches between two checkpoints; 0: ``every_s`` applies.
        every_s: time between two checkpoints.
        keep: number of checkpoints to keep.
    """

    rank: Natural
    directory: str
    every_steps: Natural
    every_s: NonNegative
    keep: Natural


class ResumeResponse(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to worker: the outcome of the resume. With a path, the servers have loaded that checkpoint.

    Args:
        path: the checkpoint; empty: there is none.
        refusal: why the job cannot resume; empty: it can.
        loaders: the position of each loader; see `LoaderPositions`.
        first_loader: index of the first loader that the script creates in the epoch that it restarts.
        script_state: the worker's saved script state.
        is_closed: if it is a final checkpoint, its script has run to its end.
    """

    path: str = ""
    refusal: str = ""
    loaders: list[tuple[Natural, Natural, Natural, Natural]] = field(default_factory=list)
    first_loader: Natural = 0
    script_state: bytes = b""
    is_closed: bool = False


class LoadCheckpoint(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to every server: read your shards from a checkpoint, or apply what you have read.

    Args:
        path: the checkpoint.
        apply: all servers have read it without error.
    """

    path: str
    apply: bool = False


class LoadResult(ControlMessage, frozen=True, kw_only=True):
    """Server to coordinator: the response to `LoadCheckpoint` or `OpenDirectory`.

    Args:
        server: index of the server.
        problem: what is wrong with the files, in which case the server changed nothing; empty: success.
    """

    server: Natural
    problem: str


class OpenDirectory(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to every server: check that you can write here, and copy earlier checkpoints from memory.

    Args:
        memory_dir: name of the job's directory in shared memory; empty: it has no in-memory checkpoints.
        directory: the checkpoint directory.
    """

    memory_dir: str
    directory: str


class CommitReplica(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to every server: an in-memory checkpoint is complete; delete the older ones.

    Args:
        location: its name; empty: delete all in-memory checkpoints.
        index: the content of its index file.
    """

    location: str
    index: str


class StopRequest(ControlMessage, frozen=True, kw_only=True):
    """Any rank to coordinator: save a checkpoint and exit.

    Args:
        rank: world rank of the sender.
        reason: the reason, for the log.
    """

    rank: Natural
    reason: str


class SaveQuery(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator, before an epoch of the script or at the end of training: is a checkpoint due?

    Args:
        rank: world rank of the worker.
        index: number of earlier queries from this worker; all workers make the same sequence of queries.
        num_steps: optimizer steps that the script has made.
        is_final: training has ended, and the worker has all its pull responses.
        in_epoch: it has ended within an epoch of the script.
        keep_best: the setting ``checkpoint.keep_best``.
        score: the mean of the value that it names, for the current weights; None: no finite one was logged.
    """

    rank: Natural
    index: Natural
    num_steps: Natural
    is_final: bool = False
    in_epoch: bool = False
    keep_best: str = ""
    score: float | None = None


class JobClosed(ControlMessage, frozen=True, kw_only=True):
    """First worker to coordinator: the script has ended, and the newest checkpoint holds its model."""

    rank: Natural


class SaveDecision(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to worker: whether to save a checkpoint now.

    Args:
        path: where to save it; empty: do not save.
        exits: the job exits afterwards.
    """

    path: str
    exits: bool = False


class SaveResult(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to worker: the outcome of a checkpoint that the workers wait for.

    Args:
        location: where the workers saved it; empty: no save was started.
        path: its final path; empty: there is no checkpoint.
        problem: why it failed; empty without a path: it is retried at a later batch.
    """

    location: str
    path: str
    problem: str = ""


class WorkerPaused(ControlMessage, frozen=True, kw_only=True):
    """Worker to every server: its group has no push in flight, and sends none until the server responds.

    The coordinator sends it on behalf of a worker that will not reach the batch at which the others save.

    Args:
        rank: world rank of the worker.
        location: where the checkpoint is saved.
        skips: the worker is in the middle of a step or absent, so this checkpoint is skipped.
        body: error-feedback residuals of the server's shards and, for the first server, the worker's script state.
        uploads: the shard key of each upload that follows, to this server or another.
        has_values: the workers' uploads contain the parameters.
        has_optimizer: they contain the optimizer state.
    """

    rank: Natural
    location: str
    skips: bool
    body: bytes
    uploads: list[Natural] = field(default_factory=list)
    has_values: bool = False
    has_optimizer: bool = False


class SnapshotStarted(ControlMessage, frozen=True, kw_only=True):
    """Server to every worker: the server's snapshot is fixed, and training may continue."""

    server: Natural
    location: str


class FileWritten(ControlMessage, frozen=True, kw_only=True):
    """Server to coordinator: the outcome of writing one file.

    Args:
        server: index of the server that wrote it.
        owner: index of the server whose state it holds; for a replica, it differs from ``server``.
        location: where the checkpoint is saved.
        problem: why the write failed.
        name: name of the file; empty: the checkpoint was skipped, or the write failed.
        num_bytes: size of the file.
        checksum: checksum of the file.
        is_finite: all parameters and embedding rows in it are finite.
    """

    server: Natural
    owner: Natural
    location: str
    problem: str = ""
    name: str = ""
    num_bytes: Natural = 0
    checksum: str = ""
    is_finite: bool = True


class StartRequest(ControlMessage, frozen=True, kw_only=True):
    """First worker to servers: read what another job's checkpoint or export has for this model.

    Args:
        rank: world rank of the worker.
        path: a checkpoint, a directory of them, or an export.
        names: the model's entries besides tables, named as in a ``.safetensors`` export.
        shapes: the shape of each as text; empty: any value fits.
        tables: for each table of the job, the prefixes of its entries; a shared table has several.
        dims: the width of each table.
    """

    rank: Natural
    path: str
    names: list[str]
    shapes: list[str]
    tables: list[list[str]]
    dims: list[Natural]

    def __post_init__(self) -> None:
        check_lengths(self.names, self.shapes)
        check_lengths(self.tables, self.dims)


class StartEntry(ControlMessage, frozen=True, kw_only=True):
    """First server to first worker: the serialized name, value, optimizer kind and optimizer state of one entry."""

    server: Natural
    body: bytes


class StartResult(ControlMessage, frozen=True, kw_only=True):
    """Server to first worker: the last response to a `StartRequest`.

    Args:
        server: index of the server.
        problem: why it failed; empty: success.
        path: the checkpoint or export that it has read.
        tables: what each table got; empty: nothing.
        seeded: for each, whether the other job gave seeded values to ids without a row.
        left_out: what the job has no use for.
        is_unfinished: the checkpoint was saved before the end of its job.
    """

    server: Natural
    problem: str = ""
    path: str = ""
    tables: list[str] = field(default_factory=list)
    seeded: list[bool] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)
    is_unfinished: bool = False
