"""Assigns samples to workers: one cursor per epoch, one local batch size per worker, one grouping for the job.

Runs on the first server. Every decision is made here once and sent to the workers in batch assignments, so no two ranks
can decide differently. Reads no clock: the workers report their step times. See `batches`, `balancing`, `regrouping`,
`lead_tracker`, `backlog`, `leases`, `assignments`, `position` and `consistency` for the parts.

A request costs the same whatever the number of workers. Work over all workers is done only when a batch is created.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from hpcps.coordinator.assignments import Assignments
from hpcps.coordinator.backlog import Backlog
from hpcps.coordinator.balancing import Balancing
from hpcps.coordinator.batches import Batch, Loader, Pass
from hpcps.coordinator.consistency import check_early_exit, check_same_data
from hpcps.coordinator.lead_tracker import Beside, LeadTracker
from hpcps.coordinator.leases import Leases
from hpcps.coordinator.orders import Orders
from hpcps.coordinator.position import CheckpointHook, LoaderPositions, Position
from hpcps.coordinator.regrouping import Regrouping
from hpcps.coordinator.speeds import Report
from hpcps.core.config import RunConfig
from hpcps.core.layout import Grouping
from hpcps.errors import version_error
from hpcps.policy.cost_model import ClusterFacts
from hpcps.protocol.batch_messages import (
    PROMPT_BATCHES,
    STREAM_SAMPLES,
    AssignmentRequest,
    BarrierEnter,
    BarrierLeave,
    BatchAssignment,
    LoaderOpen,
    LocalStepsSupport,
    PositionReport,
    PositionRequest,
    RowMigrationRequest,
    StepDropped,
)
from hpcps.protocol.order_messages import OrderDigest, OrderLength

__all__ = ["Coordinator", "Response"]

Response = tuple[int, BatchAssignment | BarrierLeave | PositionRequest | StepDropped]
"""The destination's world rank, and the message."""

_MAX_PROBE_WARMUPS = 10
"""A probe gives up after this many warm-up periods."""


