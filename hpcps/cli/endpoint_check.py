"""Checks the endpoints before any rank starts, and finds the one name by which the launcher knows each host.

In a Slurm job that is the node's name. Elsewhere each host is asked who it is, by the launcher that will start its
ranks. That proves that it can be reached and has hpcps, and shows which endpoints share a host.
"""

from __future__ import annotations

import dataclasses
import json
import socket
import sys
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from hpcps.cli.launch_command import expected_layout, host_command, job_command
from hpcps.cli.options import Request
from hpcps.core.endpoints import as_address, host_of, match_name
from hpcps.errors import ConfigError, LaunchError
from hpcps.launch import host_identity
from hpcps.launch.environment import output_of
from hpcps.launch.host_identity import HOSTNAMES_VARIABLE, Identity
from hpcps.launch.slurm import job_hosts

__all__ = ["ask_hosts", "check_endpoints"]

_TIMEOUT_S = 60.0
"""For a login, and Python's start from a cold network file system."""
_MAX_PARALLEL = 32


def check_endpoints(request: Request, environ: Mapping[str, str]) -> Request:
    """Return the request with the launcher's name for each host. A dry run resolves and contacts nothing.

    Raises:
        ConfigError: the endpoints do not fit the numbers of ranks, or name a host that the launcher cannot use.
        LaunchError: a host that is to get a rank cannot start a process, or shares its name with another.
    """
    config = request.resolved.config
    used = list(dict.fromkeys(map(host_of, (*config.worker_endpoints, *config.server_endpoints))))
    if not used or request.dry_run:
        return request
    job_command(request, environ, explains=False)  # mistakes in the counts need no look-up
    hosts = list(dict.fromkeys([*used, *request.hosts]))
    if nodes := job_hosts(environ):
        names, hostnames = _among_nodes(request, environ, hosts, nodes)
    else:
        names, hostnames = _by_asking(request, environ, hosts, used)
    variables = dict(request.variables)
    if others := {host: hostname for host, hostname in hostnames.items() if host != hostname}:
        variables[HOSTNAMES_VARIABLE] = json.dumps(others, separators=(",", ":"))
    request = dataclasses.replace(
        request, launch_names=names, hosts=tuple(dict.fromkeys(names[host] for host in request.hosts))
    )
    workers = expected_layout(request, environ).workers
    if len(set(workers)) > 1 and as_address(workers[0]) and "MASTER_ADDR" not in environ:
        variables.setdefault("MASTER_ADDR", workers[0])  # such hosts may not resolve each other's names
    return dataclasses.replace(request, variables=variables)


def _among_nodes(
    request: Request, environ: Mapping[str, str], hosts: Sequence[str], nodes: Sequence[str]
) -> tuple[dict[str, str], dict[str, str]]:
    """Slurm's node of each host, and the hostnames of those for which the nodes had to be asked."""
    known = set(nodes)
    names = {host: node for host in hosts if (node := match_name(host, known))}
    unknown = [host for host in hosts if host not in names]
    outputs = ask_hosts(request, environ, nodes if unknown else (), "-m", host_identity.__name__, *unknown)
    identities = {node: each for node, output in outputs.items() if (each := Identity.find(output))}
    for host in unknown:
        owners = [node for node, each in identities.items() if host in each.claimed]
        if len(owners) > 1:  # loopback means the node of this command
            owners = [node for node in owners if identities[node].hostname == socket.gethostname()]
        if not owners and (silent := [node for node in nodes if node not in identities]):
            raise LaunchError(
                f"cannot find the node of endpoint {host!r}: asking {silent[0]} gave {_excerpt(outputs[silent[0]])};"
                " write Slurm's names of the nodes"
            )
        if not owners:
            raise ConfigError(
                f"cannot use endpoint {host!r}: need a name or an address of one of the Slurm job's nodes"
                f" {environ['SLURM_JOB_NODELIST']}; correct it, or leave out the endpoints: hpcps chooses the servers"
            )
        names[host] = owners[0]
    return names, {host: identities[names[host]].hostname for host in unknown}


def _by_asking(
    request: Request, environ: Mapping[str, str], hosts: Sequence[str], used: Sequence[str]
) -> tuple[dict[str, str], dict[str, str]]:
    """The launcher's name of each host, and the hostnames of those in use. A spare host may be down."""
    own = host_identity.own_identity(hosts)
    # MPICH's other hosts connect to this one by the name in its list.
    reachable = (host for host in own.claimed if (at := as_address(host)) and at.version == 4 and not at.is_loopback)
    own_name = next(reachable, own.hostname)
    names = {host: own_name if host in own.claimed else _without_ipv6(host) for host in hosts}
    others = list(dict.fromkeys(names[host] for host in used if host not in own.claimed))
    outputs = ask_hosts(request, environ, others, "-m", host_identity.__name__)
    identities = {name: each for name, output in outputs.items() if (each := Identity.find(output))}
    if silent := [name for name in outputs if name not in identities]:
        raise _unreachable(silent, outputs[silent[0]])
    if own.claimed:
        identities = {own_name: own, **identities}
    first: dict[str, str] = {}
    for name, each in identities.items():
        other = first.setdefault(each.hostname, name)
        if identities[other].addresses != each.addresses:
            raise LaunchError(
                f"cannot tell the hosts {other} and {name} apart: both call themselves {each.hostname!r}; give each"
                " host its own hostname"
            )
    hostnames = {host: identities[names[host]].hostname for host in used}
    return names | {host: first[hostname] for host, hostname in hostnames.items()}, hostnames


def _without_ipv6(host: str) -> str:
    """In the host list of mpirun, a colon precedes the number of ranks."""
    name = host_identity.name_of(host) if ":" in host else host
    if not name:
        raise ConfigError(
            f"cannot use endpoint {host!r}: mpirun takes no IPv6 address, and this one has no name; add it to"
            " /etc/hosts, or write the host's name or IPv4 address"
        )
    return name


def _unreachable(names: Sequence[str], output: str) -> LaunchError:
    name = names[0]
    cause = "" if host_identity.addresses_of(name) else f"the name {name} does not resolve, and "
    return LaunchError(
        f"cannot start a process on {', '.join(names)}: {cause}the launcher gave {_excerpt(output)}; correct the"
        f" endpoints, or make this work without a password: ssh {name} {sys.executable} -m hpcps --version"
    )


def _excerpt(output: str) -> str:
    """The start of a launcher's output, which has the cause, without its rules of dashes."""
    text = " ".join(word for word in output.split() if word.strip("-="))
    return repr(text[:240]) if text else f"no response within {_TIMEOUT_S:.0f} s"


def ask_hosts(request: Request, environ: Mapping[str, str], hosts: Sequence[str], *words: str) -> dict[str, str]:
    """The output of Python with these arguments on each host, or that of the launcher which failed to start it."""

    def ask(host: str) -> str:
        command = host_command(request, environ, host, [sys.executable, *words])
        return output_of(command.argv, env=command.environment(environ), timeout_s=_TIMEOUT_S)

    with ThreadPoolExecutor(_MAX_PARALLEL) as pool:
        return dict(zip(hosts, pool.map(ask, hosts), strict=True))
