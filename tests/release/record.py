"""Pin a release: run its code and keep what it writes, as NAME.tar.xz and NAME.json beside this file.

    python tests/release/record.py TREE NAME [--events-only | --programs]

TREE is a checkout of the release. --programs writes NAME.json and NAME-programs.tar.xz, with the release's examples,
its README's program and the model that it saves, and the events of a run that adapts.

A release pins its API reference, flags, settings and stored formats, and no other name. Pins are written once and never
regenerated. Releases before 0.3.0 also pinned internal names, most of them in modules.json, which is frozen.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
CHECKPOINTED = {
    "adam": "-n 4 --server-num 2 --set comm.shard_bytes=1024",
    "residuals": "-n 3 --server-num 1 --compression *=onebit",
    "table": "-n 3 --server-num 1",
    "groups": "-n 5 --server-num 1 --sync-mode hybrid --sync-group-size 2 --local-steps 4 --capacity-prior 2:2:1:1"
    " --set capacity.rebalance=off --set capacity.warmup_steps=1000 --set staleness.decay=none"
    " --set merge.max_delay_frac=0",
}
UNEVEN = "-n 3 --server-num 1 --heterogeneous --emulate-speeds 2:1 --emulate-sample-s 0.0002"
SCRIPT = """
import sys, torch, hpcps, hpcps.torch as ht
with hpcps.init() as job:
    model = torch.nn.Linear(8, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.ones(int(sys.argv[1]) * 30, 8)), 30, job)
    for _ in job.epochs(1):
        for (x,) in loader:
            optimizer.zero_grad()
            loss = model(x).square().mean()
            loss.backward()
            optimizer.step()
            job.log(loss=loss)
    if job.is_first:
        job.summary(score=0.75)
"""
ADAPTIVE = (
    "-n 6 --server-num 2 --heterogeneous --sync-mode hybrid --emulate-speeds 3:3:1:1 --emulate-sample-s 0.0005"
    " --emulate-script 60:0=1 --compression 0.weight=packed,*=auto --set emulate.link_bytes_per_s=2e7"
    " --set comm.shard_bytes=16384 --set comm.num_slots=3 --set guard.hold_steps=10"
)
ADAPTIVE_SCRIPT = """
import torch, hpcps, hpcps.torch as ht
with hpcps.init() as job:
    model = torch.nn.Sequential(torch.nn.Linear(8, 128), torch.nn.Linear(128, 128))
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    data, cost = torch.utils.data.TensorDataset(torch.ones(3200, 8)), 1.0 + torch.arange(3200) % 9
    loader = ht.DistributedLoader(data, 64, job, cost=ht.LearnedCost(features=cost))
    for epoch in job.epochs(4):
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            job.log(loss=10.0**epoch)
        if job.is_first and epoch == 0:
            job.use_servers([0])
    if job.is_first:
        job.summary(score=0.75, diverged=float("nan"))
"""


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if member.name.endswith(".log") else member


def main() -> None:
    parser = argparse.ArgumentParser(description="Record the checkpoints, events, profile and interface of a release.")
    parser.add_argument("tree", type=Path, help="a checkout of the release")
    parser.add_argument("name", help="of the files, such as the commit")
    parser.add_argument("--events-only", action="store_true", help="for a release without checkpoints and probe")
    parser.add_argument("--programs", action="store_true", help="record its programs and its interface instead")
    args = parser.parse_args()
    environment = {**os.environ, "PYTHONPATH": str(args.tree.resolve()), "OMP_NUM_THREADS": "1"}
    reference = args.tree.resolve() / "docs" / "reference" / "api.md"
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)

        def python(line: str, *more: object) -> bytes:
            words = [sys.executable, *line.split(), *map(str, more)]
            return subprocess.check_output(words, cwd=folder, env=environment)

        assert Path(python("-c", "import hpcps; print(hpcps.__file__)").decode()).is_relative_to(args.tree.resolve())
        (folder / "train.py").write_text(SCRIPT)
        kept = ["events"]
        if args.programs:
            shutil.copytree(args.tree / "examples", folder / "examples", ignore=shutil.ignore_patterns("__pycache__"))
            readme = (args.tree / "README.md").read_text()
            (folder / "readme.py").write_text(readme.partition("```python\n")[2].partition("```")[0])
            (folder / "train.py").write_text(ADAPTIVE_SCRIPT)
            python("readme.py")
            python(f"-m hpcps launch {ADAPTIVE} --log-dir events train.py")
            kept += ["examples", "readme.py", "model.pt"]
            (HERE / f"{args.name}.json").write_bytes(python("", HERE / "release_interface.py", reference))
        elif args.events_only:
            python(f"-m hpcps launch {UNEVEN} --log-dir events train.py 60")
        else:
            python(f"-m hpcps launch {UNEVEN} --log-dir events --trace-at 50 train.py 1020")  # the last 20 go to HDF5
            python(f"-m hpcps probe {UNEVEN} --out probe train.py 100")
            (folder / "probe" / "profile.json").rename(folder / "profile.json")
            for case, flags in CHECKPOINTED.items():
                saving = f"--checkpoint-dir {case} --checkpoint-every 7 --set checkpoint.keep=100"
                python(f"-m hpcps launch {flags} {saving}", HERE / "release_jobs.py", case)
                for later in sorted((folder / case).iterdir())[1:]:
                    shutil.rmtree(later)
            kept += ["profile.json", "first_rows.npy", *CHECKPOINTED]
            (HERE / f"{args.name}.json").write_bytes(python("", HERE / "release_interface.py", reference))
        with tarfile.open(HERE / f"{args.name}{'-programs' * args.programs}.tar.xz", "w:xz") as archive:
            for name in kept:
                archive.add(folder / name, name, filter=without_owner)


if __name__ == "__main__":
    main()
