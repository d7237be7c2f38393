"""What a step of hpcps costs over a network, beside torch DDP (gloo) on the same links in the same run. As root.

Every rank has a node of its own in the lab of tests/net/netns.sh, the server too. Where a line says nothing else, links
have 1 Gb/s each way, the mode is sync, and the model is a few float32 layers of 10 MB in all with next to no compute.
N: 2, 4 and 8 workers.

    part              figure                what it is
    ownedN, wholeN    net_ddp_owned_N, ...  step with gradients="owned", or with the default, over DDP's
    owned40, whole40  net_ddp_owned_40mb    the same with 40 MB and 4 workers
    free              net_ddp_owned_free    the same with 4 workers and links without a limit
    growth            net_growth            step with 8 workers over that with 2
    all ownedN        net_server_bytes      bytes a step that the server sends or receives, whichever is more, over the
                                            model's; the worst of the runs
    hosts             net_host_bytes        the same of a host with 4 workers over a host with 1; two such hosts
    gain              net_gain_3211_*       devices 3:2:1:1: samples/s of hpcps over DDP's, over what arithmetic allows
    slow              net_slow_links_*      the same devices, the two slowest with links of 100 Mb/s, model of 1 MB:
                                            samples/s with sizes by speed over equal ones, over what arithmetic allows
    stall             net_stall             async, a worker holds Python's lock for 4 s: the longest step of another one
                                            over 1.5 times its median + 50 ms

The arithmetic of gain, for B samples a step and s seconds a sample at speed 1:

    DDP     B/4 s + D          the slowest device has an equal batch size; D: step of DDP with equal workers, no compute
    hpcps   B/(3+2+1+1) s + H  batch sizes by speed end together; H: the same step of hpcps

slow is likewise (B/4 s + H) / (B/7 s + H), H with those links.

In hybrid mode each worker has a rate of its own, b / (b s / speed + H) at batch size b. With batch sizes by speed their
sum is the rate of the second line, so that the ideal is the same.

DDP and hpcps take turns, medians are taken over the rounds. A figure that falls short is printed as SHORT and does not
make this program fail; a run that fails does. How to run one setting by hand stands in net_step.py.

    python tests/bench/net.py [--only PART] [--rounds N] [--out FOLDER]
"""

from __future__ import annotations

import argparse
import contextlib
import fcntl
import itertools
import os
import shutil
import signal
import statistics
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from runs import ROOT, Figure, read_results, run_program

from hpcps.telemetry.reader import read_run
from hpcps.telemetry.summary import summarize

HERE = Path(__file__).resolve().parent
NETNS = str(ROOT / "tests" / "net" / "netns.sh")
MPIRUN = str(ROOT / "tests" / "mpirun.sh")
LIMIT_S = 240.0
NUM_NODES = 9  # a server and 8 workers

SPEEDS = (3.0, 2.0, 1.0, 1.0)
SAMPLE_S = 0.01  # at speed 1: an equal batch size takes the slowest device about as long as DDP's communication
UNEVEN_BATCH = 56
UNEVEN_STEPS = 70  # the first 22 measure speed and do not count

OWNED_BARS = {2: 2.0, 4: 1.3, 8: 1.15}
WHOLE_BARS = {2: 1.25, 4: 1.2, 8: 1.2}
SERVER_BYTES_BAR = 1.1
GAIN_BAR = 0.9
NAME_WIDTH = 28  # of the table


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """One thing that is timed.

    Args:
        side: ddp; owned or whole: hpcps with sharded or replicated gradients.
        num_workers: ranks that train.
        megabytes: size of the model.
        rate: of a link, each way, as tc writes it; none: no limit.
        per_node: workers on a node.
        mode: of hpcps.
        uneven: devices of SPEEDS; hpcps partitions by speed.
        equal: hpcps still partitions equally.
        num_slow: workers, the last ones, whose links have 100 Mb/s.
    """

    side: str
    num_workers: int
    megabytes: int = 10
    rate: str = "1gbit"
    per_node: int = 1
    mode: str = "sync"
    uneven: bool = False
    equal: bool = False
    num_slow: int = 0

    @property
    def name(self) -> str:
        """Of the run's files and of its row."""
        words = [self.side, str(self.num_workers), f"{self.megabytes}mb"]
        words += [f"{self.per_node}-a-node"] if self.per_node > 1 else []
        words += ["free"] if self.rate == "none" else []
        words += [f"{self.num_slow}-slow-links"] if self.num_slow else []
        words += ["uneven"] if self.uneven else []
        words += ["equal"] if self.equal else []
        return "-".join([*words, *([self.mode] if self.mode != "sync" else [])])

    @property
    def once(self) -> bool:
        """Emulated devices keep their own time, and bytes are bytes: one round is enough."""
        return self.uneven or self.per_node > 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """What a run found. Bytes are those of a step, sent or received, of the server's node and of the first worker's."""

    step_s: float
    server_bytes: float = 0.0
    host_bytes: float = 0.0


Medians = dict[Setup, Found]


