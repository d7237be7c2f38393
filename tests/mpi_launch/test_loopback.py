"""A job on one host listens on loopback only: its launcher, MPI, gloo, torch's store and hpcps itself."""

from __future__ import annotations

import ipaddress
import json
import os
import socket
import sys

import pytest
from launching import ROOT, RunMpi

REPORT = f"""
import json, os, socket, struct, sys
from pathlib import Path
sys.path.append({str(ROOT / "tests" / "support")!r})
from launching import MARK, processes

def report():
    owners = {{
        os.path.realpath(entry).rpartition(":")[2].strip("[]"): command
        for pid, command in processes(os.environ[MARK]).items()
        for entry in Path(f"/proc/{{pid}}/fd").iterdir()
    }}
    found = []
    for table in Path("/proc/net").glob("tcp*"):
        for _, local, _, state, *_, inode in (line.split()[:10] for line in table.read_text().splitlines()):
            if state == "0A" and inode in owners:
                address, port = local.split(":")
                packed = b"".join(struct.pack("=I", int(address[k : k + 8], 16)) for k in range(0, len(address), 8))
                found.append([packed.hex(), int(port, 16), owners[inode]])
    with socket.socket() as own:  # the script's own sockets are left alone
        own.bind(("", 0))
        facts = {{"listeners": found, "own": own.getsockname()[0], "preload": os.environ.get("LD_PRELOAD")}}
    Path("report.json").write_text(json.dumps(facts))
"""
NATIVE = """
import torch, hpcps.torch as ht
job = ht.init()
model = torch.nn.Linear(4, 1)
optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
for step, x in enumerate(ht.DistributedLoader(torch.ones(16, 4), 8, job)):
    if step == 1 and job.worker_index == 0:
        report()
    optimizer.zero_grad()
    model(x).mean().backward()
    optimizer.step()
"""
DDP = """
import torch.distributed as dist
for port in (os.environ["MASTER_PORT"], sys.argv[1]):
    os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=port)
    dist.init_process_group("gloo")
    if dist.get_rank() == 0:
        report()
    dist.barrier()
    dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "flags", "preload"),
    [(NATIVE, "--set=comm.reduce=torch --prometheus={port}", None), (DDP, "--ddp", "libm.so.6")],
    ids=["native", "ddp"],
)
def test_every_listener_is_on_loopback(run_mpi: RunMpi, text: str, flags: str, preload: str | None) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    words = ["--worker-num=2", *flags.format(port=port).split(), run_mpi.script(REPORT + text), str(port)]
    environ = {"LD_PRELOAD": preload} if preload else {}
    job = run_mpi.finish(*run_mpi.start([sys.executable, "-m", "hpcps", "launch", *words], environ))
    assert job.rc == 0, job.output
    found = json.loads((job.folder / "report.json").read_text())
    listeners = found["listeners"]
    assert port in [each[1] for each in listeners]
    assert [each for each in listeners if not ipaddress.ip_address(bytes.fromhex(each[0])).is_loopback] == []
    assert (found["own"], found["preload"]) == ("0.0.0.0", preload or os.environ.get("LD_PRELOAD"))
