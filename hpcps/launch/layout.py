"""Decides how many workers and servers each host gets: by its GPUs at the start, and after hosts were lost.

It reads no environment and starts nothing.
"""

from __future__ import annotations

import itertools
import json
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from hpcps.launch.slurm import Node

__all__ = ["FIRST_LAYOUT_VARIABLE", "PER_GPU_VARIABLE", "Layout", "gpu_layout", "replace_lost"]

PER_GPU_VARIABLE = "HPCPS_RANKS_BY_GPUS"
"""Set if the number of ranks comes from `gpu_layout`, which does not know the script's own settings."""
FIRST_LAYOUT_VARIABLE = "HPCPS_FIRST_LAYOUT"
"""After a change of hosts: the result of `replace_lost`, from which each rank finds its own settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The host of each worker and of each server, in rank order. An empty name stands for a worker that was lost."""

    workers: tuple[str, ...]
    servers: tuple[str, ...]

    @property
    def ranks_by_host(self) -> dict[str, int]:
        """The number of ranks of each host; hosts that only serve come first."""
        counts = Counter(filter(None, (*self.workers, *self.servers)))
        training = set(self.workers)
        return dict(sorted(counts.items(), key=lambda item: item[0] in training))

    @property
    def num_workers(self) -> int:
        """Without those that were lost."""
        return len(self.workers) - self.workers.count("")

    def renamed(self, names: Mapping[str, str]) -> Layout:
        """The same layout with other names for some hosts."""
        return Layout(
            workers=tuple(names.get(host, host) for host in self.workers),
            servers=tuple(names.get(host, host) for host in self.servers),
        )

    def encode(self) -> str:
        """One line that names each run of equal hosts once, so that a large job fits into an environment variable."""
        roles = (self.workers, self.servers)
        runs = [[(host, len(list(run))) for host, run in itertools.groupby(hosts)] for hosts in roles]
        return json.dumps(runs, separators=(",", ":"))

    @classmethod
    def decode(cls, text: str | bytes) -> Layout:
        """Read the result of `encode`."""
        workers, servers = (tuple(host for host, count in runs for _ in range(count)) for runs in json.loads(text))
        return cls(workers=workers, servers=servers)


def gpu_layout(nodes: Sequence[Node], *, num_servers: int, num_workers: int = 0) -> Layout | None:
    """One worker per GPU. Tasks of nodes without a GPU serve, and missing servers are further ranks on the GPU nodes.

    Args:
        nodes: the nodes of a Slurm job.
        num_servers: the number of servers, at least 1.
        num_workers: the number that the user asked for; 0: any.

    Returns: None if the job has no GPU, or if its counts show that the user wants workers to share GPUs, to have
        several each, or to leave some idle.
    """
    with_gpus = [node for node in nodes if node.num_gpus]
    if not with_gpus:
        return None
    cpu_tasks = [node.name for node in nodes if not node.num_gpus for _ in range(node.num_tasks)]
    num_missing = max(0, num_servers - len(cpu_tasks))
    servers = [
        *cpu_tasks[:num_servers],
        *itertools.islice(itertools.cycle(node.name for node in with_gpus), num_missing),
    ]
    cpu_workers = Counter(cpu_tasks[num_servers:])
    workers = [node.name for node in nodes for _ in range(node.num_gpus or cpu_workers.pop(node.name, 0))]
    num_spare_tasks = sum(node.num_tasks - node.num_gpus for node in with_gpus)
    has_one_task_each = all(node.num_tasks == 1 and node.gpus_per_task <= 1 for node in with_gpus)
    fits = num_workers == len(workers) if num_workers else has_one_task_each or 0 <= num_spare_tasks <= num_missing
    return Layout(workers=tuple(workers), servers=tuple(servers)) if fits else None


def replace_lost(first: Layout, alive: Collection[str], *, gpus: Mapping[str, int], min_hosts: int) -> Layout | None:
    """Give the ranks of lost hosts to spare hosts. Without a spare, workers are dropped and servers join other hosts.

    Every rank keeps its index, so the result also tells whose settings a rank has.

    Args:
        first: the layout of the first attempt.
        alive: the hosts that respond, in order of preference; those that ``first`` lacks are spares.
        gpus: the GPUs of each host, where they are known.
        min_hosts: the fewest hosts that must have workers; 0: no worker may be dropped.

    Returns: None if too few hosts are left.
    """
    used = first.ranks_by_host
    spares = [host for host in alive if host not in used]
    workers = list(first.workers)
    successors: dict[str, str] = {}
    for host, count in Counter(each for each in first.workers if each not in alive).most_common():
        room = {each: min(count, gpus.get(each, 0)) if gpus.get(host) else count for each in spares}
        spare = max(spares, key=lambda each: (room[each], -gpus.get(each, 0)), default="")
        if room.get(spare):
            successors[host] = spare
            spares.remove(spare)
        places = [index for index, each in enumerate(first.workers) if each == host]
        for order, index in enumerate(places):
            workers[index] = spare if order < room.get(spare, 0) else ""
    training = list(dict.fromkeys(filter(None, workers)))
    if len(training) < min_hosts or ("" in workers and not min_hosts):
        return None
    servers = [host if host in alive else successors.get(host, "") for host in first.servers]
    # Servers stay where they were, because those hosts have their in-memory checkpoints.
    candidates = [*spares, *(host for host in servers if host and host not in training), *training]
    for index in range(len(servers)):
        servers[index] = servers[index] or min(candidates, key=servers.count)
    return Layout(workers=tuple(workers), servers=tuple(servers))
