"""Settings of a run: frozen dataclasses that check themselves. Reads no file and no environment.

Each field's ``doc`` is one line with unit and range; the command line's help prints it.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from hpcps.checkpoint.config import CheckpointConfig
from hpcps.compression.config import CompressionConfig
from hpcps.core.fields import require, setting
from hpcps.embedding.config import TablesConfig
from hpcps.policy.config import (
    CapacityConfig,
    GroupingConfig,
    GuardConfig,
    PartitionConfig,
    RoutingConfig,
    StalenessConfig,
    WindowConfig,
)
from hpcps.telemetry.config import LogConfig

__all__ = ["CommConfig", "DataConfig", "EmulateConfig", "RunConfig", "SpeedChange"]


@dataclass(frozen=True, slots=True, kw_only=True)
class CommConfig:
    """The data path."""

    mode: str = setting(
        "auto",
        "how pushes reach servers: rma: by MPI_Put into their windows; p2p: messages between hosts, shared memory"
        " within one; messages: also within one; auto: rma between hosts unless p2p measures over 5 % faster",
    )
    reduce: str = setting(
        "auto",
        "how a group sums gradients: mpi: by MPI's collectives; servers: in two hops, or round a ring while servers"
        " run the optimizer; auto: mpi between hosts unless the other measures over 5 % faster",
    )
    sums: str = setting(
        "auto",
        "who sums the gradients of one host: its GPUs by NCCL where they can (auto), or always its CPUs (host)",
    )
    pushes_at_once: int = setting(2, "pushes of one worker that a server takes in at once, at least 2")
    shard_bytes: int = setting(0, "largest shard or chunk in bytes, at least 1024; 0: by model and links")
    poll_max_s: float = setting(0.001, "longest sleep of the communication thread, 20 us to 2 ms")
    deadline_s: float = setting(1800.0, "seconds for which no rank may work while one waits for another, above 0")
    silence_s: float = setting(6.0, "seconds after which a host that answers nothing is lost, above 0")
    checksum: bool = setting(False, "gradient payloads carry a checksum that their receivers verify")
    gpu_aware: bool = setting(True, "an MPI that can sends payloads from a GPU's memory; off: by way of the host")

    def __post_init__(self) -> None:
        for name, known in (("mode", ("auto", "rma", "p2p", "messages")), ("reduce", ("auto", "mpi", "servers"))):
            require(getattr(self, name) in known, f"comm.{name}", getattr(self, name), " or ".join(known), "choose one")
        require(self.sums in ("auto", "host"), "comm.sums", self.sums, "auto or host", "choose one")
        require(self.pushes_at_once >= 2, "comm.pushes_at_once", self.pushes_at_once, "at least 2", "raise it")
        fits = self.shard_bytes == 0 or self.shard_bytes >= 1024
        require(fits, "comm.shard_bytes", self.shard_bytes, "0 or at least 1024", "raise it")
        require(20e-6 <= self.poll_max_s <= 2e-3, "comm.poll_max_s", self.poll_max_s, "20 us to 2 ms", "try 0.001")
        require(self.deadline_s > 0, "comm.deadline_s", self.deadline_s, "above 0", "try 1800")
        require(self.silence_s > 0, "comm.silence_s", self.silence_s, "above 0", "try 6")


@dataclass(frozen=True, slots=True, kw_only=True)
class DataConfig:
    """How samples are handed out."""

    prefetch_steps: int = setting(2, "batches that a worker asks for ahead of use, at least 1")
    buffers: str = setting("mean", "model buffers at the end: mean over samples, first worker's, none")

    def __post_init__(self) -> None:
        require(self.prefetch_steps >= 1, "data.prefetch_steps", self.prefetch_steps, "at least 1", "raise it")
        require(
            self.buffers in ("mean", "first", "none"), "data.buffers", self.buffers, "mean, first or none", "choose"
        )


_CHANGE = re.compile(r"(\d+):(s?)(\d+)=(\d*\.?\d+(?:[eE][+-]?\d+)?)", re.ASCII)
"""One entry of ``emulate.script``: step, s for a server, number, speed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SpeedChange:
    """From a step on an emulated device has another speed.

    Args:
        step: the worker's own step, from 1; of a server the version of a shard.
        is_server: a server, else a worker.
        index: its number among the servers or the workers.
        speed: relative speed of a worker; gradient bytes that a server takes in a second, 0: the real rate.
    """

    step: int
    is_server: bool
    index: int
    speed: float


