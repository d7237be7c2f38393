"""Joins the job on behalf of a DDP script, before the script makes its process group."""

from __future__ import annotations

import ipaddress
import logging
import os
import re
import socket
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, cast

import hpcps
from hpcps.core.patching import leave_out, patch, unused_patches
from hpcps.engine.intercept.imports import when_imported
from hpcps.runtime.failures import intercept_os_exit
from hpcps.runtime.interpreter import unbuffer_output
from hpcps.runtime.process import ProcessState
from hpcps.runtime.process_groups import ScriptConnections

if TYPE_CHECKING:
    from hpcps.ddp.session import Session

__all__ = ["join", "reserve_port", "torchrun_environment"]

logger = logging.getLogger(__name__)

_LOOPBACK = "127.0.0.1"
_FABRICS = ("lightning.fabric", "lightning_fabric")
_PACKAGES = (*_FABRICS, "lightning.pytorch", "pytorch_lightning")

_CONNECTION = re.compile(r"PMIX_(?!MCA_|INSTALL_)|PMI_(FD|PORT|ID)$|OMPI_MCA_(ess|orte)")


def join(process: ProcessState) -> Session:
    """Return this worker's session. The first call starts the job and sets torchrun's variables; servers exit in it."""
    if process.ddp_session is None:
        from hpcps.ddp.session import Session
        from hpcps.engine.device.devices import gpu_identities

        job = hpcps.init(ddp=True)
        client = job.loop.client
        leave_out(unused_patches(job.loop.worker.config))
        index = job.worker_index
        hosts = [process.hosts[rank] for rank in client.roles.workers]
        given = os.environ.get("MASTER_ADDR", "")
        is_usable = index == 0 and _is_own_address(given, is_for_others=len(set(hosts)) > 1)
        digest = zlib.crc32(given.encode())
        rows = client.gather([reserve_port() if index == 0 else 0, is_usable, digest], "the first worker's port")
        port, is_first_usable, first_digest = map(int, rows[0])
        address = given if is_first_usable and first_digest == digest else ""
        if given and index == 0 and not is_usable:
            logger.warning("MASTER_ADDR=%s is ignored: the other workers cannot reach %s by it", given, hosts[0])
        gpus = None if job.device == "cpu" else (int(job.device.rpartition(":")[2]), len(gpu_identities()))
        os.environ.update(
            torchrun_environment(os.environ, hosts=hosts, worker=index, port=port, gpus=gpus, address=address)
        )
        if process.channel is not None:
            for name in connection_variables(os.environ):
                del os.environ[name]
        if len(set(hosts)) == 1:
            for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
                os.environ.setdefault(name, "lo")
        rendezvous = sys.modules["torch.distributed.rendezvous"]  # the package's attribute of that name is a function
        patch(rendezvous, "_create_c10d_store", lambda original: partial(_create_store, original, hosts))
        if len(set(Counter(hosts).values())) > 1:
            os.environ.pop("SLURM_NTASKS_PER_NODE", None)  # no number times the nodes gives the world size
            _allow_unequal_hosts(hosts.count(hosts[index]))
        process.ddp_session = Session(job)
        unbuffer_output()
        if process.channel is not None:
            process.script_connections = ScriptConnections(store_port=port)
            intercept_os_exit(process)
    return cast("Session", process.ddp_session)


def _create_store(
    original: Callable[..., Any],
    hosts: list[str],
    hostname: str,
    port: int,
    rank: int,
    world_size: int,
    timeout: timedelta,
    use_libuv: bool = True,
) -> Any:
    """Keep the store of workers on one host on loopback. torch would listen on all interfaces, whatever the address."""
    from torch.distributed import TCPStore, is_initialized  # type: ignore[attr-defined]

    if len(set(hosts)) > 1 or world_size != len(hosts) or is_initialized():  # its clients may be on other hosts
        return original(hostname, port, rank, world_size, timeout, use_libuv)
    if rank == 0:
        with suppress(OSError):  # torch shares the store of an earlier group on this port, or reports the conflict
            listener = socket.create_server((_LOOPBACK, port)).detach()
            options: Any = {"multi_tenant": True, "master_listen_fd": listener, "use_libuv": use_libuv}
            return TCPStore(_LOOPBACK, port, world_size, True, timeout, **options)
    return original(_LOOPBACK, port, rank, world_size, timeout, use_libuv)


