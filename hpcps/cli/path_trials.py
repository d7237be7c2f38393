"""Runs, for ``hpcps doctor``, the start-up measurements with which a job chooses its transport and reduction."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcps.core.config import RunConfig
from hpcps.core.units import GiB

if TYPE_CHECKING:
    from hpcps.core.events import PathEvent
    from hpcps.transport.world import World

__all__ = ["try_paths"]


def try_paths(world: World, config: RunConfig) -> list[PathEvent]:
    """Return, on rank 0, the choices for a large model. Collective: all ranks; it closes the world.

    Raises:
        HpcpsError: these settings cannot start a job on these ranks; raised on all ranks.
    """
    from hpcps.comm.channel import Control
    from hpcps.comm.start import open_channel
    from hpcps.core.events import PathEvent
    from hpcps.protocol.control import DecisionReport, Done
    from hpcps.protocol.control_wire import decode_control
    from hpcps.runtime.bootstrap import place_roles
    from hpcps.telemetry.event_log import EventLog
    from hpcps.worker.client import WorkerClient
    from hpcps.worker.path_trials import choose_exchange, choose_push_transport, choose_shard_sums

    roles = place_roles(world, config).roles
    events = []
    channel = open_channel(world, roles.workers, config.comm, fault_tolerant=config.fault_tolerant)
    if world.rank in roles.workers:
        client = WorkerClient(channel, config, roles=roles, events=EventLog(None, rank=world.rank))
        if len(roles.workers) > 1:
            events += choose_exchange(client, GiB)
        events.append(choose_push_transport(client))
        if len(roles.workers) > 1:
            events.append(choose_shard_sums(client, GiB, all_members=True))
        client.leave()
    num_working = len(roles.workers) if world.rank in roles.servers else 0
    while num_working:  # as in a job, the workers report each choice to the first server
        channel.wait(lambda: channel.num_events > 0, "the workers to measure the transports")
        messages = [decode_control(each.data) for each in channel.take() if isinstance(each, Control)]
        events += [
            each.event for each in messages if isinstance(each, DecisionReport) and isinstance(each.event, PathEvent)
        ]
        num_working -= sum(isinstance(each, Done) for each in messages)
    channel.close()
    return events
