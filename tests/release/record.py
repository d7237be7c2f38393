"""Run a release and keep the files that it writes, as NAME.tar.xz beside this file.

    python tests/release/record.py NAME

Run it with the Python in which the release is installed. An archive is written once and never regenerated.
"""

from __future__ import annotations

import argparse
import os
import shutil
import socket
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
    **dict.fromkeys(("rowwise", "ftrl", "hashed"), "-n 4 --server-num 2"),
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
EXPORTS = (
    "table/step-00000007 exports/both.pt",
    "table/step-00000007 exports/whole-07.safetensors",
    "table/step-00000014 exports/whole-14.safetensors --since exports/whole-07.safetensors",
    "table exports/whole-20.safetensors --since exports/whole-07.safetensors exports/whole-14.safetensors",
    "table/step-00000007 exports/trained-07.safetensors --trained-rows",
    "table exports/trained-20.safetensors --since exports/trained-07.safetensors",
    "hashed/step-00000007 exports/hashed-07.safetensors",
    "hashed exports/hashed-20.safetensors --since exports/hashed-07.safetensors",
)
"""Arguments of ``hpcps ckpt export``."""


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if member.name.endswith(".log") else member


def record(folder: Path) -> list[str]:
    """Returns the names of what to keep."""

    def hpcps(line: str) -> None:
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        subprocess.run([sys.executable, "-m", "hpcps", *line.split()], cwd=folder, env=environment, check=True)

    (folder / "train.py").write_text(SCRIPT)
    shutil.copy(HERE / "release_jobs.py", folder)
    hpcps(f"launch {UNEVEN} --log-dir events --trace-at 50 train.py 1020")  # the last 20 steps go to HDF5
    hpcps(f"probe {UNEVEN} --out probe train.py 100")
    (folder / "probe" / "profile.json").rename(folder / "profile.json")
    for case, flags in CHECKPOINTED.items():
        saving = f"--checkpoint-dir {case} --checkpoint-every 7 --set checkpoint.keep=100"
        hpcps(f"launch {flags} {saving} release_jobs.py {case}")
    (folder / "exports").mkdir()
    for arguments in EXPORTS:
        hpcps(f"ckpt export {arguments}")
    (folder / "finished").mkdir()
    (folder / "table" / "step-00000020").rename(folder / "finished" / "step-00000020")
    for case in CHECKPOINTED:
        for later in sorted((folder / case).glob("step-*"))[1:]:
            shutil.rmtree(later)
    for path in [folder / "profile.json", *folder.glob("events/*.jsonl")]:
        text = path.read_text().replace(f'"{socket.gethostname()}"', '"host"')
        path.write_text(text.replace(str(folder), "/job").replace(sys.prefix, "/env"))
    return ["events", "profile.json", "first_rows.npy", "state_dict.pt", "exports", "finished", *CHECKPOINTED]


def main() -> None:
    parser = argparse.ArgumentParser(description="Record the stored files of the installed release.")
    parser.add_argument("name", help="of the archive, such as the commit")
    name = parser.parse_args().name
    with tempfile.TemporaryDirectory() as scratch:
        kept = record(Path(scratch))
        with tarfile.open(HERE / f"{name}.tar.xz", "x:xz") as archive:
            for each in kept:
                archive.add(Path(scratch, each), each, filter=without_owner)


if __name__ == "__main__":
    main()
