"""The time from the loss of a host to the next training step, beside torchrun's elastic restart. As root.

Both sides run tests/net/surviving_script.py on three hosts with ``--nnodes 2:3``, and lose the third. torchrun runs
with its defaults, and tuned: a heartbeat each second of which six may be missed, as for hpcps, and a last call of one
second. A side that makes no step within the limit counts with the limit.

    tests/net/inside.sh openmpi 4 python tests/bench/host_loss.py [--rounds N] [--ways kill cut] [--store]
"""

from __future__ import annotations

import argparse
import os
import shlex
import statistics
import sys
import tempfile
import time
from pathlib import Path

from lab_hosts import bring_back, lose, wait_until
from launching import ROOT, RunMpi
from runs import Figure
from storing import Store, add_store_option

LAB = os.environ.get("HPCPS_NET_NAME", "hpcps")
HOSTS = [f"{LAB}-{number}" for number in (2, 3, 4)]
SCRIPT = str(ROOT / "tests" / "net" / "surviving_script.py")
TUNED = "--rdzv-conf=keep_alive_interval=1,keep_alive_max_attempt=6,last_call_timeout=1"
SIDES = ("hpcps", "torchrun", "tuned")
WAYS = ("kill", "cut")
LIMIT_S = 75.0


def start(run: RunMpi, side: str) -> None:
    ssh = os.environ["HPCPS_TEST_SSH"]
    environ = {"PRTE_MCA_plm_ssh_agent": ssh, "OMPI_MCA_mpi_yield_when_idle": "1", "GLOO_SOCKET_IFNAME": "eth0"}
    flags = ["--nnodes=2:3", "--nproc-per-node=1", "--max-restarts=3"]
    if side == "hpcps":
        run.start(
            [sys.executable, "-m", "hpcps", "launch", *flags, f"--worker-endpoints={','.join(HOSTS)}", SCRIPT], environ
        )
        return
    flags += ["--rdzv-backend=c10d", f"--rdzv-endpoint={HOSTS[0]}:29400", *([TUNED] if side == "tuned" else [])]
    for host in HOSTS:
        run.start([ssh, host, shlex.join([sys.executable, "-m", "torch.distributed.run", *flags, SCRIPT])], environ)


def step_times_s(folder: Path, num_workers: int) -> list[float]:
    lines = (line.split() for path in folder.glob("steps-*") for line in path.read_text().split("\n")[:-1])
    return sorted(float(time_s) for time_s, hosts, _ in lines if len(hosts.split(",")) == num_workers)


def measure(side: str, way: str) -> float:
    with tempfile.TemporaryDirectory() as name:
        run = RunMpi(Path(name))
        try:
            start(run, side)
            wait_until(lambda: len(step_times_s(run.folder, 3)) >= 10, run.output)
            lost_s = time.time()
            lose(HOSTS[-1], way)
            while time.time() < lost_s + LIMIT_S:
                if later := [each for each in step_times_s(run.folder, 2) if each > lost_s]:
                    return later[0] - lost_s
                time.sleep(0.2)
            return LIMIT_S
        finally:
            run.end()
            bring_back(HOSTS[-1])


def main() -> None:
    parser = argparse.ArgumentParser(description="The time from the loss of a host to the next step.")
    parser.add_argument("--rounds", type=int, default=3, help="losses of each kind; the median counts")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=WAYS, help="kill the host, or cut its link")
    add_store_option(parser)
    args = parser.parse_args()
    store = Store("loss", is_on=args.store)
    figures = []
    for way in args.ways:
        runs = [{side: measure(side, way) for side in SIDES} for _ in range(args.rounds)]
        values = [{side: {"seconds": run[side], "is_reached": run[side] != LIMIT_S} for side in SIDES} for run in runs]
        store.add(way, enumerate(values))
        times_s = {side: statistics.median(run[side] for run in runs) for side in SIDES}
        print(
            way,
            *(f"{side} {'>' * (each >= LIMIT_S)}{each:.1f} s" for side, each in times_s.items()),
            sep="   ",
            flush=True,
        )
        for side in SIDES[1:]:
            figures.append(
                Figure(name=f"host_{way}_to_{side}", value=times_s["hpcps"] / times_s[side], bar=1, at_most=True)
            )
    print("\n".join(figure.line() for figure in figures))


if __name__ == "__main__":
    main()
