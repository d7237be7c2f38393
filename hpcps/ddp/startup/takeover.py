"""Lets the workers be the ranks that a script is about to start.

Every worker runs the script up to that call. The first one then acts as the parent: all workers run *its* function or
command, with its arguments and environment, so that they agree on a random port or a timestamp. Only the parent returns
from the call, and only after all ranks have ended.

`TaskCopy` gives each rank of ``spawn`` its own copy of the arguments, and the parent what the ranks wrote into their
tensors. ``torch.multiprocessing`` moves such tensors to shared memory, and scripts collect results in them.
"""

from __future__ import annotations

import contextlib
import gc
import io
import os
import pickle
import shlex
import sys
import threading
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from hpcps.ddp.startup.join import torchrun_environment
from hpcps.errors import LaunchError
from hpcps.runtime.failures import abort_with_error
from hpcps.runtime.interpreter import exit_code, flush_files, run_as_main
from hpcps.runtime.process import ProcessState
from hpcps.runtime.process_groups import ScriptConnections

if TYPE_CHECKING:
    from hpcps.runtime.job import Job

__all__ = ["Takeover", "Task", "call_with_rank", "run_program", "TaskCopy"]

_STUCK_S = 5.0
"""After this wait for the other ranks, an ended rank closes its gloo connections, so that a collective which needs it
raises. Closing them at once would skip its exit handlers, which run later.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """What each rank runs: ``function(*args)`` in ``directory``, with ``variables`` added to its environment.

    With ``keeps_ranks`` False, a script may set the variables that torchrun sets. With ``shares_tensors``, the parent
    sees what the ranks write into the tensors among the arguments.
    """

    function: Callable[..., Any]
    args: tuple[Any, ...]
    variables: Mapping[str, str]
    directory: str
    keeps_ranks: bool = True
    shares_tensors: bool = True


class Takeover:
    """One worker's part.

    Attributes:
        has_ended: the ranks have run, and the other workers' scripts have ended.
    """

    def __init__(self, process: ProcessState, job: Job, program: Sequence[str]) -> None:
        self.has_ended = False
        self.num_workers = job.num_workers
        self.num_local = int(os.environ["LOCAL_WORLD_SIZE"])
        self._process = process
        self._job = job
        self._program = program
        self._environ = dict(os.environ)
        self._ranks = {name: os.environ[name] for name in torchrun_environment({}, hosts=[""], worker=0, port=0)}

    def changes(self, environ: Mapping[str, str], *, keeps_ranks: bool) -> dict[str, str]:
        """The variables that the script has set; if the workers keep their ranks, without those that torchrun sets."""
        kept = self._ranks if keeps_ranks else ()
        return {name: value for name, value in environ.items() if self._environ.get(name) != value and name not in kept}

    def command(self, num_workers: int) -> str:
        """The command line that runs this job's program on a number of workers."""
        return f"hpcps launch --ddp --worker-num {num_workers} {shlex.join(self._program)}"

    def run(self, name: str, make_task: Callable[[], Task], *, returns: bool = False) -> dict[int, Any]:
        """Run the first worker's task as this worker's rank. Collective over the workers.

        Args:
            name: what starts the ranks, for messages.
            make_task: called on the first worker only, which therefore reports a refusal once.
            returns: the caller needs the tasks' results.

        Returns: each rank's result if asked for. The other workers do not return: they raise ``SystemExit(0)``.

        Raises:
            LaunchError: the workers cannot be these ranks.
        """
        job = self._job
        original = self._encode(name, make_task()) if job.is_first else None
        data = b"" if original is None else original.data
        try:
            if self.num_workers > 1:
                job.loop.client.wait_for_workers(f"the other workers to call {name} too")
                data = job.loop.client.broadcast_bytes(data)
            own = TaskCopy.load(data)
            result = self._execute(own.task)
            results = self._gather(result) if returns else {}
            writes = self._gather(own.writes()) if own.task.shares_tensors and own.tensors else {}
        except BaseException as error:  # the code around the call must not handle what a child would have died of
            if self._process.channel is not None:
                abort_with_error(self._process, error)
            raise
        if original is None:
            raise SystemExit(0)
        original.merge(writes.values())
        self.has_ended = True
        return results

    def release(self) -> None:
        """Free the port and the memory of the ended rank, for processes that the parent starts next."""
        if dist.is_initialized():
            dist.destroy_process_group()
        gc.collect()
        torch.cuda.empty_cache()

    def _encode(self, name: str, task: Task) -> TaskCopy:
        if threading.current_thread() is not threading.main_thread():
            raise LaunchError(f"cannot run the ranks of {name} on hpcps's workers: call it in the main thread")
        if devices := [f"{key}={shlex.quote(value)}" for key, value in task.variables.items() if _selects_gpus(key)]:
            raise LaunchError(
                f"cannot run the ranks of {name} with {' '.join(devices)}: the workers have chosen their GPUs already;"
                f" write {' '.join(devices)} {self.command(self.num_workers)}"
            )
        try:
            return TaskCopy.dump(task)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise LaunchError(
                f"cannot send the arguments of {name} to hpcps's workers: {error}; pass plain values, or call the"
                " function directly with int(os.environ['RANK']); for Lightning write strategy='ddp'"
            ) from None

    def _execute(self, task: Task) -> object:
        connections = self._process.script_connections
        if connections is None or not dist.is_initialized():  # then the parent's connections are not the rank's
            connections = ScriptConnections(store_port=int(self._ranks["MASTER_PORT"]))
        result = None
        # RANK=0 is no change on the first worker, so it is not among the task's variables.
        ranks = {name: value if task.keeps_ranks else os.getenv(name, value) for name, value in self._ranks.items()}
        with _like_a_child({**ranks, **task.variables}, task.directory):
            try:
                result = task.function(*task.args)
            except SystemExit as end:
                if exit_code(end) or self._job.config.capacity.purpose.stops_script:  # the job is closed
                    raise
        flush_files()  # the parent may read them
        if self.num_workers > 1:
            timer = threading.Timer(_STUCK_S, connections.close)
            timer.daemon = True
            timer.start()
            self._job.barrier()
            timer.cancel()
        return result

    def _gather(self, result: object) -> dict[int, Any]:
        if self.num_workers == 1:
            return {0: result}
        data = pickle.dumps(result)
        broadcast = self._job.loop.client.broadcast_bytes
        return {worker: pickle.loads(broadcast(data, source=worker)) for worker in range(self.num_workers)}


