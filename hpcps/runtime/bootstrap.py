"""Bootstrap: resolves the settings, starts MPI, assigns the roles, and opens this rank's logs and channel.

``assembly`` then builds the server or the worker, and ``failures`` handles errors.
"""

from __future__ import annotations

import importlib.metadata
import logging
import os
import platform
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from hpcps import kernels
from hpcps.checkpoint.replicas import last_written_s
from hpcps.comm.tracing import trace_on_signal
from hpcps.coordinator.progress_meter import ProgressMeter
from hpcps.core.config import DEFAULT_DIR, LAUNCH_VARIABLE, RunConfig
from hpcps.core.emulation import Emulation
from hpcps.core.events import NetworkEvent, RunEvent
from hpcps.core.layout import Roles
from hpcps.core.settings import COMMAND_LINE, DEFAULT_SOURCE, SLURM, Resolved, changed, nested_layer, resolve
from hpcps.core.units import counted
from hpcps.errors import LaunchError
from hpcps.launch.descriptors import descriptors_needed, limit_problem, raise_limit
from hpcps.launch.environment import (
    LauncherHint,
    check_world,
    has_fabric,
    installed_wheels_conflict,
    launcher_hint,
    local_size,
    mpi_defaults,
    usable_cores,
)
from hpcps.launch.host_identity import locate_endpoints
from hpcps.launch.layout import FIRST_LAYOUT_VARIABLE, PER_GPU_VARIABLE, Layout
from hpcps.launch.probes import port_rates
from hpcps.launch.slurm import check_step, component_of, components, is_requeued, settings_of
from hpcps.launch.sockets import on_timeout, warn_of_silent_peers
from hpcps.launch.threads import binding_warning, choose_threads
from hpcps.policy.placement import RolesDecision, choose_roles
from hpcps.runtime.assembly import (
    RankContext,
    build_single_process,
    build_worker,
    find_supervisor,
    layout_of,
    run_server,
)
from hpcps.runtime.failures import end_stalled_start, install_hooks
from hpcps.runtime.job import Job
from hpcps.runtime.process import Aborter, ProcessState
from hpcps.runtime.start_settings import SCRIPT, follow_hosts, with_absolute_paths
from hpcps.telemetry.displays import open_displays
from hpcps.telemetry.event_log import EventLog
from hpcps.telemetry.logs import DETAIL, archive_previous_run, open_logs, run_dir
from hpcps.transport.script_world import show_workers
from hpcps.transport.world import World, gather_texts, open_world, show_all_ranks, synchronize_finalize

__all__ = ["place_roles", "return_to_script", "start"]

logger = logging.getLogger(__name__)

_CONNECT_WARNING_S = 20.0
"""On any working network the ranks connect within this time."""


def start(process: ProcessState, settings: Mapping[str, object], *, version: str) -> Job | None:
    """Start this rank's part of a job.

    Args:
        process: the state of this process.
        settings: the script's own settings, see ``hpcps.init``.
        version: the hpcps version, which must be the same on all ranks.

    Returns: the job on a worker; None on a server, after the job has ended.

    Raises:
        ConfigError: a setting is invalid.
        LaunchError: launcher, MPI library and settings do not fit together, or the servers have exited.
    """
    if process.ddp_session is not None:
        raise LaunchError(
            "cannot start a job with hpcps.init: the script already runs as a DDP script; pass --ddp off, and leave"
            " out the imports from hpcps.integrations"
        )
    if process.servers_exited:
        raise LaunchError(
            "cannot start another job: the server processes exited with the previous one; write each job as a"
            " function and call hpcps.run(function), which keeps the servers alive"
        )
    from_slurm = nested_layer(SLURM, settings_of(os.environ))
    resolved = resolve([from_slurm, *process.default_layers, nested_layer(SCRIPT, settings), *process.overrides()])
    config = with_absolute_paths(resolved, process.start_dir)
    process.named_settings = frozenset(name for name, source in resolved.sources.items() if source != DEFAULT_SOURCE)
    hint = launcher_hint(os.environ)
    if resolved.sources["server_num"] == SLURM:
        check_step(os.environ)
    if hint is None or hint.size == 1:
        if config.worker_num > 1 and resolved.sources["worker_num"] == COMMAND_LINE:
            raise _too_few_ranks(config, hint)
        return _start_single_process(process, config)
    if config.fault_tolerant and LAUNCH_VARIABLE not in os.environ:
        raise LaunchError(
            "cannot run a fault-tolerant job: nothing would restart it; start it with hpcps launch --fault-tolerant,"
            " or turn fault_tolerant off"
        )
    world = _start_mpi(process, hint, resolved, version=version)
    config = config.replace(server_num=_num_servers(config, world, resolved.sources["server_num"]))
    if world.size == 1:
        process.aborter = None
        return _start_single_process(process, config)
    with on_timeout(config.comm.deadline_s, partial(end_stalled_start, world.rank, config.comm.deadline_s)):
        context = _connect(process, world, config)
    _set_threads(world)
    if not context.roles.is_server(world.rank):
        return build_worker(context)
    run_server(context)
    if config.capacity.purpose.stops_script:  # the workers of a probe exit too
        raise SystemExit(0)
    return None


