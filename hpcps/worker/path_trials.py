"""Start-up benchmarks that choose the transport for pushes and the reduction within a group.

Each trial runs the same code as training. Unless it says otherwise, a function is collective over the workers and
returns the same result on all of them; the first worker reports it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

import msgspec
import numpy as np

from hpcps.core.events import ONE_HOST, SHARED_MEMORY, PathEvent
from hpcps.core.units import KiB, MiB, format_bit_rate
from hpcps.exchange.planner import find_topology
from hpcps.policy.chunk_placement import chunk_bytes
from hpcps.policy.paths import MAX_BLOCKED_FRAC, choose_path
from hpcps.worker.client import WorkerClient
from hpcps.worker.exchange import NUM_FACTS, Batch, GroupExchange
from hpcps.worker.exchange_control import ExchangeUse, SegmentRule
from hpcps.worker.link_survey import PROBE_SENDERS

__all__ = [
    "Staging",
    "choose_exchange",
    "choose_nccl",
    "choose_push_transport",
    "may_choose_nccl",
    "choose_shard_sums",
    "restore_reductions",
    "spans_hosts",
    "survey_links",
]

logger = logging.getLogger(__name__)

TorchTrial = Callable[[int], Callable[[], None]]
"""Returns a function that all-reduces this many bytes by NCCL or gloo."""

_KEPT = "same as before the checkpoint, to keep the rounding"
_TRIAL = "the speed test of the gradient sum"
_NCCL_GROUP = "ranks "
"""Begins the key of a group's choice for or against NCCL in `WorkerCollectives.reductions`."""
_OVER_UPLINK = "rma", "the uplink is the limit"
_BREAK_EVEN_BYTES_PER_S = 10e9 / 8
"""The link rate above which encoding on the CPU takes longer than it saves; from ``make bench ONLY=cpu``."""
_NUM_TRIALS = 2
"""Timed runs per path; the fastest counts."""
_TRIAL_S = 0.1
_LEAST_TRIAL_BYTES, _MOST_TRIAL_BYTES = 256 * KiB, 32 * MiB
"""A trial uses the model's size, capped at what the slowest link carries in `_TRIAL_S`, clamped to these bounds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Staging:
    """What the exchange costs on a GPU, and NCCL does not.

    Args:
        trial: returns a function that copies this many bytes to the host and back.
        widening: the bytes that the exchange sums per byte of the gradient; 2 for 16-bit parameters.
        fits: the device has room for a second copy of the gradient.
    """

    trial: TorchTrial = lambda _: lambda: None
    widening: float = 1.0
    fits: bool = True


@dataclass(slots=True)
class _Choice:
    """A transport or a reduction; ``path`` is empty until it is chosen, and ``rates`` has the paths that were timed."""

    path: str = ""
    reason: str = ""
    rates: dict[str, float] = field(default_factory=dict)
    rules_out_torch: bool = False
    needs_one_host: bool = False
    """It holds only while no group spans hosts."""

    @classmethod
    def fastest(cls, rates: dict[str, float], blocked_frac: float = 0.0) -> _Choice:
        return cls(*choose_path(rates, blocked_frac=blocked_frac), rates)

    def event(self, what: str) -> PathEvent:
        return PathEvent(what=what, chosen=self.path, bytes_per_s=self.rates, reason=self.reason)


def choose_exchange(
    client: WorkerClient,
    model_bytes: int,
    *,
    on_gpu: bool = False,
    torch_trial: TorchTrial | None = None,
    staging: Staging | None = None,
    open_gloo: Callable[[], TorchTrial | None] | None = None,
    place: str = "workers",
) -> list[PathEvent]:
    """Choose how groups sum their gradients, and the transport of the first of two hops.

    Args:
        client: this worker's client.
        model_bytes: the size of the gradient.
        on_gpu: this worker computes on a GPU.
        torch_trial: the process group of a DDP script, which competes with MPI and two hops and is preferred.
        staging: the further costs of these two on a GPU.
        open_gloo: forms the gloo group that competes for a native script on CPUs; returns None if that fails.
        place: where the optimizer runs.
    """
    staging = staging or Staging()
    if why_torch := _why_only_torch(client, staging, has_process_group=torch_trial is not None):
        client.reductions[place] = "torch"
        if open_gloo is not None and place == "workers":
            _warn_of_unused_codec(client, "NCCL and gloo")
        return [_report(client, PathEvent(what="reduction", chosen="torch", reason=why_torch), place)]
    if place == "workers":
        _warn_of_fast_links(client)
    transport, reduction = _given_paths(client, place, on_gpu=on_gpu)
    may_use_torch = _may_use_torch(client) and not reduction.rules_out_torch
    if open_gloo and not reduction.path and may_use_torch and not client.gather([on_gpu], _TRIAL).any():
        torch_trial = open_gloo()
    may_push = reduction.path not in ("mpi", "torch")
    transport, reduction, rates = _choose_open_paths(client, model_bytes, transport, reduction)
    if torch_trial is not None and may_use_torch:
        path = transport.path if reduction.path == "servers" else reduction.path
        has_gpu = client.gather([on_gpu], "the other workers' devices").any()
        torch_rate, own_rate = _time_against_torch(
            client, model_bytes, path, torch_trial, staging=staging if has_gpu else None, own_rate=rates.get(path)
        )
        compared = {**reduction.rates, "torch": torch_rate, reduction.path: own_rate}
        # In a tie, a script keeps the library that it was written for.
        names = ("torch", reduction.path) if open_gloo is None else (reduction.path, "torch")
        reduction = _Choice(*choose_path({name: compared[name] for name in names}), compared)
    return _use_paths(client, transport, reduction, place=place, may_push=may_push and reduction.path != "torch")


def _choose_open_paths(
    client: WorkerClient, model_bytes: int, transport: _Choice, reduction: _Choice
) -> tuple[_Choice, _Choice, dict[str, float]]:
    """Time the candidates for what is not chosen yet. Returns the transport, the reduction and all measured rates."""
    paths = [] if reduction.path in ("mpi", "torch") else [transport.path] if transport.path else ["rma", "p2p"]
    paths += [] if reduction.path == "servers" else ["mpi"]
    if len(paths) == 1:
        return transport, reduction, {}
    rates, blocked_frac = _time_exchanges(client, _trial_bytes(client, model_bytes), paths)
    if not transport.path:
        transport = _Choice.fastest({name: rates[name] for name in ("rma", "p2p")}, blocked_frac)
        client.flush_frac = blocked_frac
    if not reduction.path:
        reduction = _Choice.fastest({"mpi": rates["mpi"], "servers": rates[transport.path]})
    return transport, reduction, rates


def _use_paths(
    client: WorkerClient, transport: _Choice, reduction: _Choice, *, place: str, may_push: bool
) -> list[PathEvent]:
    """Put the choices into effect, and report them."""
    events = [transport.event("transport")] if may_push else []
    if not may_push and client.config.comm.mode != "auto":
        events = [PathEvent(what="transport", chosen="none", reason="with comm.reduce=mpi nothing is pushed")]
    if reduction.path == "mpi" and place == "workers":
        _warn_of_unused_codec(client, "MPI")
    if not (reduction.needs_one_host and client.spans_hosts(client.roles.workers) and len(client.grouping.groups) > 1):
        client.reductions[place] = reduction.path  # otherwise later groups may span hosts, and need the trial
    client.is_exchange_one_sided = transport.path == "rma"
    if place == "servers":
        # In sync mode pushes meet traffic in both directions, as in this trial and unlike in their own.
        if transport.path == "p2p" and transport.rates and client.config.sync_mode == "sync":
            client.channel.put_to(())
        else:
            events = []
    return [_report(client, event, place) for event in (*events, reduction.event("reduction"))]


def may_choose_nccl(client: WorkerClient) -> bool:
    """Whether the settings let NCCL compete for a native script's group on several hosts. Not collective."""
    is_whole_over_uplink = client.has_racks and len(client.grouping.groups) == 1
    is_free = _may_use_torch(client) and not (client.config.ddp or is_whole_over_uplink)
    return is_free and spans_hosts(client) and client.spans_hosts(client.group.workers)