def call_with_rank(function: Callable[..., object], *args: object) -> None:
    """The task of ``torch.multiprocessing.spawn``."""
    function(int(os.environ["ROLE_RANK"]), *args)  # a script may have set RANK, to that of its host


def run_program(*program: str) -> None:
    """The task of a command. torchrun replaces the placeholder by the local rank."""
    run_as_main([word.replace("${local_rank}", os.environ["LOCAL_RANK"]) for word in program])


def _selects_gpus(name: str) -> bool:
    return name.endswith("_VISIBLE_DEVICES") or name == "ZE_AFFINITY_MASK"


@contextlib.contextmanager
def _like_a_child(variables: Mapping[str, str], folder: str) -> Iterator[None]:
    """Give a task its environment, and restore what a child process could not have changed in its parent."""
    environ = dict(os.environ)
    directory = os.getcwd()
    argv = sys.argv
    path = list(sys.path)
    main = sys.modules["__main__"]
    os.environ.update(variables)
    sys.path[1:1] = filter(None, variables.get("PYTHONPATH", "").split(os.pathsep))
    os.chdir(folder)
    yield  # after a failure the task's exit handlers run next, and need its state
    os.chdir(directory)
    for name in os.environ.keys() - environ.keys():
        del os.environ[name]
    os.environ.update(environ)
    sys.argv = argv
    sys.path[:] = path
    sys.modules["__main__"] = main


class TaskCopy:
    """A task in one process.

    Attributes:
        task: its function and arguments.
        tensors: the dense CPU tensors in it, in the same order in every copy.
        data: its pickle, in the parent.
    """

    def __init__(self, task: Any, tensors: list[torch.Tensor], data: bytes = b"") -> None:
        self.task = task
        self.tensors = [each.detach() for each in tensors]
        self.data = data
        self._digests = [] if data else list(map(_digest, self.tensors))

    @classmethod
    def dump(cls, task: Any) -> TaskCopy:
        """Describe the parent's task. Raises what pickle raises."""
        buffer = io.BytesIO()
        pickler = _ValuePickler(buffer)
        pickler.dump(task)
        pickler.dump(list(pickler.tensors))
        return cls(task, pickler.tensors, buffer.getvalue())

    @classmethod
    def load(cls, data: bytes) -> TaskCopy:
        """Build a rank's task."""
        unpickler = pickle.Unpickler(io.BytesIO(data))
        return cls(unpickler.load(), unpickler.load())

    def writes(self) -> dict[int, torch.Tensor]:
        """Return the tensors that this rank has changed, by their place in `tensors`."""
        return {place: each for place, each in enumerate(self.tensors) if _digest(each) != self._digests[place]}

    def merge(self, writes: Collection[dict[int, torch.Tensor]]) -> None:
        """Copy the elements that the ranks have changed into the parent's tensors."""
        for place in {place for each in writes for place in each}:
            tensor = self.tensors[place]
            before = tensor.clone()
            for after in (each[place] for each in writes if place in each):
                is_changed = (after != before) & ~(after.isnan() & before.isnan())
                tensor.copy_(torch.where(is_changed, after, tensor))


class _ValuePickler(pickle.Pickler):
    """Lists the tensors, and refuses objects that only a real child process can share with its parent."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.tensors: list[torch.Tensor] = []

    def reducer_override(self, value: Any) -> Any:
        if type(value).__module__.startswith(("multiprocessing.", "torch.multiprocessing.")):
            raise pickle.PicklingError(f"a multiprocessing {type(value).__name__} works only in child processes")
        if isinstance(value, torch.Tensor) and value.is_cpu and value.layout == torch.strided:
            if value.untyped_storage().is_shared():
                raise pickle.PicklingError("a tensor in shared memory would be copied")
            if type(value) is torch.Tensor and not (value.is_quantized or value.is_nested):  # a Parameter holds one
                self.tensors.append(value)
        return NotImplemented


def _digest(tensor: torch.Tensor) -> int:
    flat = torch.empty(tensor.shape, dtype=tensor.dtype).copy_(tensor).view(-1)
    return zlib.crc32(flat.view(torch.uint8).numpy().data) if len(flat) else 0
