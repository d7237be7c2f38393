"""Control messages about the shard layout, shard routing, optimizer state and tracing. `control_wire` encodes them."""

from __future__ import annotations

from msgspec import field

from hpcps.core.events import ExchangeEvent, OptimizerEvent, PathEvent, ScriptEvent, TopologyEvent
from hpcps.protocol.control_base import ControlMessage, Natural, NonNegative, check_lengths
from hpcps.protocol.table_spec import TableSpec

__all__ = [
    "StartTrace",
    "DecisionReport",
    "Done",
    "DrainTo",
    "EndOfData",
    "StateResponse",
    "Move",
    "Moved",
    "Register",
    "RegisterResponse",
    "RouteChange",
    "ServerFacts",
    "ServerLoad",
    "ClockSync",
]


class Register(ControlMessage, frozen=True, kw_only=True):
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

    rank: Natural
    digest: str
    route: str
    tensors: str
    rules: list[str]
    tables: list[TableSpec] = field(default_factory=list)
    min_batch_size: Natural = 0
    on_workers: bool = False
    measures_memory: bool = False


class RegisterResponse(ControlMessage, frozen=True, kw_only=True):
    """Server to worker: an empty refusal means that the server accepts pushes."""

    refusal: str


class ServerFacts(ControlMessage, frozen=True, kw_only=True):
    """Server to every worker, before registration: the server's capacity.

    Args:
        server: index of the server.
        bytes_per_s: gradient throughput, measured at start-up.
        memory_bytes: available memory; 0: unknown.
    """

    server: Natural
    bytes_per_s: NonNegative
    memory_bytes: Natural


class ServerLoad(ControlMessage, frozen=True, kw_only=True):
    """Server to coordinator, every ``routing.interval_steps`` versions: a load sample.

    Args:
        server: index of the server.
        version: newest version of any of its shards.
        seconds: length of the interval.
        busy_s: time spent working rather than waiting.
        raw_bytes: gradient bytes received, at their uncompressed size.
        keys: the shards on this server.
        pushes: number of pushes to each shard.
        memory_bytes: available memory; 0: unknown.
        staleness: mean staleness of the pushes, in versions.
    """

    server: Natural
    version: Natural
    seconds: NonNegative
    busy_s: NonNegative
    raw_bytes: Natural
    keys: list[Natural]
    pushes: list[Natural]
    memory_bytes: Natural
    staleness: NonNegative

    def __post_init__(self) -> None:
        check_lengths(self.keys, self.pushes)


class DrainTo(ControlMessage, frozen=True, kw_only=True):
    """Worker to coordinator: from now on, only these servers may hold shards."""

    rank: Natural
    servers: list[Natural]


class Move(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to the server that holds a shard: migrate it.

    Args:
        key: the shard.
        epoch: the route epoch in which the target holds it.
        target: index of the target server.
    """

    key: Natural
    epoch: Natural
    target: Natural


class Moved(ControlMessage, frozen=True, kw_only=True):
    """Target server to coordinator: a migrated shard has arrived.

    Args:
        key: the shard.
        epoch: the route epoch.
        server: index of the target server.
        num_bytes: size of the transferred values, optimizer state and partial sums.
        seconds: time since the source server got the `Move`, by the timestamp in its bulk message; 0: unknown.
    """

    key: Natural
    epoch: Natural
    server: Natural
    num_bytes: Natural
    seconds: NonNegative


class RouteChange(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to workers: a shard has moved.

    Args:
        epoch: the first route epoch in which that applies.
        key: the shard.
        server: index of its new server.
    """

    epoch: Natural
    key: Natural
    server: Natural


class EndOfData(ControlMessage, frozen=True, kw_only=True):
    """A group's first worker to every server: it pushes nothing after these clocks until it resumes.

    ``clocks`` is by optimizer index; with local steps, by ``~key`` for each shard.
    """

    generation: Natural
    group: Natural
    clocks: dict[int, Natural]


class DecisionReport(ControlMessage, frozen=True, kw_only=True):
    """First worker to coordinator: a decision, for the log and the bottleneck diagnosis."""

    rank: Natural
    event: OptimizerEvent | ExchangeEvent | PathEvent | ScriptEvent | TopologyEvent


class StateResponse(ControlMessage, frozen=True, kw_only=True):
    """Server to worker: the arrays that a `Download` of a shard has requested, or nothing after an `Upload`."""

    key: Natural
    body: bytes


class StartTrace(ControlMessage, frozen=True, kw_only=True):
    """Coordinator to workers: trace the next steps under this name."""

    trace: str


class ClockSync(ControlMessage, frozen=True, kw_only=True):
    """Worker to every server between two traced steps: the sender's clock. Servers respond to all but the last one."""

    rank: Natural
    trace: str
    sent_s: NonNegative
    is_last: bool


class Done(ControlMessage, frozen=True, kw_only=True):
    """Worker to every server: its last message, with the measurements that no `StepReport` has carried."""

    rank: Natural
    num_samples: Natural = 0
    logged: list[str] = field(default_factory=list)
    sums: list[float] = field(default_factory=list)
    weights: list[NonNegative] = field(default_factory=list)

    def __post_init__(self) -> None:
        check_lengths(self.logged, self.sums, self.weights)
