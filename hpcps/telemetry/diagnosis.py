"""Bottleneck diagnosis: pure rules that turn the events of a run into findings.

A cluster's ideal throughput is the sum of its workers' speeds. The shortfall is attributed to causes separately for
each sync group:

    |<---------------- step ----------------->|
    compute of the slowest member  | exchange       all members wait for links and servers
    own compute | wait             | exchange       the other members wait for the straggler

The slowest member is determined per step. Compute time is a mean, so stalls are included. Exchange time is a median, so
an evaluation between two steps is excluded; such pauses are reported separately.

A throttled worker is charged with the throughput it has lost. The largest loss is the bottleneck. The progress line,
the report and ``hpcps top`` all use these rules.
"""

from __future__ import annotations

import statistics
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass

import numpy as np
import numpy.typing as npt

from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.core.events import (
    CapacityEvent,
    ChangeEvent,
    Event,
    ExchangeEvent,
    GroupingEvent,
    LinksEvent,
    LoadEvent,
    NetworkEvent,
    OptimizerEvent,
    RunEvent,
    ScriptEvent,
    SharesEvent,
)
from hpcps.core.units import format_bit_rate, format_seconds

__all__ = ["SETTLE_STEPS", "STEP_FIELDS", "Evidence", "Finding", "Diagnosis", "WorkerTimes"]

