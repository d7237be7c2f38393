"""Resumes a job, on the first server, from the newest checkpoint that all servers can read.

`JobDescription` has the fields of a checkpoint's index that must fit. To add one, write it in ``index_fields``. Older
checkpoints lack it, so read it with a default; the format number then stays.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hpcps.checkpoint.directory import CheckpointDirectory, is_damaged, mark_damaged
from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.messages import LoadCheckpoint, LoadResult, OpenDirectory, ResumeRequest, ResumeResponse
from hpcps.checkpoint.reader import CheckpointReader, tensor_mismatches
from hpcps.coordinator.position import Position
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import RunConfig
from hpcps.core.layout import Route, TensorSpec
from hpcps.core.units import counted
from hpcps.errors import ConfigError, StorageError
from hpcps.protocol.control_base import ControlMessage
from hpcps.protocol.layout_wire import stored_tensors, tensors_from_json, to_json
from hpcps.protocol.update_rule import RuleSpec
from hpcps.server.context import Handlers

__all__ = ["JobDescription", "Resumer"]

logger = logging.getLogger(__name__)

_MAX_LISTED = 5
"""Mismatches that an error message lists."""
_IGNORED_FLAGS = ("foreach", "fused")
"""Optimizer flags that do not change results."""


@dataclass(slots=True, kw_only=True)
class JobDescription:
    """The job that saves or resumes.

    Args:
        config: its settings.
        num_workers: its number of workers.
        hook: adds the fields of the embedding tables.
        tensors: the model, once the workers have registered it.
        rules: the update rule of each optimizer, as JSON.
    """

    config: RunConfig
    num_workers: int
    hook: SnapshotHook
    tensors: Sequence[TensorSpec] = ()
    rules: Sequence[str] = ()

    def index_fields(self, position: Position, route: Route, *, is_finite: bool) -> dict[str, Any]:
        """The ``about`` part of the index of a checkpoint that is saved at this position and with this route."""
        return {
            **position,
            "seed": self.config.seed,
            "route": to_json(route),
            "tensors": stored_tensors(self.tensors),
            "rules": list(self.rules),
            **self.hook.index_fields(),
            "num_workers": self.num_workers,
            "is_finite": is_finite,
            "is_closed": False,
        }

    def mismatches(self, index: Mapping[str, Any]) -> list[str]:
        """The differences that keep this job from resuming from a checkpoint with this index, one phrase each."""
        found = tensor_mismatches(tensors_from_json(index["tensors"]), self.tensors)
        if found:
            return found
        if index["seed"] != self.config.seed:
            found.append(f"its samples were shuffled with seed {index['seed']}, now {self.config.seed}")
        found += self.hook.mismatches(index)
        for saved, current in zip(index["rules"], self.rules, strict=True):
            found += _optimizer_mismatches(RuleSpec.from_json(saved), RuleSpec.from_json(current))
        return found


class Resumer:
    """Runs `_resume` once all workers have asked for it, in the directory that the first one names.

    Args:
        service: the job's coordinator.
        job: the job.
        handlers: the server's message handlers.
        then: starts saving, with the request, the locked directory, and the checkpoint that was resumed from, if any.

    Attributes:
        directory: the checkpoint directory; None before the request.
        reader: the checkpoint that is being loaded, so that the first server need not read it twice.
    """

    def __init__(
        self,
        service: CoordinatorService,
        job: JobDescription,
        handlers: Handlers,
        *,
        then: Callable[[ResumeRequest, CheckpointDirectory, Path | None], None],
    ) -> None:
        self.directory: CheckpointDirectory | None = None
        self.reader: CheckpointReader | None = None
        self._service = service
        self._job = job
        self._then = then
        self._requests: dict[int, ResumeRequest] = {}
        self._problems: list[str] = []
        """The servers' responses to the last message."""
        handlers.on_control(ResumeRequest, self._on_request)
        handlers.on_control(LoadResult, self._on_result)

    def unlock(self) -> None:
        """Let other jobs use the directory."""
        if self.directory is not None:
            self.directory.unlock()

    def _resume(self, request: ResumeRequest) -> Generator[ControlMessage, str | None, None]:
        """Yields messages for all servers, and is sent a problem that one of them has reported, if there is one.

        Raises:
            ConfigError: the directory is in use or cannot be written, or its newest checkpoint belongs to another job.
                A checkpoint that may be intact is never skipped, so one that a server cannot read is refused too.
        """
        directory = self.directory = CheckpointDirectory(Path(request.directory).absolute(), keep=request.keep)
        try:
            directory.lock()
            memory_dir = directory.memory_dir() if self._job.config.checkpoint.replicas else ""
            directory.remove_partial()
            problem = yield OpenDirectory(directory=str(directory.path), memory_dir=memory_dir)
            directory.adopt_replicas()
        except OSError as error:
            problem = error.strerror or str(error)
        if problem:
            raise ConfigError(
                f"cannot write checkpoints to {directory.path}: {problem}; choose a directory that all servers can"
                " write to. To only read a model, pass its directory as --start-from"
            )
        for path in directory.newest_first():
            try:
                reader = self.reader = CheckpointReader(path)
                _check_fits(reader, self._job)
                responses = [_response(reader, index, self._job.num_workers) for index in range(self._job.num_workers)]
                problem = yield LoadCheckpoint(path=str(path))
            except StorageError as error:
                problem = str(error)
            self.reader = None
            if not problem:
                yield LoadCheckpoint(path=str(path), apply=True)
                trained = counted(reader.metadata["num_batches"], "global batch")
                sys.stderr.write(f"hpcps: resuming from {path}, after {trained}\n")
                self._respond(responses)
                self._service.state.resume_from(reader.metadata)
                return self._then(request, directory, path)
            if not is_damaged(path):
                raise ConfigError(
                    f"cannot resume from {path}: {problem}; make it readable on the hosts of all servers, or move it"
                    " away to resume from the previous checkpoint"
                )
            logger.warning("%s; trying the previous checkpoint", problem)
            mark_damaged(path)
        self._respond(itertools.repeat(ResumeResponse()))
        return self._then(request, directory, None)

    def _on_request(self, request: ResumeRequest) -> None:
        self._requests[request.rank] = request
        if len(self._requests) == self._job.num_workers:
            self._procedure = self._resume(self._requests[self._service.roles.workers[0]])
            self._requests.clear()
            self._advance(None)

    def _on_result(self, result: LoadResult) -> None:
        self._problems.append(result.problem)
        if len(self._problems) == len(self._service.roles.servers):
            self._advance(max(self._problems))

    def _advance(self, problem: str | None) -> None:
        self._problems.clear()
        try:
            with contextlib.suppress(StopIteration):
                self._service.send_to_servers(self._procedure.send(problem))
        except ConfigError as error:
            self.unlock()
            self._respond(itertools.repeat(ResumeResponse(refusal=str(error))))

    def _respond(self, responses: Iterable[ResumeResponse]) -> None:
        for rank, response in zip(self._service.roles.workers, responses, strict=False):
            self._service.send_to_worker(rank, response)


