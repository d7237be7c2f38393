"""Start and end of a rank: find out what this process is, join the parts, and turn an error into the end of all.

The only place that exits or aborts.
"""

from __future__ import annotations

import atexit
import contextlib
import dataclasses
import gc
import logging
import math
import os
import platform
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, TypeGuard

from hpcps import kernels
from hpcps.checkpoint.coordinator import goes_on
from hpcps.comm.channel import Channel
from hpcps.comm.loopback import Hub, LoopbackChannel
from hpcps.core.cluster import Cluster, Host, RankPlace
from hpcps.core.config import RunConfig
from hpcps.core.emulation import check_emulation
from hpcps.core.events import NetworkEvent, RunEvent
from hpcps.core.host_memory import free_memory
from hpcps.core.plan import Roles
from hpcps.core.settings import COMMAND_LINE, SLURM
from hpcps.errors import ConfigError, HpcpsError, LaunchError, RankLost
from hpcps.exchange.devices import ReplyEncoder
from hpcps.launch.environment import (
    LauncherHint,
    check_world,
    end_launcher,
    has_infiniband,
    installed_wheels_conflict,
    launcher_hint,
    local_size,
    mpi_defaults,
    notify_launcher,
    survives_deaths,
    usable_cores,
)
from hpcps.launch.probes import port_rates
from hpcps.launch.slurm import check_step, component_of, components, is_requeued, seconds_left
from hpcps.launch.sockets import told_of_silence
from hpcps.launch.threads import share_of_cores, why_few_cores
from hpcps.policy.placement import PlaceRoles, RolesDecision, spread_devices
from hpcps.runtime.failure_detector import FailureDetector, RankStatus
from hpcps.server.loop import MakeRule, ServerLoop
from hpcps.telemetry.config import USUAL_DIR
from hpcps.telemetry.displays import open_displays
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.logs import open_logs, run_dir, set_aside
from hpcps.telemetry.progress import ProgressMeter
from hpcps.telemetry.tracing import trace_on_signal
from hpcps.worker.client import WorkerClient
from hpcps.worker.job import Job
from hpcps.worker.training_loop import TrainingLoop

if TYPE_CHECKING:
    from hpcps.transport.world import RankFacts, World

__all__ = ["begin_anew", "guard", "leave", "place_roles", "start"]

logger = logging.getLogger(__name__)

_SAVING_S = 0.01
_LOST = 128 + signal.SIGKILL
"""Exit code of a job that a death ended, where its launcher did not tell."""
_FAILED, _MISUSED = 1, 2
"""Exit codes of a job that an error ended, and of one that was asked for what cannot be."""
_SILENCE_S = 20.0
"""Time in which ranks are connected on any network that lets them."""
_FIRST_S = 3.0
"""Time in which the first rank ends a job that cannot begin."""


@dataclass(frozen=True, slots=True)
class _Lifeline:
    """How an uncaught error ends all ranks of the job."""

    rank: int
    abort: Callable[[int], None]


_lifeline: _Lifeline | None = None
"""None where there are no other ranks to end."""

_job: Job | None = None
"""The last that this process began."""

_watch: FailureDetector | None = None
"""None where there are no other ranks, or they cannot be reached."""

_channel: Channel | None = None
"""To the other ranks, if there are any."""

_has_begun = False
"""This process has been part of a job."""

_num_lives = 0
"""Times that the script began; 0: this process does not begin it again."""


_began_s = 0.0
"""When it began first."""


