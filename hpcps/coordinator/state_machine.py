"""Who gets which samples: one cursor an epoch, one share a worker, one grouping for all.

Runs on the first server. Every decision is taken here once and told to the workers as orders, so no
two ranks can decide differently. Reads no clock; the workers report how long their steps took.
Batches are in ``batches.py``, shares in ``sharing.py``, changes of groups in ``regrouping.py``, who is ahead of whom in
``leads.py``.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias

from hpcps.coordinator.batch_sizes import BatchSizer, Progress
from hpcps.coordinator.batches import Loader, Part, Pass
from hpcps.coordinator.costs import Costs, CostTerms
from hpcps.coordinator.lead_tracker import LeadTracker
from hpcps.coordinator.links import Links
from hpcps.coordinator.regrouping import Regrouping
from hpcps.coordinator.speeds import Report, Speeds
from hpcps.core.config import RunConfig
from hpcps.core.plan import Grouping
from hpcps.errors import DataError, ProtocolError
from hpcps.policy.cost_model import ClusterFacts
from hpcps.policy.partition import least_cap
from hpcps.policy.policies import Policies
from hpcps.policy.speed_classes import WorkerFacts
from hpcps.protocol.control import (
    STREAM_SAMPLES,
    AskMove,
    AssignmentRequest,
    BarrierEnter,
    BarrierLeave,
    BatchAssignment,
    LoaderOpen,
    StepDropped,
    Waypoint,
)

__all__ = ["Coordinator", "Position", "Reply"]

Reply = tuple[int, BatchAssignment | BarrierLeave | StepDropped]
"""World rank to send to, and the message."""

Position: TypeAlias = dict[str, Any]
"""Where a job stands, as JSON has it: global batches, and by loader the next epoch, its samples that are used, and all
that it has."""
PATIENCE = 10
"""Warm-ups after which a probe gives up."""
NOWHERE: Position = {"num_batches": 0, "num_samples": 0, "first_loader": 0, "loaders": []}


class Coordinator:
    """State of all loaders of a job.

    Args:
        config: the run's settings.
        workers: world ranks of the workers, ascending.
        policies: what decides about them.
        report: told of every decision.
    """

    def __init__(self, config: RunConfig, workers: Sequence[int], policies: Policies, *, report: Report) -> None:
        self._config = config
        self._workers = tuple(workers)
        self._report = report
        capacity = config.capacity if config.heterogeneous else dataclasses.replace(config.capacity, prior=())
        self._speeds = Speeds(capacity, workers, fit=policies.fit, detect=policies.detect, report=report)
        self._links = Links(report=report)
        self._regrouping = Regrouping(
            config, workers, group=policies.group, regroup=policies.regroup, count=policies.group_count, report=report
        )
        self._everyone = self._regrouping.grouping
        self._leads = LeadTracker(workers)
        self._loaders: dict[int, Loader] = {}
        self._costs = Costs(config.capacity, workers, learn=policies.learn, report=report)
        self._terms: dict[tuple[int, tuple[int, ...]], CostTerms | None] = {}
        """By loader and members of a group: the newest."""
        self._told_terms: dict[tuple[int, int], CostTerms] = {}
        """By loader and world rank: those of its last order."""
        self._barriers: dict[int, set[int]] = {}
        self._ways: dict[int, list[Waypoint]] = {}
        """By number of a waypoint that some workers have yet to come to: what the others said, the first one first."""
        self._dropped: dict[int, tuple[int, int, float]] = {}
        """By first worker of a group: generation and number of the last gradient that a member dropped."""
        self._ssp = config.staleness.ssp
        self._waiting: list[AssignmentRequest] = []
        """Requests that are not answered yet: their groups are too far ahead."""
        self.num_made = 0
        """Global batches to train on, those of earlier lives of the job too."""
        self._begins: list[list[int]] = []
        """By loader, where it goes on: an epoch and the samples of it that are used, the samples that it had, and the
        epochs of it that the script begins again."""
        self._first_loader, self._says_epochs = 0, False
        """The first one that the script makes in its own epoch, if it says when one begins."""
        self.begin_save: Callable[[Position, int], tuple[str, bool]] = lambda position, ahead: ("", False)
        """Asked before a batch that all workers come to, the given number of steps from now: the folder to save to, if
        it is time, and whether the job ends there."""
        self._takes_turns = False
        """Scripts read two training loaders in turns."""
        self._save_at = (-1, -1)
        """Loader and epoch of the last batch before which all was saved."""
        self.progress = Progress()
        self._sharing = BatchSizer(
            config, workers, speeds=self._speeds, partition=policies.partition, progress=self.progress, report=report
        )

    def need(self, min_share: int) -> None:
        """Give no worker fewer samples than this, but none at all."""
        self._sharing.least = max(self._sharing.least, min_share)

    @property
    def grouping(self) -> Grouping:
        """The newest grouping; some workers may still have to finish batches of the one before."""
        return self._regrouping.grouping

    def know(self, change: Callable[[ClusterFacts], ClusterFacts]) -> None:
        """More is known of links, servers or the model, by which groups are chosen."""
        self._regrouping.cluster = change(self._regrouping.cluster)

    def trains(self, loader: int) -> bool:
        """True for a loader whose batches are trained on."""
        return self._loaders[loader].trains

    def on_loader(self, message: LoaderOpen) -> None:
        """A worker opened a loader.

        Raises:
            DataError: workers disagree on its size or batch: their datasets differ.
        """
        loader = Loader(
            message.num_samples, message.global_batch, message.trains, costs=message.costs, samples=message.samples
        )
        self._begin_loader(message.loader, loader)
        known = self._loaders.setdefault(message.loader, loader)
        if (known.num_samples, known.global_batch) != (message.num_samples, message.global_batch):
            raise DataError(
                f"cannot share out loader {message.loader}: rank {message.rank} has {message.num_samples} samples"
                f" and global batch {message.global_batch}, others {known.num_samples} and {known.global_batch};"
                " build the same dataset on every worker, from one seed",
                rank=message.rank,
            )
        if known.samples != message.samples:
            raise DataError(
                f"cannot share out loader {message.loader}: the samples of rank {message.rank} are not those of the"
                " others; seed all workers alike before the data is made or split, by torch.manual_seed(0), and let"
                " them read the same files",
                rank=message.rank,
            )
        self._costs.on_loader(message, known.costs)
        if message.trains:
            self._sharing.check(message)
            self.progress.epoch_total = 0 if message.num_samples == STREAM_SAMPLES else message.num_samples
            known_speeds = self._speeds.known or not self._config.heterogeneous
            self._regrouping.begin(lambda: self._facts(known), known=known_speeds)

    def on_request(self, request: AssignmentRequest) -> list[Reply]:
        """A worker wants a batch and reports its finished steps; a worker that was kept waiting may get one now.

        Raises:
            DataError: the script reads two loaders at once while groups are still to be found.
        """
        loader = self._loaders.get(request.loader)
        if loader is None:
            raise ProtocolError(
                f"cannot give rank {request.rank} a batch of loader {request.loader}: it never opened that one; run"
                " the same hpcps on every rank",
                rank=request.rank,
            )
        self._take_report(request)
        pass_ = loader.enter(request.rank, request.epoch, num_workers=len(self._workers), offset=self.num_made)
        pass_.come(request.rank, request.done)
        if request.leaves and not request.done:
            return self._take_back(request, loader)
        if loader.trains:
            if request.done:  # it does more than look
                self._regrouping.enter(
                    request.rank, request.loader, request.epoch, batches_per_step=request.batches_per_step
                )
            self._leads.come(request.rank, pass_.offset + request.done)
            if len(self.grouping.groups) > 1 and self._sharing.follow(self._leads.behind):
                self._share_out(self._loaders.values())
            self._check_leaving(request, pass_)
        if request.leaves:
            pass_.leave(request.rank, request.done)
        self._waiting.append(request)
        return self._respond_to_all()

    def _take_back(self, request: AssignmentRequest, loader: Loader) -> list[Reply]:
        """A worker only looked at the first batches of a pass, and will get them when it comes to train on them."""
        name = request.rank, request.loader, request.epoch
        asked = [each for each in self._waiting if (each.rank, each.loader, each.epoch) == name]
        self._waiting = [each for each in self._waiting if each not in asked]
        num_made = loader.take_back(request.rank, request.epoch)
        if loader.trains:
            self.num_made -= num_made
            self._leads.leave(request.rank)
            self._regrouping.forget(request.rank)
        ends = [self._order(each, None, self.grouping, news=False) for each in (*asked, request)]
        return [*((request.rank, end) for end in ends), *self._respond_to_all()]

    def on_waypoint(self, message: Waypoint) -> None:
        """A worker does something together with all others.

        Raises:
            DataError: another worker does something else there, so that both would wait for ever, or trains on with
                another learning rate.
        """
        came = self._ways.setdefault(message.index, [])
        came.append(message)
        first = came[0]
        if len(came) == len(self._workers):
            del self._ways[message.index]
        if first.what != message.what:
            raise DataError(
                f"cannot go on at rank {message.rank}: it {message.what}, while rank {first.rank} {first.what}; all"
                " workers must take the same way through the script: put no more than printing and saving under 'if"
                " job.is_first', and decide by what is the same on all of them, such as job.any(flag)",
                rank=message.rank,
            )
        both = zip(first.options, message.options, strict=True)
        unlike = next((pair for pair in both if not (math.isclose(*pair, rel_tol=1e-6) or pair[0] != pair[0])), None)
        if unlike is not None and first.num_steps == message.num_steps:
            raise DataError(
                f"cannot train on at rank {message.rank}: its optimizer has {unlike[1]:g} where that of rank"
                f" {first.rank} has {unlike[0]:g}, after {first.num_steps} steps each; give a schedule that follows the"
                " loss the same loss on all workers, by job.mean(loss)",
                rank=message.rank,
            )

    def on_dropped(self, message: StepDropped) -> list[Reply]:
        """A worker dropped a step: the first of its group to do so has the others told, who must not make it."""
        if message.generation != self.grouping.generation:
            return []  # all of them are about to leave that group
        mates = self.grouping.group_of(message.member).workers
        name = message.generation, message.number, message.place
        if self._dropped.get(mates[0]) == name:
            return []
        self._dropped[mates[0]] = name
        return [(rank, message) for rank in mates if rank != message.member]

    def set_ssp(self, steps: int) -> list[Reply]:
        """Bound from now on how many steps a group may be ahead of the slowest one.

        Args:
            steps: the bound; 0: none. ``staleness.ssp`` is the one at the start.

        A bound that begins, or gets narrower, counts from here on: a group that is far ahead would else wait until the
        slowest has made up for it, and the slowest perhaps for that group's part in a window.

        Returns:
            Orders of workers that need not wait any more.
        """
        if steps and not 0 < self._ssp <= steps:
            self._leads.even_out()
        self._ssp = steps
        return self._respond_to_all()

    def position(self) -> Position:
        """Where the job stands, between two epochs of all workers."""
        loaders = dict(enumerate(self._begins))
        for index, loader in self._loaders.items():
            loaders[index] = [loader.next_epoch, 0, loader.num_samples, loader.num_over(loader.next_epoch)]
        return {
            "num_batches": self.num_made,
            "num_samples": self.progress.num_samples,
            "first_loader": self._first_loader,
            "loaders": [loaders[index] for index in sorted(loaders)],
            "seed": self._config.seed,
        }

    def on_epoch(self, num_steps: int) -> None:
        """An epoch of the script begins; if it reads its batches by itself, its steps are all that is known of them."""
        if not any(loader.trains and loader.newest for loader in self._loaders.values()):
            self.num_made = max(self.num_made, num_steps)
        self._first_loader = max(self._first_loader, *(index + 1 for index in self._loaders), 0)
        self._says_epochs = True
        for loader in self._loaders.values():
            loader.open()

    def who_passes_by_save(self, request: AssignmentRequest) -> Sequence[int]:
        """Workers that may not come to the batch where all save, as one leaves its pass; all, if no other is there."""
        if not request.leaves or (request.loader, request.epoch) != self._save_at:
            return ()
        pass_ = self._loaders[request.loader].pass_of(request.epoch)
        is_forgotten = not request.done and pass_.given.keys() <= {request.rank}
        return self._workers if is_forgotten else [request.rank]

    def _may_save(self, loader: Loader, pass_: Pass, request: AssignmentRequest) -> bool:
        """True if all workers come to the next batch of a pass between two steps, and to nothing else meanwhile."""
        rank, others = request.rank, (each for each in self._loaders.values() if each is not loader and each.trains)
        passes = (each for other in others for each in other.passes.values())
        self._takes_turns |= any(each.given.get(rank, 0) > 1 and rank not in each.over for each in passes)
        # who only looks at a first batch would wait alone; after it a script that reads two in turns has begun both
        is_between = request.done > 0 and pass_.num_made % self._regrouping.batches_per_step == 0
        return is_between and not self._takes_turns

    def resume_from(self, position: Mapping[str, Any]) -> None:
        """Begin where an earlier life of the job was saved."""
        self.num_made, self._begins = position["num_batches"], position["loaders"]
        self._first_loader = position["first_loader"]
        for index, loader in self._loaders.items():
            self._begin_loader(index, loader)
        seen = (epoch * total + cursor for epoch, cursor, total, _ in position["loaders"])
        self.progress.num_samples = max([position["num_samples"], *seen])

    def _begin_loader(self, index: int, loader: Loader) -> None:
        begin = self._begins[index] if index < len(self._begins) else [0, 0, loader.num_samples, 0]
        epoch, cursor, num_samples, loader.num_again = begin
        if cursor and num_samples != loader.num_samples:
            raise DataError(
                f"cannot go on in the middle of an epoch of loader {index}: it has {loader.num_samples} samples, had"
                f" {num_samples} when the job was saved; give it the same data, or use another folder of checkpoints"
            )
        loader.begin = epoch, cursor
        if self._says_epochs:
            loader.open()

    def on_ask_move(self, message: AskMove) -> None:
        """Rows of embedding tables are to move, which they do while groups begin anew."""
        if message.generation == self.grouping.generation:  # else they do so anyway
            self._regrouping.renew(message.reason)

    def set_together(self, together: bool) -> None:
        """Make one group of all workers at the next safe point, or form groups again as the mode says."""
        self._regrouping.want_together(together)

    def _respond_to_all(self) -> list[Reply]:
        """Answer all who need not wait; an answer may end the wait of others."""
        replies: list[Reply] = []
        answered = True
        while answered and self._waiting:
            waiting, self._waiting, answered = self._waiting, [], False
            for request in waiting:
                order = self._answer(request)
                if order is None:
                    self._waiting.append(request)
                else:
                    replies.append((request.rank, order))
                    answered = True
        return replies

    def _answer(self, request: AssignmentRequest) -> BatchAssignment | None:
        """A worker's part of a batch; None while it has to wait for slower ones."""
        loader, rank, index = self._loaders[request.loader], request.rank, request.index
        pass_ = loader.pass_of(request.epoch)
        if rank in pass_.left:
            return self._end(request, pass_)
        if pass_.given.get(rank, 0) < min(index, pass_.num_made):
            return None  # those before it come first
        if pass_.exhausted and index >= pass_.num_made:
            return self._end(request, pass_)
        if index > pass_.num_made or (loader.trains and not self._may_take(request, pass_)):
            return None
        if index == pass_.num_made:
            self._make(loader, pass_, request)
        batch = pass_.give(rank, index)
        generation = batch.grouping.generation
        news = loader.trains and self._regrouping.give(rank, generation)
        if loader.trains:
            self._leads.give(rank, pass_.offset + index)
        order = self._order(request, batch.part_of(rank), batch.grouping, news=news)
        return dataclasses.replace(order, batch_start=batch.start, save=batch.save, ends=batch.ends)

    def _may_take(self, request: AssignmentRequest, pass_: Pass) -> bool:
        """True unless a worker is too far ahead of others; what one of its group has, it gets too."""
        if not self._ssp:
            return True
        mates = pass_.grouping_at(request.index, self.grouping).group_of(request.rank).workers
        return any(pass_.given.get(mate, 0) > request.index for mate in mates) or self._leads.may_take(
            pass_.offset + request.index,
            ahead=self._ssp + request.held,
            beside=set(mates).union(*self._barriers.values()),
        )

    def _check_leaving(self, request: AssignmentRequest, pass_: Pass) -> None:
        """Members of a group make each step together, so they leave a pass after the same batch.

        Raises:
            DataError: one of them goes on.
        """
        pass_.wanted[request.rank] = request.done + (not request.leaves)
        grouping = pass_.grouping
        for mate in grouping.group_of(request.rank).workers if grouping is not None else ():
            one, other = (request.rank, mate) if request.leaves else (mate, request.rank)
            after = request.done if request.leaves else pass_.left.get(mate)
            if after is None or other in pass_.left or pass_.wanted.get(other, 0) <= after:
                continue
            if after < pass_.num_made or not pass_.exhausted:
                raise DataError(
                    f"cannot go on with a loop over training batches at rank {other}: rank {one} left it after"
                    f" {after} batches; leave it on all workers after the same batch, and where only one can know, ask"
                    " all by job.any(flag)",
                    rank=other,
                )

    def _end(self, request: AssignmentRequest, pass_: Pass) -> BatchAssignment:
        """The pass is over for a worker."""
        rank, grouping = request.rank, self._everyone
        pass_.over.add(rank)
        news = False
        if self._loaders[request.loader].trains:
            grouping = pass_.grouping or self.grouping
            news = self._regrouping.tell(rank, grouping.generation)
            self._regrouping.leave(rank, request.loader, request.epoch)
            self._leads.leave(rank)
        return self._order(request, None, grouping, news=news)

    def _order(
        self, request: AssignmentRequest, part: Part | None, grouping: Grouping, *, news: bool
    ) -> BatchAssignment:
        """A worker's part of a batch; None: the epoch is over for it."""
        rank = request.rank
        order = BatchAssignment(
            loader=request.loader,
            epoch=request.epoch,
            index=request.index,
            end=part is None,
            start=part.starts[rank] if part is not None else 0,
            count=part.counts[rank] if part is not None else 0,
            group_count=part.num_samples if part is not None else 0,
            group_start=next(iter(part.starts.values())) if part is not None else 0,
            share_frac=part.share_frac if part is not None else 0.0,
            generation=grouping.generation,
            groups=[list(each.workers) for each in grouping.groups] if news else [],
        )
        if part is None or part.terms is None:
            return order
        name = request.loader, rank
        known, self._told_terms[name] = self._told_terms.get(name), part.terms
        start, member = next(iter(part.starts.values())), list(part.counts).index(rank)
        return part.terms.told(order, start=start, member=member, again=part.terms is known)

    def on_barrier(self, message: BarrierEnter) -> list[Reply]:
        """A worker arrived at a barrier; the last one opens it. Nobody is held back for who waits there."""
        arrived = self._barriers.setdefault(message.index, set())
        arrived.add(message.rank)
        replies: list[Reply] = []
        if len(arrived) == len(self._workers):
            del self._barriers[message.index]
            self._leads.even_out()
            replies += [(rank, BarrierLeave(index=message.index)) for rank in self._workers]
        return replies + self._respond_to_all()

    def _facts(self, loader: Loader) -> dict[int, WorkerFacts]:
        """What groups are formed by; equal where speeds are not known."""
        shares = self._current_shares(loader, 0)
        if not self._speeds.known:
            return {rank: WorkerFacts(speed=1.0) for rank in self._workers}
        return {
            rank: WorkerFacts.of(fit, count)
            for rank, fit, count in zip(self._workers, self._speeds.fits, shares, strict=True)
        }

    def _take_report(self, request: AssignmentRequest) -> None:
        progress = self.progress
        progress.add(request)
        if self.trains(request.loader):
            progress.epoch = max(progress.epoch, request.epoch)
        progress.num_epochs = max(progress.num_epochs, request.num_epochs)
        progress.staleness = max(progress.staleness, request.staleness)
        self._links.take(request.rank, request.links)
        steps, renewed = self._costs.take(request)
        if self._config.sync_mode == "hybrid":
            self._regrouping.stalls.take(request.rank, steps)
        if self._config.heterogeneous:
            moved = self._speeds.take(request.rank, steps, link_s=request.link_s, max_samples=request.max_samples)
            if renewed:
                self._speeds.restart_units(self._costs.steps())
            if moved or renewed:
                self._regrouping.on_speeds()
                self._share_out(self._loaders.values())

    def _share_out(self, loaders: Iterable[Loader]) -> None:
        for loader in loaders:
            self._sharing.share_out(loader, self.grouping, step=self.num_made)

    def _current_shares(self, loader: Loader, index: int) -> tuple[int, ...]:
        return self._sharing.current(loader, self.grouping, index=index, step=self.num_made)

    def _is_torn(self) -> bool:
        """True while some worker is in a pass that others left early: they would not come to new groups there."""
        passes = (pass_ for loader in self._loaders.values() if loader.trains for pass_ in loader.passes.values())
        return any(pass_.left and len(pass_.over) < len(self._workers) for pass_ in passes)

    def _is_probed(self) -> bool:
        """True once all speeds are measured, or will never be: some workers get no samples."""
        return self._speeds.measured or self.num_made >= PATIENCE * self._config.capacity.settle_steps

    def _make(self, loader: Loader, pass_: Pass, request: AssignmentRequest) -> None:
        """Make the next batch of a pass, for a worker that is the first to come there."""
        grouping, least, beside = self._everyone, 0, False
        if loader.trains:
            least = self._sharing.least
            beside = self._regrouping.is_beside(request.rank, request.loader, request.epoch)
            if not (beside or self._is_torn()) and self._regrouping.consider(
                lambda: self._facts(loader), measured=self._speeds.measured, index=pass_.num_made
            ):
                self._share_out([loader])
            grouping = self.grouping
        shares = self._current_shares(loader, pass_.num_made)
        save, ends = "", False
        if loader.trains and not (beside or self._is_torn()) and self._may_save(loader, pass_, request):
            position = self.position()
            at = position["loaders"][request.loader]
            at[0], at[1], at[3] = request.epoch, pass_.cursor, loader.num_over(request.epoch)
            save, ends = self.begin_save(position, request.index - request.done)
            if save:
                self._save_at = request.loader, request.epoch
        if self._config.capacity.probe and loader.trains and not beside and self._is_probed():
            ends = pass_.num_made % self._regrouping.batches_per_step == 0
        batch = loader.make(pass_, grouping, dict(zip(self._workers, shares, strict=True)), least=least)
        batch.save, batch.ends = save, ends
        self.num_made += loader.trains
        for part in batch.parts if loader.costs else ():
            name, terms = (request.loader, tuple(part.counts)), self._terms_of(loader, part.counts)
            if terms != self._terms.get(name):  # members are told only what is another object than before
                self._terms[name] = terms
            part.terms = self._terms[name]

    def _terms_of(self, loader: Loader, counts: dict[int, int]) -> CostTerms | None:
        """By what the members of a group find their own samples of a batch, where samples have costs."""
        places = [self._workers.index(rank) for rank in counts]
        fitted = len(places) > 1 and loader.trains and self._config.heterogeneous and self._speeds.known
        fits = self._speeds.fits if fitted else []
        most, caps = self._config.partition.max_share, self._sharing.caps(loader.global_batch)
        return self._costs.terms(
            loader.costs,
            list(counts.values()),
            fits=[fits[place] for place in places] if fitted else (),
            caps=[least_cap(most, caps[place]) for place in places],
        )
