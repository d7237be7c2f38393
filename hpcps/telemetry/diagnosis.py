"""What holds a run back, in words, by rules on numbers. Pure: events in, findings out.

A cluster can do what its workers would do if each computed all the time: the sum of their speeds. What a run does less
is lost to somebody, and that is told apart for each group of workers that step together:

    |<---------------- step ----------------->|
    compute of the slowest member  | exchange       everybody waits for links and servers
    own compute | waits            | exchange       the others wait for the slowest member

Who is slowest is asked step by step, and compute counts by its mean, so that stalls do. The exchange counts by its
median, so that an evaluation between two steps does not: such pauses are told apart.

A worker that became slower costs what it did before. The dearest loss is the verdict. The progress line, the
report and ``hpcps top`` all judge by these rules.
"""

from __future__ import annotations

import statistics
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass

import numpy as np
import numpy.typing as npt

from hpcps.core.config import RunConfig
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
)
from hpcps.core.units import format_bit_rate, format_seconds
from hpcps.policy.config import CapacityConfig

__all__ = ["SETTLE_STEPS", "STEP_FIELDS", "Evidence", "Finding", "Diagnosis", "WorkerTimes"]

SETTLE_STEPS = CapacityConfig().settle_steps
"""First steps of a worker that are never steady: as many as the speed measurement takes."""
STEP_FIELDS = ("step", "num_samples", "compute_s", "wait_s", "step_s", "push_bytes", "pull_bytes")
"""What a step is judged by."""
_STEP, _COMPUTE, _WHOLE = map(STEP_FIELDS.index, ("step", "compute_s", "step_s"))
WORTH_FRAC = 0.10
"""A run that gets more than all but this of what its cluster can do is balanced."""
TOLD_FRAC = 0.05
"""Smaller losses are not spoken of."""
BUSY_FRAC = 0.6
"""A server that works for so much of the exchange is what the workers wait for; the same of a link."""
APART = 2.0
"""A link so many times as slow as the median one is slow by itself; a port so many times as quick is the better one."""
ALL_LINKS = "the links"
INT8_FRAC = 0.25
"""Of the bytes of float32."""
KEPT_LOADS = 5
"""Last reports of a server whose median counts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerTimes:
    """The usual one of some steps of a worker; see `StepEvent`."""

    rank: int
    num_steps: int
    num_samples: float
    compute_s: float
    wait_s: float
    step_s: float
    push_bytes: float
    pull_bytes: float

    @property
    def speed(self) -> float:
        """Samples a second while it computes."""
        return self.num_samples / self.compute_s

    @property
    def idle_s(self) -> float:
        """Of a step."""
        return max(0.0, self.step_s - self.compute_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """One thing that holds the run back.

    Args:
        kind: balanced, shares, slowest, varies, throttled, server, groups, interface, link, links, model, exchange or,
            in one process, optimizer; and pauses.
        lost_frac: part of the cluster's possible speed that it costs.
        brief: what is so, for the progress line.
        text: the same with its evidence.
        remedy: what to do; empty: nothing.
    """

    kind: str
    lost_frac: float
    brief: str
    text: str
    remedy: str = ""

    def __str__(self) -> str:
        return f"{self.text}: {self.remedy}" if self.remedy else self.text


@dataclass(frozen=True, slots=True, kw_only=True)
class Diagnosis:
    """What a run did, what it could, and why not more.

    Args:
        samples_per_s: of all workers, as it was in the end.
        possible_samples_per_s: if all workers computed all the time.
        s_star: time of equal shares over that of the best ones, from the workers' speeds.
        workers: usual steps, in rank order.
        busy_frac: part of the time that each server works, by its index.
        findings: of the steps, the dearest first, then of pauses; never empty.
    """

    samples_per_s: float
    possible_samples_per_s: float
    s_star: float
    workers: tuple[WorkerTimes, ...]
    busy_frac: dict[int, float]
    findings: tuple[Finding, ...]

    @property
    def reached_frac(self) -> float:
        """What the run did of what it could do."""
        return min(1.0, self.samples_per_s / self.possible_samples_per_s)

    def described(self) -> dict[str, object]:
        """All numbers, for a machine."""
        return {"verdict": str(self), "reached_frac": self.reached_frac, **asdict(self)}

    def __str__(self) -> str:
        return str(self.findings[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class _Group:
    """Workers that step together, how long the slowest of them computes, and what a step takes longer; besides,
    the part of all time in pauses, which are longer than a step.
    """

    workers: tuple[WorkerTimes, ...]
    compute_s: float
    exchange_s: float
    pause_frac: float

    @classmethod
    def of(cls, steps: Mapping[int, npt.NDArray[np.float64]]) -> _Group:
        """From its members' steps; one that has no samples is none of its workers."""
        means = {rank: (own.sum(axis=0) / len(own)).tolist() for rank, own in steps.items()}
        rows = np.concatenate(list(steps.values()))
        if len(steps) > 1:  # the slowest member's row of each step that most have told of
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
            usual = dict(zip(STEP_FIELDS[1:], own[1:], strict=True), step_s=compute_s + exchange_s)
            if usual["num_samples"] > 0 and usual["compute_s"] > 0:
                workers.append(WorkerTimes(rank=rank, num_steps=len(steps[rank]), **usual))
        return cls(workers=tuple(workers), compute_s=compute_s, exchange_s=exchange_s, pause_frac=pause_frac)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Cause:
    """What an exchange waits for; the evidence goes on with its sentence."""

    kind: str
    what: str
    evidence: str
    remedy: str


