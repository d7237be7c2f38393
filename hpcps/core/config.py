"""The settings of a run, as frozen structs. `hpcps.core.settings` fills them in.

A field's annotation holds its type, its range and one line of documentation, which ``--help`` and the reference print.
"""

import re
from dataclasses import dataclass
from typing import Annotated, Literal, NamedTuple, TypeAlias

from msgspec import Meta

from hpcps.core.codecs import CodecSpec, codec_names
from hpcps.core.decay import DECAY_RULES
from hpcps.core.setting_values import Example, Section, require
from hpcps.core.units import MiB, parse_seconds
from hpcps.errors import ConfigError

__all__ = [
    "CapacityConfig",
    "CheckpointConfig",
    "CommConfig",
    "CompressionConfig",
    "DEFAULT_DIR",
    "DataConfig",
    "EmulateConfig",
    "GRADIENT_SAMPLES",
    "GroupingConfig",
    "LAUNCH_VARIABLE",
    "LogConfig",
    "MAX_PLAN_BATCHES",
    "MergeConfig",
    "NUM_COMPARED_STEPS",
    "PartitionConfig",
    "REQUEUE",
    "RoutingConfig",
    "RunConfig",
    "SpeedChange",
    "StalenessConfig",
    "TablesConfig",
    "WindowConfig",
    "period_in",
]

Count: TypeAlias = Annotated[int, Meta(ge=1)]
Natural: TypeAlias = Annotated[int, Meta(ge=0)]
Positive: TypeAlias = Annotated[float, Meta(gt=0)]
NonNegative: TypeAlias = Annotated[float, Meta(ge=0)]
Fraction: TypeAlias = Annotated[float, Meta(ge=0, lt=1)]


class Purpose(NamedTuple):
    """How a job of ``hpcps probe`` or ``hpcps compare`` differs from training. Other modules ask for these effects.

    Args:
        stops_script: hpcps ends the script after some batch, and saves nothing. Step times are the result, so no
            estimate may replace them.
        alternates_sizes: local batch sizes vary around equal ones, which separates fixed time from time per sample.
        records_gradients: the first gradients are saved.
        num_batches: global batches until the stop; 0: until the speeds are measured.
    """

    stops_script: bool
    alternates_sizes: bool
    records_gradients: bool
    num_batches: int


class CapacityConfig(Section, frozen=True, kw_only=True):
    """Measurement of worker speeds."""

    warmup_steps: Annotated[int, Meta(ge=20), "number of timed steps after which speeds count as measured"] = 20
    drop_steps: Annotated[Count, "number of initial steps that the speed model ignores"] = 2
    interval_steps: Annotated[Count, "most steps between two fits of the speeds, and of learned sample costs"] = 100
    dead_band_frac: Annotated[
        Fraction,
        "local batch sizes change only if that saves this fraction of the step time; less right after the warm-up",
    ] = 0.05
    change_frac: Annotated[
        Positive, "relative change in step time that is reported; smaller changes are tracked silently"
    ] = 0.15
    history_steps: Annotated[int, Meta(ge=20), "timed steps kept per worker; warmup_steps is used if it is larger"] = 64
    prior: Annotated[
        tuple[Positive, ...],
        "initial relative worker speeds, in rank order; the flag also accepts a profile.json; empty: unknown",
        Example("3:2:1:1"),
    ] = ()
    rebalance: Annotated[
        bool, "adapt local batch sizes to speed changes; off: keep the sizes from the warm-up, unless a group lags"
    ] = True
    probe: Annotated[bool, "stop the script after the warm-up and save nothing; set by hpcps probe"] = False
    compare_batches: Annotated[
        int, "with capacity.probe, save the first gradients and stop after this many batches; set by hpcps compare"
    ] = 0

    @property
    def purpose(self) -> Purpose:
        """What ``hpcps probe`` or ``hpcps compare`` asks of the job."""
        return Purpose(
            stops_script=self.probe,
            alternates_sizes=self.probe and not self.compare_batches,
            records_gradients=self.compare_batches > 0,
            num_batches=self.compare_batches,
        )

    @property
    def settle_steps(self) -> int:
        """Number of steps of the warm-up."""
        return self.drop_steps + self.warmup_steps


