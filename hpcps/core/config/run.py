"""The settings of a run, as frozen dataclasses that validate themselves. Reads no file and no environment.

Each field has a one-line ``doc`` with its unit, which ``--help`` and the reference print with its range.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Annotated, Literal

from msgspec import Meta

from hpcps.core.config.checkpoint import CheckpointConfig
from hpcps.core.config.compression import CompressionConfig
from hpcps.core.config.deprecated import accepts_deprecated
from hpcps.core.config.fields import Count, Natural, NonNegative, Positive, require, setting, validated
from hpcps.core.config.log import LogConfig
from hpcps.core.config.policies import (
    CapacityConfig,
    GroupingConfig,
    GuardConfig,
    MergeConfig,
    PartitionConfig,
    RoutingConfig,
    StalenessConfig,
    WindowConfig,
)
from hpcps.core.config.tables import TablesConfig

__all__ = ["CommConfig", "DataConfig", "EmulateConfig", "RunConfig", "SpeedChange"]

MAX_PERIOD = 100_000


@accepts_deprecated("comm")
@validated("comm")
@dataclass(frozen=True, slots=True, kw_only=True)
class CommConfig:
    """Transport and gradient reduction."""

    mode: Literal["auto", "rma", "p2p", "messages"] = setting(
        "auto",
        "how pushes reach the servers; rma: MPI_Put into server windows; p2p: messages between hosts, shared memory"
        " within a host; messages: messages everywhere; auto: rma between hosts unless p2p measures over 5 % faster",
    )
    reduce: Literal["auto", "mpi", "servers", "torch"] = setting(
        "auto",
        "how a group reduces gradients; mpi: MPI collectives; servers: hpcps's own two-hop exchange; torch: NCCL on"
        " GPUs and gloo on CPUs, or a DDP script's own process group; auto: the one that measures fastest",
    )
    intra_node_reduce: Literal["auto", "host"] = setting(
        "auto", "where gradients are reduced within a host; auto: on the GPUs with NCCL if possible; host: on the CPU"
    )
    max_inflight_pushes: Annotated[int, Meta(ge=2)] = setting(
        2, "pushes per worker that a server receives concurrently"
    )
    shard_bytes: int = setting(0, "largest shard or chunk in bytes, at least 1024; 0: chosen from model and links")
    poll_max_s: Annotated[float, Meta(ge=20e-6, le=2e-3)] = setting(
        0.001, "longest sleep of the progress thread in seconds"
    )
    deadline_s: Positive = setting(1800.0, "seconds that a rank may wait while no rank makes progress")
    heartbeat_timeout_s: Positive = setting(6.0, "seconds after which an unresponsive host counts as lost")
    checksum: bool = setting(False, "add a checksum to gradient payloads and verify it on receipt")
    gpu_aware: bool = setting(True, "send directly from GPU memory if MPI supports it; off: stage through the host")
    pipeline: bool = setting(
        True,
        "with the optimizer on the servers, push during backward and pull during the next forward pass; off: do both"
        " within optimizer.step()",
    )

    def __post_init__(self) -> None:
        fits = self.shard_bytes == 0 or self.shard_bytes >= 1024
        require(fits, "comm.shard_bytes", self.shard_bytes, "0 or at least 1024", "raise it")


MAX_LEASE_STEPS = 32
"""Half of the batches that a worker draws ahead from a script's sampler, so a lease never passes an unknown end."""


@validated("data")
@dataclass(frozen=True, slots=True, kw_only=True)
class DataConfig:
    """Batch prefetching and model buffers."""

    prefetch_steps: Count = setting(2, "batch assignments that a worker requests in advance")
    lease_steps: Annotated[int, Meta(ge=0, le=MAX_LEASE_STEPS)] = setting(
        0,
        "most batches that one assignment covers; 0: one for every 16 workers; 1: workers request every batch",
    )
    buffers: Literal["mean", "first", "none"] = setting(
        "mean", "model buffers after training; mean: averaged by samples; first: worker 0's; none: not merged"
    )