def start(
    config: RunConfig,
    *,
    rules_on: Callable[[str], MakeRule],
    device: Callable[[int], str],
    gpus: Callable[[], tuple[str, ...]],
    use_threads: Callable[[int, Collection[int]], int],
    versions: str,
    given: Mapping[str, str],
    replies_on: Callable[[str], ReplyEncoder | None] = lambda _: None,
) -> Job | None:
    """Begin this rank's part of the job.

    Args:
        config: the run's settings.
        rules_on: what makes the optimizers of a server's shards, given its torch device.
        device: torch device of a rank, given the number of its GPU.
        gpus: those that this rank sees, by a name that is the same on all ranks of the host.
        use_threads: lets torch use so many threads, where it uses one of the numbers that it takes by itself; returns
            how many it uses.
        versions: of the software, which must be alike on all ranks.
        given: settings that are not the defaults, with their places; where each rank writes its log is its own affair.
        replies_on: what sums and encodes a server's chunks of the gradient, given its torch device; None: the host.

    Returns: the job, on a worker; None on a server, once the job is over.

    Raises:
        LaunchError: launcher, MPI library and settings do not fit together, or the servers have gone.
    """
    hint = launcher_hint(os.environ)
    if SLURM in given.get("server_num", ""):
        check_step(os.environ)
    if hint is None or hint.size == 1:
        if config.worker_num > 1 and COMMAND_LINE in given.get("worker_num", ""):
            raise _too_few(config, hint)
        return _start_alone(config, rules_on=rules_on, device=device)
    settings = {name: value for name, value in given.items() if not name.startswith("log.")}
    world = _join_world(hint, gpus=gpus(), versions=versions, settings=settings)
    if config.survive:
        config = _for_the_living(config, world.size)
    if world.size == 1:
        _clear_lifeline()
        return _start_alone(config, rules_on=rules_on, device=device)
    member = _join_job(world, config)
    _set_threads(world, use_threads)
    number = _device_number(world, member.roles)
    if not member.roles.is_server(world.rank):
        return _work(member, config, device=device(number or 0))
    own_device = "cpu" if number is None else device(number)
    member.channel.exchange.use_device(replies_on(own_device))
    _serve(member, config, make_rule=rules_on(own_device))
    if config.capacity.probe:  # as the workers do
        raise SystemExit(0)
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class _Member:
    """What a rank of either role has once all are connected; ``address`` is that of the first server's watch."""

    world: World
    roles: Roles
    channel: Channel
    events: EventLog
    progress: ProgressMeter
    watch: FailureDetector
    address: str

    def memory(self) -> int:
        """This rank's part of what its host has left for those of its role."""
        rank, ranks = self.world.rank, self.world.ranks
        alike = self.roles.servers if self.roles.is_server(rank) else self.roles.workers
        return free_memory(parts=sum(ranks[each].host == ranks[rank].host for each in alike))


def _join_job(world: World, config: RunConfig) -> _Member:
    """Find this rank's role, open its files and its channel. Collective: all ranks."""
    from hpcps.comm.start import open_channel
    from hpcps.transport.world import gather_texts

    global _channel, _has_begun
    decision = place_roles(world, config)
    roles, rank, hosts = decision.roles, world.rank, tuple(each.host for each in world.ranks)
    check_emulation(config.emulate, roles)
    role = "server" if roles.is_server(rank) else "worker"
    folder = run_dir(config.log.dir, world_size=world.size)
    set_aside(folder, rank=rank, world_size=world.size)
    open_logs(folder, rank=rank, world_size=world.size, host=hosts[rank], role=role, level=config.log.level)
    displays = open_displays(config.log, is_alone=False, goes_on=_begins_again()) if rank == roles.servers[0] else []
    watch = FailureDetector(rank, _names(world, roles), hosts=hosts, first=roles.servers[0])
    address = gather_texts(world.control, watch.address)[roles.servers[0]]
    _has_begun = True
    _channel = channel = open_channel(
        world,
        roles.workers,
        config.comm,
        link_bytes_per_s=config.emulate.link_bytes_per_s,
        survives=config.survive,
        is_probe=config.capacity.probe,
    )
    _set_lifeline(rank, channel.abort)
    events = _open_events(folder, config, rank=rank, role=role, hosts=hosts, began_s=world.ranks[0].began_s)
    progress = ProgressMeter(config, events, displays=displays)
    numbers = f"{world.size} ranks on {len(set(hosts))} hosts, servers {roles.servers}, workers {roles.workers}"
    logger.info("%s (%s), %s", numbers, decision.reason, world.library)
    logger.info("to the first server: %s", "; ".join(map(str, channel.links)))
    if config.sync_mode != "sync" and not config.heterogeneous:
        logger.info("parts of a batch are equal, so the slowest worker sets the pace; --heterogeneous follows speeds")
    if rank == roles.servers[0]:
        network = NetworkEvent(links=channel.links, hosts=hosts)
        events.write(network)
        progress.evidence.note(network)
    return _Member(
        world=world, roles=roles, channel=channel, events=events, progress=progress, watch=watch, address=address
    )


def _begins_again() -> bool:
    """True after a death, and in a job that Slurm has requeued."""
    return _num_lives > 1 or is_requeued(os.environ)