class PartitionConfig(Section, frozen=True, kw_only=True):
    """Bounds on a worker's local batch size."""

    min_batch_size: Annotated[
        Natural,
        "minimum local batch size; if 2 or more, a final batch that is too small is merged into the previous one",
    ] = 1
    max_batch_size: Annotated[int, "maximum local batch size; 0: no limit"] = 0
    caps: Annotated[
        tuple[Natural, ...],
        "maximum local batch size of each worker in rank order, 0: no limit for that worker; empty: no limits",
        Example("64:64:0:0"),
    ] = ()
    multiple: Annotated[
        Natural,
        "local batch sizes are multiples of this; 0: automatic, with few distinct sizes if each new size needs"
        " compilation or autotuning; 1: any size",
    ] = 0
    micro_batches: Annotated[
        bool, "give faster workers more micro-batches if a DDP script accumulates; off: only move rows"
    ] = True

    def _check(self) -> None:
        require(
            self.max_batch_size == 0 or self.max_batch_size >= max(1, self.min_batch_size),
            "partition.max_batch_size",
            self.max_batch_size,
            f"0 or at least partition.min_batch_size = {self.min_batch_size}",
            "raise it",
        )


class GroupingConfig(Section, frozen=True, kw_only=True):
    """Regrouping of workers in hybrid mode."""

    regroup: Annotated[bool, "regroup workers when their speeds change; off: keep the first groups"] = True
    hold_steps: Annotated[Count, "minimum number of steps per worker between two regroupings"] = 50
    margin_frac: Annotated[Fraction, "change of a worker's speed that can move it to another group, as a fraction"] = (
        0.1
    )


class RoutingConfig(Section, frozen=True, kw_only=True):
    """Placement of shards on servers, and shard migration."""

    migrate: Annotated[bool, "migrate shards away from a server that is a bottleneck; off: shards never move"] = True
    interval_steps: Annotated[Count, "steps between samples of the server load"] = 50
    min_gain_frac: Annotated[Fraction, "fraction of the server time that a migration must save"] = 0.05
    horizon_steps: Annotated[Count, "steps within which a migration must recover its cost"] = 500
    hold_intervals: Annotated[Natural, "load samples before a migrated shard may move again"] = 3
    servers: Annotated[
        tuple[Natural, ...],
        "indices of the servers that hold shards, until job.use_servers changes them; empty: all",
        Example("0:1"),
    ] = ()

    def _check(self) -> None:
        require(len(set(self.servers)) == len(self.servers), "routing.servers", self.servers, "each once", "write 0:1")


class WindowConfig(Section, frozen=True, kw_only=True):
    """When a server closes an aggregation window."""

    deadline: Annotated[
        Literal["none", "mad", "fixed"],
        "how long a server waits for more pushes before an update; none: no wait; mad: the median + k median absolute"
        " deviations of past arrival delays; fixed: window.fixed_s",
    ] = "none"
    quorum_frac: Annotated[
        float, Meta(gt=0, le=1), "fraction of the live groups whose pushes an update needs, even after the deadline"
    ] = 0.5
    fixed_s: Annotated[Positive, "seconds from the first push to the fixed deadline"] = 0.1
    mad_k: Annotated[NonNegative, "factor k of the mad deadline"] = 3.0
    min_history: Annotated[Count, "number of arrival delays required before the mad deadline is used"] = 8