def choose_nccl(client: WorkerClient, model_bytes: int, *, trial: TorchTrial, staging: Staging, place: str) -> bool:
    """Return whether NCCL sums over this group's hosts, by the trial of a DDP script. Collective over the group.

    The choice is kept for these members, also in checkpoints.
    """
    name = f"{_NCCL_GROUP}{list(client.group.workers)}"
    if not client.gather_group([name in client.reductions], _TRIAL).all():
        other = client.reduction(place)
        path = "rma" if other == "servers" and client.is_exchange_one_sided else other
        pair = _time_against_torch(client, model_bytes, path, trial, staging=staging, everyone=False)
        choice = _Choice.fastest(dict(zip(("torch", other), pair, strict=True)))
        client.reductions[name] = choice.path
        _report(client, choice.event("reduction"), place)
    return client.reductions[name] == "torch"


def choose_push_transport(client: WorkerClient) -> PathEvent:
    """For an optimizer on the servers, choose between one-sided and two-sided pushes."""
    if "workers" not in client.reductions:
        _warn_of_fast_links(client)
    transport = _given_transport(client)
    if not transport.path:
        memory_of = client.channel.transport.memory_of
        workers = client.roles.workers
        remote = {
            rank: [each for each in workers if memory_of(each) != memory_of(rank)] for rank in client.roles.servers
        }
        server = max(remote, key=lambda each: len(remote[each]))
        if client.has_racks and client.grouping.period:  # a trial would take seconds over a slow uplink
            transport = _Choice(*_OVER_UPLINK)
        elif client.grouping.period and client.flush_frac <= MAX_BLOCKED_FRAC:
            transport = _Choice("rma", "no step waits for the pushes of local steps")
        else:
            transport = _Choice.fastest(*_time_pushes(client, server, remote[server][:PROBE_SENDERS]))
        if transport.path == "rma":
            client.channel.put_to([server for server, senders in remote.items() if client.rank in senders])
    return _report(client, transport.event("transport"), "servers")