def _open_events(
    folder: Path | None, config: RunConfig, *, rank: int, role: str, hosts: Sequence[str], began_s: float
) -> EventLog:
    events, host, ports = EventLog(folder, rank=rank), hosts[rank], port_rates()
    events.write(
        RunEvent(began_s=began_s, role=role, host=host, world_size=len(hosts), config=config, ports_bytes_per_s=ports)
    )
    trace_on_signal(events.folder)
    return events


def _serve(member: _Member, config: RunConfig, *, make_rule: MakeRule) -> None:
    """Serve until the job is over."""
    hosts = [member.world.ranks[rank].host for rank in member.roles.servers]
    if member.world.rank == member.roles.servers[0]:
        config = _with_time_limit(config)
        if config.checkpoint.replicas >= len(set(hosts)):
            logger.warning(
                "%d other hosts keep a copy of each server's state, not %d: servers are on %d in all",
                len(set(hosts)) - 1,
                config.checkpoint.replicas,
                len(set(hosts)),
            )
    with contextlib.closing(member.events), contextlib.closing(member.progress):
        server = ServerLoop(
            member.channel,
            config,
            roles=member.roles,
            make_rule=make_rule,
            events=member.events,
            hosts=hosts,
            memory=member.memory,
            progress=member.progress,
        )
        _join_failure_detector(
            member, config, waits_for=lambda: "" if server.saves else "work", saves_to=lambda: server.checkpoints
        )
        server.serve()
        member.events.end()
    _leave(member.channel)


def _work(member: _Member, config: RunConfig, *, device: str) -> Job:
    """The job, for the script."""
    channel, events = member.channel, member.events
    client = WorkerClient(channel, config, roles=member.roles, events=events, memory=member.memory)
    loop = TrainingLoop(client, config, roles=member.roles, events=events)
    _join_failure_detector(member, config, waits_for=lambda: channel.waits_for, saves_to=lambda: loop.checkpoints.dir)

    def close() -> None:
        events.end()
        _leave(channel)

    return _begun(Job(loop, events=events, device=device, close=close, abort=_take_down))


def _join_world(hint: LauncherHint, *, gpus: tuple[str, ...], versions: str, settings: Mapping[str, str]) -> World:
    """Start MPI; from here on an uncaught error, or an end without ``close``, ends all ranks."""
    conflict = installed_wheels_conflict()
    if conflict is not None:
        raise conflict
    exceed = local_size(os.environ, hint.size) > usable_cores()
    os.environ.update(mpi_defaults(os.environ, has_infiniband=has_infiniband(), ranks_exceed_cores=exceed))
    from hpcps.transport.world import open_world

    with told_of_silence(hint.rank or 0, after_s=_SILENCE_S):
        world = open_world(versions=versions, gpus=gpus, settings=settings, component=component_of(os.environ))
    _set_lifeline(world.rank, world.abort if world.size > 1 else _end_process)
    sys.excepthook = _on_uncaught
    atexit.register(_at_exit)
    if _num_lives <= 1:
        check_world(hint, mpi_size=world.size, library=world.library)
    return world


def _for_the_living(config: RunConfig, world_size: int) -> RunConfig:
    """The settings of a job that survives deaths, for as many ranks as there are.

    Raises:
        LaunchError: it was started so that it cannot.
    """
    if not (_num_lives and survives_deaths(os.environ)):
        raise LaunchError(
            "cannot survive the death of a rank: need mpirun of Open MPI 5 with its --with-ft ulfm, and a script that"
            " hpcps runs; start it by hpcps launch --survive, or leave survive out"
        )
    emulate = config.emulate
    if emulate.speeds or emulate.server_bytes_per_s or emulate.script or emulate.trace:
        raise LaunchError("cannot emulate speeds in a job that survives deaths: which rank has which would change")
    if len(config.precision) > 1:
        raise LaunchError("cannot choose a precision for each worker in a job that survives deaths; give one for all")
    if _num_lives == 1:
        return config
    return dataclasses.replace(
        config,
        server_num=max(1, min(config.server_num, world_size - 1)),
        worker_num=0,
        server_endpoints=(),
        worker_endpoints=(),
    )


def _with_time_limit(config: RunConfig) -> RunConfig:
    """The settings of the first server, with the time that is left, by Slurm's plan where the user gave none."""
    limit_s = config.checkpoint.time_limit_s
    spent_s = time.monotonic() - _began_s if _num_lives > 1 else 0.0
    left_s = max(1.0, limit_s - spent_s) if limit_s else seconds_left(os.environ)
    if not left_s:
        return config
    return dataclasses.replace(config, checkpoint=dataclasses.replace(config.checkpoint, time_limit=f"{left_s:.0f}s"))