class MergeConfig(Section, frozen=True, kw_only=True):
    """How the changes from the groups' local steps are merged."""

    max_delay_frac: Annotated[
        float,
        Meta(ge=0, le=1),
        "how long a group keeps training while a merge is under way, as a fraction of local_steps; 0: it stops until"
        " all groups have merged",
    ] = 1.0
    floor: Annotated[
        NonNegative,
        "raises the singular values of a merged change to this multiple of their mean; 0: the plain mean. The default"
        " is 1.8 in hybrid mode, but 0 with fewer than 8 local steps, an outer_lr or an outer_momentum",
    ] = 0.0
    outer_lr: Annotated[Positive, "learning rate of a merge: it scales the groups' mean parameter change"] = 1.0
    outer_momentum: Annotated[Fraction, "Nesterov momentum of a merge; DiLoCo uses 0.9, with outer_lr 0.7"] = 0.0


class StalenessConfig(Section, frozen=True, kw_only=True):
    """Weighting of stale gradients, and bounds on staleness."""

    decay: Annotated[
        str,
        "weight of a gradient that is t versions staler than usual; "
        + ", ".join(f"{name}: {rule.formula}" for name, rule in DECAY_RULES.items()),
    ] = "inverse"
    rate: Annotated[Positive, "rate in the formula of staleness.decay"] = 0.2
    cap: Annotated[Natural, "maximum staleness of a push, in versions; 0: no cap"] = 0
    over_cap: Annotated[
        Literal["drop", "clamp"], "drop: reject a push over the cap; clamp: weight it as if it were at the cap"
    ] = "drop"
    pull_wait_frac: Annotated[
        NonNegative,
        "fraction of a step that a worker waits for its pull response (async, hybrid); also limited by"
        " staleness.pull_wait_s. The default is 0.5, or 1.5 with a window.deadline",
    ] = 0.5
    pull_wait_s: Annotated[
        NonNegative,
        "limits the pull wait to this many seconds or 5 % of a step, whichever is longer; 0: no limit. The default"
        " is 0.01 if staleness.pull_wait_frac is 0.5, else 0",
    ] = 0.01
    lookahead: Annotated[
        bool, "with several groups and momentum, extrapolate pull responses by the usual gradient staleness"
    ] = True
    bound: Annotated[Natural, "steps that a worker may run ahead of the servers (async, or local_steps=off)"] = 2
    ssp: Annotated[Natural, "steps that a group may run ahead of the slowest group (async, hybrid); 0: no bound"] = 0

    def _check(self) -> None:
        require(self.decay in DECAY_RULES, "staleness.decay", self.decay, " or ".join(DECAY_RULES), "choose one")


def _codec_text(key: str, text: str, *, auto: bool) -> str:
    """Return the canonical spelling of a codec; accept ``auto`` only if the argument allows it."""
    try:
        return "auto" if auto and text.strip().lower() == "auto" else str(CodecSpec.parse(text))
    except ConfigError as error:
        raise ConfigError(f"cannot accept {key}: {error}{' or auto' if auto else ''}") from None


