"""The worker's parameter-server client: registers the shard layout, pushes gradients and applies pull responses.

It connects the worker's state machine to the channel. Only the script's thread uses it.
"""

from __future__ import annotations

import dataclasses
import hashlib
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any

import numpy as np

from hpcps.comm.channel import Array, Bytes, Channel, PullResponse, RequestHandle
from hpcps.comm.tracing import WorkerTraces
from hpcps.compression.encoder import Encoded
from hpcps.compression.rules import codec_of_rows
from hpcps.core.codecs import Codec
from hpcps.core.config import RunConfig
from hpcps.core.layout import Grouping, Roles, Route, Shard, TensorSpec, digest
from hpcps.errors import PlanMismatchError, ProtocolError
from hpcps.kernels import checksum
from hpcps.policy.pull_wait import PullWait
from hpcps.protocol.batch_messages import BarrierEnter, BatchAssignment, StepDropped
from hpcps.protocol.control import Done, DrainTo, EndOfData, Register, RouteChange
from hpcps.protocol.layout_wire import to_json
from hpcps.protocol.messages import Frame, Kind, Pull
from hpcps.protocol.table_spec import TableSpec
from hpcps.protocol.update_rule import RuleSpec
from hpcps.telemetry.event_log import EventLog
from hpcps.worker.collectives import WorkerCollectives
from hpcps.worker.control_client import ControlClient
from hpcps.worker.encoders import Compression
from hpcps.worker.interfaces import Contribution
from hpcps.worker.link_survey import LinkSurvey
from hpcps.worker.placement import check_memory, check_servers, place_shards, rerouted, with_rules
from hpcps.worker.pull_responses import Destination, PullResponses
from hpcps.worker.state_machine import WorkerProtocol, owner_of
from hpcps.worker.step_agreement import StepAgreement

__all__ = ["Array", "Bytes", "RequestHandle", "WorkerClient"]

_NO_BODY = np.empty(0, np.uint8)


