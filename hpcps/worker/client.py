"""A worker's end: registers the plan, sums, encodes and pushes shards, and takes the answers.

Joins the worker's state machine with the channel. One thread uses it, the script's own.
"""

from __future__ import annotations

import dataclasses
import hashlib
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any

import numpy as np

from hpcps.comm.channel import Array, Bytes, Channel, PullResponse, RequestHandle
from hpcps.compression.encoder import Encoded, plain
from hpcps.compression.rules import codec_of_rows
from hpcps.compression.spec import Codec
from hpcps.compression.worker_encoders import Compression
from hpcps.core.config import RunConfig
from hpcps.core.events import ExchangeEvent, OptimizerEvent, PathEvent, TopologyEvent
from hpcps.core.plan import Group, Grouping, Roles, Route, Shard, TensorSpec, digest
from hpcps.core.update_rule import RuleSpec
from hpcps.embedding.table_spec import TableSpec
from hpcps.errors import DataError, PlanMismatchError, ProtocolError
from hpcps.kernels import checksum
from hpcps.policy.pull_wait import PullWait
from hpcps.protocol.control import (
    BarrierEnter,
    BatchAssignment,
    Decided,
    DecodeCosts,
    Done,
    DrainTo,
    EndOfData,
    Register,
    RouteChange,
    StepDropped,
)
from hpcps.protocol.messages import Kind
from hpcps.protocol.plan_wire import frame_shape, to_json
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.tracing import WorkerTraces
from hpcps.worker.control_client import ControlClient
from hpcps.worker.interfaces import Contribution
from hpcps.worker.link_survey import LinkSurvey
from hpcps.worker.placement import check_memory, check_servers, place_shards, rerouted, with_rules
from hpcps.worker.pull_responses import PullResponses
from hpcps.worker.state_machine import WorkerProtocol, owner_of

__all__ = ["Array", "Bytes", "RequestHandle", "WorkerClient"]

POOLED_AT_ONCE = 8
"""Shards whose residuals are summed over the workers together: few hold little memory, one waits for each."""
_TOLD_LATE = 1000
"""Steps after which a member hears at the latest that another one dropped a gradient."""


