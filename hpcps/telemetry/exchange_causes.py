"""The rules of the bottleneck diagnosis that attribute communication time to lookups, a server or a link."""

from __future__ import annotations

import statistics
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from hpcps.core.config import RunConfig
from hpcps.core.events import (
    Event,
    ExchangeEvent,
    LinksEvent,
    LoadEvent,
    NetworkEvent,
    OptimizerEvent,
    RunEvent,
)
from hpcps.core.units import counted, format_bit_rate, format_seconds
from hpcps.telemetry.findings import Finding, GroupTimes

__all__ = ["ExchangeCauses"]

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
class _Cause:
    """The bottleneck of an exchange. ``evidence`` continues the sentence that ends with ``what``."""

    kind: str
    what: str
    evidence: str
    remedy: str


class ExchangeCauses:
    """Collects the events about servers and links."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._busy: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=KEPT_LOADS))
        self._rates: dict[int, float] = {}
        """By rank: bandwidth to and from the servers, as measured during training."""
        self._network = NetworkEvent(links=(), hosts=())
        self._ports: dict[str, dict[str, float]] = {}
        self.optimizer_on = ""  # "workers" or "servers", once an event has told
        self._plan: ExchangeEvent | None = None
        """The plan of the two-hop exchange, which is used while the optimizer runs on the workers."""

    def note(self, event: Event) -> None:
        """Record any event."""
        match event:
            case RunEvent():
                self._ports[event.host] = event.ports_bytes_per_s
            case NetworkEvent():
                self._network = event
            case OptimizerEvent():
                self.optimizer_on = event.on
            case ExchangeEvent():
                self._plan = event
            case LoadEvent():
                self.note_load(event.server, busy_s=event.busy_s, seconds=event.seconds)
            case LinksEvent():  # pulls measure the link alone; a push also waits for its server
                self._rates[event.worker] = max(event.pull_bytes_per_s)

    def note_load(self, server: int, *, busy_s: float, seconds: float) -> None:
        """Record that a server was busy for ``busy_s`` of an interval."""
        if seconds > 0:
            self._busy[server].append(busy_s / seconds)

    def busy_frac(self) -> dict[int, float]:
        """Return the utilization of each server."""
        return {server: statistics.median(busy) for server, busy in sorted(self._busy.items())}

    def describe(self, groups: Sequence[GroupTimes], lost_frac: float) -> Finding:
        """Describe the throughput lost to communication: a busy server, a slow link, or too little compute."""
        worst = max(groups, key=lambda group: group.exchange_s)
        if not self._network.hosts and worst.workers[0].rank == 0:
            brief = f"the optimizer takes {lost_frac:.0%}"
            text = f"{brief} of a step; a single process has no communication"
            return Finding(kind="optimizer", lost_frac=lost_frac, brief=brief, text=text)
        if self.optimizer_on == "workers" and len(groups) == 1:
            cause = self._two_hops(worst)
        else:
            cause = self._server(worst, len(groups)) or self._link(worst, len(groups))
        brief = f"{lost_frac:.0%} lost to"
        waits = f"{lost_frac:.0%} of the throughput is lost waiting for"
        if cause is not None:
            brief = f"{brief} {cause.what}"
            text = f"{waits} {cause.what}{cause.evidence}"
            is_link = cause.kind in ("link", "links", "groups")
            remedy = cause.remedy + (self._local_steps(len(groups)) if is_link else "")
            return Finding(kind=cause.kind, lost_frac=lost_frac, brief=brief, text=text, remedy=remedy)
        slowest = max(worst.workers, key=lambda each: each.compute_s)  # quoted as in the report's table
        compute, wait = map(format_seconds, (slowest.compute_s, slowest.idle_s))
        kind = "exchange"
        text = f"{waits} communication"
        may_overlap = not (self._config.overlap or self._config.ddp or self._config.wants_local_steps)
        remedy = "raise the global batch" + (", or try --overlap 1" if may_overlap else "")
        if worst.exchange_s >= worst.compute_s:
            if sum(len(group.workers) for group in groups) == 1:
                kind = "model"
                text = "steps are too short"
                remedy = "use a larger global batch"
            elif self._busy or self.optimizer_on == "workers":  # else a server that has yet to report may be the cause
                kind = "model"
                text = "the model is too small to gain from more workers"
                remedy = "use fewer workers or a larger global batch"
        if len(set(self._network.hosts)) > 1:  # a DDP script's own all-reduce has no plan that names a link
            remedy += self._local_steps(len(groups))
        text = f"{text}: in a step, rank {slowest.rank} computes for {compute} and waits for {wait}"
        return Finding(kind=kind, lost_frac=lost_frac, brief=f"{brief} communication", text=text, remedy=remedy)

    def blame_cores(self, findings: Sequence[Finding], *, is_emulated: bool) -> list[Finding]:
        """Where ranks outnumber a host's CPUs, join the losses that waits for a CPU explain into one finding.

        Those are jitter and, if no network is involved, communication for which no server or link is to blame.
        There, a real device that seems to have slowed down has waited for a CPU too, which those losses include.
        """
        ranks, cpus = Counter(self._network.hosts), self._network.num_cpus
        host = max(cpus, key=lambda each: ranks[each] / cpus[each], default="")
        kinds = ("varies", "exchange", "model") if len(ranks) == 1 else ("varies",)
        if not host or ranks[host] <= cpus[host]:
            return list(findings)
        if len(ranks) == 1 and not is_emulated:
            findings = [each for each in findings if each.kind != "throttled"]
        lost_frac = sum(each.lost_frac for each in findings if each.kind in kinds)
        cores = Finding(
            kind="cores",
            lost_frac=lost_frac,
            brief=f"{lost_frac:.0%} lost to too few cores",
            text=f"{lost_frac:.0%} of the throughput is lost to too few cores: {ranks[host]} ranks share"
            f" {counted(cpus[host], 'CPU')} on {host}",
            remedy="give each rank a core, start fewer workers, or raise the global batch",
        )
        return [cores, *(each for each in findings if each.kind not in kinds)]

    def _local_steps(self, num_groups: int) -> str:
        """Continue a remedy for a slow link, unless the job has ruled out local steps or already chooses them."""
        if not self._config.wants_local_steps:
            return f", or {_LOCAL_STEPS}"
        return ", or raise --local-steps" if num_groups > 1 and self.optimizer_on == "workers" else ""

    def lookups(self, groups: Sequence[GroupTimes], lost_frac: float) -> Iterator[Finding]:
        """Split the loss to communication into embedding lookups and the rest, if lookups are at least half of it."""
        members = [(each, min(each.rows_wait_s, group.exchange_s)) for group in groups for each in group.workers]
        possible = sum(each.speed for each, _ in members)
        frac = sum(each.speed * wait_s / each.step_s for each, wait_s in members) / possible
        if not frac or frac < lost_frac / 2:
            return
        step_s = possible / sum(each.speed / each.step_s for each, _ in members)
        busy = max(self.busy_frac().values(), default=0.0)
        remedy = "raise the global batch"  # rows= prefetches only from a network or a disk
        if busy >= BUSY_FRAC:
            remedy = f"add a server with --server-num, because one is busy {busy:.0%} of the time"
        elif len(set(self._network.hosts)) > 1 or self._config.tables.memory_bytes:
            remedy = "prefetch with DistributedLoader(rows=...), use --compression, or add a server host"
        for kind, what, part, fix in (
            ("lookups", "embedding lookups", frac, remedy),
            ("exchange", "gradient sums and updates", lost_frac - frac, "raise the global batch"),
        ):
            took = f"{format_seconds(part * step_s)} of a step of {format_seconds(step_s)}"
            text = f"{part:.0%} of the throughput is lost waiting for {what}: {took}"
            yield Finding(kind=kind, lost_frac=part, brief=f"{part:.0%} lost to {what}", text=text, remedy=fix)

    def _server(self, group: GroupTimes, num_groups: int) -> _Cause | None:
        """Name a server that is busy for most of the exchange."""
        busy = self.busy_frac()
        server = max(busy, key=lambda each: busy[each], default=-1)
        if not busy or busy[server] * (group.exchange_s + group.compute_s) < BUSY_FRAC * group.exchange_s:
            return None
        what = f"server {server}"
        evidence = f", which is busy {busy[server]:.0%} of the time"
        if num_groups > 2:
            return _too_many(what, evidence, num_groups)
        return _Cause(kind="server", what=what, evidence=evidence, remedy="add a server with --server-num")

    def _two_hops(self, group: GroupTimes) -> _Cause | None:
        """Name a link if the two-hop plan predicts that transfers take most of the exchange."""
        plan = self._plan
        if plan is None or not plan.link_bytes_per_s or plan.predicted_s < BUSY_FRAC * group.exchange_s:
            return None
        nodes = zip(plan.hosts[: plan.num_nodes], plan.link_bytes_per_s, strict=False)
        rates = {rank: rate for node, rate in nodes for rank in node}
        advice = _COMPRESS
        if plan.reply_codec == "none":
            saved_s = min(group.exchange_s, (1 - INT8_FRAC) * plan.predicted_s)
            step_s = group.compute_s + group.exchange_s
            advice += f" (up to {step_s / (step_s - saved_s):.2f} times the throughput)"
        slowest = min(rates, key=rates.__getitem__)
        return self._name_link(rates, slowest, min(plan.predicted_s, group.exchange_s), advice)

    def _link(self, group: GroupTimes, num_groups: int) -> _Cause | None:
        """Name a link by the idle bandwidths measured at startup, or else one that has slowed down since."""
        by_host = {link.host: link.bytes_per_s for link in self._network.links}
        at_first = {rank: by_host[host] for rank, host in enumerate(self._network.hosts) if by_host[host]}
        since = self._link_at({rank: rate for rank, rate in self._rates.items() if rate}, group, num_groups=1)
        counts = since is not None and (since.what != ALL_LINKS or not at_first)
        return self._link_at(at_first, group, num_groups=num_groups) or (since if counts else None)

    def _link_at(self, rates: Mapping[int, float], group: GroupTimes, *, num_groups: int) -> _Cause | None:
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


def _too_many(what: str, evidence: str, num_groups: int) -> _Cause:
    evidence += f": {num_groups} groups each push the whole model to it"
    remedy = "form larger groups with --sync-mode hybrid and --sync-group-size"
    return _Cause(kind="groups", what=what, evidence=evidence, remedy=remedy)