class Evidence:
    """What the events of a run have said so far, besides its steps."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._began_s = 0.0
        self._s_star = 0.0
        self._members: tuple[tuple[int, ...], ...] = ()
        self._slower: dict[int, tuple[float, float]] = {}
        """By rank: how many times as long as at first it takes, and since when."""
        self._busy: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=KEPT_LOADS))
        self._rates: dict[int, float] = {}
        """By rank: bytes a second to and from the servers, as found while it trains."""
        self._network = NetworkEvent(links=(), hosts=())
        self._ports: dict[str, dict[str, float]] = {}
        self._on_workers = False
        self._plan: ExchangeEvent | None = None
        """Of the two-hop exchange, which is in use while the optimizer is on the workers."""

    def note(self, event: Event) -> None:
        """Take in any event; those of one kind in order of time."""
        match event:
            case RunEvent():
                self._began_s, self._ports[event.host] = event.began_s, event.ports_bytes_per_s
            case NetworkEvent():
                self._network = event
            case OptimizerEvent():
                self._on_workers = event.on == "workers"
            case ExchangeEvent():
                self._plan = event
            case CapacityEvent():
                self._s_star = event.s_star
            case GroupingEvent():
                self._members = event.groups
            case ChangeEvent():
                self._slower[event.worker] = self._slower.get(event.worker, (1.0, 0.0))[0] * event.ratio, event.t_s
            case LoadEvent():
                self.note_load(event.server, busy_s=event.busy_s, seconds=event.seconds)
            case LinksEvent():  # a push also waits for its server to take it, an answer for the link alone
                self._rates[event.worker] = max(event.pull_bytes_per_s)

    def note_load(self, server: int, *, busy_s: float, seconds: float) -> None:
        """A server worked for a part of an interval."""
        if seconds > 0:
            self._busy[server].append(busy_s / seconds)

    def judge(self, steps: Mapping[int, npt.ArrayLike]) -> Diagnosis | None:
        """Find what holds a run back; None where no step has samples.

        Args:
            steps: by rank, a row of ``STEP_FIELDS`` for each of its last steps, at least one.
        """
        groups = self._groups(steps)
        workers = sorted((each for group in groups for each in group.workers), key=lambda each: each.rank)
        if not workers:
            return None
        speeds = [worker.speed for worker in workers]
        possible, rate = sum(speeds), sum(worker.num_samples / worker.step_s for worker in workers)
        s_star = self._s_star or statistics.fmean(speeds) / min(speeds)
        members = [(group, each) for group in groups for each in group.workers]
        uneven = sum(each.speed * (group.compute_s - each.compute_s) / each.step_s for group, each in members)
        between = sum(each.speed * group.exchange_s / each.step_s for group, each in members)
        findings = [
            self._slowest(groups, uneven / possible, s_star=s_star),
            self._exchange(groups, between / possible),
            *self._throttled(workers),
        ]
        findings = sorted((each for each in findings if each.lost_frac >= TOLD_FRAC), key=lambda each: -each.lost_frac)
        if not findings or findings[0].lost_frac < WORTH_FRAC:
            part = f"balanced: {min(1.0, rate / possible):.0%} of"
            brief, text = f"{part} the possible", f"{part} what this cluster can do"
            findings.insert(0, Finding(kind="balanced", lost_frac=0.0, brief=brief, text=text))
        if (paused := statistics.fmean(group.pause_frac for group in groups)) >= TOLD_FRAC:
            brief = f"pauses take {paused:.0%}"
            text, remedy = f"between those steps, {brief} of all time", "if they are evaluations or saves, make fewer"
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
        """Those of now. Hybrid mode begins with one, and may stay so."""
        first = [(rank,) for rank in steps] if self._config.sync_mode == "async" else [tuple(steps)]
        rows = {rank: np.asarray(own, np.float64) for rank, own in steps.items()}
        members = ({rank: rows[rank] for rank in group if rank in rows} for group in self._members or first)
        return [group for group in map(_Group.of, filter(None, members)) if group.workers]

    def _slowest(self, groups: Sequence[_Group], lost_frac: float, *, s_star: float) -> Finding:
        """Members of a group wait for the one that computes longest."""
        widest = max(groups, key=lambda group: group.compute_s - min(each.compute_s for each in group.workers))
        slowest = max(widest.workers, key=lambda each: each.compute_s)
        rank, mean_s = slowest.rank, statistics.fmean(each.compute_s for each in widest.workers)
        if widest.compute_s - slowest.compute_s > slowest.compute_s - mean_s:
            return Finding(
                kind="varies",
                lost_frac=lost_frac,
                brief=f"waits {lost_frac:.0%} as compute varies",
                text=f"workers wait {lost_frac:.0%} of the time for each other, as each step has another slowest one",
                remedy="tell the loader what samples cost, read data ahead by num_workers, give each rank its cores",
            )
        text = f"{lost_frac:.0%} of the cluster's speed is lost waiting for rank {rank}, which computes longest"
        kind, remedy = (
            "slowest",
            "look at how it reads its data, what else runs there, its memory and partition.min_share",
        )
        if not self._config.heterogeneous:
            kind, text = "shares", f"{text}, as all get equal shares"
            remedy = f"--heterogeneous gives each its share and makes steps up to {s_star:.2f} times as fast"
        brief = f"waits {lost_frac:.0%} for rank {rank}"
        return Finding(kind=kind, lost_frac=lost_frac, brief=brief, text=text, remedy=remedy)

    def _throttled(self, workers: Sequence[WorkerTimes]) -> Iterator[Finding]:
        """Workers that are slower than they were; where all are, the script asks more of them."""
        changes = [(worker, *self._slower.get(worker.rank, (1.0, 0.0))) for worker in workers]
        common = max(1.0, min(ratio for _, ratio, _ in changes))
        changes = [(worker, ratio / common, since_s) for worker, ratio, since_s in changes]
        before = sum(worker.speed * max(1.0, ratio) for worker, ratio, _ in changes)
        for worker, ratio, since_s in changes:
            lost_frac, since = worker.speed * (ratio - 1.0) / before, format_seconds(since_s - self._began_s)
            yield Finding(
                kind="throttled",
                lost_frac=lost_frac,
                brief=f"loses {lost_frac:.0%} as rank {worker.rank} slowed",
                text=f"rank {worker.rank} takes {ratio:.1f} times as long since {since} into the run",
                remedy="look at its temperature, its clock and what else runs there",
            )

    def _exchange(self, groups: Sequence[_Group], lost_frac: float) -> Finding:
        """All workers wait for what lies between them: a busy server, a slow link, or more bytes than work."""
        dearest = max(groups, key=lambda group: group.exchange_s)
        if not self._network.hosts and dearest.workers[0].rank == 0:
            brief = f"the optimizer takes {lost_frac:.0%}"
            text = f"one process, which waits for nobody: {brief} of a step"
            return Finding(kind="optimizer", lost_frac=lost_frac, brief=brief, text=text)
        if self._on_workers:
            cause = self._two_hops(dearest)
        else:
            cause = self._server(dearest, len(groups)) or self._link(dearest, len(groups))
        brief, waits = f"waits {lost_frac:.0%} for", f"workers wait {lost_frac:.0%} of the time for"
        if cause is not None:
            brief, text = f"{brief} {cause.what}", f"{waits} {cause.what}{cause.evidence}"
            return Finding(kind=cause.kind, lost_frac=lost_frac, brief=brief, text=text, remedy=cause.remedy)
        took = f"a step computes {format_seconds(dearest.compute_s)} and exchanges {format_seconds(dearest.exchange_s)}"
        kind, text = "exchange", f"{waits} the exchange"
        remedy = "raise the global batch" + ("" if self._config.overlap else ", or try --overlap 1")
        if dearest.exchange_s >= dearest.compute_s:
            if sum(len(group.workers) for group in groups) == 1:
                kind, text, remedy = "model", "steps are too short", "use a larger global batch"
            elif self._busy or self._on_workers:  # else it may be a server, which has yet to report
                kind, text = "model", "the model is too small to gain from more workers"
                remedy = "use fewer, or a larger global batch"
        brief, text = f"{brief} the exchange", f"{text}: {took}"
        return Finding(kind=kind, lost_frac=lost_frac, brief=brief, text=text, remedy=remedy)

    def _server(self, group: _Group, num_groups: int) -> _Cause | None:
        """A server works for most of the exchange."""
        busy = self._busy_frac()
        server = max(busy, key=lambda each: busy[each], default=-1)
        if not busy or busy[server] * (group.exchange_s + group.compute_s) < BUSY_FRAC * group.exchange_s:
            return None
        what, evidence = f"server {server}", f", which works {busy[server]:.0%} of the time"
        if num_groups > 2:
            return _too_many(what, evidence, num_groups)
        return _Cause(kind="server", what=what, evidence=evidence, remedy="add one by --server-num")

    def _two_hops(self, group: _Group) -> _Cause | None:
        """The links carry the gradient for most of the time that workers wait, by the rates of its plan."""
        plan = self._plan
        if plan is None or not plan.link_bytes_per_s or plan.predicted_s < BUSY_FRAC * group.exchange_s:
            return None
        rates = {
            rank: rate
            for node, rate in zip(plan.hosts[: plan.num_nodes], plan.link_bytes_per_s, strict=False)
            for rank in node
        }
        advice = "send less by --compression '*=auto'"
        if plan.reply_codec == "none":
            saved_s = min(group.exchange_s, (1 - INT8_FRAC) * plan.predicted_s)
            step_s = group.compute_s + group.exchange_s
            advice += f" (up to {step_s / (step_s - saved_s):.2f} times the throughput)"
        return self._name_link(
            rates, min(rates, key=rates.__getitem__), min(plan.predicted_s, group.exchange_s), advice
        )

    def _link(self, group: _Group, num_groups: int) -> _Cause | None:
        """By the rates of the start, when each link had nothing else to carry; else one that has become slow since."""
        by_host = {link.host: link.bytes_per_s for link in self._network.links}
        at_first = {rank: by_host[host] for rank, host in enumerate(self._network.hosts) if by_host[host]}
        since = self._link_at({rank: rate for rank, rate in self._rates.items() if rate}, group, num_groups=1)
        counts = since is not None and (since.what != ALL_LINKS or not at_first)
        return self._link_at(at_first, group, num_groups=num_groups) or (since if counts else None)

    def _link_at(self, rates: Mapping[int, float], group: _Group, *, num_groups: int) -> _Cause | None:
        """Bytes are on a member's link, or on those of the servers, for most of the exchange."""
        hosts = dict(enumerate(self._network.hosts))
        known = [worker for worker in group.workers if worker.rank in rates]
        if not known:
            return None
        worker = min(known, key=lambda each: rates[each.rank])
        rate, num_hosts = rates[worker.rank], len({hosts.get(each.rank) for each in group.workers})
        summed_bytes = 2 * (1 - 1 / num_hosts) * worker.pull_bytes  # round the hosts, twice
        seconds = (worker.push_bytes + worker.pull_bytes + summed_bytes) / rate
        best = max(rates.values())
        served_s = num_groups * worker.pull_bytes / self._config.server_num / best
        if max(seconds, served_s) < BUSY_FRAC * group.exchange_s:
            return None
        cause = self._name_link(
            rates, worker.rank, min(seconds, group.exchange_s), "send less by --compression '*=auto'"
        )
        if cause.kind != "interface" and num_groups > 2 and served_s >= BUSY_FRAC * group.exchange_s:
            return _too_many("a server's link", f" of {format_bit_rate(best)}", num_groups)
        return cause

    def _name_link(self, rates: Mapping[int, float], rank: int, seconds: float, advice: str) -> _Cause:
        """The slowest link, that of a rank, holds a step up for some time: by itself, as all do, or by its port."""
        hosts, links = dict(enumerate(self._network.hosts)), {link.host: link for link in self._network.links}
        host, rate = hosts.get(rank, ""), rates[rank]
        others = [each for other, each in rates.items() if other != rank and hosts.get(other) != host]
        is_alone = bool(others) and statistics.median(others) >= APART * rate
        what = f"rank {rank}'s link" if is_alone else ALL_LINKS
        used = links[host].interface if host else ""
        evidence = f": {f'{used} of {host} at ' if used else ''}{format_bit_rate(rate)}"
        if spare := self._spare_port(host, used, rate):
            remedy = f"export OMPI_MCA_btl_tcp_if_include={spare}, for MPICH FI_TCP_IFACE={spare}"
            return _Cause(kind="interface", what=what, evidence=f"{evidence}, {spare} is not used", remedy=remedy)
        evidence += f", {format_seconds(seconds)} of a step"
        if is_alone:
            evidence += f", others have {format_bit_rate(statistics.median(others))}"
            return _Cause(kind="link", what=what, evidence=evidence, remedy=f"look at its cable and port, or {advice}")
        return _Cause(kind="links", what=what, evidence=evidence, remedy=f"{advice}, or raise the global batch")

    def _spare_port(self, host: str, used: str, bytes_per_s: float) -> str:
        """A much quicker port of a host than the one that it uses, if another host has such a one too."""
        own = self._ports.get(host, {})
        least = APART * max(bytes_per_s, own.get(used, 0.0))
        quick = [name for name, ports in self._ports.items() if max(ports.values(), default=0.0) >= least]
        return max(own, key=lambda port: own[port]) if used and host in quick and len(quick) > 1 else ""


def _too_many(what: str, evidence: str, num_groups: int) -> _Cause:
    evidence += f": {num_groups} groups send it the whole model each"
    remedy = "form larger groups by --sync-mode hybrid and --sync-group-size"
    return _Cause(kind="groups", what=what, evidence=evidence, remedy=remedy)