def choose_shard_sums(client: WorkerClient, model_bytes: int, *, all_members: bool) -> PathEvent:
    """For an optimizer on the servers, choose whether groups sum by MPI collectives or in two hops.

    Args:
        client: this worker's client.
        model_bytes: the size of the gradient.
        all_members: whether every member needs the sums, not only each shard's owner.
    """
    if all_members:
        return choose_exchange(client, model_bytes, place="servers")[-1]
    given = _given_reduction(client, "servers")
    reduction = given if given.path else _Choice("servers", "each part goes straight to the member that pushes it")
    client.reductions["servers"] = reduction.path
    return _report(client, reduction.event("reduction"), "servers")


def restore_reductions(client: WorkerClient, saved: Mapping[str, str]) -> None:
    """Reuse a checkpoint's reductions, because summation order affects rounding. Call before the first gradient."""
    for place, chosen in saved.items() if client.config.comm.reduce == "auto" else ():
        if chosen != "servers" and _why_not_mpi(client):
            continue
        client.restored_reductions.add(place)
        before = client.reductions.get(place)
        client.reductions[place] = chosen
        if chosen != before and not place.startswith(_NCCL_GROUP):
            _report(client, PathEvent(what="reduction", chosen=chosen, reason=_KEPT), place)


def spans_hosts(client: WorkerClient) -> bool:
    """Whether any group sums over a real network. Not collective."""
    channel = client.channel
    groups = client.grouping.groups
    is_real = channel.slowest_link_bytes_per_s > 0 and not channel.transport.declared_bytes_per_s()
    return is_real and any(client.spans_hosts(each.workers) for each in groups)


def survey_links(client: WorkerClient) -> None:
    """Measure the network for the coordinator, which forms groups from it."""
    roles = client.roles
    topology = find_topology(roles.workers, roles.servers, client.channel.transport.memory_of, is_for_sums=False)
    if len(topology.hosts) > 1 and len(roles.workers) > 1:
        rates = client.links.rates(topology) if client.rank == client.roles.workers[0] else []
        has_racks = any(each.rack for each in rates)
        client.has_racks = bool(client.gather([has_racks], "the first worker to measure the links").any())


def _warn_of_fast_links(client: WorkerClient) -> None:
    """Warn a job that forces a lossy codec where it loses. A worker that measures its memory has a GPU to encode on."""
    config = client.config
    rate = client.channel.slowest_link_bytes_per_s
    is_on_host = config.compression.where == "host" or not client.measures_memory
    is_fast = rate > _BREAK_EVEN_BYTES_PER_S and not _is_emulated(client)
    if is_fast and is_on_host and config.compression.forces_lossy() and client.rank == client.roles.workers[0]:
        logger.warning(
            "compression probably slows this job: its slowest link carries %s, and above %s encoding on the CPU takes"
            " longer than it saves; pass --compression auto, or leave it out",
            format_bit_rate(rate),
            format_bit_rate(_BREAK_EVEN_BYTES_PER_S),
        )


def _warn_of_unused_codec(client: WorkerClient, library: str) -> None:
    if client.config.compression.may_be_lossy() and client.rank == client.roles.workers[0]:
        logger.warning(
            "gradients are sent uncompressed while the workers run the optimizer, because %s cannot sum encoded"
            " payloads; comm.reduce=auto would compress them",
            library,
        )