class CompressionConfig(Section, frozen=True, kw_only=True):
    """Compression of the gradients and parameter updates that are sent between hosts."""

    rules: Annotated[
        tuple[str, ...],
        "a CODEC for all parameters, or PATTERN=CODEC rules on their names; the first match wins and unmatched"
        " parameters are not compressed; empty: auto in hybrid and async mode, else none."
        f" CODEC is auto or one of {', '.join(codec_names())}; topk:0.01 sends the largest 1 %",
        Example("*=fp16"),
    ] = ()
    error_feedback: Annotated[bool, "add the compression error of each step to the next step's gradient"] = True
    where: Annotated[
        Literal["auto", "device", "host"],
        "where GPU gradients are encoded: device, host, or auto (the device if its kernels work); also applies to"
        " responses, and to the sums and optimizer steps of a server with a dedicated GPU",
    ] = "auto"
    responses: Annotated[
        Literal["auto", "on", "off"],
        "with the optimizer on the servers, respond to a compressed push with a compressed parameter delta: on, off,"
        " or auto (on if the job spans several hosts)",
    ] = "auto"
    auto_codecs: Annotated[
        tuple[str, ...], "candidates of the auto codec, in order of preference; must include none"
    ] = ("none", "fp16", "int8")
    max_error: Annotated[
        NonNegative, "maximum relative L2 error of a codec that auto may choose without error feedback; 0: no limit"
    ] = 0.0
    min_gain_frac: Annotated[
        Fraction, "fraction of a transfer's time that a codec must save before auto starts to compress"
    ] = 0.1
    switch_gain_frac: Annotated[
        Fraction, "fraction of a transfer's time that a later candidate of auto must save over an earlier one"
    ] = 0.05

    def _check(self) -> None:
        chooses = any(codec == "auto" for _, codec in self.parsed_rules())
        key = "compression.auto_codecs"
        codecs = [_codec_text(key, text, auto=False) for text in self.auto_codecs]
        require("none" in codecs, key, self.auto_codecs, "none among them", "add none")
        require(len(set(codecs)) == len(codecs), key, self.auto_codecs, "each codec once", "leave one out")
        bounded = self.error_feedback or self.max_error > 0
        require(
            bounded or not chooses,
            "compression.max_error",
            self.max_error,
            "above 0 for auto without error feedback, or a codec might lose most of each gradient",
            "try 0.01, or leave compression.error_feedback on",
        )

    def may_be_lossy(self) -> bool:
        """Whether any rule names a lossy codec or ``auto``."""
        return self.forces_lossy() or any(codec == "auto" for _, codec in self.parsed_rules())

    def forces_lossy(self) -> bool:
        """Whether any rule names a lossy codec, which is used however fast the links are."""
        return any(codec != "auto" and not CodecSpec.parse(codec).lossless for _, codec in self.parsed_rules())

    def parsed_rules(self) -> tuple[tuple[str, str], ...]:
        """Return the pattern and the codec of each rule; the codec is ``auto`` or in its canonical spelling."""
        key = "compression.rules"
        pairs = []
        for rule in self.rules:
            pattern, equals, codec = rule.rpartition("=")
            pattern = pattern if equals else "*"
            require(bool(pattern.strip()), key, rule, "PATTERN=CODEC", "write for example *=fp16")
            pairs.append((pattern.strip(), _codec_text(key, codec, auto=True)))
        return tuple(pairs)


class TablesConfig(Section, frozen=True, kw_only=True):
    """Where servers store the rows of embedding tables."""

    memory_bytes: Annotated[int, "memory for a server's rows, such as 64GB; the rest spills to disk; 0: unbounded"] = 0
    dir: Annotated[str, "directory for spilled rows; empty: the system's temporary directory"] = ""
    state_dict_bytes: Annotated[
        Natural, "largest table that is a matrix in a state_dict; the most saved rows that a model keeps after its job"
    ] = 4096 * MiB

    def _check(self) -> None:
        fits = self.memory_bytes == 0 or self.memory_bytes >= 16 * MiB
        require(fits, "tables.memory_bytes", self.memory_bytes, "0 or at least 16 MiB", "raise it")


NUM_COMPARED_STEPS = 4
"""Steps with uneven batches whose gradients ``hpcps compare`` checks."""
GRADIENT_SAMPLES = "gradient-samples-w{}.npz"
"""The file of each worker in the log directory that ``hpcps compare`` reads."""


class LogConfig(Section, frozen=True, kw_only=True):
    """Logs, events and metrics."""

    dir: Annotated[str, "directory for per-rank logs and events; empty: hpcps-run, or none for a single process"] = ""
    level: Annotated[
        Literal["debug", "info", "warning", "error"], "console log level: debug, info, warning or error"
    ] = "info"
    progress_s: Annotated[Positive, "seconds between progress updates; a file gets every 30th"] = 2.0
    trace_at: Annotated[
        tuple[Annotated[int, Meta(ge=2)], ...],
        "steps (2 or later) at which a 12-step trace starts; see hpcps trace",
        Example("100"),
    ] = ()
    tensorboard: Annotated[str, "directory for TensorBoard scalars, written with each progress line; empty: none"] = ""
    wandb: Annotated[str, "Weights & Biases project that gets the same scalars; empty: none"] = ""
    mlflow: Annotated[str, "MLflow experiment that gets the same scalars; empty: none"] = ""
    prometheus: Annotated[
        str, "Prometheus endpoint on the first server: PORT (loopback only) or HOST:PORT; empty: none"
    ] = ""

    def _check(self) -> None:
        port = self.prometheus.rpartition(":")[2]
        fits = not self.prometheus or (port.isdecimal() and 0 < int(port) < 65536)
        require(fits, "log.prometheus", self.prometheus, "PORT or HOST:PORT with a port of 1 to 65535", "try 9400")