def return_to_script() -> None:
    """After a job whose servers stay alive, let the script see all ranks again."""
    show_all_ranks()


def place_roles(world: World, config: RunConfig, *, holders: Sequence[str] = ()) -> RolesDecision:
    """Decide which ranks are servers; every rank gets the same result. ``holders`` have in-memory checkpoints.

    Collective: all ranks.
    """
    locate = partial(
        locate_endpoints,
        environ=os.environ,
        hosts=[facts.host for facts in world.ranks],
        rank=world.rank,
        gather=partial(gather_texts, world.control),
    )
    endpoints = {name: locate(getattr(config, name)) for name in ("server_endpoints", "worker_endpoints")}
    return choose_roles(world.ranks, config.replace(**endpoints), holders=holders)


def _num_servers(config: RunConfig, world: World, source: str) -> int:
    """The number of servers, where the launcher or Slurm has only guessed it."""
    num_others = world.size - config.expected_workers
    if PER_GPU_VARIABLE in os.environ and config.expected_workers:  # the script may want fewer workers than GPUs
        return max(config.server_num, num_others)
    first_has_gpus = any(each.gpus and not each.component for each in world.ranks)
    return 1 if source == SLURM and first_has_gpus and num_others != config.server_num else config.server_num


def _replica_holders(world: World) -> list[str]:
    """The hosts that have in-memory checkpoints, the one with the newest first. Collective: all ranks."""
    times_s = map(float, gather_texts(world.control, repr(last_written_s())))
    found = sorted((-time_s, facts.host) for time_s, facts in zip(times_s, world.ranks, strict=True) if time_s)
    return list(dict.fromkeys(host for _, host in found))


def _start_mpi(process: ProcessState, hint: LauncherHint, resolved: Resolved, *, version: str) -> World:
    """Start MPI, and check that all ranks have the same software and settings. Collective: all ranks."""
    from hpcps.engine.device.devices import gpu_identities

    python = ".".join(platform.python_version_tuple()[:2])
    torch = importlib.metadata.version("torch").partition("+")[0]  # CPU and GPU hosts may have different builds
    versions = f"hpcps {version}, Python {python}, torch {torch}"
    gpus = gpu_identities()
    settings = {name: value for name, value in changed(resolved).items() if not name.startswith("log.")}  # may differ
    conflict = installed_wheels_conflict()
    if conflict is not None:
        raise conflict
    exceed = local_size(os.environ, hint.size) > usable_cores()
    os.environ.update(mpi_defaults(os.environ, has_fabric=has_fabric(), ranks_exceed_cores=exceed))
    raise_limit(2 * hint.size)  # MPI's start-up may already connect ranks

    with warn_of_silent_peers(hint.rank or 0, after_s=_CONNECT_WARNING_S):
        world = open_world(versions=versions, gpus=gpus, settings=settings, component=component_of(os.environ))
    install_hooks(process, rank=world.rank, abort=world.abort if world.size > 1 else None)
    check_world(hint, mpi_size=world.size, library=world.library, worker_num=resolved.config.worker_num)
    if hint.launcher == "srun" and process.link.is_launched and process.wait_for_ranks is None:
        process.wait_for_ranks = synchronize_finalize()
    return world


def _connect(process: ProcessState, world: World, config: RunConfig) -> RankContext:
    """Find this rank's role, and open its logs and its channel. Collective: all ranks."""
    from hpcps.comm.start import open_channel

    decision = place_roles(world, config, holders=_replica_holders(world) if config.checkpoint.replicas else ())
    roles = decision.roles
    rank = world.rank
    hosts = tuple(each.host for each in world.ranks)
    if FIRST_LAYOUT_VARIABLE in os.environ:
        first_layout = Layout.decode(os.environ[FIRST_LAYOUT_VARIABLE])
        config = follow_hosts(config, first=first_layout, now=layout_of(world, roles))
    Emulation(config).check(roles)
    role = "server" if roles.is_server(rank) else "worker"
    first = roles.servers[0]
    _check_descriptors(world, first_server=first)
    directory = run_dir(config.log.dir, world_size=world.size)
    archive_previous_run(directory, rank=rank, world_size=world.size)
    open_logs(directory, rank=rank, is_first=rank == first, level=config.log.level)
    displays = open_displays(config.log, is_alone=False, restarts=_is_restart()) if rank == first else []
    job = find_supervisor(process.link, world, config, roles)
    show_workers(world.control, roles.workers)
    process.has_joined = True
    process.hosts = hosts
    process.channel = channel = open_channel(
        world,
        roles.workers,
        config.comm,
        link_bytes_per_s=Emulation(config).link_bytes_per_s,
        is_probe=config.capacity.purpose.stops_script,
    )
    process.aborter = Aborter(rank, channel.abort)
    events = _open_events(directory, config, rank=rank, role=role, hosts=hosts, began_s=world.ranks[0].began_s)
    progress = ProgressMeter(config, events, displays=displays)
    where = counted(len(set(hosts)), "host")
    logger.info("%d ranks on %s; workers: %d; %s", world.size, where, len(roles.workers), decision.reason)
    logger.log(DETAIL, "%s; links to the first server: %s", world.library, "; ".join(map(str, channel.links)))
    if not config.heterogeneous and len(roles.workers) > 1:
        logger.info("local batch sizes are equal; --heterogeneous balances them")
    if rank == first:
        cpus = Counter(host for host, _ in {(each.host, cpu) for each in world.ranks for cpu in each.cpus})
        network = NetworkEvent(links=channel.links, hosts=hosts, num_cpus=dict(cpus))
        events.write(network)
        progress.evidence.note(network)
    return RankContext(
        process=process,
        config=config,
        world=world,
        roles=roles,
        job=job,
        channel=channel,
        events=events,
        progress=progress,
    )