def _report(client: WorkerClient, event: PathEvent, place: str) -> PathEvent:
    event = msgspec.structs.replace(event, optimizer_on=place)
    client.report(event)
    return event


def _given_paths(client: WorkerClient, place: str, *, on_gpu: bool) -> tuple[_Choice, _Choice]:
    """Like `_given_transport` and `_given_reduction`, but also with what the cluster's layout decides for a sum."""
    roles = client.roles
    memory_of = client.channel.transport.memory_of
    transport = _given_transport(client)
    topology = find_topology(roles.workers, roles.servers, memory_of)
    if not topology.servers and (not transport.path or (transport.path == "rma" and len(topology.nodes) > 1)):
        transport = _Choice("p2p", "the workers sum all gradients themselves, and one-sided pushes only reach servers")
    reduction = _given_reduction(client, place)
    if client.has_racks and not reduction.path:  # a trial would take seconds over a slow uplink
        reduction = _Choice("servers", "only two hops cross each uplink once", rules_out_torch=True)
        transport = transport if transport.path else _Choice(*_OVER_UPLINK)
    may_use_nccl = len(topology.nodes) < len(roles.workers) and client.config.comm.intra_node_reduce == "auto"
    if not reduction.path and may_use_nccl and client.gather([on_gpu], "the other workers' devices").any():
        reduction = _Choice("servers", "the GPUs of a host may sum by NCCL first, which cannot be timed at start-up")
    return transport, reduction


def _given_transport(client: WorkerClient) -> _Choice:
    """Return the transport if no trial is needed; otherwise an empty choice."""
    channel = client.channel
    mode = client.config.comm.mode
    if mode != "auto":
        return _Choice(mode, f"comm.mode={mode}")
    if not client.spans_hosts((*client.roles.workers, *client.roles.servers)):
        return _Choice(SHARED_MEMORY, "all ranks share one host")
    if _is_emulated(client):
        return _Choice("p2p", "the links are emulated, so no speed test is run")
    return _Choice("p2p", channel.why_no_windows) if channel.why_no_windows else _Choice()


def _given_reduction(client: WorkerClient, place: str) -> _Choice:
    """Return the reduction for an optimizer on ``place`` if no trial is needed; else an empty choice."""
    forced = client.config.comm.reduce
    if forced != "auto":
        return _Choice(forced, f"comm.reduce={forced}")
    if obstacle := _why_not_mpi(client):
        return _Choice("servers", obstacle)
    if place in client.restored_reductions:
        return _Choice(client.reductions[place], _KEPT)
    return _Choice() if spans_hosts(client) else _Choice("servers", ONE_HOST, needs_one_host=True)


def _trial_bytes(client: WorkerClient, model_bytes: int) -> int:
    most = max(_LEAST_TRIAL_BYTES, min(_MOST_TRIAL_BYTES, client.channel.slowest_link_bytes_per_s * _TRIAL_S))
    return int(min(max(4, model_bytes), most)) // 4 * 4


def _why_not_mpi(client: WorkerClient) -> str:
    reasons = {
        "MPI cannot sum compressed gradients": client.config.compression.may_be_lossy(),
        "emulated links do not slow MPI's collectives": _is_emulated(client),
    }
    return next((reason for reason, holds in reasons.items() if holds), "")


def _why_only_torch(client: WorkerClient, staging: Staging, *, has_process_group: bool) -> str:
    """Return why the script's process group must sum the gradients, whatever a trial would show; or ""."""
    config = client.config
    if config.comm.reduce == "torch":
        return "comm.reduce=torch"
    if config.comm.reduce != "auto" or not has_process_group:
        return ""
    if client.gather([staging.fits], "the other workers' memory").all():
        return ""
    reason = "a GPU has no room for the exchange's copy of the gradient"
    if config.compression.may_be_lossy() and client.rank == client.roles.workers[0]:
        logger.warning("gradients are sent uncompressed: %s; --set comm.reduce=servers tries it anyway", reason)
    return reason


def _may_use_torch(client: WorkerClient) -> bool:
    """Whether no setting asks for something that only the hpcps exchange has."""
    config = client.config
    is_free = config.comm.reduce == config.comm.mode == "auto"
    return is_free and not (config.compression.may_be_lossy() or _is_emulated(client))