DEFAULT_DIR = "hpcps-run"
"""The directory for logs and events if ``log.dir`` is empty."""


class CheckpointConfig(Section, frozen=True, kw_only=True):
    """Where and how often a job saves checkpoints."""

    dir: Annotated[str, "checkpoint directory: the job resumes from the newest and saves new ones; empty: none"] = ""
    default_dir: Annotated[str, "checkpoint directory if neither checkpoint.dir nor job.checkpoint names one"] = ""
    every: Annotated[str, "time between checkpoints (90s, 10min, 2h), or a number of global batches"] = "10min"
    keep: Annotated[Count, "number of checkpoints to keep"] = 3
    keep_best: Annotated[
        str, "min:NAME or max:NAME: also keep the epoch with the best logged value, linked as DIR/best; empty: none"
    ] = ""
    replicas: Annotated[Natural, "number of other hosts that keep a copy of each server's checkpoint in memory"] = 0
    time_limit: Annotated[
        str, "run time by which the job saves and exits, such as 2h, 1:30:00 or 90 (minutes); empty: Slurm's time limit"
    ] = ""
    start_from: Annotated[
        str, "another job's checkpoint or export to take initial weights from; ignored on resume; empty: none"
    ] = ""

    def _check(self) -> None:
        known = not self.time_limit or self.time_limit_s > 0
        require(known, "checkpoint.time_limit", self.time_limit, "a time such as 55min", "try 2h")
        fits = self.every_steps > 0 or self.every_s > 0
        require(fits, "checkpoint.every", self.every, "a time such as 10min, or a number of batches", "try 10min")
        fits = not self.keep_best or (self.keep_best[:4] in ("min:", "max:") and len(self.keep_best) > 4)
        require(fits, "checkpoint.keep_best", self.keep_best, "min:NAME or max:NAME", "try min:val_loss")

    @property
    def is_on(self) -> bool:
        """True if the job saves checkpoints whether or not the script names a directory."""
        return bool(self.dir or self.default_dir)

    @property
    def every_steps(self) -> int:
        """Global batches between two checkpoints; 0: the interval is a time."""
        return int(self.every) if self.every.strip().isdecimal() and len(self.every) < 20 else 0

    @property
    def every_s(self) -> float:
        """Time between two checkpoints; 0: the interval is a number of batches."""
        return 0.0 if self.every.strip().isdecimal() else _seconds(self.every)

    @property
    def time_limit_s(self) -> float:
        """Time that the job may run; 0: no limit is known."""
        return _seconds(self.time_limit)


LAUNCH_VARIABLE = "HPCPS_LAUNCH_ID"
"""Has the same value in all attempts of one ``hpcps launch``, so that each can take the lock of the one before."""

REQUEUE = 85
"""Exit code of a job that saved a checkpoint in order to resume later."""


def _seconds(text: str) -> float:
    """Parse a time such as 10min or 1:30:00; 0 for any other text."""
    try:
        return parse_seconds(text)
    except ConfigError:
        return 0.0


_MAX_PERIOD = 100_000


def period_in(local_steps: str) -> int:
    """Return the number in a value of ``local_steps``; 0 if it is a word."""
    return int(local_steps) if re.fullmatch(r"[0-9]{1,9}", local_steps) else 0