class WorkerClient(WorkerCollectives):
    """One worker's client.

    Args:
        channel: this rank's channel.
        config: the run's settings.
        roles: the server and worker ranks.
        events: the event log.
        memory: returns the host memory that this worker may still allocate, 0 if unknown.
    """

    def __init__(
        self,
        channel: Channel,
        config: RunConfig,
        *,
        roles: Roles,
        events: EventLog,
        memory: Callable[[], int] = lambda: 0,
    ) -> None:
        self.traces = WorkerTraces(channel, events, at_steps=config.log.trace_at)
        control = ControlClient(
            channel, roles=roles, on_response=self._on_response, on_news=self._on_notification, traces=self.traces
        )
        super().__init__(channel, config, roles=roles, control=control)
        self.events = events
        self.free_memory = memory
        self.compression = Compression(channel, config, events=events)
        self.links = LinkSurvey(channel, control, report=self.report)
        self.min_batch_size = config.partition.min_batch_size
        """The smallest local batch size other than 0."""
        self.measures_memory = False
        self.encoded_pushes: list[RequestHandle] = []
        """Recent pushes that read an encoder's buffer instead of the gradient."""
        self.num_skipped_steps = 0
        """Steps by which regroupings have advanced this worker's clock."""
        self.num_dropped = 0
        """Summed gradients that the script has discarded."""
        self.merge_wait_s = 0.0
        """Time for which steps have waited for the responses to changes, since the last report."""
        self._route: Route | None = None
        self.protocol = WorkerProtocol(self.rank, num_keys=0)
        self.responses = PullResponses(self.protocol, num_keys=0)
        self.agreement = StepAgreement(self.rank)
        self._pull_wait = PullWait(config.staleness.pull_wait_frac, config.staleness.pull_wait_s)
        self._num_barriers = 0
        self._sent_end: EndOfData | None = None

    def place(self, tensors: tuple[TensorSpec, ...], *, num_moments: int, stages_values: bool = False) -> Route:
        """Split the tensors into shards and assign each to a server. Every worker gets the same result.

        Args:
            tensors: the model's trainable tensors in registration order.
            num_moments: optimizer state values per parameter element.
            stages_values: this worker keeps a copy of its device's parameters on the host.

        Raises:
            PlanError: a server or this worker has too little memory.
        """
        check_memory(tensors, rank=self.rank, free_bytes=self.free_memory(), stages_values=stages_values)
        facts = {} if self.roles.is_single_process else self.control.wait_facts()
        return place_shards(
            tensors,
            config=self.config,
            roles=self.roles,
            facts=facts,
            num_moments=num_moments,
            link_bytes_per_s=self.channel.slowest_link_bytes_per_s,
        )

    def with_rules(self, tensors: tuple[TensorSpec, ...], others: Collection[str]) -> tuple[TensorSpec, ...]:
        """Assign each tensor its codec. ``others`` names further parameters that the rules may match."""
        return with_rules(tensors, others, config=self.config, roles=self.roles, link_bytes_per_s=self.link_bytes_per_s)

    def codec_of_rows(self, rule: str) -> Codec:
        """Return the codec for the rows of an embedding table with this compression rule."""
        return codec_of_rows(rule, self.config.compression, link_bytes_per_s=self.channel.slowest_link_bytes_per_s)

    # --- start ---------------------------------------------------------------------------------------

    def register(
        self,
        route: Route,
        tensors: tuple[TensorSpec, ...],
        *,
        rules: Sequence[RuleSpec],
        tables: Sequence[TableSpec] = (),
        min_batch_size: int = 0,
        on_workers: bool = False,
    ) -> None:
        """Agree with all ranks on the shard layout and on the model's minimum local batch size. Collective.

        Raises:
            PlanMismatchError: another worker has a different shard layout.
        """
        self.min_batch_size = max(self.min_batch_size, min_batch_size)
        rule_texts = [rule.to_json() for rule in rules]
        unseeded = [dataclasses.replace(table, seed=0) for table in tables]  # the first worker's seed is used
        text = f"{to_json(tensors)}{rule_texts}{unseeded}"
        is_first = self.rank == self.roles.workers[0]
        message = Register(
            rank=self.rank,
            digest=f"{digest(route)}-{hashlib.sha256(text.encode()).hexdigest()[:16]}",
            route=to_json(route) if is_first else "",
            tensors=to_json(tensors) if is_first else "",
            rules=rule_texts if is_first else [],
            tables=list(tables) if is_first else [],
            min_batch_size=min_batch_size,
            on_workers=on_workers,
            measures_memory=self.measures_memory,
        )
        # Another worker may finish registering first and forward pull responses before this one is done.
        parts = [shard.part for shard in route.shards]
        self.protocol = WorkerProtocol(self.rank, num_keys=len(parts), parts=parts, num_parts=len(rules))
        self.responses = PullResponses(self.protocol, num_keys=len(parts))
        self.control.send_to_servers(message)
        for refusal in self.control.wait_refusals():
            if refusal:
                raise PlanMismatchError(refusal, rank=self.rank)
        self._route = route
        self.channel.transport.pushes_merges |= on_workers
        self._sent_end = None
        if self.grouping.generation > 0:
            self.channel.regroup([list(group.workers) for group in self.grouping.groups])

    @property
    def route(self) -> Route:
        """The current route."""
        if self._route is None:
            raise ProtocolError(
                "cannot use the servers: no shard layout is registered; create a DistributedOptimizer first",
                rank=self.rank,
            )
        return self._route

    @property
    def registered(self) -> bool:
        """Whether a shard layout is registered."""
        return self._route is not None

    # --- one step --------------------------------------------------------------------------------------

    def drop_step(self, number: int, *, adds: bool = False) -> None:
        """Tell the group that this member will not push summed gradient ``number``; ``adds``: it accumulates more."""
        self.num_dropped += not adds
        self._send_dropped(number=number, accumulates=adds)

    def skip_batch(self, number: int, place: float) -> None:
        """Tell the group that this member skipped the batch at ``place`` while accumulating, after ``number`` sums."""
        self._send_dropped(number=number, position=place)

    def push(
        self,
        gradients: Sequence[Array],
        contribution: Contribution,
        *,
        part: int = 0,
        encoded: Mapping[int, Encoded] = MappingProxyType({}),
    ) -> list[RequestHandle]:
        """Begin the next step and send the shards that this member owns. A buffer is free once its handle is done.

        Args:
            gradients: the group's gradients, by key; shards of other members are not read.
            contribution: the step's weight, optimizer options and other metadata.
            part: the optimizer index.
            encoded: payloads that are already encoded, by key; their gradients are not read.
        """
        self.protocol.advance(part)
        self.compression.batch_frac = contribution.share_frac or self.compression.batch_frac  # 0 would lose residuals
        handles = []
        self.encoded_pushes = [each for each in self.encoded_pushes if not each.done]
        for shard in self.own_shards(part):
            payload = encoded.get(shard.key) or self.compression.encode(
                shard, gradients[shard.key], counts=contribution.weight > 0
            )
            handle = self.push_shard(
                shard,
                payload,
                options=contribution.options,
                presence=bytes(bool(contribution.present[piece.tensor]) for piece in shard.pieces),
                weight=contribution.weight,
                share_frac=contribution.share_frac,
                sample_cost=contribution.sample_cost,
            )
            handles.append(handle)
            if payload.codec is not Codec.NONE:
                self.encoded_pushes.append(handle)
        return handles

    def push_shard(self, shard: Shard, encoded: Encoded, **fields: Any) -> RequestHandle:
        """Push one payload for the group. ``fields`` are those of `PushHeader` that only the caller knows."""
        is_checked = self.config.comm.checksum and not self.channel.shares_memory
        header = self.protocol.header(
            shard,
            group=self.group,
            generation=self.grouping.generation,
            num_groups=len(self.grouping.groups),
            codec=encoded.codec,
            payload_bytes=encoded.payload.size,
            checksum=checksum(encoded.payload) if is_checked else 0,
            **fields,
        )
        return self.channel.push(shard.server, header.pack(), encoded.payload)

    def send_frame(self, frame: Frame, body: Array = _NO_BODY, then: Callable[[], None] | None = None) -> None:
        """Send any other frame to its shard's server. The body must not change until ``then`` is called."""
        self.channel.bulk(self.roles.servers[self.route.shards[frame.key].server], frame.pack(), body, then=then)

    def take(self, out: Sequence[Destination], *, slack: int, part: int = 0) -> None:
        """Copy the pull responses to the group's pushes into the model as they arrive.

        A single group takes the response to exactly one step, so runs are reproducible. Several groups take the newest.

        Args:
            out: the destination of each shard's values, by key.
            slack: the number of most recent steps whose responses are not waited for.
            part: the optimizer index.
        """
        clock = self.protocol.clocks[part] - slack
        if len(self.grouping.groups) == 1:
            take = partial(self.responses.take, clock=clock)
        else:
            take = partial(self.responses.take_newest, kind=Kind.GRADIENT, clock=clock)
        keys = [shard.key for shard in self.route.shards if shard.part == part]
        self._take(keys, out, f"the pull responses to step {clock}", take)

    def wait_for_fresh_pull(self, part: int) -> None:
        """Wait briefly for the responses to the last step, in modes where groups do not wait for each other."""
        limit_s = self._pull_wait.limit_s(time.monotonic())
        if limit_s:
            keys = [shard.key for shard in self.route.shards if shard.part == part]
            self._pull_wait.note(self.control.wait_at_most(limit_s, lambda: self.protocol.has_responses(keys)))

    def wait_responses(self) -> None:
        """Wait until the servers have applied or rejected all of the group's steps."""
        keys = range(len(self.route.shards))
        self.control.wait("the pull responses to all steps", until=lambda: self.protocol.has_responses(keys))

    def refresh(self, out: Sequence[Destination]) -> None:
        """Pull the newest values. All pushes must have their responses. Collective over the workers."""
        self.protocol.num_refreshes += 1
        for shard in self.own_shards():
            self.send_frame(Pull(key=shard.key, sender=self.rank, clock=self.protocol.num_refreshes))
        take = partial(self.responses.take_newest, kind=Kind.ASK, clock=self.protocol.num_refreshes)
        self._take(range(len(out)), out, "the newest values", take)

    def owns(self, key: int) -> bool:
        """Whether this member pushes the shard for its group."""
        return self.owner(key) == self.rank

    def own_shards(self, part: int | None = None) -> list[Shard]:
        """Return the shards that this member pushes: all, or those of one optimizer."""
        return [shard for shard in self.route.shards if part in (None, shard.part) and self.owns(shard.key)]

    def owner(self, key: int) -> int:
        """Return the rank of the member that pushes the shard for the group."""
        return owner_of(self.route.shards[key], self.group)

    # --- groups and servers ---------------------------------------------------------------------------

    def adopt(
        self, assignment: BatchAssignment, *, refresh: Callable[[], None] | None = None, has_residuals: bool = True
    ) -> bool:
        """Regroup if the batch assignment names a new grouping, and return whether so. Collective over the workers.

        The group pauses, so that no aggregation window waits for it, and waits for its own pushes. Once all workers
        have done so, nothing is in flight: they pull the newest parameters and advance their clocks to the maximum.

        Args:
            assignment: names the grouping.
            refresh: pulls the newest parameters.
            has_residuals: the old groups may have error-feedback residuals of their pushes.
        """
        if assignment.generation == self.grouping.generation:
            return False
        if assignment.generation < self.grouping.generation:
            raise ProtocolError(
                f"cannot go back to grouping {assignment.generation} at rank {self.rank}: it is already in grouping"
                f" {self.grouping.generation}; read one loader at a time, or turn off grouping.regroup",
                rank=self.rank,
            )
        if self.registered:
            self.end_of_data()
            self.wait_responses()
            clocks = self.gather([self.protocol.clock], "the other workers to regroup")
            if not self.protocol.pushes_changes:
                self.num_skipped_steps += int(clocks.max()) - self.protocol.clock
            self.protocol.on_regroup(int(clocks.max()))
            if refresh is not None:
                refresh()
            # A worker that has changed groups would stop forwarding responses to its old group.
            self.wait_for_workers("the other workers to pull the newest values")
        if [list(group.workers) for group in self.grouping.groups] != list(map(list, assignment.groups)):
            self.num_regroupings += 1
        self.grouping = Grouping.of(assignment.groups, generation=assignment.generation, period=assignment.period)
        self.group = self.grouping.group_of(self.rank)
        if self.registered:
            if has_residuals:
                self._pool_residuals()
            self.channel.regroup(assignment.groups)
        return True

    def _pool_residuals(self) -> None:
        self.compression.pool_residuals(self.route.shards, self, owns=self.owns)

    def end_of_data(self) -> None:
        """Tell the servers that the group pauses its pushes. Repeated calls send nothing.

        With local steps, only `Merger.flush` does: a window that closed early would leave the other groups behind.
        """
        if self.registered and not self.protocol.pushes_changes:
            self.send_end(dict(enumerate(self.protocol.clocks)))

    def send_end(self, clocks: dict[int, int]) -> None:
        """Send an `EndOfData` for the group. That of changes may repeat, because servers forget it after a flush."""
        end = EndOfData(generation=self.grouping.generation, group=self.group.index, clocks=clocks)
        if self.rank == self.group.workers[0] and (end != self._sent_end or self.protocol.pushes_changes):
            self._sent_end = end
            self.control.send_to_servers(end)

    def barrier(self) -> None:
        """Wait for all workers. No aggregation window waits for this group until its next step."""
        self.announce_collective()
        self.end_of_data()
        self._num_barriers += 1
        index = self._num_barriers
        self.control.send_to_coordinator(BarrierEnter(rank=self.rank, index=index))
        self.control.wait_barrier(index)

    def use_servers(self, servers: Sequence[int]) -> None:
        """Request that all shards migrate to these server indices, except those that the user pinned elsewhere.

        Raises:
            ConfigError: a server does not exist, or migration is disabled.
        """
        route = self.route
        check_servers(servers, route=route, routing=self.config.routing)
        if route.num_servers > 1:
            self.control.send_to_coordinator(DrainTo(rank=self.rank, servers=sorted(servers)))

    def leave(self, **last: Any) -> None:
        """Tell the servers that this worker has finished. ``last`` holds the other fields of `Done`."""
        self.responses.clear()
        self.traces.close()
        self.control.send_to_servers(Done(rank=self.rank, **last))

    # --- internals -------------------------------------------------------------------------------------

    def _send_dropped(self, **fields: Any) -> None:
        if len(self.group.workers) > 1:
            message = StepDropped(member=self.rank, generation=self.grouping.generation, **fields)
            self.control.send_to_coordinator(message)

    def _on_response(self, response: PullResponse) -> None:
        self.channel.counters.response_bytes += response.body.size
        self.responses.add(response)

    def _take(
        self, keys: Iterable[int], out: Sequence[Destination], what: str, take: Callable[[int, Destination], bool]
    ) -> None:
        """Wait for some shards, and take each as soon as it is available."""
        left = list(keys)

        def take_available() -> bool:
            left[:] = [key for key in left if not take(key, out[key])]
            return not left

        self.control.wait(what, until=take_available, num_missing=lambda: len(left))

    def _on_notification(self, message: RouteChange | StepDropped) -> None:
        if isinstance(message, StepDropped):
            self.agreement.on_dropped(message)
        else:
            self._route = rerouted(self.route, message)
