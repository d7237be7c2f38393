"""Real jobs over the lab's links, each with one injected bottleneck: does the report name it first? As root.

Links are real ones, shaped; speeds of devices and of the hot server are emulated, and the idle port is an entry in
/sys. With --record the events become the files in tests/recorded, which tests/unit/telemetry/test_diagnosis.py judges.

    python tests/bench/diagnosis.py [--record] [KIND ...]
"""

from __future__ import annotations

import argparse
import os
import tarfile
from dataclasses import dataclass
from pathlib import Path

from net import NETNS, open_lab, run_hpcps
from runs import ROOT, Figure, run_program

from hpcps.telemetry.reader import read_run
from hpcps.telemetry.summary import diagnose

UNEVEN, EVEN = "--emulate-speeds=3:2:1:1", "--emulate-speeds=1:1:1:1"
SMALL, LARGE = "64:64:10", "64:1024:512:10"  # 19 kB and 2.4 MB
IDLE_PORT = """
mkdir -p $TMPDIR/$HOSTNAME/ib0/device && cd $TMPDIR/$HOSTNAME && ln -s $(realpath /sys/class/net/*) .
echo up >ib0/operstate && echo 100000 >ib0/speed && mount --bind . /sys/class/net"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Trouble:
    """A job of 70 steps, a node a rank, on links of 1 Gb/s but for the slow nodes, which have 100 Mb/s."""

    flags: tuple[str, ...] = ()
    widths: str = SMALL
    batch: int = 1400
    num_workers: int = 4
    num_servers: int = 1
    slow: str = ""
    has_idle_port: bool = False


TROUBLES = {
    "balanced": Trouble(flags=(UNEVEN, "--heterogeneous", "--trace-at=50")),
    "shares": Trouble(flags=(UNEVEN,), batch=700),
    "throttled": Trouble(flags=(UNEVEN, "--heterogeneous", "--emulate-script=35:0=1"), batch=700),
    "server": Trouble(
        flags=(EVEN, "--emulate-script=1:s1=6e6", "--set=routing.migrate=off"), widths=LARGE, batch=400, num_servers=2
    ),
    "link": Trouble(flags=(EVEN,), widths=LARGE, batch=400, slow="hpcps-4"),
    "interface": Trouble(flags=(EVEN,), widths=LARGE, batch=400, slow="all", has_idle_port=True),
    "groups": Trouble(
        flags=("--emulate-speeds=1:1:1:1:1:1:1", "--sync-mode=async"), widths=LARGE, batch=350, num_workers=7
    ),
    "model": Trouble(batch=16),
}


def run_with(trouble: Trouble, folder: Path) -> None:
    with open_lab():
        run_program([NETNS, "rate", "all", "1gbit"], name="rate", limit_s=60)
        if trouble.slow:
            run_program([NETNS, "rate", trouble.slow, "100mbit"], name="rate", limit_s=60)
        for node in range(trouble.num_servers + trouble.num_workers) if trouble.has_idle_port else ():
            run_program([NETNS, "exec", f"hpcps-{node + 1}", "bash", "-c", IDLE_PORT], name="port", limit_s=60)
        script = ["tests/bench/limited.py", "--steps=70", f"--batch={trouble.batch}", f"--widths={trouble.widths}"]
        log = folder.with_suffix(".log")
        run_hpcps(list(trouble.flags), script, log, num_workers=trouble.num_workers, num_servers=trouble.num_servers)


def main() -> None:
    parser = argparse.ArgumentParser(description="Judge jobs with planted troubles.")
    parser.add_argument("kinds", metavar="KIND", nargs="*", default=list(TROUBLES), help=", ".join(TROUBLES))
    parser.add_argument("--record", action="store_true", help="keep their events for the tests")
    args = parser.parse_args()
    os.chdir(ROOT)
    figures = []
    for kind in args.kinds:
        folder = Path("out/verdicts") / kind
        run_with(TROUBLES[kind], folder)
        run = read_run(folder)
        verdict = diagnose(run)
        print(f"{kind}: {verdict}\n    its last line: {run.progress[-1]}", flush=True)
        figures.append(Figure(name=f"verdict_{kind}", value=verdict.findings[0].kind == kind, bar=1))
        if args.record:
            with tarfile.open(f"tests/recorded/{kind}.tar.xz", "w:xz") as archive:
                for path in sorted(folder.glob("events-r*.jsonl")):
                    archive.add(path, path.name)
    print("\n".join(figure.line() for figure in figures))


if __name__ == "__main__":
    main()