class Coordinator:
    """The state of all loaders of a job.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        report: called with an event for every decision.
    """

    def __init__(self, config: RunConfig, workers: Sequence[int], *, report: Report) -> None:
        self._config = config
        self._workers = tuple(workers)
        self._regrouping = Regrouping(config, workers, report=report)
        self._single_group = self._regrouping.grouping
        self._leads = LeadTracker(workers)
        self._loaders: dict[int, Loader] = {}
        self._assignments = Assignments()
        self._leases = Leases(config, workers)
        self._orders = Orders(len(workers))
        self._barriers: dict[int, set[int]] = {}
        self._dropped: dict[int, tuple[int, int, float]] = {}
        """By a group's first worker: generation, number and position of the last gradient that a member dropped."""
        self._ssp = config.staleness.ssp
        self._backlog = Backlog()
        self._responses: list[Response] = []
        self.num_batches = 0
        """Global training batches created so far, including those of earlier attempts."""
        self._positions = LoaderPositions(self._loaders)
        self.checkpoint_hook = CheckpointHook()
        self._interleaves = False
        """The script alternates between two training loaders."""
        self._balancing = Balancing(config, workers, regrouping=self._regrouping, report=report)
        self._speeds = self._balancing.speeds
        self._sizer = self._balancing.sizer
        self.progress = self._balancing.progress

    def require_batch_size(self, min_batch_size: int) -> None:
        """Give each worker at least this many samples, or none."""
        self._sizer.min_batch_size = max(self._sizer.min_batch_size, min_batch_size)

    def await_memory(self) -> None:
        """Enlarge no worker's batch before its first report, because some workers measure their memory."""
        self._sizer.limits.await_memory()

    @property
    def grouping(self) -> Grouping:
        """The newest grouping; some workers may still be finishing batches of the previous one."""
        return self._regrouping.grouping

    def update_facts(self, change: Callable[[ClusterFacts], ClusterFacts]) -> None:
        """Update the facts about links, servers and the model from which groups are chosen."""
        self._regrouping.cluster = change(self._regrouping.cluster)

    def on_loader(self, message: LoaderOpen) -> None:
        """A worker opened a loader.

        Raises:
            DataError: its dataset or global batch size differs from those of other workers.
        """
        loader = Loader(
            message.num_samples, message.global_batch, message.trains, costs=message.costs, samples=message.samples
        )
        loader.is_even = message.is_even
        loader.is_script = message.is_script
        self._positions.seek(message.loader, loader)
        known = self._loaders.setdefault(message.loader, loader)
        check_same_data(message, known)
        self._balancing.costs.on_loader(message, known.costs)
        if message.trains:
            self.progress.epoch_total = 0 if message.num_samples == STREAM_SAMPLES else message.num_samples
        if message.trains and known is loader:
            self._sizer.check(message)
            self._form_first_groups(known)

    def on_local_steps(self, message: LocalStepsSupport) -> None:
        """The workers say whether their groups can step their own optimizers."""
        self._regrouping.support_local_steps(message.is_supported)
        for loader in (each for each in self._loaders.values() if each.trains):
            self._form_first_groups(loader)

    def _form_first_groups(self, loader: Loader) -> None:
        known_speeds = self._speeds.known or not self._config.heterogeneous
        self._regrouping.begin(lambda: self._balancing.facts(loader, step=self.num_batches), known=known_speeds)

    def on_order(self, message: OrderLength | OrderDigest) -> None:
        """A worker describes what its sampler drew; see `Orders`."""
        if isinstance(message, OrderDigest):
            self._orders.check(message)
            return
        self._orders.on_length(message)
        if self._loaders[message.loader].trains:
            self.progress.epoch_total = message.num_samples

    def on_request(self, request: AssignmentRequest) -> list[Response]:
        """A worker requests a batch and reports its finished steps, which may also release waiting workers.

        Raises:
            DataError: the script reads two loaders at once while the groups are not yet formed.
        """
        loader = self._loaders.get(request.loader)
        if loader is None:
            raise version_error(
                f"cannot give rank {request.rank} a batch of loader {request.loader}: it never opened that one",
                rank=request.rank,
            )
        if request.leaves:
            self._report_absent(request, loader.pass_of(request.epoch))
        self._take_report(request)
        pass_ = loader.enter(request.rank, request.epoch, num_workers=len(self._workers), offset=self.num_batches)
        self._orders.resize(request, pass_)
        pass_.finish(request.rank, request.done)
        if request.leaves and not request.done:
            return self._take_back(request, loader)
        slowest = self._leads.slowest
        if loader.trains:
            if request.done:  # the script does more than peek at the first batch
                self._regrouping.enter(
                    request.rank, request.loader, request.epoch, batches_per_step=request.batches_per_step
                )
            self._leads.finish(request.rank, pass_.offset + request.done)
            check_early_exit(request, pass_)
        if request.leaves:
            self._end_leases(request, pass_)
            pass_.leave(request.rank, request.done)
        if not (self._backlog.is_empty and self._respond(request)):
            self._backlog.add(request)
        return self._respond_to_all(wake_all=self._leads.slowest != slowest)

    def on_position(self, report: PositionReport) -> list[Response]:
        """A worker that holds a lease reports its position, which may release waiting workers."""
        pass_ = self._loaders[report.loader].pass_of(report.epoch)
        check_early_exit(report, pass_)
        self._leads.finish(report.rank, pass_.offset + report.done)
        return self._respond_to_all()

    def _end_leases(self, request: AssignmentRequest, pass_: Pass) -> None:
        """When the first worker leaves a pass, uncount the batches that only leases held, and ask where the others are.

        One that continues would otherwise wait for its group without a word.
        """
        if pass_.leased and not pass_.left:
            self.num_batches -= max(0, pass_.num_made - request.index)
            self._leads.rewind(self.num_batches)
            self._request_positions(request.loader, request.epoch, pass_)

    def _request_positions(self, loader: int, epoch: int, pass_: Pass) -> None:
        ask = PositionRequest(loader=loader, epoch=epoch)
        self._responses += [(rank, ask) for rank in pass_.leased if rank not in pass_.ended]

    def _take_back(self, request: AssignmentRequest, loader: Loader) -> list[Response]:
        """A worker only peeked at the first batches of an epoch; it gets them again when it trains on them."""
        asked = self._backlog.withdraw(request)
        num_made = loader.undo_peek(request.rank, request.epoch)
        if loader.trains:
            self.num_batches -= num_made
            self._leads.rewind(self.num_batches)
            self._leads.leave(request.rank)
            self._regrouping.reannounce(request.rank)
        ends = [self._assignments.of_end(each, self.grouping, with_groups=False) for each in (*asked, request)]
        return [*((request.rank, end) for end in ends), *self._respond_to_all()]

    def on_dropped(self, message: StepDropped) -> list[Response]:
        """A worker dropped a step. A group's first such message goes to the other members, which must drop it too."""
        if message.generation != self.grouping.generation:
            return []  # that group is about to be dissolved
        members = self.grouping.group_of(message.member).workers
        name = message.generation, message.number, message.position
        if self._dropped.get(members[0]) == name:
            return []
        self._dropped[members[0]] = name
        return [(rank, message) for rank in members if rank != message.member]

    def set_ssp(self, steps: int) -> list[Response]:
        """Limit how many steps a group may be ahead of the slowest one.

        A bound that returns counts from now on. Otherwise a group that is far ahead would wait for the slowest one to
        catch up, while the slowest one may wait for that group's push to a window.

        Args:
            steps: the bound; 0: none. The initial bound is ``staleness.ssp``.

        Returns:
            Assignments for workers that no longer have to wait.
        """
        if steps and not self._ssp:
            for index, loader in self._loaders.items():
                for epoch, pass_ in loader.passes.items():
                    self._request_positions(index, epoch, pass_)
            self._leads.reset_leads()
        self._ssp = steps
        return self._respond_to_all()

    def position(self, loaders: list[list[int]] | None = None) -> Position:
        """The job's position, with these loader positions or else between two epochs of all workers."""
        indices = {rank: index for index, rank in enumerate(self._workers)} if self.grouping.period else {}
        groups = [[indices[rank] for rank in group.workers] for group in self.grouping.groups if indices]
        return {
            **({"groups": groups, "period": self.grouping.period} if groups else {}),
            "num_batches": self.num_batches,
            "num_samples": self.progress.num_samples,
            "first_loader": self._positions.first_loader,
            "loaders": self._positions.between_epochs() if loaders is None else loaders,
        }

    def on_epoch(self, num_steps: int) -> None:
        """An epoch of the script begins. Without a training loader, the script's steps count as its batches."""
        if not any(loader.trains and loader.newest for loader in self._loaders.values()):
            self.num_batches = max(self.num_batches, num_steps)
        self._positions.on_epoch()

    def resume_from(self, position: Mapping[str, Any]) -> None:
        """Continue from the position at which an earlier attempt was saved."""
        self.num_batches = position["num_batches"]
        self._positions.resume(position)
        if sum(map(len, groups := position.get("groups", ()))) == len(self._workers):
            self._regrouping.resume([[self._workers[index] for index in each] for each in groups], position["period"])
        seen = (epoch * total + cursor for epoch, cursor, total, _ in position["loaders"] if total < STREAM_SAMPLES)
        self.progress.num_samples = max([position["num_samples"], *seen])

    def _report_absent(self, request: AssignmentRequest, pass_: Pass) -> None:
        """A worker leaves an epoch. If it only peeked and no other worker has batches, these are discarded for all."""
        is_discarded = not request.done and pass_.assigned.keys() <= {request.rank}
        ranks = self._workers if is_discarded else [request.rank]
        self.checkpoint_hook.on_pass_left((request.loader, request.epoch), ranks)

    def _is_safe_point(self, loader: Loader, pass_: Pass, request: AssignmentRequest) -> bool:
        """True if all workers reach the next batch of a pass between two steps, with no other loader in use."""
        rank = request.rank
        others = (each for each in self._loaders.values() if each is not loader and each.trains)
        passes = (each for other in others for each in other.passes.values())
        self._interleaves |= any(each.assigned.get(rank, 0) > 1 and rank not in each.ended for each in passes)
        # Never before the first batch: a worker that only peeks would wait alone, and interleaving shows only later.
        is_between_steps = request.done > 0 and pass_.num_made % self._regrouping.batches_per_step == 0
        return is_between_steps and not self._interleaves

    def on_row_migration(self, message: RowMigrationRequest) -> None:
        """Start a new generation of groups; embedding rows migrate at such a change."""
        if message.generation == self.grouping.generation:  # otherwise a change is already under way
            self._regrouping.request_restart(message.reason)

    def _respond_to_all(self, *, wake_all: bool = True) -> list[Response]:
        """Respond to every request that need not wait; one response may release further requests."""
        if not self._backlog.is_empty:
            self._backlog.wake(None if wake_all else ())
            self._backlog.serve(self._respond)
        responses = self._responses
        self._responses = []
        return responses

    def _respond(self, request: AssignmentRequest) -> bool:
        """Give a worker its part of a batch; False while it has to wait for slower workers."""
        loader = self._loaders[request.loader]
        rank = request.rank
        index = request.index
        pass_ = loader.pass_of(request.epoch)
        num_made = pass_.num_made
        if not request.leaves and index < pass_.leased.get(rank, 0):
            return True  # a lease covers it
        if rank not in pass_.left and pass_.assigned.get(rank, 0) < min(index, num_made):
            return False  # its earlier requests come first
        if rank in pass_.left or (index >= num_made and pass_.exhausted):
            self._responses.append((rank, self._end(request, pass_)))
            return True
        if index > num_made or (self._ssp and loader.trains and not self._may_take(request, pass_)):
            return False
        if index == num_made:
            if self._awaits_reports(loader, pass_, request):
                return False
            self._create_batch(loader, pass_, request)
        batch = pass_.assign(rank, index)
        lease = list[Batch]()
        with_groups = False
        if loader.trains:
            group = batch.grouping.group_of(rank)
            if group.index not in batch.begun:
                batch.begun.add(group.index)
                self._backlog.wake(group.workers if len(group.workers) > 1 else ())
            if self._leases.are_used(loader) and not (self._ssp or loader.costs):
                lease = self._lease(loader, pass_, request, batch)
            with_groups = self._regrouping.assign(rank, batch.grouping.generation, num_batches=1 + len(lease))
            self._leads.assign(rank, pass_.offset + index, num_following=len(lease))
        self._responses.append((rank, self._assignments.of_batch(request, batch, with_groups=with_groups, lease=lease)))
        return True

    def _awaits_reports(self, loader: Loader, pass_: Pass, request: AssignmentRequest) -> bool:
        """True if the next batch should wait for the straggler's latest time, which is about to be sent."""
        if not loader.trains or self.num_batches >= PROMPT_BATCHES or self._speeds.known:
            return False
        if loader.is_script:
            is_prompt = not loader.is_even
        else:  # the group has stepped, and `TrainingLoop.request_ahead` has requested nothing in advance
            is_prompt = bool(request.step) and request.done == request.index and self._regrouping.may_split_at_uplink
        return is_prompt and bool(pass_.batches)  # some worker has not reported the previous one

    def _lease(self, loader: Loader, pass_: Pass, request: AssignmentRequest, first: Batch) -> list[Batch]:
        """Assign a worker the batches after the requested one, up to a checkpoint or a change of groups."""
        if pass_.left or self._interleaves or first.ends:
            return []
        lease: list[Batch] = []
        wanted = self._leases.num_following(request, step=pass_.offset + request.index)
        group = first.grouping.group_of(request.rank).index
        after = request.index + 1 - pass_.first
        for at in range(after, after + wanted):
            if at == len(pass_.batches):
                if pass_.exhausted or self.checkpoint_hook.saving:  # the next checkpoint would be skipped
                    break
                self._create_batch(loader, pass_, request)
            batch = pass_.batches[at]
            if batch.grouping is not first.grouping or batch.checkpoint_dir or batch.ends:
                break
            batch.begun.add(group)
            lease.append(batch)
        if lease:
            pass_.assigned[request.rank] = pass_.leased[request.rank] = request.index + 1 + len(lease)
        return lease

    def _may_take(self, request: AssignmentRequest, pass_: Pass) -> bool:
        """True unless the worker is too far ahead. It always gets a batch that another member of its group has."""
        grouping = pass_.grouping_at(request.index, self.grouping)
        group = grouping.group_of(request.rank)
        if request.index < pass_.num_made and group.index in pass_.batch_at(request.index).begun:
            return True
        return self._leads.may_take(
            pass_.offset + request.index,
            ahead=self._ssp + request.num_prefetched,
            beside=Beside(grouping, group, self._barriers.values()),
        )

    def _end(self, request: AssignmentRequest, pass_: Pass) -> BatchAssignment:
        """End a pass for a worker."""
        rank = request.rank
        grouping = self._single_group
        pass_.ended.add(rank)
        with_groups = False
        if self._loaders[request.loader].trains:
            grouping = pass_.grouping or self.grouping
            slowest = self._leads.slowest
            with_groups = self._regrouping.announce(rank, grouping.generation)
            self._regrouping.leave(rank, request.loader, request.epoch)
            self._leads.leave(rank)
            if self._leads.slowest != slowest:
                self._backlog.wake()
        return self._assignments.of_end(request, grouping, with_groups=with_groups)

    def on_barrier(self, message: BarrierEnter) -> list[Response]:
        """A worker reached a barrier; the last one releases it. Workers at a barrier hold no other worker back."""
        arrived = self._barriers.setdefault(message.index, set())
        arrived.add(message.rank)
        if len(arrived) == len(self._workers):
            del self._barriers[message.index]
            self._leads.reset_leads()
            self._responses += [(rank, BarrierLeave(index=message.index)) for rank in self._workers]
        return self._respond_to_all()

    def _take_report(self, request: AssignmentRequest) -> None:
        progress = self.progress
        progress.add(request)
        if self._loaders[request.loader].trains:
            progress.epoch = max(progress.epoch, request.epoch)
        progress.num_epochs = max(progress.num_epochs, request.num_epochs)
        progress.staleness = max(progress.staleness, request.staleness)
        self._leases.note_memory(request, step=self.num_batches)
        self._balancing.record(request)

    def _is_split(self) -> bool:
        """True while a worker is in a pass that others left early; those would never join new groups formed there."""
        passes = (pass_ for loader in self._loaders.values() if loader.trains for pass_ in loader.passes.values())
        return any(pass_.left and len(pass_.ended) < len(self._workers) for pass_ in passes)

    def _is_probed(self, loader: Loader) -> bool:
        """True once all speeds are measured, or never will be because some workers get no samples."""
        if wanted := self._config.capacity.purpose.num_batches:
            per_request = self._regrouping.batches_per_step if loader.is_even else 1  # such a loader counts steps
            return self.num_batches * per_request >= wanted
        return self._speeds.measured or self.num_batches >= _MAX_PROBE_WARMUPS * self._config.capacity.settle_steps

    def _create_batch(self, loader: Loader, pass_: Pass, request: AssignmentRequest) -> None:
        """Create the next batch of a pass, for the first worker that requests it."""
        grouping = self._single_group
        least = 0
        beside = False
        if loader.trains:
            self._balancing.review(self._loaders.values(), self._leads, step=self.num_batches)
            least = self._sizer.min_batch_size
            beside = self._regrouping.is_in_other_pass(request.rank, request.loader, request.epoch)
            if not (beside or self._is_split()) and self._regrouping.consider(
                lambda: self._balancing.facts(loader, step=self.num_batches),
                measured=self._speeds.measured,
                index=pass_.num_made,
                early=lambda: self._balancing.early_facts(loader),
            ):
                self._balancing.resize([loader], step=self.num_batches)
            grouping = self.grouping
        sizes, caps = self._sizer.next_batch(loader, grouping, pass_, step=self.num_batches)
        save = ""
        ends = False
        if loader.trains and not (beside or self._is_split()) and self._is_safe_point(loader, pass_, request):
            position = self.position(self._positions.before_batch(request.loader, request.epoch, pass_))
            in_pass = request.loader, request.epoch
            save, ends = self.checkpoint_hook.before_batch(position, in_pass, pass_.num_made - request.done)
        if self._config.capacity.purpose.stops_script and loader.trains and not beside and self._is_probed(loader):
            ends = loader.is_even or pass_.num_made % self._regrouping.batches_per_step == 0
        batch = loader.make(pass_, grouping, dict(zip(self._workers, sizes, strict=True)), least=least, caps=caps)
        batch.checkpoint_dir = save
        batch.ends = ends
        self.num_batches += loader.trains
        if loader.costs:
            self._assignments.set_terms(request.loader, batch, self._balancing.terms_of(loader, batch))
