"""Assembly: builds a server, a worker, or both in one process, and connects them to torch and the supervisor.

Emulated devices are made here and passed down; an emulated link is part of the transport.
torch is imported inside the functions, so that a script under ``hpcps run`` can set its environment variables first.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from hpcps.checkpoint.replicas import shortfall
from hpcps.comm.channel import Channel
from hpcps.coordinator.progress_meter import ProgressMeter
from hpcps.core.config import RunConfig
from hpcps.core.emulation import Emulation
from hpcps.core.host_memory import free_memory, frozen_heap
from hpcps.core.layout import Roles
from hpcps.core.patching import untested_version
from hpcps.launch.layout import Layout
from hpcps.launch.slurm import seconds_left
from hpcps.policy.placement import spread_devices
from hpcps.runtime.failures import abort_with_error, disconnect, end_job
from hpcps.runtime.job import Job
from hpcps.runtime.process import ProcessState
from hpcps.runtime.supervisor import Supervisor, SupervisorThread, loss_message
from hpcps.runtime.supervisor_link import Member, SupervisorLink
from hpcps.runtime.supervisor_protocol import JobStart, Status
from hpcps.server.loop import ServerLoop
from hpcps.telemetry.event_log import EventLog
from hpcps.transport.loopback import single_process_pair
from hpcps.transport.world import World, gather_texts, gather_values
from hpcps.worker.client import WorkerClient
from hpcps.worker.training_loop import TrainingLoop

__all__ = ["RankContext", "build_single_process", "build_worker", "find_supervisor", "layout_of", "run_server"]

logger = logging.getLogger(__name__)

_SAVE_POLL_S = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class RankContext:
    """What a rank of either role has once all ranks are connected."""

    process: ProcessState
    config: RunConfig
    world: World
    roles: Roles
    job: JobStart
    channel: Channel
    events: EventLog
    progress: ProgressMeter

    def memory(self) -> int:
        """Free bytes of this host, divided by its number of ranks with the same role."""
        rank = self.world.rank
        ranks = self.world.ranks
        peers = self.roles.servers if self.roles.is_server(rank) else self.roles.workers
        return free_memory(parts=sum(ranks[each].host == ranks[rank].host for each in peers))


def run_server(context: RankContext) -> None:
    """Build this rank's server, and serve until the job ends."""
    from hpcps.engine.device.devices import device_name
    from hpcps.engine.server.on_device import responses_on, rules_on
    from hpcps.runtime.features import make_features

    config = context.config
    roles = context.roles
    gpu = _gpu_index(context.world, roles)
    device = "cpu" if gpu is None else device_name(gpu)
    if gpu is not None and not config.worker_num:
        logger.warning(
            "this server occupies a GPU that no worker uses; hpcps launch starts one worker per GPU and the servers"
            " beside them, or pass --worker-num to keep this GPU for the server"
        )
    context.channel.exchange.use_device(responses_on(device, config))
    make_rule = rules_on(device, where=config.compression.where)
    hosts = [context.world.ranks[rank].host for rank in roles.servers]
    if context.world.rank == roles.servers[0]:
        config = _with_time_limit(config)
        if warning := shortfall(hosts, [each.host for each in context.world.ranks], config.checkpoint.replicas):
            logger.warning("%s", warning)
    with contextlib.closing(context.events), contextlib.closing(context.progress):
        server = ServerLoop(
            context.channel,
            config,
            roles=roles,
            make_rule=make_rule,
            events=context.events,
            make_features=make_features,
            hosts=hosts,
            emulated=Emulation(config).server_device(roles.servers.index(context.world.rank)),
            memory=context.memory,
            progress=context.progress,
        )
        _join_supervisor(
            context,
            waits_for=lambda: "" if server.busy else "work",
            checkpoint_dir=lambda: server.state_dir,
            is_saving=lambda: server.busy,
        )
        with frozen_heap(num_workers=len(roles.workers)):
            server.serve()
        context.events.end()
    disconnect(context.process, context.channel)


def build_worker(context: RankContext) -> Job:
    """Build this rank's worker, and return the job for the script."""
    from hpcps.engine.device.devices import device_name

    process = context.process
    channel = context.channel
    events = context.events
    roles = context.roles
    device = device_name(_gpu_index(context.world, roles) or 0, is_deferred=context.config.ddp)
    client = WorkerClient(channel, context.config, roles=roles, events=events, memory=context.memory)
    emulated = Emulation(context.config).worker_device(roles.workers.index(channel.rank))
    loop = TrainingLoop(client, context.config, roles=roles, events=events, emulated=emulated)

    def close() -> None:
        events.end()
        disconnect(process, channel)

    job = Job(loop, events=events, device=device, close=close, abort=partial(abort_with_error, process))
    _join_supervisor(
        context,
        waits_for=lambda: channel.waits_for,
        checkpoint_dir=lambda: job.checkpoints.config.dir,
        num_steps=lambda: loop.metrics.num_steps,
    )
    return _register(process, job)


