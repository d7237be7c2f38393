"""Control messages about the shard layout, shard routing, optimizer state and tracing. `control_wire` encodes them."""

from __future__ import annotations

from dataclasses import dataclass, field

from hpcps.core.events import ExchangeEvent, OptimizerEvent, PathEvent, ScriptEvent, TopologyEvent
from hpcps.protocol.control_base import ControlMessage, Sender
from hpcps.protocol.table_spec import TableSpec

__all__ = [
    "StartTrace",
    "DecisionReport",
    "Done",
    "DrainTo",
    "EndOfData",
    "OptimizerStateMessage",
    "Move",
    "Moved",
    "OptimizerStateRequest",
    "Register",
    "RegisterResponse",
    "RouteChange",
    "ServerFacts",
    "ServerLoad",
    "SyncLevel",
    "ClockSync",
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Register(ControlMessage):
    """Worker to every server: the digest of its shard layout. The first worker also sends the layout itself.

    Args:
        rank: world rank of the worker.
        digest: hash of the route and the update rules.
        route: the route as JSON; empty from all but the first worker.
        tensors: the tensor specs as JSON; likewise.
        rules: the server-side update rule of each optimizer as JSON; likewise.
        tables: the embedding tables; likewise.
        min_batch_size: smallest local batch size that the model supports, for example 2 for BatchNorm; 0: any.
        on_workers: the optimizers may never run on servers, so it is no error if a server cannot create one.
        measures_memory: the worker will measure its device memory, so its first batches must not be enlarged.
    """

    rank: int
    digest: str
    route: str
    tensors: str
    rules: list[str]
    tables: list[TableSpec] = field(default_factory=list)
    min_batch_size: int = 0
    on_workers: bool = False
    measures_memory: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RegisterResponse(ControlMessage):
    """Server to worker: an empty refusal means that the server accepts pushes."""

    refusal: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerFacts(ControlMessage):
    """Server to every worker, before registration: the server's capacity.

    Args:
        server: index of the server.
        bytes_per_s: gradient throughput, measured at start-up.
        memory_bytes: available memory; 0: unknown.
    """

    sender = Sender.SERVER

    server: int
    bytes_per_s: float
    memory_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerLoad(ControlMessage):
    """Server to coordinator, every ``routing.interval_steps`` versions: a load sample.

    Args:
        server: index of the server.
        version: newest version of any of its shards.
        seconds: length of the interval.
        busy_s: time spent working rather than waiting.
        cpu_s: CPU time.
        raw_bytes: gradient bytes received, at their uncompressed size.
        keys: the shards on this server.
        pushes: number of pushes to each shard.
        queue: largest number of frames that were queued at once.
        memory_bytes: available memory; 0: unknown.
        num_pushes: pushes admitted to windows.
        num_late: admitted pushes that missed the window of their own step.
        offset_s: median time from the opening of a window to a push.
        staleness: mean staleness of the pushes, in versions.
        agreement: mean cosine similarity of the gradients in a window; 1 if none were compared.
    """

    sender = Sender.SERVER

    server: int
    version: int
    seconds: float
    busy_s: float
    cpu_s: float
    raw_bytes: int
    keys: list[int]
    pushes: list[int]
    queue: int
    memory_bytes: int
    num_pushes: int
    num_late: int
    offset_s: float
    staleness: float
    agreement: float


@dataclass(frozen=True, slots=True, kw_only=True)
class DrainTo(ControlMessage):
    """Worker to coordinator: from now on, only these servers may hold shards."""

    rank: int
    servers: list[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class Move(ControlMessage):
    """Coordinator to the server that holds a shard: migrate it.

    Args:
        key: the shard.
        epoch: the route epoch in which the target holds it.
        target: index of the target server.
    """

    sender = Sender.COORDINATOR

    key: int
    epoch: int
    target: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Moved(ControlMessage):
    """Target server to coordinator: a migrated shard has arrived.

    Args:
        key: the shard.
        epoch: the route epoch.
        server: index of the target server.
        num_bytes: size of the transferred values, optimizer state and partial sums.
        seconds: time since the source server got the `Move`, by the timestamp in its bulk message; 0: unknown.
    """

    sender = Sender.SERVER

    key: int
    epoch: int
    server: int
    num_bytes: int
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteChange(ControlMessage):
    """Coordinator to workers: the new locations of shards.

    Args:
        epoch: the first route epoch in which they apply.
        keys: the shards that moved.
        servers: index of the new server of each shard.
    """

    sender = Sender.COORDINATOR

    epoch: int
    keys: list[int]
    servers: list[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncLevel(ControlMessage):
    """Coordinator to every server: how close to synchronous the windows must be; see `policy.divergence`."""

    sender = Sender.COORDINATOR

    level: int


@dataclass(frozen=True, slots=True, kw_only=True)
class EndOfData(ControlMessage):
    """A group's first worker to every server: optimizer ``part`` pushes nothing after this clock until it resumes.

    With local steps, ``shard_clocks`` has a clock for each shard instead.
    """

    generation: int
    group: int
    clock: int
    part: int = 0
    shard_clocks: list[int] = field(default_factory=list)


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizerStateRequest(ControlMessage):
    """Worker to a shard's server, forwarded if the shard has moved: a request for its optimizer state.

    Args:
        rank: world rank of the worker.
        key: the shard.
        wants: ``values``: also the parameters; ``residual/<name>``: only that checkpointed residual; empty: the
            default.
    """

    sender = Sender.RANK_OR_SERVER

    rank: int
    key: int
    wants: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class DecisionReport(ControlMessage):
    """First worker to coordinator: a decision, for the log and the bottleneck diagnosis."""

    rank: int
    event: OptimizerEvent | ExchangeEvent | PathEvent | ScriptEvent | TopologyEvent


@dataclass(frozen=True, slots=True, kw_only=True)
class OptimizerStateMessage(ControlMessage):
    """The optimizer state of a shard: a server's response, or the state that a worker wants the server to load.

    Args:
        rank: world rank of the worker.
        key: the shard.
        body: the packed arrays; empty when the server acknowledges a load.
    """

    sender = Sender.RANK_OR_SERVER

    rank: int
    key: int
    body: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class StartTrace(ControlMessage):
    """Coordinator to workers: trace the next steps under this name."""

    sender = Sender.COORDINATOR

    trace: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockSync(ControlMessage):
    """Worker to every server between two traced steps: the sender's clock. Servers respond to all but the last one."""

    rank: int
    trace: str
    sent_s: float
    is_last: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Done(ControlMessage):
    """Worker to every server: its last message, with the measurements that no `AssignmentRequest` has carried."""

    rank: int
    num_samples: int = 0
    logged: list[str] = field(default_factory=list)
    sums: list[float] = field(default_factory=list)
    weights: list[float] = field(default_factory=list)