def _check_descriptors(world: World, *, first_server: int) -> None:
    """Refuse the job on all ranks if one cannot open enough files. Collective: all ranks."""
    needed = descriptors_needed(
        world_size=world.size,
        num_local=len(world.local_ranks),
        is_first_server=world.rank == first_server,
        uses_sockets=not has_fabric(),
    )
    own = limit_problem(needed, raise_limit(needed), rank=world.rank, host=world.ranks[world.rank].host)
    problems = gather_texts(world.control, own)
    if problem := problems[first_server] or next(filter(None, problems), ""):  # the first server needs the most
        raise LaunchError(problem)


def _start_single_process(process: ProcessState, config: RunConfig) -> Job:
    """Start a job whose only process is both server and worker."""
    process.hosts = (platform.node(),)
    roles = Roles(servers=(0,), workers=(0,))
    Emulation(config).check(roles)
    directory = run_dir(config.log.dir or (DEFAULT_DIR if config.log.trace_at else ""), world_size=1)
    displays = open_displays(config.log, is_alone=True, restarts=_is_restart())
    archive_previous_run(directory, rank=0, world_size=1)
    open_logs(directory, rank=0, is_first=True, level=config.log.level)
    num_tasks = sum(part.num_tasks for part in components(os.environ))
    if num_tasks > 1 and launcher_hint(os.environ) is None:
        logger.warning("only one process trains, but the Slurm job has %d tasks; use srun or hpcps launch", num_tasks)
    events = _open_events(directory, config, rank=0, role="worker", hosts=[platform.node()], began_s=time.time())
    progress = ProgressMeter(config, events, displays=displays)
    return build_single_process(process, config, roles=roles, events=events, progress=progress)


def _is_restart() -> bool:
    """True in a job that ``hpcps launch`` has restarted, or Slurm has requeued."""
    return os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0" or is_requeued(os.environ)


def _open_events(
    directory: Path | None, config: RunConfig, *, rank: int, role: str, hosts: Sequence[str], began_s: float
) -> EventLog:
    events = EventLog(directory, rank=rank)
    host = hosts[rank]
    ports = port_rates()
    events.write(
        RunEvent(began_s=began_s, role=role, host=host, world_size=len(hosts), config=config, ports_bytes_per_s=ports)
    )
    trace_on_signal(events.folder)
    return events


def _set_threads(world: World) -> None:
    """Set the thread counts of the kernels and of torch to this rank's part of the cores."""
    from hpcps.engine.device.devices import use_threads

    facts = world.ranks[world.rank]
    others = [each.cpus for rank, each in enumerate(world.ranks) if each.host == facts.host and rank != world.rank]
    num_cores = usable_cores()
    threads = choose_threads(os.environ, num_cores=num_cores, cpus=facts.cpus, others=others)
    kernels.set_num_threads(threads.number)
    torch_defaults = {num_cores, len(facts.cpus), os.cpu_count() or 1}  # any other count is the script's choice
    in_torch = use_threads(threads.number, torch_defaults)
    logger.log(DETAIL, "CPU threads: %d for hpcps, %d for torch (%s)", threads.number, in_torch, threads.reason)
    problem = binding_warning(os.environ, ranks=[facts.cpus, *others], num_cpus=os.cpu_count() or 1)
    if problem and world.rank == 0:
        logger.warning("on %s %s", facts.host, problem)


def _too_few_ranks(config: RunConfig, hint: LauncherHint | None) -> LaunchError:
    """The error for a single process with ``--worker-num`` above 1. From a script or a file, that count is accepted."""
    need = config.worker_num + config.server_num
    how = "hpcps launch" if hint is None else f"{hint.launcher.split()[0]} -n {need} hpcps run"
    return LaunchError(
        f"cannot train with {config.worker_num} workers: this is one process, need {need}"
        f" ({counted(config.worker_num, 'worker')}, {counted(config.server_num, 'server')}); write {how}"
        f" --worker-num {config.worker_num} --server-num {config.server_num} ..."
    )