SETTLE_STEPS = CapacityConfig().settle_steps
"""Number of initial steps of a worker that are excluded: those of the speed measurement."""
STEP_FIELDS = ("step", "num_samples", "compute_s", "wait_s", "step_s", "push_bytes", "pull_bytes", "rows_wait_s")
"""The fields of a step that the diagnosis uses."""
_STEP, _COMPUTE, _WHOLE = map(STEP_FIELDS.index, ("step", "compute_s", "step_s"))
BALANCED_FRAC = 0.10
"""A run is balanced if no cause costs this fraction of the ideal throughput, and nothing holds its sizes back."""
REPORTED_FRAC = 0.05
"""Smaller losses are not reported."""
BUSY_FRAC = 0.6
"""A server or link that is busy for this fraction of the exchange is the bottleneck."""
OUTLIER_FACTOR = 2.0
"""Factor by which a link must be slower than the median, or an unused interface faster, to be named."""
ALL_LINKS = "the network"
_COMPRESS = "compress gradients with --compression '*=auto'"
_LOCAL_STEPS = "send less often with local steps (--sync-mode hybrid --local-steps auto)"
INT8_FRAC = 0.25
"""Size of int8 relative to float32."""
KEPT_LOADS = 5
"""Number of recent load reports of a server whose median is used."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerTimes:
    """A worker's typical step; see `StepEvent` for the fields."""

    rank: int
    num_steps: int
    num_samples: float
    compute_s: float
    wait_s: float
    step_s: float
    push_bytes: float
    pull_bytes: float
    rows_wait_s: float = 0.0

    @property
    def speed(self) -> float:
        """Throughput while computing, in samples per second."""
        return self.num_samples / self.compute_s

    @property
    def idle_s(self) -> float:
        """Time per step spent not computing."""
        return max(0.0, self.step_s - self.compute_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One cause of lost throughput.

    Args:
        kind: balanced, even, shares, memory, slowest, varies, throttled, server, groups, interface, link, links,
            lookups, model, exchange, pauses or, for a single process, optimizer.
        lost_frac: fraction of the ideal throughput that it costs.
        brief: short description for the progress line.
        text: full description with the evidence.
        remedy: what to do; empty: nothing.
    """

    kind: str
    lost_frac: float
    brief: str
    text: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.text}; {self.remedy}" if self.remedy else self.text


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnosis:
    """The measured and ideal throughput of a run, and the causes of the difference.

    Args:
        samples_per_s: total throughput over the latest steps.
        possible_samples_per_s: ideal throughput, if all workers computed all the time.
        s_star: step time with equal batch sizes over that with optimal ones, from the workers' speeds.
        workers: typical steps, in rank order.
        busy_frac: utilization of each server, by index.
        findings: the causes, by decreasing loss, with pauses last; never empty.
    """

    samples_per_s: float
    possible_samples_per_s: float
    s_star: float
    workers: tuple[WorkerTimes, ...]
    busy_frac: dict[int, float]
    findings: tuple[Finding, ...]

    @property
    def reached_frac(self) -> float:
        """Measured throughput as a fraction of the ideal."""
        return min(1.0, self.samples_per_s / self.possible_samples_per_s)

    def as_dict(self) -> dict[str, object]:
        """Return all fields for ``--json``."""
        return {"verdict": str(self), "reached_frac": self.reached_frac, **asdict(self)}

    def __str__(self) -> str:
        return str(self.findings[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class _Group:
    """A sync group's workers, its slowest compute time, the rest of its step, and the fraction of time in pauses.

    A pause is a gap longer than a step.
    """

    workers: tuple[WorkerTimes, ...]
    compute_s: float
    exchange_s: float
    pause_frac: float

    @classmethod
    def of(cls, steps: Mapping[int, npt.NDArray[np.float64]]) -> _Group:
        """Summarize the members' steps. Members without samples are left out of ``workers``."""
        means = {rank: (own.sum(axis=0) / len(own)).tolist() for rank, own in steps.items()}
        rows = np.concatenate(list(steps.values()))
        if len(steps) > 1:  # keep the slowest member's row of each step that the most members have reported
            rows = rows[np.lexsort((-rows[:, _COMPUTE], rows[:, _STEP]))]
            _, firsts, counts = np.unique(rows[:, _STEP], return_index=True, return_counts=True)
            rows = rows[firsts[counts == counts.max()]]
        compute_s = max(float(rows[:, _COMPUTE].mean()), *(own[_COMPUTE] for own in means.values()))
        rests_s = (rows[:, _WHOLE] - rows[:, _COMPUTE]).tolist()
        exchange_s = max(0.0, statistics.median(rests_s))
        paused_s = sum(rest_s - exchange_s for rest_s in rests_s if rest_s - exchange_s > compute_s + exchange_s)
        pause_frac = paused_s and paused_s / float(rows[:, _WHOLE].sum())
        workers = []
        for rank, own in means.items():
            usual = dict(zip(STEP_FIELDS[1:], own[1:], strict=False), step_s=compute_s + exchange_s)
            if usual["num_samples"] > 0 and usual["compute_s"] > 0:
                workers.append(WorkerTimes(rank=rank, num_steps=len(steps[rank]), **usual))
        return cls(workers=tuple(workers), compute_s=compute_s, exchange_s=exchange_s, pause_frac=pause_frac)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Cause:
    """The bottleneck of an exchange. ``evidence`` continues the sentence that ends with ``what``."""

    kind: str
    what: str
    evidence: str
    remedy: str


class Evidence:
    """Collects the events of a run, other than steps, that the diagnosis needs."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._began_s = 0.0
        self._capacity: CapacityEvent | None = None
        self._members: tuple[tuple[int, ...], ...] = ()
        self._slower: dict[int, tuple[float, float]] = {}
        """By rank: its slowdown factor since the start, and the time of the last change."""
        self._busy: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=KEPT_LOADS))
        self._rates: dict[int, float] = {}
        """By rank: bandwidth to and from the servers, as measured during training."""
        self._network = NetworkEvent(links=(), hosts=())
        self._ports: dict[str, dict[str, float]] = {}
        self._on_workers = False
        self._why_even = ""
        """Why a DDP script's batches stay even, with the remedy."""
        self._has_later_sizes = False
        """Sizes were chosen after that warning, so it may concern an earlier loader."""
        self._plan: ExchangeEvent | None = None
        """The plan of the two-hop exchange, which is used while the optimizer runs on the workers."""

    def note(self, event: Event) -> None:
        """Record any event. Events must arrive in time order."""
        match event:
            case RunEvent():
                self._began_s = event.began_s
                self._ports[event.host] = event.ports_bytes_per_s
            case NetworkEvent():
                self._network = event
            case OptimizerEvent():
                self._on_workers = event.on == "workers"
            case ExchangeEvent():
                self._plan = event
            case CapacityEvent():
                self._capacity = event
            case ScriptEvent() if event.warning.startswith("even"):
                self._why_even = event.text
                self._has_later_sizes = False
            case SharesEvent():
                self._has_later_sizes = True
            case GroupingEvent():
                self._members = event.groups
            case ChangeEvent():
                self._slower[event.worker] = self._slower.get(event.worker, (1.0, 0.0))[0] * event.ratio, event.t_s
            case LoadEvent():
                self.note_load(event.server, busy_s=event.busy_s, seconds=event.seconds)
            case LinksEvent():  # pulls measure the link alone; a push also waits for its server
                self._rates[event.worker] = max(event.pull_bytes_per_s)

    def note_load(self, server: int, *, busy_s: float, seconds: float) -> None:
        """Record that a server was busy for ``busy_s`` of an interval."""
        if seconds > 0:
            self._busy[server].append(busy_s / seconds)

    def diagnose(self, steps: Mapping[int, npt.ArrayLike]) -> Diagnosis | None:
        """Diagnose the run; None if no step has samples.

        Args:
            steps: by rank, one row of ``STEP_FIELDS`` for each recent step, at least one. The last field is optional.
        """
        groups = self._groups(steps)
        workers = sorted((each for group in groups for each in group.workers), key=lambda each: each.rank)
        if not workers:
            return None
        speeds = [worker.speed for worker in workers]
        possible = sum(speeds)
        rate = sum(worker.num_samples / worker.step_s for worker in workers)
        s_star = (self._capacity and self._capacity.s_star) or statistics.fmean(speeds) / min(speeds)
        members = [(group, each) for group in groups for each in group.workers]
        uneven = sum(each.speed * (group.compute_s - each.compute_s) / each.step_s for group, each in members)
        between = sum(each.speed * group.exchange_s / each.step_s for group, each in members)
        waiting = (
            self._kept_even(workers, uneven / possible)
            or _memory(self._capacity, uneven / possible)
            or self._straggler(groups, uneven / possible, s_star=s_star)
        )
        findings = [waiting, self._exchange(groups, between / possible), *self._throttled(workers)]
        findings = [each for each in findings if each.lost_frac >= REPORTED_FRAC or each.kind == "even"]
        findings.sort(key=lambda each: -each.lost_frac)
        is_held_back = waiting.kind in ("even", "shares", "memory") or (waiting.kind == "slowest" and _is_even(workers))
        if all(each.lost_frac < BALANCED_FRAC for each in findings) and not (is_held_back and waiting in findings):
            part = f"balanced: {min(1.0, rate / possible):.0%} of"
            brief = f"{part} ideal throughput"
            text = f"{part} this cluster's ideal throughput"
            findings.insert(0, Finding(kind="balanced", lost_frac=0.0, brief=brief, text=text))
        if (paused := statistics.fmean(group.pause_frac for group in groups)) >= REPORTED_FRAC:
            brief = f"pauses take {paused:.0%}"
            text = f"{brief} of the total time"
            remedy = "if they are evaluations or checkpoints, run them less often"
            findings.append(Finding(kind="pauses", lost_frac=paused, brief=brief, text=text, remedy=remedy))
        return Diagnosis(
            samples_per_s=rate,
            possible_samples_per_s=possible,
            s_star=s_star,
            workers=tuple(workers),
            busy_frac=self._busy_frac(),
            findings=tuple(findings),
        )

    def _busy_frac(self) -> dict[int, float]:
        return {server: statistics.median(busy) for server, busy in sorted(self._busy.items())}

    def _groups(self, steps: Mapping[int, npt.ArrayLike]) -> list[_Group]:
        """Return the current groups. Hybrid mode starts with one group and may never regroup."""
        first = [(rank,) for rank in steps] if self._config.sync_mode == "async" else [tuple(steps)]
        rows = {rank: np.asarray(own, np.float64) for rank, own in steps.items()}
        members = ({rank: rows[rank] for rank in group if rank in rows} for group in self._members or first)
        return [group for group in map(_Group.of, filter(None, members)) if group.workers]

    def _kept_even(self, workers: Sequence[WorkerTimes], lost_frac: float) -> Finding | None:
        """Describe a DDP script that hpcps does not balance, even if that costs nothing."""
        if not self._why_even or (self._has_later_sizes and not _is_even(workers)):
            return None
        return Finding(
            kind="even",
            lost_frac=lost_frac,
            brief=f"batches stay even, {lost_frac:.0%} lost to stragglers",
            text=f"{lost_frac:.0%} of the throughput is lost waiting for stragglers",
            remedy=self._why_even,
        )

    def _straggler(self, groups: Sequence[_Group], lost_frac: float, *, s_star: float) -> Finding:
        """Describe the throughput lost to waiting for the slowest member of a group."""
        widest = max(groups, key=lambda group: group.compute_s - min(each.compute_s for each in group.workers))
        slowest = max(widest.workers, key=lambda each: each.compute_s)
        rank = slowest.rank
        mean_s = statistics.fmean(each.compute_s for each in widest.workers)
        if widest.compute_s - slowest.compute_s > slowest.compute_s - mean_s:
            return Finding(
                kind="varies",
                lost_frac=lost_frac,
                brief=f"{lost_frac:.0%} lost to compute jitter",
                text=f"{lost_frac:.0%} of the throughput is lost to compute jitter: the straggler changes every step",
                remedy="give the loader sample costs, prefetch data with num_workers, or give each rank its own cores",
            )
        text = f"{lost_frac:.0%} of the throughput is lost waiting for straggler rank {rank}"
        kind = "slowest"
        remedy = "check its data loading, its memory, other processes on its host and partition.min_batch_size"
        if not self._config.heterogeneous:
            kind = "shares"
            text = f"{text}, because all workers have the same batch size"
            remedy = f"--heterogeneous adapts the batch sizes, for up to {s_star:.2f} times the throughput"
        elif not self._config.capacity.rebalance:
            remedy = f"capacity.rebalance=off keeps the sizes of the warm-up; switch it on, or {remedy}"
        brief = f"{lost_frac:.0%} lost to straggler rank {rank}"
        return Finding(kind=kind, lost_frac=lost_frac, brief=brief, text=text, remedy=remedy)

    def _throttled(self, workers: Sequence[WorkerTimes]) -> Iterator[Finding]:
        """Find workers that have slowed down. A slowdown common to all is attributed to the script instead."""
        changes = [(worker, *self._slower.get(worker.rank, (1.0, 0.0))) for worker in workers]
        common = max(1.0, min(ratio for _, ratio, _ in changes))
        changes = [(worker, ratio / common, since_s) for worker, ratio, since_s in changes]
        before = sum(worker.speed * max(1.0, ratio) for worker, ratio, _ in changes)
        for worker, ratio, since_s in (each for each in changes if each[1] > 1):
            lost_frac = worker.speed * (ratio - 1.0) / before
            since = format_seconds(since_s - self._began_s)
            yield Finding(
                kind="throttled",
                lost_frac=lost_frac,
                brief=f"{lost_frac:.0%} lost to throttled rank {worker.rank}",
                text=f"rank {worker.rank} is throttled: it takes {ratio:.1f} times as long since {since} into the run",
                remedy="check its temperature, its clock rate and other processes on its host",
            )

    def _exchange(self, groups: Sequence[_Group], lost_frac: float) -> Finding:
        """Describe the throughput lost to communication: a busy server, a slow link, or too little compute."""
        worst = max(groups, key=lambda group: group.exchange_s)
        cause = self._lookups(worst)
        if cause is None and not self._network.hosts and worst.workers[0].rank == 0:
            brief = f"the optimizer takes {lost_frac:.0%}"
            text = f"{brief} of a step; a single process has no communication"
            return Finding(kind="optimizer", lost_frac=lost_frac, brief=brief, text=text)
        if self._on_workers and len(groups) == 1:
            cause = cause or self._two_hops(worst)
        else:
            cause = cause or self._server(worst, len(groups)) or self._link(worst, len(groups))
        brief = f"{lost_frac:.0%} lost to"
        waits = f"{lost_frac:.0%} of the throughput is lost waiting for"
        if cause is not None:
            brief = f"{brief} {cause.what}"
            text = f"{waits} {cause.what}{cause.evidence}"
            is_link = cause.kind in ("link", "links", "groups")
            remedy = cause.remedy + (self._local_steps(len(groups)) if is_link else "")
            return Finding(kind=cause.kind, lost_frac=lost_frac, brief=brief, text=text, remedy=remedy)
        compute = format_seconds(worst.compute_s)
        exchange = format_seconds(worst.exchange_s)
        took = f"a step computes for {compute} and communicates for {exchange}"
        kind = "exchange"
        text = f"{waits} communication"
        remedy = "raise the global batch" + ("" if self._config.overlap or self._config.ddp else ", or try --overlap 1")
        if worst.exchange_s >= worst.compute_s:
            if sum(len(group.workers) for group in groups) == 1:
                kind = "model"
                text = "steps are too short"
                remedy = "use a larger global batch"
            elif self._busy or self._on_workers:  # otherwise the cause may be a server that has not reported yet
                kind = "model"
                text = "the model is too small to gain from more workers"
                remedy = "use fewer workers or a larger global batch"
        if len(set(self._network.hosts)) > 1:  # a DDP script's own all-reduce has no plan that names a link
            remedy += self._local_steps(len(groups))
        brief = f"{brief} communication"
        text = f"{text}: {took}"
        return Finding(kind=kind, lost_frac=lost_frac, brief=brief, text=text, remedy=remedy)

    def _local_steps(self, num_groups: int) -> str:
        """Continue a remedy for a slow link, unless the job has ruled out local steps or already chooses them."""
        if not self._config.wants_local_steps:
            return f", or {_LOCAL_STEPS}"
        return ", or raise --local-steps" if num_groups > 1 and self._on_workers else ""

    def _lookups(self, group: _Group) -> _Cause | None:
        """Name the lookups in embedding tables if they take at least half of the exchange."""
        wait_s = statistics.median(worker.rows_wait_s for worker in group.workers)
        if not wait_s or wait_s < group.exchange_s / 2:
            return None
        busy = max(self._busy_frac().values(), default=0.0)
        evidence = f": {format_seconds(wait_s)} per step"
        remedy = "name the ids of each batch with the loader's rows=, or raise the global batch"
        if busy >= BUSY_FRAC:
            evidence += f", and a server is busy {busy:.0%} of the time"
            remedy = "add a server with --server-num"
        elif len(set(self._network.hosts)) > 1:
            remedy = "prefetch rows with the loader's rows=, compress them (--compression), or add a server host"
        return _Cause(kind="lookups", what="embedding lookups", evidence=evidence, remedy=remedy)

    def _server(self, group: _Group, num_groups: int) -> _Cause | None:
        """Name a server that is busy for most of the exchange."""
        busy = self._busy_frac()
        server = max(busy, key=lambda each: busy[each], default=-1)
        if not busy or busy[server] * (group.exchange_s + group.compute_s) < BUSY_FRAC * group.exchange_s:
            return None
        what = f"server {server}"
        evidence = f", which is busy {busy[server]:.0%} of the time"
        if num_groups > 2:
            return _too_many(what, evidence, num_groups)
        return _Cause(kind="server", what=what, evidence=evidence, remedy="add a server with --server-num")

    def _two_hops(self, group: _Group) -> _Cause | None:
        """Name a link if the two-hop plan predicts that transfers take most of the exchange."""
        plan = self._plan
        if plan is None or not plan.link_bytes_per_s or plan.predicted_s < BUSY_FRAC * group.exchange_s:
            return None
        rates = {
            rank: rate
            for node, rate in zip(plan.hosts[: plan.num_nodes], plan.link_bytes_per_s, strict=False)
            for rank in node
        }
        advice = _COMPRESS
        if plan.reply_codec == "none":
            saved_s = min(group.exchange_s, (1 - INT8_FRAC) * plan.predicted_s)
            step_s = group.compute_s + group.exchange_s
            advice += f" (up to {step_s / (step_s - saved_s):.2f} times the throughput)"
        return self._name_link(
            rates, min(rates, key=rates.__getitem__), min(plan.predicted_s, group.exchange_s), advice
        )

    def _link(self, group: _Group, num_groups: int) -> _Cause | None:
        """Name a link by the idle bandwidths measured at startup, or else one that has slowed down since."""
        by_host = {link.host: link.bytes_per_s for link in self._network.links}
        at_first = {rank: by_host[host] for rank, host in enumerate(self._network.hosts) if by_host[host]}
        since = self._link_at({rank: rate for rank, rate in self._rates.items() if rate}, group, num_groups=1)
        counts = since is not None and (since.what != ALL_LINKS or not at_first)
        return self._link_at(at_first, group, num_groups=num_groups) or (since if counts else None)

    def _link_at(self, rates: Mapping[int, float], group: _Group, *, num_groups: int) -> _Cause | None:
        """Name a member's link or the servers' links if they are busy for most of the exchange."""
        hosts = dict(enumerate(self._network.hosts))
        known = [worker for worker in group.workers if worker.rank in rates]
        if not known:
            return None
        worker = min(known, key=lambda each: rates[each.rank])
        rate = rates[worker.rank]
        num_hosts = len({hosts.get(each.rank) for each in group.workers})
        summed_bytes = 2 * (1 - 1 / num_hosts) * worker.pull_bytes  # ring all-reduce over the hosts
        seconds = (worker.push_bytes + worker.pull_bytes + summed_bytes) / rate
        best = max(rates.values())
        served_s = num_groups * worker.pull_bytes / self._config.server_num / best
        if max(seconds, served_s) < BUSY_FRAC * group.exchange_s:
            return None
        cause = self._name_link(rates, worker.rank, min(seconds, group.exchange_s), _COMPRESS)
        if cause.kind != "interface" and num_groups > 2 and served_s >= BUSY_FRAC * group.exchange_s:
            return _too_many("a server's link", f" of {format_bit_rate(best)}", num_groups)
        return cause

    def _name_link(self, rates: Mapping[int, float], rank: int, seconds: float, advice: str) -> _Cause:
        """Describe the slowest link, that of ``rank``: as an outlier, as typical, or as the wrong interface."""
        hosts = dict(enumerate(self._network.hosts))
        links = {link.host: link for link in self._network.links}
        host = hosts.get(rank, "")
        rate = rates[rank]
        others = [each for other, each in rates.items() if other != rank and hosts.get(other) != host]
        is_alone = bool(others) and statistics.median(others) >= OUTLIER_FACTOR * rate
        what = f"rank {rank}'s link" if is_alone else ALL_LINKS
        used = links[host].interface if host else ""
        evidence = f": {f'{used} of {host} at ' if used else ''}{format_bit_rate(rate)}"
        if spare := self._faster_interface(host, used, rate):
            remedy = f"export OMPI_MCA_btl_tcp_if_include={spare}, for MPICH FI_TCP_IFACE={spare}"
            return _Cause(kind="interface", what=what, evidence=f"{evidence}, {spare} is not used", remedy=remedy)
        evidence += f", {format_seconds(seconds)} per step"
        if is_alone:
            evidence += f", others have {format_bit_rate(statistics.median(others))}"
            return _Cause(kind="link", what=what, evidence=evidence, remedy=f"check its cable and port, or {advice}")
        return _Cause(kind="links", what=what, evidence=evidence, remedy=f"{advice}, or raise the global batch")

    def _faster_interface(self, host: str, used: str, bytes_per_s: float) -> str:
        """Return a much faster interface of the host than the one in use, if another host has one too."""
        own = self._ports.get(host, {})
        least = OUTLIER_FACTOR * max(bytes_per_s, own.get(used, 0.0))
        fast = [name for name, ports in self._ports.items() if max(ports.values(), default=0.0) >= least]
        return max(own, key=lambda port: own[port]) if used and host in fast and len(fast) > 1 else ""


def _is_even(workers: Sequence[WorkerTimes]) -> bool:
    sizes = [worker.num_samples for worker in workers]
    return max(sizes) - min(sizes) < 1


def _memory(capacity: CapacityEvent | None, lost_frac: float) -> Finding | None:
    """Attribute the wait for stragglers to memory, if the caps explain at least half of it."""
    if capacity is None or not capacity.memory_bound or 1 - 1 / capacity.memory_gain < lost_frac / 2:
        return None
    rank = capacity.memory_bound[0]
    num_ranks = len(capacity.memory_bound)
    cap = capacity.caps[capacity.workers.index(rank)]
    others = f" ({num_ranks} ranks are limited)" if num_ranks > 1 else ""
    return Finding(
        kind="memory",
        lost_frac=lost_frac,
        brief=f"{lost_frac:.0%} lost to the memory limit of rank {rank}",
        text=f"{lost_frac:.0%} of the throughput is lost because memory limits rank {rank} to {cap} samples{others}",
        remedy=f"micro-batches give up to {capacity.memory_gain:.2f} times the throughput: pass micro_batch= to"
        " DistributedLoader, or accumulate gradients over smaller batches in a DDP script",
    )


def _too_many(what: str, evidence: str, num_groups: int) -> _Cause:
    evidence += f": {num_groups} groups each push the whole model to it"
    remedy = "form larger groups with --sync-mode hybrid and --sync-group-size"
    return _Cause(kind="groups", what=what, evidence=evidence, remedy=remedy)
