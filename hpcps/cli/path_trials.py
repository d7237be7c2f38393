"""For ``hpcps doctor``: the trials by which a job would choose its transport and reduction, without a job."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hpcps.core.config import RunConfig
from hpcps.core.units import GiB

if TYPE_CHECKING:
    from hpcps.core.events import PathEvent
    from hpcps.transport.world import World

__all__ = ["try_paths"]


def try_paths(world: World, config: RunConfig) -> list[PathEvent]:
    """On rank 0, the choices for a large model. Collective: all ranks; the world is closed afterwards.

    Raises:
        HpcpsError: these settings would start no job on these ranks; the same on all of them.
    """
    from hpcps.comm.channel import Control
    from hpcps.comm.start import open_channel
    from hpcps.core.events import PathEvent
    from hpcps.protocol.control import Decided, Done
    from hpcps.protocol.control_wire import decode_control
    from hpcps.runtime.bootstrap import place_roles
    from hpcps.telemetry.event_log import EventLog
    from hpcps.worker.client import WorkerClient
    from hpcps.worker.path_trials import choose_exchange, choose_push_transport, choose_shard_sums

    roles, events = place_roles(world, config).roles, []
    channel = open_channel(world, roles.workers, config.comm, survives=config.survive)
    if world.rank in roles.workers:
        client = WorkerClient(channel, config, roles=roles, events=EventLog(None, rank=world.rank))
        if len(roles.workers) > 1:
            events += choose_exchange(client, GiB)
        events.append(choose_push_transport(client))
        if len(roles.workers) > 1:
            events.append(choose_shard_sums(client, GiB, everybody=True))
        client.leave()
    num_working = len(roles.workers) if world.rank in roles.servers else 0
    while num_working:  # the first server is told of each choice, as in a job
        channel.wait(lambda: channel.num_events > 0, "the trials of the workers")
        told = [decode_control(each.data) for each in channel.take() if isinstance(each, Control)]
        events += [each.event for each in told if isinstance(each, Decided) and isinstance(each.event, PathEvent)]
        num_working -= sum(isinstance(each, Done) for each in told)
    channel.close()
    return events