_CHANGE = re.compile(r"(\d+):(s?)(\d+)=(\d*\.?\d+(?:[eE][+-]?\d+)?)", re.ASCII)
"""One entry of ``emulate.script``: step, ``s`` for a server, index, speed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SpeedChange:
    """A change in the speed of an emulated device.

    Args:
        step: when it takes effect: the worker's own step, from 1, or the shard version on a server.
        is_server: the device is a server, not a worker.
        index: its index among the servers or the workers.
        speed: relative speed of a worker, or gradient bytes per second of a server (0: the real rate).
    """

    step: int
    is_server: bool
    index: int
    speed: float


@validated("emulate")
@dataclass(frozen=True, slots=True, kw_only=True)
class EmulateConfig:
    """Emulated device speeds, for trying hpcps on one machine."""

    speeds: tuple[Positive, ...] = setting(
        (), "emulated relative speed of each worker, in rank order; empty: real speeds", example="3:2:1:1"
    )
    sample_s: Positive = setting(0.001, "seconds per sample on an emulated device of speed 1")
    link_bytes_per_s: NonNegative = setting(
        0.0, "emulated push and pull bandwidth of each worker; 0: the real bandwidth", example="125e6"
    )
    server_bytes_per_s: tuple[NonNegative, ...] = setting(
        (),
        "emulated gradient bytes per second of each server, in rank order; 0 or empty: the real rate",
        example="1e8:25e6",
    )
    script: tuple[str, ...] = setting(
        (),
        "speed changes during the run, STEP:WORKER=SPEED or STEP:sSERVER=BYTES_PER_S, with indices from 0;"
        " for example 300:0=1,600:0=3,400:s1=25e6",
    )
    trace: str = setting(
        "",
        "file of lines 'STEP SECONDS SECONDS ...' with each worker's seconds per sample from that step on; replaces"
        " emulate.speeds and emulate.sample_s; empty: none",
    )

    def __post_init__(self) -> None:
        changes = self.parsed_script()
        devices = [(change.step, change.is_server, change.index) for change in changes]
        twice = len(set(devices)) < len(devices)
        require(not twice, "emulate.script", self.script, "at most one change per device and step", "remove one")
        paced = bool(self.speeds) or any(not change.is_server for change in changes)
        remedy = "remove emulate.speeds and the worker entries of emulate.script, or remove the trace"
        require(not (self.trace and paced), "emulate.trace", self.trace, "no other source of worker speeds", remedy)

    def parsed_script(self) -> tuple[SpeedChange, ...]:
        """The speed changes, sorted by step."""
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


@validated("")
@dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig:
    """All settings of a run."""

    server_num: Count = setting(1, "number of server ranks; a single process is both server and worker")
    worker_num: Natural = setting(0, "number of worker ranks; 0: all ranks that are not servers")
    heterogeneous: bool = setting(
        False, "give faster workers larger batches; implied by --ddp, hpcps sbatch, and hybrid or async mode"
    )
    sync_mode: Literal["sync", "async", "hybrid"] = setting(
        "sync",
        "sync (default): all workers step together; async: each worker steps at its own pace; hybrid: the workers of"
        " each sync group step together",
    )
    sync_group_size: Natural = setting(0, "workers per sync group in hybrid mode; 0: chosen from the measured speeds")
    local_steps: str = setting(
        "off",
        "steps that each sync group makes alone before the groups merge their models; auto (default in hybrid mode):"
        " chosen from the network's speed; off or 0: groups push every gradient to an optimizer on the servers",
    )
    overlap: Literal[0, 1] = setting(0, "1: overlap the next forward pass with push and pull; 0: wait for the pull")
    optimizer_on: Literal["auto", "workers", "servers"] = setting(
        "auto", "where the optimizer runs: workers, servers, or auto (usually the workers; the log says which)"
    )
    ddp: bool = setting(False, "run a script that was written for torchrun, unchanged; implies heterogeneous")
    loss: Literal["auto", "mean", "sum"] = setting(
        "auto",
        "the kind of loss, which decides how unequal batches are weighted; auto: detect it; mean: a mean over the"
        " local batch; sum: a sum, or a loss that is already normalized over all workers",
    )
    seed: Natural = setting(0, "seed of the sample order")
    precision: tuple[Literal["fp32", "bf16", "fp16"], ...] = setting(
        (),
        "fp32, bf16 or fp16 for job.autocast(), one for all workers or one each in rank order; empty: by device",
        example="bf16, or bf16,fp16,fp32 for three workers",
    )
    fault_tolerant: bool = setting(False, "if a rank dies, hpcps launch restarts the job from the newest checkpoint")
    worker_endpoints: tuple[str, ...] = setting((), "the workers' hosts, as host or host:port, separated by commas")
    server_endpoints: tuple[str, ...] = setting((), "the servers' hosts, as host or host:port, separated by commas")
    capacity: CapacityConfig = setting(CapacityConfig(), "throughput measurement")
    partition: PartitionConfig = setting(PartitionConfig(), "bounds on local batch sizes")
    grouping: GroupingConfig = setting(GroupingConfig(), "regrouping in hybrid mode")
    routing: RoutingConfig = setting(RoutingConfig(), "shard placement and migration")
    divergence: GuardConfig = setting(GuardConfig(), "divergence monitor of async and hybrid runs")
    window: WindowConfig = setting(WindowConfig(), "aggregation window")
    merge: MergeConfig = setting(MergeConfig(), "merging of local steps")
    staleness: StalenessConfig = setting(StalenessConfig(), "stale gradients")
    comm: CommConfig = setting(CommConfig(), "transport and gradient reduction")
    compression: CompressionConfig = setting(CompressionConfig(), "gradient compression")
    tables: TablesConfig = setting(TablesConfig(), "embedding tables")
    data: DataConfig = setting(DataConfig(), "batch prefetching and model buffers")
    emulate: EmulateConfig = setting(EmulateConfig(), "emulated speeds")
    log: LogConfig = setting(LogConfig(), "logging and monitoring")
    checkpoint: CheckpointConfig = setting(CheckpointConfig(), "checkpoints")

    def __post_init__(self) -> None:
        is_valid = self.local_steps in ("off", "auto") or 0 < self.fixed_period <= MAX_PERIOD
        require(is_valid, "local_steps", self.local_steps, f"auto, off or 1 to {MAX_PERIOD}", "try auto")
        has_groups = self.sync_mode != "sync" or not self.fixed_period
        require(has_groups, "local_steps", self.local_steps, "off in sync mode", "add --sync-mode hybrid")
        if self.ddp:
            self._check_ddp()

    @property
    def fixed_period(self) -> int:
        """The number in ``local_steps``; 0 if it has a word."""
        return int(self.local_steps) if re.fullmatch(r"[0-9]{1,9}", str(self.local_steps)) else 0

    @property
    def expected_workers(self) -> int:
        """``worker_num``, or else the length of a list with a value for each worker; 0: any number fits."""
        lists = (self.precision, self.capacity.prior, self.partition.caps, self.emulate.speeds)
        return self.worker_num or max((len(each) for each in lists if len(each) > 1), default=0)

    @property
    def wants_local_steps(self) -> bool:
        """Whether several groups should step their own optimizers."""
        return self.sync_mode != "sync" and self.local_steps != "off"

    def _check_ddp(self) -> None:
        remedy = (
            "leave it out, or replace DistributedDataParallel by optimizer = ht.DistributedOptimizer(optimizer, model,"
            " job) and the loader by ht.DistributedLoader(dataset, global_batch, job), with job = ht.init()"
        )
        need = "for a DDP script, which keeps its own optimizer and checkpoints"
        require(self.sync_mode != "async", "sync_mode", self.sync_mode, f"sync or hybrid {need}", remedy)
        is_local = self.sync_mode == "sync" or self.wants_local_steps
        require(is_local, "local_steps", self.local_steps, f"auto or a number {need}", remedy)
        for name, value, fixed in (
            ("overlap", self.overlap, 0),
            ("optimizer_on", self.optimizer_on, "workers" if self.optimizer_on != "auto" else "auto"),
            ("fault_tolerant", self.fault_tolerant, False),
            ("checkpoint.dir", self.checkpoint.dir, ""),
            ("checkpoint.start_from", self.checkpoint.start_from, ""),
        ):
            require(value == fixed, name, value, f"{fixed or 'the default'} {need}", remedy)