def _names(world: World, roles: Roles) -> list[str]:
    """What users call the ranks."""
    kinds = {rank: f"server {index}" for index, rank in enumerate(roles.servers)}
    kinds |= {rank: f"worker {index}" for index, rank in enumerate(roles.workers)}
    return [f"{kinds[rank]} (rank {rank} on {facts.host})" for rank, facts in enumerate(world.ranks)]


def _join_failure_detector(
    member: _Member, config: RunConfig, *, waits_for: Callable[[], str], saves_to: Callable[[], str]
) -> None:
    """Let ranks hear of each other's deaths, and end what stands still; without it each wait has a deadline alone."""
    global _watch
    channel, who = member.channel, "the job" if config.survive else "the same command"
    watched = RankStatus(
        deadline_s=config.comm.deadline_s,
        silence_s=config.comm.silence_s,
        end=partial(_end_job, channel),
        begin_anew=channel.lose if config.survive else None,
        serves=member.roles.is_server(channel.rank),
        waits_for=waits_for,
        goes_on=lambda: goes_on(saves_to(), who=who, copied=config.checkpoint.replicas > 0),
    )
    try:
        member.watch.join(member.address, watched)
    except OSError as error:
        logger.warning("the first server cannot be reached by TCP (%s), so deaths and hangs are found late", error)
        return
    _watch, channel.deadline_s = member.watch, math.inf


def _end_job(channel: Channel, lost_rank: bool) -> None:
    if lost_rank:
        end_launcher()
    channel.abort(_LOST if lost_rank else _FAILED)


def _device_number(world: World, roles: Roles) -> int | None:
    """Number of this rank's GPU among those that it sees; None: this server has none for itself."""
    facts = world.ranks[world.rank]
    workers, servers = (
        [rank for rank in ranks if world.ranks[rank].host == facts.host] for ranks in (roles.workers, roles.servers)
    )
    taken = spread_devices([world.ranks[rank].gpus for rank in workers])
    if roles.is_server(world.rank):
        spare = spread_devices([world.ranks[rank].gpus for rank in servers], besides=taken)
        own = spare[servers.index(world.rank)]
        return facts.gpus.index(own) if own and spare.count(own) == 1 else None
    own = taken[workers.index(world.rank)]
    if own and taken.count(own) > 1:
        logger.info("%d workers share GPU %s of %s", taken.count(own), own, facts.host)
    return facts.gpus.index(own) if own else 0


def _set_threads(world: World, use_threads: Callable[[int, Collection[int]], int]) -> None:
    """Use this rank's share of its cores, in the kernels and in torch."""
    facts = world.ranks[world.rank]
    others = [each.cpus for rank, each in enumerate(world.ranks) if each.host == facts.host and rank != world.rank]
    num_cores = usable_cores()
    share = share_of_cores(os.environ, num_cores=num_cores, cpus=facts.cpus, others=others)
    kernels.set_num_threads(share.number)
    by_itself = {num_cores, len(facts.cpus), os.cpu_count() or 1}
    logger.info("%d threads, torch %d (%s)", share.number, use_threads(share.number, by_itself), share.reason)
    problem = why_few_cores(os.environ, ranks=[facts.cpus, *others], num_cpus=os.cpu_count() or 1)
    if problem and world.rank == 0:
        logger.warning("on %s %s", facts.host, problem)


def _too_few(config: RunConfig, hint: LauncherHint | None) -> LaunchError:
    """One process can do the work of several, but not where somebody asks for several processes just now."""
    need = config.worker_num + config.server_num
    how = "hpcps launch" if hint is None else f"{hint.launcher.split()[0]} -n {need} hpcps run"
    return LaunchError(
        f"cannot train with {config.worker_num} workers: this is one process, need {need}"
        f" ({config.worker_num} workers, {config.server_num} servers); write {how} --worker-num {config.worker_num}"
        f" --server-num {config.server_num} ..."
    )