class CommConfig(Section, frozen=True, kw_only=True):
    """Transport and gradient reduction."""

    mode: Annotated[
        Literal["auto", "rma", "p2p", "messages"],
        "how pushes reach the servers; rma: MPI_Put into server windows; p2p: messages between hosts, shared memory"
        " within a host; messages: messages everywhere; auto: between hosts rma, but p2p for gradients over TCP",
    ] = "auto"
    reduce: Annotated[
        Literal["auto", "mpi", "servers", "torch"],
        "how a group reduces gradients; mpi: MPI collectives; servers: hpcps's own two-hop exchange; torch: NCCL on"
        " GPUs and else MPI, or a DDP script's own process group; auto: servers within a host or for a predicted gain",
    ] = "auto"
    intra_node_reduce: Annotated[
        Literal["auto", "host"],
        "where gradients are reduced within a host; auto: on the GPUs with NCCL if possible; host: on the CPU",
    ] = "auto"
    max_inflight_pushes: Annotated[int, Meta(ge=2), "pushes per worker that a server receives concurrently"] = 2
    shard_bytes: Annotated[int, "largest shard or chunk in bytes, at least 1024; 0: chosen from model and links"] = 0
    poll_max_s: Annotated[float, Meta(ge=20e-6, le=2e-3), "longest sleep of the progress thread in seconds"] = 0.001
    deadline_s: Annotated[Positive, "seconds that a rank may wait while no rank makes progress"] = 1800.0
    heartbeat_timeout_s: Annotated[Positive, "seconds after which an unresponsive host counts as lost"] = 6.0
    checksum: Annotated[bool, "add a checksum to gradient payloads and verify it on receipt"] = False
    gpu_aware: Annotated[bool, "send directly from GPU memory if MPI supports it; off: stage through the host"] = True

    def _check(self) -> None:
        fits = self.shard_bytes == 0 or self.shard_bytes >= 1024
        require(fits, "comm.shard_bytes", self.shard_bytes, "0 or at least 1024", "raise it")


MAX_PLAN_BATCHES = 64
"""Half of the batches that a worker draws ahead from a script's sampler, so a plan never passes an unknown end."""


class DataConfig(Section, frozen=True, kw_only=True):
    """Batch prefetching and model buffers."""

    prefetch_steps: Annotated[
        Count, "batches by which the coordinator's plan is published ahead of the leading worker"
    ] = 2
    lease_steps: Annotated[
        int,
        Meta(ge=0, le=MAX_PLAN_BATCHES),
        "most training batches that one plan covers; 0: more with short, steady steps and with many workers",
    ] = 0
    buffers: Annotated[
        Literal["mean", "first", "none"],
        "model buffers after training; mean: averaged by samples; first: worker 0's; none: not merged",
    ] = "mean"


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


class EmulateConfig(Section, frozen=True, kw_only=True):
    """Emulated device speeds, for trying hpcps on one machine."""

    speeds: Annotated[
        tuple[Positive, ...],
        "emulated relative speed of each worker, in rank order; empty: real speeds",
        Example("3:2:1:1"),
    ] = ()
    sample_s: Annotated[Positive, "seconds per sample on an emulated device of speed 1"] = 0.001
    link_bytes_per_s: Annotated[
        NonNegative, "emulated push and pull bandwidth of each worker; 0: the real bandwidth"
    ] = 0.0
    server_bytes_per_s: Annotated[
        tuple[NonNegative, ...],
        "emulated gradient bytes per second of each server, in rank order; 0 or empty: the real rate",
        Example("1e8:25e6"),
    ] = ()
    script: Annotated[
        tuple[str, ...],
        "speed changes during the run, STEP:WORKER=SPEED or STEP:sSERVER=BYTES_PER_S, with indices from 0;"
        " for example 300:0=1,600:0=3,400:s1=25e6",
        Example("300:0=1"),
    ] = ()
    trace: Annotated[
        str,
        "file of lines 'STEP SECONDS SECONDS ...' with each worker's seconds per sample from that step on; replaces"
        " emulate.speeds and emulate.sample_s; empty: none",
    ] = ""

    def _check(self) -> None:
        changes = self.parsed_script()
        is_unique = len({(change.step, change.is_server, change.index) for change in changes}) == len(changes)
        require(is_unique, "emulate.script", self.script, "at most one change per device and step", "remove one")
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