@dataclass(frozen=True, slots=True, kw_only=True)
class EmulateConfig:
    """Emulated device speeds, for trying hpcps on one machine."""

    speeds: tuple[float, ...] = setting((), "relative speed of each worker, in rank order; empty: real speed")
    sample_s: float = setting(0.001, "seconds that one sample takes on a device of speed 1, above 0")
    link_bytes_per_s: float = setting(0.0, "rate of each worker's pushes and of its pulls; 0: the real one")
    server_bytes_per_s: tuple[float, ...] = setting(
        (), "gradient bytes that each server takes in a second, in rank order, 0: the real rate; empty: the real rates"
    )
    script: tuple[str, ...] = setting(
        (),
        "changes of speed while it runs, STEP:WORKER=SPEED or STEP:sSERVER=BYTES_PER_S, workers and servers numbered"
        " from 0: for example 300:0=1,600:0=3,400:s1=25e6",
    )
    trace: str = setting(
        "",
        "file of lines 'STEP SECONDS SECONDS ...': seconds a sample takes on each worker from that step on, in place of"
        " speeds and sample_s; empty: none",
    )

    def __post_init__(self) -> None:
        require(all(v > 0 for v in self.speeds), "emulate.speeds", self.speeds, "positive speeds", "write 3:2:1:1")
        require(self.sample_s > 0, "emulate.sample_s", self.sample_s, "above 0", "try 0.001")
        require(self.link_bytes_per_s >= 0, "emulate.link_bytes_per_s", self.link_bytes_per_s, "0 or more", "try 125e6")
        rates = self.server_bytes_per_s
        require(
            all(rate >= 0 for rate in rates), "emulate.server_bytes_per_s", rates, "0 or more each", "write 1e8:25e6"
        )
        changes = self.parsed_script()
        devices = [(change.step, change.is_server, change.index) for change in changes]
        twice = len(set(devices)) < len(devices)
        require(not twice, "emulate.script", self.script, "one change of a device at a step", "leave one out")
        paced = bool(self.speeds) or any(not change.is_server for change in changes)
        remedy = "leave out emulate.speeds and the workers' part of emulate.script, or the trace"
        require(
            not (self.trace and paced), "emulate.trace", self.trace, "no other statement of workers' speeds", remedy
        )

    def parsed_script(self) -> tuple[SpeedChange, ...]:
        """The changes of speed, in order of time."""
        changes = []
        for text in self.script:
            match = _CHANGE.fullmatch(text.strip())
            step, server, index, speed = match.groups() if match else ("0", "", "0", "nan")
            change = SpeedChange(step=int(step), is_server=bool(server), index=int(index), speed=float(speed))
            fits = 0 < change.speed < float("inf") or (change.is_server and change.speed == 0)
            need = "STEP:WORKER=SPEED, above 0, or STEP:sSERVER=BYTES_PER_S"
            require(fits, "emulate.script", text, need, "write for example 300:0=1 or 400:s1=25e6")
            changes.append(change)
        return tuple(sorted(changes, key=lambda change: change.step))


@dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig:
    """Everything that describes a run."""

    server_num: int = setting(1, "ranks that serve, at least 1; a world of one rank serves and works")
    worker_num: int = setting(0, "ranks that train; 0: all that do not serve")
    heterogeneous: bool = setting(False, "shares follow measured speed, or are equal; default: off in sync mode only")
    sync_mode: str = setting("sync", "sync: one group, async: every worker its own, hybrid: groups of like speed")
    sync_group_size: int = setting(0, "workers in a group of hybrid mode; 0: found from the speeds")
    overlap: int = setting(0, "1: the next forward runs while push and pull are under way")
    optimizer_on: str = setting(
        "auto", "where the optimizer steps: workers, servers, or auto: on the workers while they are one group"
    )
    seed: int = setting(0, "seed of the sample order, 0 or more")
    precision: tuple[str, ...] = setting(
        (), "fp32, bf16 or fp16 inside of job.autocast(), for all workers or each, in rank order; empty: by device"
    )
    survive: bool = setting(False, "when a rank dies the others begin again, from the newest checkpoint; Open MPI 5")
    worker_endpoints: tuple[str, ...] = setting((), "hosts of the workers, host or host:port")
    server_endpoints: tuple[str, ...] = setting((), "hosts of the servers, host or host:port")
    capacity: CapacityConfig = setting(CapacityConfig(), "speed measurement")
    partition: PartitionConfig = setting(PartitionConfig(), "bounds of shares")
    grouping: GroupingConfig = setting(GroupingConfig(), "changes of groups")
    routing: RoutingConfig = setting(RoutingConfig(), "places and moves of shards")
    guard: GuardConfig = setting(GuardConfig(), "guard rail of asynchronous runs")
    window: WindowConfig = setting(WindowConfig(), "aggregation window")
    staleness: StalenessConfig = setting(StalenessConfig(), "late gradients")
    comm: CommConfig = setting(CommConfig(), "data path")
    compression: CompressionConfig = setting(CompressionConfig(), "encoding of gradients")
    tables: TablesConfig = setting(TablesConfig(), "rows of embedding tables")
    data: DataConfig = setting(DataConfig(), "samples and buffers")
    emulate: EmulateConfig = setting(EmulateConfig(), "emulated speeds")
    log: LogConfig = setting(LogConfig(), "logs")
    checkpoint: CheckpointConfig = setting(CheckpointConfig(), "checkpoints")

    def __post_init__(self) -> None:
        require(self.server_num >= 1, "server_num", self.server_num, "at least 1", "pass --server-num 1")
        require(self.worker_num >= 0, "worker_num", self.worker_num, "0 or more", "pass --worker-num")
        modes = ("sync", "async", "hybrid")
        require(self.sync_mode in modes, "sync_mode", self.sync_mode, " or ".join(modes), "choose one")
        require(self.sync_group_size >= 0, "sync_group_size", self.sync_group_size, "0 or more", "raise it")
        require(self.overlap in (0, 1), "overlap", self.overlap, "0 or 1", "choose one")
        places = ("auto", "workers", "servers")
        require(self.optimizer_on in places, "optimizer_on", self.optimizer_on, " or ".join(places), "choose one")
        remedy = "leave out --survive, or write --comm-mode auto"
        need = "another one with --survive, as a flush towards a dead server never returns"
        require(not (self.survive and self.comm.mode == "rma"), "comm.mode", self.comm.mode, need, remedy)
        need = "another one with --survive, as a large collective cannot be left when a rank dies"
        require(
            not (self.survive and self.comm.reduce == "mpi"), "comm.reduce", self.comm.reduce, need, "leave it at auto"
        )
        require(self.seed >= 0, "seed", self.seed, "0 or more", "raise it")
        known = all(name in ("fp32", "bf16", "fp16") for name in self.precision)
        require(
            known, "precision", self.precision, "fp32, bf16 or fp16", "write bf16, or bf16,fp16,fp32 for three workers"
        )