def _response(reader: CheckpointReader, worker: int, num_workers: int) -> ResumeResponse:
    """The response to a worker. If the number of workers has changed, all get the first worker's script state."""
    about = reader.metadata
    return ResumeResponse(
        path=str(reader.path),
        loaders=about["loaders"],
        first_loader=about["first_loader"],
        script_state=reader.script_state(worker if about["num_workers"] == num_workers else 0),
        is_closed=about.get("is_closed", True),
    )


def _check_fits(reader: CheckpointReader, job: JobDescription) -> None:
    path = reader.path
    if wrong := job.mismatches(reader.metadata):
        more = f" and {len(wrong) - _MAX_LISTED} more" if len(wrong) > _MAX_LISTED else ""
        raise ConfigError(
            f"cannot resume from {path}: it belongs to another job: {', '.join(wrong[:_MAX_LISTED])}{more}; build the"
            f" model and optimizer as when it was saved, or use another directory and add --start-from {path.parent}"
            " to load the tensors that match"
        )


def _optimizer_mismatches(saved: RuleSpec, current: RuleSpec) -> Iterator[str]:
    if saved.kind != current.kind or len(saved.options) != len(current.options):
        yield (
            f"its optimizer was {saved.kind} with {counted(len(saved.options), 'parameter group')},"
            f" now {current.kind} with {len(current.options)}"
        )
        return
    old, new = ({name: value for row in spec.flags for name, value in row.items()} for spec in (saved, current))
    for name, value in new.items():
        if name not in _IGNORED_FLAGS and old.get(name, value) != value:
            yield f"its optimizer had {name}={old[name]}, now {value}"