class WorkerClient:
    """One worker.

    Args:
        channel: this rank's channel.
        config: the run's settings.
        roles: who serves and who works.
        events: where events go.
        memory: tells the bytes that this worker may still use, 0: unknown.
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
        self.channel = channel
        self.config = config
        self.roles = roles
        self.rank = channel.rank
        self.events = events
        self.free_memory = memory
        self.compression = Compression(channel, config, events=events)
        self.grouping = Grouping(generation=0, groups=(Group(index=0, workers=roles.workers),))
        self._group = self.grouping.groups[0]
        self._route: Route | None = None
        self._protocol = WorkerProtocol(self.rank, num_keys=0)
        self._responses = PullResponses(self._protocol, num_keys=0)
        self.traces = WorkerTraces(channel, events, at_steps=config.log.trace_at)
        self.control = ControlClient(
            channel, roles=roles, on_response=self._on_response, on_news=self._on_news, traces=self.traces
        )
        emulated = config.emulate.link_bytes_per_s
        self.links = LinkSurvey(channel, self.control, emulated_bytes_per_s=emulated, report=self.report)
        self.reductions: dict[str, str] = {}
        """By where the optimizer runs: the value of ``comm.reduce`` that was chosen (``paths.py``)."""
        self.kept_reductions: set[str] = set()
        """Those of them that a checkpoint decided."""
        self.is_exchange_one_sided = bool(channel.put_targets)
        """The two-hop exchange pushes to servers through their windows."""
        self.min_share = config.partition.min_share
        """Samples that no worker gets fewer of, but none at all."""
        self._patience = PullWait(config.staleness.patience, config.staleness.wait_bound_s)
        self.encoded_pushes: list[RequestHandle] = []
        """Those of the last pushes that read an encoder's memory, not the gradient's."""
        self._num_barriers = 0
        self._pushed: deque[tuple[int, int]] = deque(maxlen=_TOLD_LATE)
        """Generation, and number of the last gradients of the group that were pushed."""
        self._dropped: StepDropped | None = None
        self._sums_after = -1.0
        """Place of the batch after which this member sums gradients, or did last."""
        self._skipped: dict[float, int] = {}
        """By place of a batch: who skipped it while it accumulated."""
        self._told_end: dict[int, tuple[int, int]] = {}
        """By optimizer: generation, and clock of the step after which its end was told."""

    def place(self, tensors: tuple[TensorSpec, ...], *, num_moments: int) -> Route:
        """Cut the tensors into shards and give each a server; the same on every worker.

        Args:
            tensors: the model's trainable tensors in registration order.
            num_moments: numbers that the optimizer remembers of an element.

        Raises:
            PlanError: a server or this worker has too little memory.
        """
        check_memory(tensors, rank=self.rank, free_bytes=self.free_memory())
        facts = {} if self.roles.embedded else self.control.wait_facts()
        return place_shards(
            tensors,
            config=self.config,
            roles=self.roles,
            facts=facts,
            num_moments=num_moments,
            link_bytes_per_s=self.channel.slowest_link_bytes_per_s,
        )

    def with_rules(self, tensors: tuple[TensorSpec, ...], others: Collection[str]) -> tuple[TensorSpec, ...]:
        """Give each tensor the codec that the rules name, which may also name other parameters of the model."""
        return with_rules(tensors, others, config=self.config, roles=self.roles)

    def codec_of_rows(self, rule: str) -> Codec:
        """How rows of an embedding table travel whose weight has this rule."""
        return codec_of_rows(rule, self.config.compression, link_bytes_per_s=self.channel.slowest_link_bytes_per_s)

    # --- start ---------------------------------------------------------------------------------------

    def register(
        self,
        route: Route,
        tensors: tuple[TensorSpec, ...],
        *,
        rules: Sequence[RuleSpec],
        tables: Sequence[TableSpec] = (),
        min_share: int = 0,
        on_workers: bool = False,
    ) -> None:
        """Agree on the plan with all ranks, and on the samples that the model needs at a time. Collective.

        Raises:
            PlanMismatchError: another worker has another plan.
        """
        self.min_share = max(self.min_share, min_share)
        rule_texts = [rule.to_json() for rule in rules]
        first = self.rank == self.roles.workers[0]
        alike = [dataclasses.replace(table, seed=0) for table in tables]  # the first worker's counts
        message = Register(
            rank=self.rank,
            digest=f"{digest(route)}-{_text_digest(f'{to_json(tensors)}{rule_texts}{alike}')}",
            route=to_json(route) if first else "",
            tensors=to_json(tensors) if first else "",
            rules=rule_texts if first else [],
            tables=list(tables) if first else [],
            min_share=min_share,
            on_workers=on_workers,
        )
        # another worker may hear from all servers first, and hand on their answers before this one does
        parts = [shard.part for shard in route.shards]
        self._protocol = WorkerProtocol(self.rank, num_keys=len(parts), parts=parts, num_parts=len(rules))
        self._responses = PullResponses(self._protocol, num_keys=len(parts))
        self.control.send_to_servers(message)
        for refusal in self.control.wait_replies():
            if refusal:
                raise PlanMismatchError(refusal, rank=self.rank)
        self._route, self._told_end = route, {}
        self._shapes = [frame_shape(shard, rules[shard.part]) for shard in route.shards]
        if self.grouping.generation > 0:
            self.channel.regroup([list(group.workers) for group in self.grouping.groups])

    def overwrite(
        self, keys: Iterable[int], values: Sequence[Array], options: Sequence[tuple[float, ...]]
    ) -> list[RequestHandle]:
        """Give the servers values of some shards, ahead of what is pushed after; all that was pushed is answered.

        Args:
            keys: the shards.
            values: of all shards, by key.
            options: numbers of each optimizer.
        """
        handles = []
        for key in keys:
            shard = self.route.shards[key]
            meta = self._shapes[key].pack_meta(options[shard.part], bytes(len(shard.pieces)))
            handles.append(self._send(shard, Kind.INIT, encoded=plain(values[key]), meta=meta))
        return handles

    def settle(self, keys: Collection[int], values: Sequence[Array], options: Sequence[tuple[float, ...]]) -> None:
        """As ``overwrite``, and wait until the servers have them."""
        handles = self.overwrite(keys, values, options)
        self.control.wait(
            "the servers to take this worker's values",
            until=lambda: self._protocol.has_responses(keys, Kind.INIT),
            handles=handles,
        )

    @property
    def route(self) -> Route:
        """The route in force."""
        if self._route is None:
            raise ProtocolError(
                "cannot use the servers: no plan is registered; make a DistributedOptimizer first", rank=self.rank
            )
        return self._route

    @property
    def registered(self) -> bool:
        """True once a plan is in force."""
        return self._route is not None

    @property
    def group(self) -> Group:
        """This worker's group."""
        return self._group

    # --- one step --------------------------------------------------------------------------------------

    @property
    def clock(self) -> int:
        """Steps begun by this worker, with the optimizer that made the most."""
        return self._protocol.clock

    def drop_step(self, number: int, *, adds: bool = False) -> None:
        """Tell the others of the group that this member does not push a gradient that they summed.

        Args:
            number: of the gradient.
            adds: it goes on to add another one to it.
        """
        if len(self.group.workers) > 1:
            generation = self.grouping.generation
            self.control.send_to_coordinator(
                StepDropped(member=self.rank, generation=generation, number=number, adds=adds)
            )

    def skip_batch(self, number: int, place: float) -> None:
        """Tell the others of the group that this member has no part in a sum after a batch: it accumulates.

        Args:
            number: gradients that the group has summed.
            place: of the batch.
        """
        if len(self.group.workers) > 1:
            generation = self.grouping.generation
            self.control.send_to_coordinator(
                StepDropped(member=self.rank, generation=generation, number=number, place=place)
            )

    def sum_after(self, place: float) -> None:
        """This member is about to wait for the sum after a batch.

        Raises:
            DataError: at once or while it waits: another one skipped the batch.
        """
        self._sums_after = place
        self._skipped = {skipped: rank for skipped, rank in self._skipped.items() if skipped >= place}
        self._check_skipped()

    def _check_skipped(self) -> None:
        if self._sums_after in self._skipped:
            rank = self._skipped[self._sums_after]
            raise DataError(
                f"cannot step at rank {self.rank}: rank {rank} skipped the last batch of those that are accumulated;"
                " skip it on all workers, by job.any(flag)",
                rank=self.rank,
            )

    def _check_dropped(self) -> None:
        dropped = self._dropped
        if dropped is not None and (dropped.generation, dropped.number) in self._pushed:
            what = "adds another gradient to this one" if dropped.adds else "dropped it after backward"
            raise DataError(
                f"cannot make this step at rank {self.rank}: rank {dropped.member} {what}; a step is one decision of"
                " its group: decide by p.grad, which is the same on all members, or by job.any(flag)",
                rank=self.rank,
            )

    def commit_step(self, number: int) -> None:
        """This member steps with a gradient of its group, by its number.

        Raises:
            DataError: at once or when the news comes: another member dropped it.
        """
        self._pushed.append((self.grouping.generation, number))
        self._check_dropped()

    def push(
        self,
        gradients: Sequence[Array],
        contribution: Contribution,
        *,
        part: int = 0,
        number: int = 0,
        encoded: Mapping[int, Encoded] = MappingProxyType({}),
        wait: Callable[[int], None] = lambda key: None,
    ) -> list[RequestHandle]:
        """Begin the next step: send the shards that this member owns. A buffer is free when its ticket is done.

        Args:
            part: the optimizer whose step it is.
            number: gradients that the group has summed.
            gradients: the group's, by key; those of other members are not read.
            contribution: what the step says besides.
            encoded: payloads that are made already, by key; those gradients are not read either.
            wait: returns when the gradient of a shard is there; asked from the last shard on.
        """
        self.commit_step(number)
        self._protocol.advance(part)
        self.compression.share_frac = contribution.share_frac
        handles, self.encoded_pushes = [], [each for each in self.encoded_pushes if not each.done]
        for shard in reversed(self.route.shards):
            if shard.part == part and self.owns(shard.key):
                wait(shard.key)
                payload = encoded.get(shard.key) or self.compression.encode(
                    shard, gradients[shard.key], counts=contribution.weight > 0
                )
                presence = bytes(bool(contribution.present[piece.tensor]) for piece in shard.pieces)
                handles.append(
                    self._send(
                        shard,
                        Kind.GRADIENT,
                        encoded=payload,
                        meta=self._shapes[shard.key].pack_meta(contribution.options, presence),
                        weight=contribution.weight,
                        share_frac=contribution.share_frac,
                        sample_cost=contribution.sample_cost,
                    )
                )
                if payload.codec is not Codec.NONE:
                    self.encoded_pushes.append(handles[-1])
        return handles

    def take(self, out: Sequence[Array], *, slack: int, part: int = 0) -> None:
        """Put the answers to the group's pushes into the model, as they come.

        In one group that is the answer to one step, so that all runs are alike. Several groups take the newest.

        Args:
            out: where the values of each shard go, by key.
            slack: last steps whose answers are not waited for.
            part: the optimizer whose steps they are.
        """
        clock = self._protocol.clocks[part] - slack
        if len(self.grouping.groups) == 1:
            take = partial(self._responses.take, clock=clock)
        else:
            take = partial(self._responses.take_newest, kind=Kind.GRADIENT, clock=clock)
        keys = [shard.key for shard in self.route.shards if shard.part == part]
        self._take(keys, out, f"the answers to step {clock}", take)

    def linger(self, part: int) -> None:
        """Where groups do not wait for each other: wait a little for the answers to the step just made."""
        limit_s = self._patience.limit_s(time.monotonic())
        if limit_s:
            keys = [shard.key for shard in self.route.shards if shard.part == part]
            self._patience.note(self.control.wait_a_little(limit_s, lambda: self._protocol.has_responses(keys)))

    def wait_responses(self) -> None:
        """Wait until all steps of the group are applied or refused."""
        keys = range(len(self.route.shards))
        self.control.wait("the answers to all steps", until=lambda: self._protocol.has_responses(keys))

    def refresh(self, out: Sequence[Array]) -> None:
        """Take the newest values; all pushes are answered. Collective over the workers."""
        self._protocol.num_questions += 1
        for shard in self.route.shards:
            if self.owns(shard.key):
                self._send(shard, Kind.ASK, encoded=plain(out[shard.key][:0]), meta=b"")
        take = partial(self._responses.take_newest, kind=Kind.ASK, clock=self._protocol.num_questions)
        self._take(range(len(out)), out, "the newest values", take)

    def take_staleness(self) -> int:
        """Most versions by which a push was late, of those answered since the last call."""
        return self._protocol.take_staleness()

    def end_step(self, *, exchange_s: float, step_s: float) -> None:
        """A step is over: let the choice of codecs learn from it.

        Args:
            exchange_s: from the push to the end of the pull.
            step_s: from the end of the step before.
        """
        runs_ahead = self.config.overlap > 0 or len(self.grouping.groups) > 1
        self.compression.end_step(exchange_s=exchange_s, hidden_s=step_s - exchange_s if runs_ahead else 0.0)

    def owns(self, key: int) -> bool:
        """True if this member pushes the shard for its group."""
        return self.owner(key) == self.rank

    def owner(self, key: int) -> int:
        """The member that pushes the shard for the group."""
        return owner_of(self.route.shards[key], self.group)

    def allocate(self, num_bytes: int) -> Bytes:
        """Zeros for what will be sent."""
        return self.channel.allocate(num_bytes)

    def sum(
        self, key: int, gradient: Array, *, everybody: bool, is_there: Callable[[], bool] | None = None
    ) -> RequestHandle:
        """Sum a shard's gradients over the group: for all members, or for the one that pushes it."""
        by_mpi = self.sums_by_mpi("servers")
        return self.channel.sum(gradient, self.owner(key), everybody=everybody, is_there=is_there, by_mpi=by_mpi)

    def sums_by_mpi(self, optimizer_on: str) -> bool:
        """Whether this group sums by MPI's collectives. One of several that lies within a host does only if forced."""
        forced = self.config.comm.reduce
        if forced != "auto" or self.reductions.get(optimizer_on) != "mpi":
            return forced == "mpi"
        return len(self.grouping.groups) == 1 or len(set(map(self.channel.transport.memory_of, self.group.workers))) > 1

    def allreduce(self, buffer: Array, *, everyone: bool = False) -> RequestHandle:
        """Sum a few numbers over the group, or any over all workers, in place."""
        return self.channel.allreduce(buffer, everyone=everyone)

    def broadcast(self, buffer: Array, *, source: int = 0) -> None:
        """Give all workers the buffer of one, by its index."""
        handle = self.channel.broadcast(buffer, self.roles.workers[source])
        self.control.wait("the first worker's values", handles=(handle,))

    def broadcast_bytes(self, data: bytes, *, source: int = 0) -> bytes:
        """The bytes of one worker, by its index; what the others give does not matter."""
        size = np.array([len(data)], np.int64)
        self.broadcast(size, source=source)
        is_source = self.rank == self.roles.workers[source]
        buffer = np.frombuffer(data, np.uint8).copy() if is_source else np.empty(int(size[0]), np.uint8)
        self.broadcast(buffer, source=source)
        return buffer.tobytes()

    def report(self, event: OptimizerEvent | ExchangeEvent | PathEvent | TopologyEvent) -> None:
        """Let the coordinator record a decision that all workers share; only the first one's call counts."""
        if self.rank == self.roles.workers[0]:
            self.control.send_to_coordinator(Decided(rank=self.rank, event=event))

    # --- groups and servers ---------------------------------------------------------------------------

    def adopt(self, order: BatchAssignment, *, refresh: Callable[[], None] | None = None) -> bool:
        """Regroup if the order belongs to a new grouping; True if it did. Collective over the workers.

        The group pauses, so that no window waits for it, and waits for its own pushes. Once all workers have come so
        far nothing is under way: all take the newest parameters, and from there on all clocks are the largest of all.

        Args:
            order: names the grouping.
            refresh: takes the newest parameters.
        """
        if order.generation == self.grouping.generation:
            return False
        if order.generation < self.grouping.generation:
            raise ProtocolError(
                f"cannot go back to grouping {order.generation} at rank {self.rank}: it is in grouping"
                f" {self.grouping.generation} already; read one loader at a time, or set grouping.regroup and"
                " guard.enabled off",
                rank=self.rank,
            )
        if self.registered:
            self.end_of_data()
            self.wait_responses()
            clocks = self.gather([self._protocol.clock], "the other workers to regroup")
            self._protocol.on_regroup(int(clocks.max()))
            if refresh is not None:
                refresh()
            self.meet("the other workers to take the newest values")  # who changes groups hands nothing on meanwhile
        self.grouping = Grouping(
            generation=order.generation,
            groups=tuple(Group(index=i, workers=tuple(ranks)) for i, ranks in enumerate(order.groups)),
        )
        self._group = self.grouping.group_of(self.rank)
        if self.registered:
            self._pool_residuals()
            self.channel.regroup(order.groups)
        return True

    def meet(self, what: str) -> None:
        """Wait for all workers."""
        self.gather([0.0], what)

    def gather(self, row: Sequence[float], what: str, *, everyone: bool = True) -> Array:
        """The numbers of all workers, or of the group, a row each; returns when all of them have come here."""
        ranks = self.roles.workers if everyone else self.group.workers
        rows = np.zeros((len(ranks), len(row)))
        rows[ranks.index(self.rank)] = row
        self.control.wait(what, handles=(self.allreduce(rows.reshape(-1), everyone=everyone),))
        return rows

    def _pool_residuals(self) -> None:
        """Give every worker the sum of what the old groups' codecs left out, each by its part of a batch.

        Every new group owes all of it: its own part of the batch is what the servers make of it.
        """
        shards = [shard for shard in self.route.shards if self.compression.may_owe(shard)]
        for first in range(0, len(shards), POOLED_AT_ONCE):
            some = shards[first : first + POOLED_AT_ONCE]
            totals = [self.compression.take_residual(shard) for shard in some]
            self.control.wait(
                "what the other groups owe", handles=[self.allreduce(each, everyone=True) for each in totals]
            )
            for shard, total in zip(some, totals, strict=True):
                if self.owns(shard.key):
                    self.compression.owe(shard, total)

    def end_of_data(self) -> None:
        """Tell the servers that the group sends nothing until it starts again; a second call says nothing."""
        if not self.registered or self.rank != self.group.workers[0]:
            return
        generation, group = self.grouping.generation, self.group.index
        for part, clock in enumerate(self._protocol.clocks):
            if self._told_end.get(part) != (generation, clock):
                self._told_end[part] = generation, clock
                self.control.send_to_servers(EndOfData(generation=generation, group=group, clock=clock, part=part))

    def barrier(self) -> None:
        """Wait for all workers; until the next step no window waits for this one's group."""
        self.end_of_data()
        self._num_barriers += 1
        index = self._num_barriers
        self.control.send_to_coordinator(BarrierEnter(rank=self.rank, index=index))
        self.control.wait_barrier(index)

    def use_servers(self, servers: Sequence[int]) -> None:
        """Ask for a move of all shards to these servers (indices), beside those that the user gave to others.

        Raises:
            ConfigError: there is no such server, or shards may not move.
        """
        route = self.route
        check_servers(servers, route=route, routing=self.config.routing)
        if route.num_servers > 1:
            self.control.send_to_coordinator(DrainTo(rank=self.rank, servers=sorted(servers)))

    def leave(self, **last: Any) -> None:
        """Say that nothing more will come, with the other fields of `Done`."""
        self._responses.clear()
        self.traces.close()
        self.control.send_to_servers(Done(rank=self.rank, **last))

    # --- inside ----------------------------------------------------------------------------------------

    def _on_response(self, answer: PullResponse) -> None:
        self.channel.counters.responses += 1
        self.channel.counters.response_bytes += answer.body.size
        self._responses.add(answer)

    def _take(self, keys: Iterable[int], out: Sequence[Array], what: str, take: Callable[[int, Array], bool]) -> None:
        """Take some shards, each as soon as it can be."""
        left = list(keys)

        def resume_from() -> bool:
            left[:] = [key for key in left if not take(key, out[key])]
            return not left

        self.control.wait(what, until=resume_from, num_missing=lambda: len(left))

    def _on_news(self, message: RouteChange | DecodeCosts | StepDropped) -> None:
        """Shards are elsewhere: push them there from now on. Or a server told what decoding takes, or one of the group
        dropped a step.
        """
        if isinstance(message, StepDropped) and message.place:
            self._skipped[message.place] = message.member
            self._check_skipped()
            return
        if isinstance(message, StepDropped):
            self._dropped = message
            self._check_dropped()
            return
        if isinstance(message, DecodeCosts):
            self.compression.on_decode_costs(message)
            return
        self._route = rerouted(self.route, message)
        for key in message.keys:
            self.compression.reroute(self._route.shards[key])

    def _send(
        self,
        shard: Shard,
        kind: Kind,
        *,
        encoded: Encoded,
        meta: bytes,
        weight: float = 0.0,
        share_frac: float = 0.0,
        sample_cost: float = 1.0,
    ) -> RequestHandle:
        header = self._protocol.header(
            shard,
            kind,
            group=self.group,
            generation=self.grouping.generation,
            num_groups=len(self.grouping.groups),
            weight=weight,
            share_frac=share_frac,
            sample_cost=sample_cost,
            meta_bytes=len(meta),
            payload_bytes=encoded.payload.size,
            codec=encoded.codec,
            checksum=checksum(encoded.payload) if self.config.comm.checksum and not self.channel.shares_memory else 0,
        )
        return self.channel.push(shard.server, header.pack() + meta, encoded.payload)


def _text_digest(text: str) -> str:
    """A short hash of a text."""
    return hashlib.sha256(text.encode()).hexdigest()[:16]
