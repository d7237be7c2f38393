"""Publishes how the batches are split: one cursor per epoch, one local batch size per worker, one grouping for the job.

    worker        enters an epoch      reports, two batches before the plan ends      ...      reports
    coordinator        plan: these sizes for batches 0 to 63        plan: 64 to 127                 end

Runs on the first server. Every decision is made here once, and a plan goes to all workers of its epoch, so no two ranks
can decide differently. A worker computes its slice of each batch from the plan, and never passes the last published
batch. New sizes, new groups and checkpoints therefore begin with a plan, at the same batch for all.

Reads no clock: the workers report their step times. A report costs the same whatever the number of workers. Work over
all workers is done only when a plan is made.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from hpcps.coordinator.balancing import Balancing
from hpcps.coordinator.batches import Loader, Pass, Plan
from hpcps.coordinator.consistency import check_same_data
from hpcps.coordinator.lead_tracker import LeadTracker
from hpcps.coordinator.plan_length import WORKERS_PER_STEP, PlanLength
from hpcps.coordinator.position import CheckpointHook, LoaderPositions, Position
from hpcps.coordinator.regrouping import Regrouping
from hpcps.coordinator.speeds import Report
from hpcps.core.config import MAX_PLAN_BATCHES, RunConfig
from hpcps.core.layout import Grouping
from hpcps.policy.cost_model import ClusterFacts
from hpcps.protocol.batch_messages import (
    PROMPT_BATCHES,
    STREAM_SAMPLES,
    BarrierEnter,
    BarrierLeave,
    BatchAssignment,
    EarlyExit,
    LoaderOpen,
    LocalStepsSupport,
    RowMigrationRequest,
    StepDropped,
    StepReport,
)

__all__ = ["Coordinator", "Response"]

Response = tuple[int, BatchAssignment | BarrierLeave | EarlyExit | StepDropped]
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
        self._leads = LeadTracker()
        self._loaders: dict[int, Loader] = {}
        self._length = PlanLength(config, len(workers))
        self._phases = {rank: index // WORKERS_PER_STEP for index, rank in enumerate(workers)}
        self._wanted: dict[Pass, StepReport] = {}
        """The passes for which a plan is due, each with the report of its leading worker."""
        self._barriers: dict[int, set[int]] = {}
        self._dropped: dict[int, tuple[int, int, float]] = {}
        """By a group's first worker: generation, number and position of the last gradient that a member dropped."""
        self._ssp = config.staleness.ssp
        self._responses: list[Response] = []
        self.num_batches = 0
        """Global training batches in the plans so far, including those of earlier attempts."""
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
            self._regrouping.begin()

    def on_local_steps(self, message: LocalStepsSupport) -> None:
        """The workers say whether their groups can step their own optimizers."""
        self._regrouping.support_local_steps(message.is_supported)
        if any(loader.trains for loader in self._loaders.values()):
            self._regrouping.begin()

    def on_report(self, report: StepReport) -> list[Response]:
        """A worker reports its position and its finished steps. Returns the plans that are due.

        Raises:
            DataError: the script reads two loaders at once while the groups are not yet formed.
        """
        rank = report.rank
        loader = self._loaders[report.loader]
        self._record(report, loader)
        pass_ = loader.enter(rank, report.epoch, num_workers=len(self._workers), offset=self.num_batches)
        if pass_ is None:
            return []
        if rank not in pass_.members and rank not in pass_.ended:
            self._responses += [(rank, plan[rank]) for plan in pass_.plans]
        pass_.note(report)
        if loader.trains and rank in pass_.members:
            if report.done:  # the script does more than peek at the first batch
                self._regrouping.enter(rank, report.loader, report.epoch, batches_per_step=report.batches_per_step)
            self._leads.finish(rank, pass_.offset + report.done, index=pass_.offset + report.index)
        if report.leaves:
            self._leave(report, loader, pass_)
        elif pass_.exhausted and report.index >= pass_.num_made:
            self._end(report, pass_)
        elif report.index >= max(pass_.due, self._wanted.get(pass_, report).index):
            self._wanted[pass_] = report
        return self._publish_due()

    def _record(self, report: StepReport, loader: Loader) -> None:
        progress = self.progress
        progress.add(report)
        if loader.trains:
            progress.epoch = max(progress.epoch, report.epoch)
            progress.epoch_total = report.epoch_samples or progress.epoch_total
        progress.num_epochs = max(progress.num_epochs, report.num_epochs)
        progress.staleness = max(progress.staleness, report.staleness)
        self._length.note_memory(report, step=self.num_batches)
        self._balancing.record(report)

    def _end(self, report: StepReport, pass_: Pass) -> None:
        """Send a worker its last message of a pass, unless it has that."""
        rank = report.rank
        if pass_.members.pop(rank, None) is not None:
            pass_.ended.add(rank)
            end = BatchAssignment(loader=report.loader, epoch=report.epoch, index=pass_.num_made, end=True)
            self._responses.append((rank, end))
            if self._loaders[report.loader].trains:
                self._regrouping.leave(rank, report.loader, report.epoch)
                self._leads.leave(rank)

    def _leave(self, report: StepReport, loader: Loader, pass_: Pass) -> None:
        """A worker leaves a pass early. After a mere peek it gets the plans again; unused ones are made anew."""
        rank = report.rank
        absent: Sequence[int] = [rank]
        self._end(report, pass_)
        if not report.done:
            pass_.ended.discard(rank)
            loader.newest[rank] -= loader.newest[rank] == report.epoch
            if not (pass_.members or pass_.ended):
                del loader.passes[report.epoch]
                self.num_batches -= loader.trains * pass_.num_made
                absent = self._workers
        elif loader.trains:  # from now on, only the batches that a script has got count
            self.num_batches += max(pass_.left_after, report.done) - (pass_.left_after or pass_.num_made)
            pass_.left_after = max(pass_.left_after, report.done)
            if not report.is_exhausted:  # `SampleChecks` refuses a longer stream, and a second error would race with it
                self._tell_groups(report, pass_)
        self.checkpoint_hook.on_pass_left((report.loader, report.epoch), absent)

    def _tell_groups(self, report: StepReport, pass_: Pass) -> None:
        """Tell a worker's group that it has left. A member that trains on would otherwise wait for it forever."""
        notice = EarlyExit(loader=report.loader, epoch=report.epoch, leaver=report.rank, num_batches=report.done)
        for grouping in pass_.groupings:
            group = grouping.group_of(report.rank)
            place = grouping.generation, group.index
            if report.done < pass_.exits.get(place, STREAM_SAMPLES):
                pass_.exits[place] = report.done
                self._responses += [(rank, notice) for rank in group.workers if rank != report.rank]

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

        Args:
            steps: the bound; 0: none. The initial bound is ``staleness.ssp``.

        Returns:
            The plans that no longer have to wait.
        """
        if steps and not self._ssp:
            self._leads.reset()
        self._ssp = steps
        return self._publish_due()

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

    def on_row_migration(self, message: RowMigrationRequest) -> None:
        """Start a new generation of groups; embedding rows migrate at such a change."""
        if message.generation == self.grouping.generation:  # otherwise a change is already under way
            self._regrouping.request_restart(message.reason)

    def on_barrier(self, message: BarrierEnter) -> list[Response]:
        """A worker reached a barrier; the last one releases it. Workers at a barrier hold no other worker back."""
        arrived = self._barriers.setdefault(message.index, set())
        arrived.add(message.rank)
        self._leads.pause(message.rank)
        if len(arrived) == len(self._workers):
            del self._barriers[message.index]
            self._leads.reset()
            self._responses += [(rank, BarrierLeave(index=message.index)) for rank in self._workers]
        return self._publish_due()

    # --- plans -----------------------------------------------------------------------------------------

    def _publish_due(self) -> list[Response]:
        """Publish the plans that are due and need not wait, and return all unsent messages."""
        for pass_, lead in list(self._wanted.items()):
            while pass_.members and pass_.due <= lead.index and not pass_.exhausted:
                if self._must_wait(pass_, lead):
                    break
                self._publish(pass_, lead)
            else:
                del self._wanted[pass_]
        responses = self._responses
        self._responses = []
        return responses

    @property
    def _bounds_leads(self) -> bool:
        return self._ssp > 0 and len(self.grouping.groups) > 1

    def _must_wait(self, pass_: Pass, lead: StepReport) -> bool:
        """True if the next plan is too far ahead of the slowest worker, or should wait for a straggler's time."""
        loader = self._loaders[lead.loader]
        if not loader.trains:
            return False
        if self._bounds_leads and self._leads.lead_of(pass_.offset + pass_.num_made) > self._ssp + lead.num_prefetched:
            return True
        if self.num_batches >= PROMPT_BATCHES or self._speeds.known or pass_.left_after or not pass_.num_made:
            return False
        if loader.is_script:
            is_prompt = not loader.is_even
        else:  # the group has stepped, and `TrainingLoop.assignments` does not look ahead
            is_prompt = bool(lead.step) and lead.done == lead.index and self._regrouping.may_split_at_uplink
        return is_prompt and len(pass_.caught_up) < len(self._workers)

    def _publish(self, pass_: Pass, lead: StepReport) -> None:
        """Make the next plan of a pass, and send it to the workers that have entered the pass."""
        loader = self._loaders[lead.loader]
        step = self.num_batches
        is_beside = self._regrouping.is_in_other_pass(lead.rank, lead.loader, lead.epoch)
        reaches_all = loader.trains and not is_beside and not self._is_split()
        if loader.trains:
            self._balancing.review(self._loaders.values(), self._leads, step=step)
        if reaches_all:
            self._balancing.regroup(loader, index=pass_.num_made, step=step)
        grouping = self.grouping if loader.trains else self._single_group
        if is_new := not pass_.groupings or pass_.groupings[-1].generation != grouping.generation:
            pass_.groupings.append(grouping)
        wanted, caps = self._sizer.next_batch(loader, grouping, pass_, step=step)
        sizes, most = loader.split(pass_, wanted, least=loader.trains * self._sizer.min_batch_size, caps=caps)
        location, exits = self._offer_checkpoint(loader, pass_, lead) if reaches_all else ("", False)
        if self._config.capacity.purpose.stops_script and loader.trains and not is_beside and self._is_probed(loader):
            exits = loader.is_even or pass_.num_made % self._regrouping.batches_per_step == 0
        length = 1 if location or exits else min(most, self._max_length(loader, pass_, lead))
        first = BatchAssignment(
            loader=lead.loader,
            epoch=lead.epoch,
            index=pass_.num_made,
            num_batches=length,
            batch_start=pass_.cursor,
            batch_count=sum(sizes),
            generation=grouping.generation,
            groups=list(map(list, grouping.ranks)) if is_new and grouping.generation else [],
            period=grouping.period,
            checkpoint_location=location,
            exits=exits,
        )
        plan = self._divide(first, grouping, dict(zip(self._workers, sizes, strict=True)))
        pass_.cursor += length * first.batch_count
        pass_.num_made += length
        # Among staggered reports, one that comes a step early saves all other workers a second one.
        pass_.due = pass_.num_made - (length > 1 and len(self._workers) > WORKERS_PER_STEP)
        pass_.caught_up.clear()
        pass_.plans.append(plan)
        if len(pass_.started) == len(self._workers):
            pass_.plans.clear()
        self.num_batches += length if loader.trains and not pass_.left_after else 0
        self._regrouping.num_batches += length * loader.trains
        self._responses += [(rank, plan[rank]) for rank in pass_.members]
        if pass_.exhausted:
            for report in [each for each in pass_.members.values() if each.index >= pass_.num_made]:
                self._end(report, pass_)

    def _max_length(self, loader: Loader, pass_: Pass, lead: StepReport) -> int:
        """The most batches for the next plan. It ends between two steps, and where a checkpoint is due."""
        if not loader.trains:
            return MAX_PLAN_BATCHES
        length = self._length.decide(pass_, loader.last_sizes, done=lead.done, step=self.num_batches)
        takes_turns = loader.global_batch < len(self._workers) and not self._speeds.known
        if self._bounds_leads or (takes_turns and self._config.heterogeneous):
            return 1
        length = self.checkpoint_hook.limit_plan(self.num_batches, length)
        spare = (pass_.num_made + length) % self._regrouping.batches_per_step
        return length - spare if spare < length else length

    def _divide(self, first: BatchAssignment, grouping: Grouping, sizes: Mapping[int, int]) -> Plan:
        """Give each worker consecutive samples of a plan's first batch, group by group."""
        loader = self._loaders[first.loader]
        parts = [{rank: sizes[rank] for rank in group.workers} for group in grouping.groups]
        terms = self._balancing.terms_of(loader, parts) if loader.costs else [None] * len(parts)
        stop = first.index + first.num_batches
        start = first.batch_start
        plan = {}
        for counts, own in zip(parts, terms, strict=True):
            total = sum(counts.values())
            part = replace(first, group_start=start, group_count=total, batch_frac=total / first.batch_count)
            if own is not None:
                part = replace(part, fixed_s=own.fixed_s, unit_s=own.unit_s, caps=own.caps, cost_weights=own.weights)
            for member, (rank, count) in enumerate(counts.items()):
                report_at = stop - self._phases[rank] % first.num_batches
                begin = part.group_start if own else start
                plan[rank] = replace(part, start=begin, count=count, member=member, report_at=report_at)
                start += count
        return plan

    def _training_passes(self) -> Iterable[tuple[Loader, Pass]]:
        return ((loader, each) for loader in self._loaders.values() if loader.trains for each in loader.passes.values())

    def _is_split(self) -> bool:
        """True while a worker is in a pass that others left early; those would never join new groups formed there."""
        return any(each.left_after and len(each.ended) < len(self._workers) for _, each in self._training_passes())

    def _offer_checkpoint(self, loader: Loader, pass_: Pass, lead: StepReport) -> tuple[str, bool]:
        """Ask the hook, if all workers reach the next plan between two steps, with no other loader in use."""
        others = (each for other, each in self._training_passes() if other is not loader)
        self._interleaves |= any(lead.rank in each.members and each.members[lead.rank].index > 0 for each in others)
        # Never before the first batch: a worker that only peeks would wait alone, and interleaving shows only later.
        if self._interleaves or not lead.done or pass_.num_made % self._regrouping.batches_per_step:
            return "", False
        position = self.position(self._positions.before_batch(lead.loader, lead.epoch, pass_))
        return self.checkpoint_hook.before_batch(position, (lead.loader, lead.epoch), pass_.num_made - lead.done)

    def _is_probed(self, loader: Loader) -> bool:
        """True once all speeds are measured, or never will be because some workers get no samples."""
        if wanted := self._config.capacity.purpose.num_batches:
            per_report = self._regrouping.batches_per_step if loader.is_even else 1  # such a loader counts steps
            return self.num_batches * per_report >= wanted
        return self._speeds.measured or self.num_batches >= _MAX_PROBE_WARMUPS * self._config.capacity.settle_steps
