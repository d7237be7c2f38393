"""Starts ranks in the network lab of tests/net/netns.sh, each on a node of its own, for the benchmarks. As root."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from runs import ROOT, THREADS, read_results, run_program

from hpcps.telemetry.reader import read_run

HERE = Path(__file__).resolve().parent
NETNS = str(ROOT / "tests" / "net" / "netns.sh")
MPIRUN = str(ROOT / "tests" / "mpirun.sh")
LIMIT_S = 240.0
NUM_NODES = 9  # a server and 8 workers


def in_lab(node: int | str) -> str:
    """The name of a node, counted from 1, or of the switch, in the lab that HPCPS_NET_NAME names."""
    return f"{os.environ.get('HPCPS_NET_NAME', 'hpcps')}-{node}"


@contextlib.contextmanager
def open_lab() -> Iterator[None]:
    """Nodes as long as it is open. One lab of a name at a time, as for tests/net/run.sh."""
    state = Path(os.environ.setdefault("HPCPS_NET_DIR", f"/run/{in_lab('net')}"))
    with state.with_name(f"{state.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        try:
            run_program([NETNS, "up", str(NUM_NODES)], name="the lab", limit_s=60)
            yield
        finally:
            run_program([NETNS, "down"], name="the end of the lab", limit_s=60)


def shape_links(rates_mbit: Sequence[int]) -> None:
    """Of the first nodes of the lab."""
    for node, rate in enumerate(rates_mbit, 1):
        run_program([NETNS, "rate", in_lab(node), f"{rate}mbit"], name="rate", limit_s=60)


def split_racks(far_nodes: Sequence[int], uplink_mbit: int) -> None:
    """Move some nodes to a second bridge behind one shaped link."""
    lines = ["ip link add far type bridge", "ip link set far up", "ip link add to-far type veth peer name to-near"]
    for port, bridge in (("to-far", "br0"), ("to-near", "far")):
        lines += [f"ip link set {port} master {bridge} up"]
        lines += [f"tc qdisc add dev {port} root tbf rate {uplink_mbit}mbit burst 256kb latency 50ms"]
    for line in (*lines, *(f"ip link set port{node} master far" for node in far_nodes)):
        run_program(["ip", "netns", "exec", in_lab("switch"), *line.split()], name="the second rack", limit_s=60)


def run_ranks(hosts: Iterable[tuple[str, int]], command: list[str], log: Path, *, limit_s: float = LIMIT_S) -> str:
    """Run a command on nodes of the lab, so many ranks on each; what it printed."""
    slots = dict(hosts)
    places = ",".join(f"{node}:{count}" for node, count in slots.items())
    settings = [f"NET_HOSTS={places}", f"VENV={sys.prefix}", f"TIMEOUT_S={limit_s:.0f}"]
    launch = [MPIRUN, "system", str(sum(slots.values())), "--net", "--", *command]
    words = ["env", *settings, NETNS, "exec", in_lab(1), *launch]
    text = run_program(words, name=log.stem, limit_s=limit_s + 15, log=log)
    describe_run(log)
    return text


def describe_run(log: Path) -> None:
    """Print the paths and codecs that hpcps chose, and the CPU time of one worker's busy threads."""
    facts = []
    if log.with_suffix("").is_dir():
        run = read_run(log.with_suffix(""))
        facts += {each.what: f"{each.what}: {each.chosen}" for each in run.paths}.values()
        for plan in run.exchanges[-1:]:
            facts.append(f"codecs: {','.join(sorted(set(plan.push_codecs)))} out, {plan.reply_codec} back")
    facts += [line for line in log.read_text(errors="replace").splitlines() if line.startswith(THREADS)][:1]
    print(f"bench: {log.parent.name}/{log.stem}: {'; '.join(facts)}", file=sys.stderr, flush=True)


def run_hpcps(
    flags: list[str],
    arguments: list[str],
    log: Path,
    *,
    num_workers: int,
    per_node: int = 1,
    num_servers: int = 1,
    limit_s: float = LIMIT_S,
) -> str:
    """Run a script with a server on each of the first nodes and the workers on the next ones; what it printed."""
    events = log.with_suffix("")
    shutil.rmtree(events, ignore_errors=True)
    servers = [in_lab(node + 1) for node in range(num_servers)]
    workers = [in_lab(num_servers + node + 1) for node in range(num_workers // per_node)]
    hosts = [*((node, 1) for node in servers), *((node, per_node) for node in workers)]
    server = ["--server-num", str(num_servers), "--server-endpoints", ",".join(servers), "--log-dir", str(events)]
    return run_ranks(hosts, ["python", "-m", "hpcps", "run", *server, *flags, *arguments], log, limit_s=limit_s)


def step_seconds(side: str, log: Path, *, num_workers: int, num_steps: int) -> float:
    """The step of net_step.py with a model of 10 MB, over links of 1 Gb/s."""
    run_program([NETNS, "rate", "all", "1gbit"], name="rate", limit_s=60)
    script = [str(HERE / "net_step.py"), side, "--mb", "10", "--steps", str(num_steps)]
    if side == "ddp":
        hosts = ((in_lab(node + 1), 1) for node in range(num_workers))
        text = run_ranks(hosts, ["python", *script, "--workers", str(num_workers)], log)
    else:
        text = run_hpcps(["--sync-mode", "sync", "--heterogeneous", "off"], script, log, num_workers=num_workers)
    return read_results(text)[0]["step_s"]