def _start_alone(config: RunConfig, *, rules_on: Callable[[str], MakeRule], device: Callable[[int], str]) -> Job:
    """One process is server and worker: no MPI, no thread, no copy between the two."""
    cluster = Cluster(
        hosts=(Host(name=socket.gethostname()),), places=(RankPlace(rank=0, host=socket.gethostname(), local_rank=0),)
    )
    roles = PlaceRoles(config.server_num, config.worker_num).decide(cluster).roles
    check_emulation(config.emulate, roles)
    folder = run_dir(config.log.dir or (USUAL_DIR if config.log.trace_at else ""), world_size=1)
    displays = open_displays(config.log, is_alone=True, goes_on=_begins_again())
    set_aside(folder, rank=0, world_size=1)
    open_logs(folder, rank=0, world_size=1, host=platform.node(), role="server and worker", level=config.log.level)
    num_tasks = sum(part.num_tasks for part in components(os.environ))
    if num_tasks > 1 and launcher_hint(os.environ) is None:
        logger.warning("one process trains, the Slurm job has %d tasks: start by srun or hpcps launch", num_tasks)
    events = _open_events(folder, config, rank=0, role="worker", hosts=[platform.node()], began_s=time.time())
    hub = Hub(shared_memory=True)
    server_end = LoopbackChannel(hub, 0, serves=True, deadline_s=config.comm.deadline_s)
    worker_end = LoopbackChannel(hub, 0, serves=False, deadline_s=config.comm.deadline_s)
    progress = ProgressMeter(config, events, displays=displays)
    server = ServerLoop(
        server_end, _with_time_limit(config), roles=roles, make_rule=rules_on("cpu"), events=events, progress=progress
    )
    hub.turn_server = server.turn

    def close() -> None:
        server.turn()
        while server.saves:
            time.sleep(_SAVING_S)
            server.turn()
        server.stop_writing()
        events.end()
        progress.close()
        worker_end.close()
        server_end.close()

    def abort(error: BaseException) -> None:
        server.release_folder()
        progress.close()
        worker_end.close()
        server_end.close()

    client = WorkerClient(worker_end, config, roles=roles, events=events)
    loop = TrainingLoop(client, config, roles=roles, events=events)
    return _begun(Job(loop, events=events, device=device(0), close=close, abort=abort))


def _begun(job: Job) -> Job:
    global _has_begun, _job
    _job, _has_begun = job, True
    return job


def begin_anew() -> None:
    """The script is about to begin, or to begin again because a rank was lost: the others meet here.

    Nothing of what this process had of the job is left but memory that MPI may still write to.
    """
    global _began_s, _channel, _job, _num_lives, _watch
    _num_lives += 1
    if _num_lives == 1:
        _began_s = time.monotonic()
        return
    if _watch is not None:
        _watch.close(anew=True)
    if _channel is not None:
        _channel.abandon()
    _watch = _channel = _job = None
    gc.collect()
    from hpcps.transport.world import leave_out_dead

    leave_out_dead()


def leave(error: BaseException | None = None) -> None:
    """The script is over: where ranks may have died this process ends here, as Python would end it.

    MPI's own end may wait for the dead for ever.

    Args:
        error: that ended the script.
    """
    if not survives_deaths(os.environ) or "mpi4py.MPI" not in sys.modules:
        return
    from hpcps.transport.world import leave_launcher

    code = 0 if error is None else _FAILED
    if isinstance(error, SystemExit) and (error.code is None or isinstance(error.code, int)):
        code = error.code or 0
    elif isinstance(error, SystemExit):
        sys.stderr.write(f"{error.code}\n")
    elif error is not None:
        traceback.print_exception(error)
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    leave_launcher()
    os._exit(code)


@contextlib.contextmanager
def guard() -> Iterator[None]:
    """Run a script: an uncaught error ends all ranks, with its traceback first, also one before ``init``; its end ends
    the job.
    """
    hint = launcher_hint(os.environ)
    if hint is not None and hint.size != 1 and _lifeline is None:
        _set_lifeline(hint.rank or 0, _end_before_joining)
    left: SystemExit | None = None
    try:
        try:
            yield
        except SystemExit as error:
            if error.code not in (0, None):
                raise
            left = error
        if _job is not None:
            _job.close()
        if _lifeline is not None and _lifeline.abort is _end_before_joining:
            _clear_lifeline()
    except BaseException as error:
        _take_down(error)
        if _cannot_begin(error):
            raise SystemExit(f"hpcps: {error}") from None
        raise
    if left is not None:
        raise left