@dataclass(frozen=True, slots=True, kw_only=True)
class Part:
    """What must be timed for some figures."""

    setups: tuple[Setup, ...]
    figures: Callable[[Medians], list[Figure]]


# --- the lab -----------------------------------------------------------------------------------------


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
    return run_program(words, name=log.stem, limit_s=limit_s + 15, log=log)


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


# --- steps -------------------------------------------------------------------------------------------


def run_setups(setups: list[Setup], log: Path, *, min_steps: int = 0) -> list[Found]:
    """Time one setup, or several of DDP that differ in nothing but the number of workers."""
    first = setups[0]
    run_program([NETNS, "rate", "all", first.rate], name="rate", limit_s=60)
    for worker in range(first.num_workers - first.num_slow, first.num_workers):
        run_program([NETNS, "rate", in_lab(worker + 2), "100mbit"], name="rate", limit_s=60)
    num_steps = UNEVEN_STEPS if first.uneven and first.side != "ddp" else 25 if first.megabytes <= 10 else 17
    num_steps = max(num_steps, min_steps)
    script = [str(HERE / "net_step.py"), first.side, "--mb", str(first.megabytes), "--steps", str(num_steps)]
    if first.uneven:
        script += ["--batch", str(UNEVEN_BATCH // first.num_workers)]
        script += ["--sample-s", ":".join(f"{SAMPLE_S / speed:.6f}" for speed in SPEEDS)]
    if first.side == "ddp":
        counts = [setup.num_workers for setup in setups]
        hosts = ((in_lab(node + 1), 1) for node in range(max(counts)))
        text = run_ranks(hosts, ["python", *script, "--workers", ":".join(map(str, counts))], log)
    else:
        flags = ["--sync-mode", first.mode, "--heterogeneous", "on" if first.uneven and not first.equal else "off"]
        text = run_hpcps(flags, script, log, num_workers=first.num_workers, per_node=first.per_node)
        if first.uneven:
            return [Found(step_s=UNEVEN_BATCH / summarize(read_run(log.with_suffix(""))).samples_per_s)]
    return [Found(**values) for values in read_results(text)]


def measure(setups: Iterable[Setup], out: Path, rounds: int) -> Medians:
    """Time all setups in turn."""
    launches: dict[Setup, list[Setup]] = {}
    for setup in dict.fromkeys(setups):
        launches.setdefault(replace(setup, num_workers=0) if setup.side == "ddp" else setup, []).append(setup)
    found: dict[Setup, list[Found]] = {}
    for index in range(rounds):
        for together in launches.values():
            if index and together[0].once:
                continue
            print(f"bench: {', '.join(setup.name for setup in together)}", file=sys.stderr, flush=True)
            each = run_setups(together, out / f"{together[0].name}-{index}.log")
            for setup, values in zip(together, each, strict=True):
                found.setdefault(setup, []).append(values)
    return {
        setup: Found(
            step_s=statistics.median(run.step_s for run in runs),
            server_bytes=statistics.median(run.server_bytes for run in runs),
            host_bytes=statistics.median(run.host_bytes for run in runs),
        )
        for setup, runs in found.items()
    }


# --- figures -----------------------------------------------------------------------------------------


def beside_ddp(name: str, setup: Setup, bar: float) -> Part:
    """The step of a setup over that of DDP in the same place."""
    ddp = replace(setup, side="ddp")

    def figures(found: Medians) -> list[Figure]:
        ratio = found[setup].step_s / found[ddp].step_s
        return [Figure(name=f"net_ddp_{name}", value=ratio, bar=bar, at_most=True)]

    return Part(setups=(ddp, setup), figures=figures)


def growth() -> Part:
    few, many = (Setup(side="owned", num_workers=count) for count in (2, 8))

    def figures(found: Medians) -> list[Figure]:
        return [Figure(name="net_growth", value=found[many].step_s / found[few].step_s, bar=1.25, at_most=True)]

    return Part(setups=(few, many), figures=figures)


def hosts() -> Part:
    single, full = Setup(side="owned", num_workers=2), Setup(side="owned", num_workers=8, per_node=4)

    def figures(found: Medians) -> list[Figure]:
        ratio = found[full].host_bytes / found[single].host_bytes
        return [Figure(name="net_host_bytes", value=ratio, bar=1.2, at_most=True)]

    return Part(setups=(single, full), figures=figures)


def beside_arithmetic(name: str, equal: Setup, ours: Setup) -> Part:
    """Batch sizes by speed over equal ones on the same devices, over what arithmetic allows.

    Args:
        name: of the figures.
        equal: uneven devices with equal batch sizes.
        ours: equal workers without compute, on the links that shares by speed are tried on.
    """
    bare = replace(equal, uneven=False, equal=False)
    balanced = {mode: replace(ours, uneven=True, mode=mode) for mode in ("sync", "hybrid")}

    def figures(found: Medians) -> list[Figure]:
        equal_s = UNEVEN_BATCH / len(SPEEDS) * SAMPLE_S / min(SPEEDS) + found[bare].step_s
        balanced_s = UNEVEN_BATCH / sum(SPEEDS) * SAMPLE_S + found[ours].step_s
        return [
            Figure(
                name=f"{name}_{mode}",
                value=found[equal].step_s / found[setup].step_s / (equal_s / balanced_s),
                bar=GAIN_BAR,
            )
            for mode, setup in balanced.items()
        ]

    return Part(setups=(bare, ours, equal, *balanced.values()), figures=figures)


def gain() -> Part:
    ddp, ours = (Setup(side=side, num_workers=len(SPEEDS)) for side in ("ddp", "owned"))
    return beside_arithmetic("net_gain_3211", replace(ddp, uneven=True), ours)


def slow() -> Part:
    ours = Setup(side="owned", num_workers=len(SPEEDS), megabytes=1, num_slow=2)
    return beside_arithmetic("net_slow_links", replace(ours, uneven=True, equal=True), ours)


def server_bytes(found: Medians) -> list[Figure]:
    """The server's bytes over the model's, the worst of the sync runs with equal workers in which it optimizes.

    With the optimizer on the workers, a server is given as many bytes as its link can carry.
    """
    owned = {setup: each for setup, each in found.items() if setup.side == "owned" and each.server_bytes}
    ratios = [each.server_bytes / (setup.megabytes * 1e6) for setup, each in owned.items()]
    return [Figure(name="net_server_bytes", value=max(ratios), bar=SERVER_BYTES_BAR, at_most=True)] if ratios else []


def measure_stall(out: Path) -> tuple[str, Figure]:
    """The worst of the workers that have nothing to do with the call: a line of the table, and the figure."""
    print("bench: stall", file=sys.stderr, flush=True)
    run_program([NETNS, "rate", "all", "1gbit"], name="rate", limit_s=60)
    text = run_hpcps(["--sync-mode", "async"], [str(HERE / "net_stall.py")], out / "stall.log", num_workers=3)
    results = read_results(text)
    began_s, ended_s = next(result["held_s"] for result in results if "held_s" in result)
    steps_s = [
        [end - begin for begin, end in itertools.pairwise(result["ends_s"]) if end > began_s and begin < ended_s]
        for result in results
        if "ends_s" in result
    ]
    worst = max(steps_s, key=max)
    median_s, longest_s = statistics.median(worst), max(worst)
    line = f"{'stall':<{NAME_WIDTH}}{median_s * 1e3:>10.1f}, longest {longest_s * 1e3:.0f} of {len(worst)}"
    return line, Figure(name="net_stall", value=longest_s / (1.5 * median_s + 0.05), bar=1.0, at_most=True)


STALL = "stall"
PARTS: dict[str, Part] = {
    **{f"owned{n}": beside_ddp(f"owned_{n}", Setup(side="owned", num_workers=n), OWNED_BARS[n]) for n in OWNED_BARS},
    **{f"whole{n}": beside_ddp(f"whole_{n}", Setup(side="whole", num_workers=n), WHOLE_BARS[n]) for n in WHOLE_BARS},
    "owned40": beside_ddp("owned_40mb", Setup(side="owned", num_workers=4, megabytes=40), 1.25),
    "whole40": beside_ddp("whole_40mb", Setup(side="whole", num_workers=4, megabytes=40), 1.8),
    "free": beside_ddp("owned_free", Setup(side="owned", num_workers=4, rate="none"), 2.0),
    "growth": growth(),
    "hosts": hosts(),
    "gain": gain(),
    "slow": slow(),
}


def render(found: Medians) -> str:
    """The table as text."""
    lines = [f"{'setup':<{NAME_WIDTH}}{'ms a step':>10}{'server, MB a step':>20}{'host, MB a step':>18}"]
    for setup, each in found.items():
        moved = f"{each.server_bytes / 1e6:>20.1f}{each.host_bytes / 1e6:>18.1f}" if each.server_bytes else ""
        lines.append(f"{setup.name:<{NAME_WIDTH}}{each.step_s * 1e3:>10.1f}{moved}")
    return "\n".join(lines)


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure steps over a network of namespaces, beside torch DDP.")
    parser.add_argument("--only", choices=[*PARTS, STALL], help="one part")
    parser.add_argument("--rounds", type=int, default=2, help="rounds of everything that takes turns")
    parser.add_argument("--out", type=Path, default=ROOT / "out" / "bench-net", help="folder of logs and events")
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the lab is taken down then too
    parts = [part for name, part in PARTS.items() if args.only in (None, name)]
    with open_lab():
        found = measure((setup for part in parts for setup in part.setups), args.out.resolve(), args.rounds)
        stalls = [measure_stall(args.out.resolve())] if args.only in (None, STALL) else []
    print("\n".join([render(found), *(line for line, _ in stalls)]))
    print()
    figures = [*(figure for part in parts for figure in part.figures(found)), *server_bytes(found)]
    for figure in [*figures, *(figure for _, figure in stalls)]:
        print(figure.line())


if __name__ == "__main__":
    main()