_HOSTS = Example("node1,gpu[01-04,07]")


class RunConfig(Section, frozen=True, kw_only=True):
    """All settings of a run."""

    server_num: Annotated[Count, "number of server ranks; a single process is both server and worker"] = 1
    worker_num: Annotated[Natural, "number of worker ranks; 0: all ranks that are not servers"] = 0
    heterogeneous: Annotated[
        bool, "give faster workers more samples; implied by --ddp, hpcps sbatch, and hybrid or async mode"
    ] = False
    sync_mode: Annotated[
        Literal["sync", "async", "hybrid"],
        "sync (default): all workers step together; async: each worker steps at its own pace; hybrid: the workers of"
        " each sync group step together",
    ] = "sync"
    sync_group_size: Annotated[Natural, "workers per sync group in hybrid mode; 0: chosen from the measured speeds"] = 0
    local_steps: Annotated[
        str,
        "steps that each sync group makes alone before the groups merge their models; auto (default in hybrid mode):"
        " chosen from the network's speed; off or 0: groups push every gradient to an optimizer on the servers",
    ] = "off"
    overlap: Annotated[Literal[0, 1], "1: overlap the next forward pass with push and pull; 0: wait for the pull"] = 0
    optimizer_on: Annotated[
        Literal["auto", "workers", "servers"],
        "where the optimizer runs: workers, servers, or auto (usually the workers; the log says which)",
    ] = "auto"
    ddp: Annotated[bool, "run a script that was written for torchrun, unchanged; implied by torchrun's flags"] = False
    loss: Annotated[
        Literal["auto", "mean", "sum"],
        "the kind of a native script's loss, which decides how unequal batches are weighted; auto: detect it; mean: a"
        " mean over the local batch; sum: a sum, or a loss that is already normalized over all workers",
    ] = "auto"
    seed: Annotated[Natural, "seed of the sample order"] = 0
    precision: Annotated[
        tuple[Literal["fp32", "bf16", "fp16"], ...],
        "fp32, bf16 or fp16 for job.autocast(), one for all workers or one each in rank order; empty: by device",
        Example("bf16"),
    ] = ()
    fault_tolerant: Annotated[bool, "if a rank dies, hpcps launch restarts the job from the newest checkpoint"] = False
    worker_endpoints: Annotated[
        tuple[str, ...], "the workers' hosts, as host or host:port, separated by commas", _HOSTS
    ] = ()
    server_endpoints: Annotated[
        tuple[str, ...], "the servers' hosts, as host or host:port, separated by commas", _HOSTS
    ] = ()
    capacity: CapacityConfig = CapacityConfig()
    partition: PartitionConfig = PartitionConfig()
    grouping: GroupingConfig = GroupingConfig()
    routing: RoutingConfig = RoutingConfig()
    window: WindowConfig = WindowConfig()
    merge: MergeConfig = MergeConfig()
    staleness: StalenessConfig = StalenessConfig()
    comm: CommConfig = CommConfig()
    compression: CompressionConfig = CompressionConfig()
    tables: TablesConfig = TablesConfig()
    data: DataConfig = DataConfig()
    emulate: EmulateConfig = EmulateConfig()
    log: LogConfig = LogConfig()
    checkpoint: CheckpointConfig = CheckpointConfig()

    def _check(self) -> None:
        is_valid = self.local_steps in ("off", "auto") or 0 < self.fixed_period <= _MAX_PERIOD
        require(is_valid, "local_steps", self.local_steps, f"auto, off or 1 to {_MAX_PERIOD}", "try auto")
        has_groups = self.sync_mode != "sync" or not self.fixed_period
        require(has_groups, "local_steps", self.local_steps, "off in sync mode", "add --sync-mode hybrid")
        if self.ddp:
            self._check_ddp()

    @property
    def fixed_period(self) -> int:
        """The number in ``local_steps``; 0 if it has a word."""
        return period_in(self.local_steps)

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
