"""The real coordinator of a job whose workers are numbers: they follow its plans and report emulated step times."""

from __future__ import annotations

import math
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from hpcps.coordinator.progress_meter import ProgressMeter
from hpcps.coordinator.service import CoordinatorService
from hpcps.core.config import RunConfig
from hpcps.core.events import OptimizerEvent, TopologyEvent
from hpcps.core.layout import Roles, TensorSpec
from hpcps.protocol.batch_messages import BatchAssignment, LoaderOpen, StepReport
from hpcps.protocol.control import DecisionReport, ServerFacts
from hpcps.protocol.control_wire import decode_control, encode_control
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.epoch import Epoch
from hpcps.worker.placement import place_shards

NUM_SERVERS, PER_HOST = 2, 4
MODEL_BYTES, LINK_BYTES_PER_S = 128 << 20, 25e9 / 8
MEAN_BATCH, SAMPLE_S, FIXED_S = 32, 0.025, 0.02
NOISE_FRAC = 0.02

_DECODER = msgspec.msgpack.Decoder(BatchAssignment)
"""Leaves the groups packed: each real worker expands them in its own process."""


@dataclass(slots=True)
class Worker:
    rank: int
    speed: float
    epoch: Epoch = field(default_factory=lambda: Epoch(0, 0))
    now_s: float = 0.0
    timed: list[float] = field(default_factory=list)
    step: list[float] = field(default_factory=list)
    last: BatchAssignment | None = None


class SimulatedJob:
    """All workers make one step at a time. ``busy_s`` counts only the first server's work: decoding a message,
    deciding, encoding the responses, writing events and showing progress.
    """

    num_events = 0

    def __init__(
        self, config: RunConfig, speeds: Sequence[float], *, events: EventLog, num_batches: int = 10**6
    ) -> None:
        self.config, self.busy_s, self.rank = config, 0.0, 0
        servers = tuple(range(NUM_SERVERS))
        self.workers = {rank: Worker(rank, speed) for rank, speed in enumerate(speeds, NUM_SERVERS)}
        self.roles = roles = Roles(servers=servers, workers=tuple(self.workers))
        self.num_messages = Counter[int]()
        """Sent and received, by rank."""
        self._sent: list[tuple[int, bytes]] = []
        self._random, self._shown_s = random.Random(0), 0.0
        self._progress = ProgressMeter(config, events, displays=[])
        self._progress.due_s = math.inf
        self.service = self._timed(
            CoordinatorService, self, config, roles=roles, events=events, progress=self._progress
        )
        facts = {index: ServerFacts(server=index, bytes_per_s=2e9, memory_bytes=0) for index in servers}
        model = (TensorSpec(name="weight", numel=MODEL_BYTES // 4, dtype="float32", param_group=0),)
        self.route = place_shards(
            model, config=config, roles=roles, facts=facts, num_moments=1, link_bytes_per_s=LINK_BYTES_PER_S
        )
        for index, message in facts.items():
            self.tell(index, message)
        self.service.open(self.route)
        nodes = [roles.workers[at : at + PER_HOST] for at in range(0, len(speeds), PER_HOST)]
        self.hosts = (*nodes, *((rank,) for rank in servers))
        links = {"link_bytes_per_s": (LINK_BYTES_PER_S,) * len(self.hosts), "racks": (0,) * len(self.hosts)}
        topology = TopologyEvent(hosts=self.hosts, num_nodes=len(nodes), uplink_bytes_per_s=(), **links)
        for event in (topology, OptimizerEvent(on="servers" if config.sync_mode == "async" else "workers", reason="")):
            self.tell(NUM_SERVERS, DecisionReport(rank=NUM_SERVERS, event=event))
        batch = MEAN_BATCH * len(speeds)
        for rank in self.workers:
            opened = LoaderOpen(rank=rank, loader=0, num_samples=num_batches * batch, global_batch=batch, trains=True)
            self.tell(rank, opened)

    def send(self, rank: int, data: bytes) -> None:
        """The channel's side."""
        self._sent.append((rank, data))

    def tell(self, rank: int, message: Any) -> None:
        self.num_messages.update((rank, 0))
        self._timed(self._handle, rank, encode_control(message))
        for to, data in self._sent:
            self.num_messages.update((to, 0))
            self.workers[to].epoch.on_plan(_DECODER.decode(data))
        self._sent.clear()

    def step(self) -> None:
        """Every worker looks ahead, and then trains on its next batch."""
        for worker in self.workers.values():
            self.look_ahead(worker)
        for worker in self.workers.values():
            self.train(worker)
        now_s = self.workers[NUM_SERVERS].now_s
        if now_s >= self._shown_s + self.config.log.progress_s:
            self._shown_s, self._progress.due_s = now_s, 0.0
            self._timed(self.service.idle)
            self._progress.due_s = math.inf

    def _handle(self, rank: int, data: bytes) -> None:
        message = decode_control(data)
        self.service.on_message(message)

    def _timed(self, function: Any, *arguments: Any, **options: Any) -> Any:
        began_s = time.perf_counter()
        result = function(*arguments, **options)
        self.busy_s += time.perf_counter() - began_s
        return result

    def look_ahead(self, worker: Worker) -> None:
        epoch = worker.epoch
        if epoch.take_report(index := epoch.num_assigned + self.config.data.prefetch_steps - 1):
            request = StepReport(
                rank=worker.rank, loader=0, epoch=0, index=index, num_epochs=1, done=epoch.num_done, staleness=0,
                timed=worker.timed, step=worker.step, num_samples=round(sum(worker.timed[::2])), sent_s=worker.now_s,
                logged=["loss"], sums=[1.0], weights=[1.0], link_s=[0.01] * (len(worker.timed) // 2),
            )  # fmt: skip
            worker.timed = []
            self.tell(worker.rank, request)

    def train(self, worker: Worker) -> None:
        epoch = worker.epoch
        assignment = epoch.next_assignment()
        epoch.num_assigned = epoch.num_done = assignment.index + 1
        worker.last, count = assignment, assignment.count
        seconds = (FIXED_S + SAMPLE_S * count / worker.speed) * math.exp(self._random.gauss(0, NOISE_FRAC))
        worker.now_s += seconds
        worker.timed += [count, seconds] if count else []
        worker.step = [epoch.num_done, count, seconds, 0.0, seconds, MODEL_BYTES, MODEL_BYTES, 0.0]
