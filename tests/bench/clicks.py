"""The test AUC of two recommenders on real data: one plain PyTorch process, against four unequal workers.

A DLRM learns from Adult, and a DIN from MovieLens (``clicks_tasks.py``; needs HPCPS_DATA). All runs of a model have the
same initial values and global batches, and all its tables are on the servers.

    clicks_plain.py       the script for one process
    clicks_converted.py   the least that sync mode needs; each worker evaluates all test samples
    clicks_gathered.py    also merges groups at the end (job.epochs), and splits the evaluation among the workers

Changed lines are counted in a diff of the whole script, imports included and blank lines ignored: an added, a removed
and a replaced line count one each. The models and the data readers are shared, and do not change.
"""

from __future__ import annotations

import argparse
import difflib
import json
import os
import re
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from runs import Figure, launch_words, run_program

PLAIN, CONVERTED, GATHERED, _RANK = (
    Path(__file__).resolve().with_name(f"clicks_{name}.py") for name in ("plain", "converted", "gathered", "rank")
)
EPOCHS = {"dlrm": 2, "din": 1}
SPEEDS = (3, 2, 1, 1)
"""Given to the job, so that local batch sizes have these proportions from the first step on."""
_LIMIT_S = 300.0


@dataclass(frozen=True)
class Case:
    """A way to train, and what its job must turn out to have used."""

    flags: str
    script: Path = GATHERED
    rows: str = "fp32"
    num_groups: int = 1
    period: int = 0


CASES = {
    "sync": Case("", script=CONVERTED),
    "hybrid": Case("--sync-mode hybrid --local-steps off", num_groups=2),
    "local-steps": Case("--sync-mode hybrid --local-steps 8", num_groups=2, period=8),
    "fp16-rows": Case("--compression tables.*=fp16,*=none", rows="fp16"),
}


def count_changed_lines(script: Path) -> int:
    """Count the lines by which a script differs from the plain one."""
    old, new = ([line for line in each.read_text().splitlines() if line.strip()] for each in (PLAIN, script))
    blocks = difflib.SequenceMatcher(None, old, new, autojunk=False).get_opcodes()
    return sum(max(end - begin, stop - start) for kind, begin, end, start, stop in blocks if kind != "equal")


def _run(words: Sequence[str], log: Path) -> str:
    """Run a command with the tests' quick start of Python, since nothing is timed; return its output."""
    path = os.pathsep.join(filter(None, [str(PLAIN.parents[1] / "quick"), os.environ.get("PYTHONPATH")]))
    return run_program(["env", f"PYTHONPATH={path}", *words], name=log.stem, limit_s=_LIMIT_S, log=log)


def plain_auc(task: str, folder: Path) -> float:
    """Train in one process without hpcps."""
    words = [sys.executable, str(PLAIN), task, str(EPOCHS[task])]
    text = _run(words, folder / f"{task}.log")
    return float(re.findall(r"test AUC (\S+)", text)[0])


def job_auc(task: str, name: str, folder: Path, *, speeds: Sequence[int] = SPEEDS, num_servers: int = 2) -> float:
    """Train through the launcher, and check that the job was what its case says."""
    case = CASES[name]
    run = folder / f"{task}-{name}"
    flags = ["--ddp=off", "--heterogeneous", f"--server-num={num_servers}", *case.flags.split()]
    flags += [f"--sync-group-size={len(speeds) // case.num_groups}"] if case.num_groups > 1 else []
    prior = ":".join(map(str, speeds))
    for setting in (f"capacity.prior={prior}", "capacity.rebalance=false", "capacity.warmup_steps=1000"):
        flags += ["--set", setting]
    flags += ["--set", f"log.dir={run}"]
    words = launch_words(len(speeds) + num_servers, flags, _RANK, [str(case.script), task, str(EPOCHS[task])])
    text = _run(words, run.with_suffix(".log"))
    facts = json.loads(re.findall(r"facts (\{.*\})", text)[0])
    expected = {"rows": case.rows, "dense_codecs": ["none"], "num_groups": case.num_groups, "period": case.period}
    is_unequal = max(facts["samples"]) > 2 * min(facts["samples"])
    if facts != facts | expected or len(set(facts["aucs"])) > 1 or not is_unequal:
        raise SystemExit(f"cannot accept run {run.name}: got {facts}, need {expected}, one AUC and unequal samples")
    return facts["aucs"][0]


def measure(tasks: Sequence[str] = tuple(EPOCHS), cases: Sequence[str] = tuple(CASES)) -> list[Figure]:
    """Print the AUC of each run, and return the figures."""
    if not (Path(os.environ.get("HPCPS_DATA", "")) / "ctr").is_dir():
        raise SystemExit("cannot find ctr/adult and ctr/movielens-latest-small; set HPCPS_DATA to their folder")
    folder = Path(tempfile.mkdtemp(prefix="hpcps-clicks-"))
    print(f"logs are in {folder}")
    for script in (CONVERTED, GATHERED):
        print(f"{script.name}: {count_changed_lines(script)} changed lines")
    figures = [Figure(name="clicks_changed_lines", value=count_changed_lines(CONVERTED), bar=5, at_most=True)]
    for task in tasks:
        plain = plain_auc(task, folder)
        print(f"{task:5} {'plain torch':12} AUC {plain:.6f}", flush=True)
        for name in cases:
            auc = job_auc(task, name, folder)
            print(f"{task:5} {name:12} AUC {auc:.6f} ({auc - plain:+.1e})", flush=True)
            if name == "sync":
                figures.append(Figure(name=f"clicks_{task}_auc_gap", value=abs(auc - plain), bar=1e-4, at_most=True))
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", nargs="+", choices=EPOCHS, default=list(EPOCHS))
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    for figure in measure(**vars(parser.parse_args())):
        print(figure.line())


if __name__ == "__main__":
    main()