def _is_own_address(name: str, *, is_for_others: bool) -> bool:
    """Whether a name or an address belongs to this host; one that ``is_for_others`` must not be loopback."""
    try:
        family, kind, _, _, address = socket.getaddrinfo(name or None, None, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(address)
    except (OSError, UnicodeError):
        return False
    return not (is_for_others and ipaddress.ip_address(address[0]).is_loopback)


def reserve_port() -> int:
    """Return a port that the kernel gives to no other socket while this process lives.

    The socket that holds it does not listen, so torch's store can bind the port too: both set ``SO_REUSEADDR``.
    """
    has_both = socket.has_dualstack_ipv6()
    holder = socket.socket(socket.AF_INET6 if has_both else socket.AF_INET)
    if has_both:
        holder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
    holder.bind(("", 0))
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # set earlier, bind might choose a port that is shared
    port = int(holder.getsockname()[1])
    holder.detach()
    return port


def _allow_unequal_hosts(local_world_size: int) -> None:
    """Patch Lightning if the script imports it. Call it once, with the number of workers on this host.

    Lightning takes ``devices`` times ``num_nodes`` for the world size in a check, and when it divides a dataset. No
    product fits hosts with four and two GPUs, so both use the real world size then.
    """

    def validate_settings(_environment: object, num_devices: int, num_nodes: int) -> None:
        if num_devices < local_world_size:
            raise ValueError(
                f"cannot train with devices={num_devices}: this host has {local_world_size} workers, and other hosts"
                ' have other numbers; write devices="auto"'
            )

    def patch_environment(module: Any) -> None:
        patch(module.TorchElasticEnvironment, "validate_settings", lambda _: validate_settings)

    for package in _FABRICS:
        when_imported(f"{package}.plugins.environments.torchelastic", patch_environment)
    for package in _PACKAGES:
        when_imported(f"{package}.strategies.ddp", lambda module: _patch_sampler(module.DDPStrategy))
        when_imported(f"{package}.strategies.fsdp", lambda module: _patch_sampler(module.FSDPStrategy))


def _patch_sampler(strategy: Any) -> None:
    original = strategy.distributed_sampler_kwargs.fget
    replacement = property(lambda self: {**original(self), "num_replicas": self.world_size})
    patch(strategy, "distributed_sampler_kwargs", lambda _: replacement)


# The environment variables that torchrun would give a worker. Servers have no rank in them.


def connection_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the variables by which MPI finds its launcher.

    A child process of the script that initializes MPI would pose as its parent, and hang. Without them it is a world of
    one, as under torchrun.
    """
    return list(filter(_CONNECTION.match, environ))


def torchrun_environment(
    environ: Mapping[str, str],
    *,
    hosts: Sequence[str],
    worker: int,
    port: int,
    gpus: tuple[int, int] | None = None,
    address: str = "",
) -> dict[str, str]:
    """Return the variables to set, including those of the launcher that would count the servers.

    Args:
        environ: the current environment, with what ``hpcps launch`` knows of restarts and torchrun's flags.
        hosts: the host of each worker.
        worker: the index of this one.
        port: a free port on the first worker's host.
        gpus: the index of this worker's GPU, and how many it sees; None without one.
        address: the user's address of the first worker's host; empty: its name.
    """
    nodes = list(dict.fromkeys(hosts))
    host = hosts[worker]
    local_rank = hosts[:worker].count(host)
    if gpus is not None and gpus[1] < hosts.count(host):  # scripts use LOCAL_RANK as the index of their GPU
        local_rank = gpus[0]
    restarts = [environ.get(name, "") for name in ("TORCHELASTIC_RESTART_COUNT", "SLURM_RESTART_COUNT")]
    values = {
        "RANK": worker,
        "WORLD_SIZE": len(hosts),
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": hosts.count(host),
        "GROUP_RANK": nodes.index(host),
        "GROUP_WORLD_SIZE": len(nodes),
        "ROLE_RANK": worker,
        "ROLE_WORLD_SIZE": len(hosts),
        "ROLE_NAME": environ.get("ROLE_NAME", "default"),
        "MASTER_ADDR": address or (hosts[0] if len(nodes) > 1 else "127.0.0.1"),
        "MASTER_PORT": port,
        "TORCHELASTIC_RUN_ID": environ.get("TORCHELASTIC_RUN_ID") or environ.get("SLURM_JOB_ID", "none"),
        "TORCHELASTIC_RESTART_COUNT": sum(int(count) for count in restarts if count.isdecimal()),
        "TORCHELASTIC_MAX_RESTARTS": environ.get("TORCHELASTIC_MAX_RESTARTS", 0),
    }
    runs = [(count, len(list(equal))) for count, equal in groupby(map(hosts.count, nodes))]
    others = {  # by pattern, the variables that scripts for mpirun and srun read
        "(OMPI|MV2)_COMM_WORLD_RANK|PMI_RANK|SLURM_PROCID": worker,
        "(OMPI|MV2)_COMM_WORLD_SIZE|PMI_SIZE|SLURM_(NTASKS|NPROCS|STEP_NUM_TASKS)": len(hosts),
        "(OMPI|MV2)_COMM_WORLD_LOCAL_RANK|MPI_LOCALRANKID|SLURM_LOCALID": local_rank,
        "(OMPI|MV2)_COMM_WORLD_LOCAL_SIZE|MPI_LOCALNRANKS|SLURM_NTASKS_PER_NODE": hosts.count(host),
        "SLURM_NODEID": nodes.index(host),
        "SLURM_(NNODES|(JOB|STEP)_NUM_NODES)": len(nodes),
        "SLURM_(JOB_|STEP_)?NODELIST": ",".join(nodes),  # scripts take the first for the host of rank 0
        "SLURM_(STEP_)?TASKS_PER_NODE": ",".join(f"{count}(x{n})" if n > 1 else str(count) for count, n in runs),
        "SLURM_GTIDS": ",".join(str(index) for index, each in enumerate(hosts) if each == host),
    }
    values |= {name: value for pattern, value in others.items() for name in environ if re.fullmatch(pattern, name)}
    return {name: str(value) for name, value in values.items()}