def _time_against_torch(
    client: WorkerClient,
    model_bytes: int,
    path: str,
    trial: TorchTrial,
    *,
    staging: Staging | None,
    own_rate: float | None = None,
    everyone: bool = True,
) -> tuple[float, float]:
    """Measure gradient bytes per second for NCCL or gloo, and for a path of the exchange unless ``own_rate`` is known.

    The copies of ``staging`` count in full, as they may not overlap with the sums.
    """
    copied_bytes = min(max(4, model_bytes), _MOST_TRIAL_BYTES) // 4 * 4
    num_bytes = _trial_bytes(client, model_bytes) if spans_hosts(client) else copied_bytes
    torch_rate = num_bytes / _best_s(client, trial(num_bytes), everyone=everyone)
    own_rate = own_rate or _time_exchanges(client, num_bytes, [path], everyone=everyone)[0][path]
    if staging is None:
        return torch_rate, own_rate
    copy_s = _best_s(client, staging.trial(copied_bytes), everyone=everyone)
    widening = float(client.gather([staging.widening], _TRIAL, everyone=everyone).max())
    return torch_rate, 1 / (widening * (1 / own_rate + copy_s / copied_bytes))


def _time_pushes(client: WorkerClient, server: int, senders: list[int]) -> tuple[dict[str, float], float]:
    """Measure a server's receive rate per transport, and the fraction of time that Flush blocked a sender."""
    rates = {"rma": 0.0, "p2p": 0.0}
    put_s = 0.0
    before_s = client.channel.transport.flush_s
    piece_bytes = chunk_bytes(client.channel.slowest_link_bytes_per_s)
    client.wait_for_workers("the other workers to start")
    for name in [*rates] * _NUM_TRIALS if client.rank == client.roles.workers[0] else ():
        began_s = time.monotonic()
        rates[name] = max(rates[name], client.links.receive_rate(server, senders, piece_bytes, one_sided=name == "rma"))
        put_s += (time.monotonic() - began_s) * (name == "rma")
    client.wait_for_workers("the test of one-sided pushes")
    row = [*rates.values(), put_s, client.channel.transport.flush_s - before_s]
    one_sided, two_sided, put_s, flush_s = client.gather(row, "the test of one-sided pushes").max(axis=0).tolist()
    return {"rma": one_sided, "p2p": two_sided}, flush_s / put_s


def _time_exchanges(
    client: WorkerClient, num_bytes: int, paths: Sequence[str], *, everyone: bool = True
) -> tuple[dict[str, float], float]:
    """Measure gradient bytes per second for ``mpi`` or each two-hop transport, and the fraction blocked in Flush."""
    exchange = GroupExchange(client, ExchangeUse(trial_of="servers"))
    if not everyone:
        exchange = client.trial_exchanges.setdefault(num_bytes, exchange)
        exchange.join_group()
    rates = {}
    blocked_frac = 0.0
    exchange.segment(0, SegmentRule(numel=num_bytes // 4, dtype="float32", codec="none"))

    def run(num_chunks: int) -> None:
        exchange.submit(Batch(stop=num_chunks), is_host_only=True)
        client.control.wait(_TRIAL, handles=[each for each in (exchange.handle,) if each])
        exchange.end_round(np.zeros((1, NUM_FACTS)))

    for path in paths:
        exchange.use = ExchangeUse(trial_of="mpi" if path == "mpi" else "servers")
        client.is_exchange_one_sided = path == "rma"
        plan = exchange.replan(lambda _, begin, __: begin)
        began_s = time.monotonic()
        before_s = client.channel.transport.flush_s
        rates[path] = num_bytes / _best_s(client, partial(run, len(plan.chunks)), everyone=everyone)
        blocked_frac = max(blocked_frac, (client.channel.transport.flush_s - before_s) / (time.monotonic() - began_s))
    client.compression.discard_sums()  # the trial does not count towards the first step
    return rates, float(client.gather([blocked_frac], _TRIAL, everyone=everyone).max())


def _best_s(client: WorkerClient, run: Callable[[], None], *, everyone: bool = True) -> float:
    """Return the best time of the slowest worker. An untimed first run opens connections and touches memory."""
    times_s = []
    for _ in range(1 + _NUM_TRIALS):
        client.gather([0.0], "the other workers to try a reduction", everyone=everyone)
        began_s = time.monotonic()
        run()
        times_s.append(time.monotonic() - began_s)
    return float(client.gather(times_s[1:], _TRIAL, everyone=everyone).max(axis=0).min())


def _is_emulated(client: WorkerClient) -> bool:
    return client.channel.transport.link.emulated_bytes_per_s > 0