def _at_exit() -> None:
    """The script is over: a job that it left open would keep all other ranks waiting."""
    if _lifeline is not None:
        error = LaunchError(
            f"cannot end rank {_lifeline.rank}: the script is over, but the job is still open; write"
            " 'with hpcps.init() as job:' or call job.close()",
            rank=_lifeline.rank,
        )
        _take_down(error)


def _end_before_joining(code: int) -> None:
    """End a rank that MPI does not know yet, so that the launcher ends the others.

    srun may let them wait in MPI's start for ever, and hears of it from MPI alone.
    """
    hint = launcher_hint(os.environ)
    if hint is not None and hint.launcher == "srun":
        from hpcps.transport.world import end_world

        end_world(code)
    _end_process(code)


def _end_process(code: int) -> None:
    notify_launcher(os.environ, code)
    os._exit(code)


def _on_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    if _lifeline is None:
        sys.__excepthook__(kind, error, trace)
    else:
        _take_down(error)


def _refuse(lifeline: _Lifeline, error: HpcpsError) -> None:
    """End a job that cannot begin. As a rule all ranks find the same: the first one says it and ends the others."""
    hint = launcher_hint(os.environ)
    rank = lifeline.rank or (0 if hint is None else hint.rank or 0)  # where MPI sees one rank, each is its first
    if not rank:
        os.write(2, f"hpcps: {error}\n".encode())
    if hint is not None and hint.launcher == "srun":
        from hpcps.transport.world import load_library

        with contextlib.suppress(LaunchError):
            load_library()  # srun ends the others by itself only with --kill-on-bad-exit, MPI always does
    if rank:
        time.sleep(_FIRST_S)
        os.write(2, f"hpcps: rank {rank}: {error}\n".encode())
    lifeline.abort(_MISUSED if isinstance(error, ConfigError) else _FAILED)


def _cannot_begin(error: BaseException) -> TypeGuard[HpcpsError]:
    """True for what is wrong with the start, and not with a line of the script."""
    return isinstance(error, ConfigError | LaunchError) and not _has_begun


def _take_down(error: BaseException) -> None:
    """Report an error with its rank, then end every rank of the job."""
    if _lifeline is None or (isinstance(error, RankLost) and _num_lives):
        return
    if isinstance(error, SystemExit) and _has_begun and _channel is None:  # after the job, as any script may end
        _clear_lifeline()
        return
    if _cannot_begin(error):
        _refuse(_lifeline, error)
    code = error.code if isinstance(error, SystemExit) and isinstance(error.code, int) else _FAILED
    report = "".join(traceback.format_exception(error))
    lines = "".join(f"[rank {_lifeline.rank}] {line}\n" for line in report.rstrip().split("\n"))
    sys.stdout.flush()
    sys.stderr.write(lines)
    sys.stderr.flush()
    logger.error("this rank ends the job with code %d: %r", code, error)
    if _watch is not None:
        _watch.leave()
    _lifeline.abort(code or _FAILED)


def _leave(channel: Channel) -> None:
    global _channel, _watch
    channel.close()
    _channel = None
    if _watch is not None:
        _watch.close()
        _watch = None
    if _num_lives:  # the script goes on, maybe to another job, for which the others would wait
        _set_lifeline(channel.rank, _end_before_joining)
    else:
        _clear_lifeline()


def place_roles(world: World, config: RunConfig) -> RolesDecision:
    """Which ranks serve; the same on all of them."""
    endpoints = {"server_endpoints": config.server_endpoints, "worker_endpoints": config.worker_endpoints}
    return PlaceRoles(config.server_num, config.worker_num, **endpoints).decide(_cluster(world.ranks))


def _cluster(ranks: tuple[RankFacts, ...]) -> Cluster:
    """Hosts in order of their first rank."""
    hosts: dict[str, Host] = {}
    for facts in ranks:
        host = Host(name=facts.host, num_cores=facts.num_cores, memory_bytes=facts.memory_bytes, gpus=facts.gpus)
        hosts.setdefault(facts.host, host)
    places = tuple(
        RankPlace(rank=rank, host=facts.host, local_rank=facts.local_rank, component=facts.component)
        for rank, facts in enumerate(ranks)
    )
    return Cluster(hosts=tuple(hosts.values()), places=places)


def _set_lifeline(rank: int, abort: Callable[[int], None]) -> None:
    global _lifeline
    _lifeline = _Lifeline(rank, abort)


def _clear_lifeline() -> None:
    global _lifeline
    _lifeline = None