def build_single_process(
    process: ProcessState, config: RunConfig, *, roles: Roles, events: EventLog, progress: ProgressMeter
) -> Job:
    """Build a server and a worker in this process, with no MPI, thread or copy between them."""
    from hpcps.engine.device.devices import device_name
    from hpcps.engine.server.on_device import rules_on
    from hpcps.runtime.features import make_features

    server_end, worker_end = (
        Channel(transport, servers=roles.servers, workers=roles.workers, deadline_s=config.comm.deadline_s)
        for transport in single_process_pair()
    )
    # Nothing is delayed, but the server chooses its responses as it would for such a link.
    server_end.transport.link.emulated_bytes_per_s = Emulation(config).link_bytes_per_s
    server = ServerLoop(
        server_end,
        _with_time_limit(config),
        roles=roles,
        make_rule=rules_on("cpu", where=config.compression.where),
        events=events,
        make_features=make_features,
        emulated=Emulation(config).server_device(0),
        progress=progress,
    )
    worker_end.run_server_once = server.turn

    def release() -> None:
        progress.close()
        worker_end.close()
        server_end.close()

    def close() -> None:
        server.turn()
        while server.busy:
            time.sleep(_SAVE_POLL_S)
            server.turn()
        server.stop()
        events.end()
        release()

    def abort(error: BaseException) -> None:
        server.release()
        release()

    client = WorkerClient(worker_end, config, roles=roles, events=events)
    loop = TrainingLoop(client, config, roles=roles, events=events, emulated=Emulation(config).worker_device(0))
    device = device_name(0, is_deferred=config.ddp)
    return _register(process, Job(loop, events=events, device=device, close=close, abort=abort))


def _register(process: ProcessState, job: Job) -> Job:
    """Make the job the current one of the process, and start measuring its device memory and compilations."""
    from hpcps.engine.device.devices import memory_meter, oom_counter
    from hpcps.engine.device.info import warn_of_missing_kernels
    from hpcps.engine.intercept.compiler import count_graphs

    process.job = job
    process.has_joined = True
    job.checkpoints.named = process.named_settings
    if job.loop.config.ddp:  # the script chooses its device later, and a measurement would initialize CUDA
        job.loop.client.measures_memory = job.device != "cpu"
    else:
        job.loop.metrics.watch_memory(memory_meter(job.device), oom_counter(job.device))
        if job.is_first and (text := untested_version("torch")):
            logger.warning("%s; if training fails or its results look wrong, install the tested version", text)
    job.loop.metrics.watch_compiler(count_graphs)
    warn_of_missing_kernels()
    return job


def _with_time_limit(config: RunConfig) -> RunConfig:
    """The first server's settings with Slurm's remaining time as the time limit, unless the user has set one."""
    left_s = 0.0 if config.checkpoint.time_limit_s else seconds_left(os.environ)
    if not left_s:
        return config
    return config.replace(checkpoint=config.checkpoint.replace(time_limit=f"{left_s:.0f}s"))


def find_supervisor(link: SupervisorLink, world: World, config: RunConfig, roles: Roles) -> JobStart:
    """Tell the supervisor of the job and its servers, and return that message. Collective: all ranks.

    Unless all ranks are connected to a supervisor, the first server starts one.
    The workers do not wait until a server has started, so it is watched from here on.
    """
    first = roles.servers[0]
    if not all(gather_values(world.control, link.is_connected, bool)):
        address = ""
        if world.rank == first:
            say = partial(logger.error, "%s")
            supervisor = Supervisor(world.size, say=say, heartbeat_timeout_s=config.comm.heartbeat_timeout_s)
            thread = SupervisorThread(supervisor, is_local=len(world.host_leaders) == 1)
            thread.start()
            address = thread.address
        name = Status(rank=first, host=world.ranks[first].host, role="server").name
        link.connect(gather_texts(world.control, address)[first], rank=world.rank, name=name)
    layout = layout_of(world, roles)
    job = JobStart(
        workers=layout.workers,
        servers=layout.servers,
        deadline_s=config.comm.deadline_s,
        heartbeat_timeout_s=config.comm.heartbeat_timeout_s,
        saves=config.checkpoint.is_on,
        has_replicas=config.checkpoint.replicas > 0,
    )
    if roles.is_server(world.rank) and link.is_connected:
        if world.rank == first:
            link.send(job)
        link.announce_server(world.rank)
    return job


def _join_supervisor(
    context: RankContext,
    *,
    waits_for: Callable[[], str],
    checkpoint_dir: Callable[[], str],
    num_steps: Callable[[], int] = lambda: 0,
    is_saving: Callable[[], bool] = lambda: False,
) -> None:
    """Tell the supervisor that this rank is in the job. Without one, each wait of the channel keeps its deadline."""
    job = context.job
    link = context.process.link
    if not link.is_connected:
        return
    rank = context.world.rank
    elsewhere = (each for host, each in context.world.host_leaders.items() if host != job.servers[0])
    reporter = next(elsewhere, context.roles.workers[0])

    def on_supervisor_lost() -> None:
        if rank == reporter:
            logger.error("%s", loss_message(link.supervisor_name, checkpoint_dir(), job))

    link.end_job = partial(end_job, context.process)
    link.join(
        Member(
            channel=context.channel,
            job=job,
            role="server" if context.roles.is_server(rank) else "worker",
            waits_for=waits_for,
            checkpoint_dir=checkpoint_dir,
            on_supervisor_lost=on_supervisor_lost,
            num_steps=num_steps,
            is_saving=is_saving,
        )
    )
    context.channel.deadline_s = math.inf


def layout_of(world: World, roles: Roles) -> Layout:
    """The hosts of the workers and servers."""
    return Layout(
        workers=tuple(world.ranks[rank].host for rank in roles.workers),
        servers=tuple(world.ranks[rank].host for rank in roles.servers),
    )


def _gpu_index(world: World, roles: Roles) -> int | None:
    """Index of this rank's GPU among those that it sees; None for a server without a GPU of its own."""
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
    return facts.gpus.index(own) if own else 0
