"""Plain scripts run on several ranks with at most six changed lines, and end where they did."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from launching import RunMpi

PLAIN = Path(__file__).parent / "plain"

IMPORT = {"import torch": "import torch; import hpcps.torch as ht"}
START = {"torch.manual_seed(0)": "torch.manual_seed(0); job = ht.init()"}

PORTS = {
    "classifier": {
        "loader = DataLoader(dataset, batch_size=60)": "loader = ht.DistributedLoader(dataset, 60, job, shuffle=False)",
        "optimizer = torch.optim.Adadelta(model.parameters(), lr=1.0)": (
            "optimizer = ht.DistributedOptimizer(torch.optim.Adadelta(model.parameters(), lr=1.0), model, job)"
        ),
        "for epoch in range(4):": "for epoch in job.epochs(4):",
    },
    "language": {
        "loader = DataLoader(TensorDataset(text), batch_size=20)": (
            "loader = ht.DistributedLoader(TensorDataset(text), 20, job, shuffle=False)"
        ),
        "optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)": (
            "optimizer = ht.DistributedOptimizer(torch.optim.AdamW(model.parameters(), lr=1e-2), model, job)"
        ),
    },
    "adversarial": {
        "loader = DataLoader(TensorDataset(real), batch_size=30)": (
            "loader = ht.DistributedLoader(TensorDataset(real), 30, job, shuffle=False)"
        ),
        "for_critic = torch.optim.Adam(critic.parameters(), lr=2e-3, betas=(0.5, 0.999))": (
            "for_critic = ht.DistributedOptimizer("
            "torch.optim.Adam(critic.parameters(), lr=2e-3, betas=(0.5, 0.999)), critic, job)"
        ),
        "for_generator = torch.optim.Adam(generator.parameters(), lr=1e-3, betas=(0.5, 0.999))": (
            "for_generator = ht.DistributedOptimizer("
            "torch.optim.Adam(generator.parameters(), lr=1e-3, betas=(0.5, 0.999)), generator, job)"
        ),
        "for epoch in range(3):": "for epoch in job.epochs(3):",
    },
}


def results(output: str) -> list[float]:
    return [float(line.split()[-1]) for line in output.splitlines() if line.startswith("result ")]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "num_ranks"), [("classifier", 1), ("language", 3), ("adversarial", 3)])
def test_a_port_changes_six_lines_at_most(run_mpi: RunMpi, name: str, num_ranks: int) -> None:
    plain = PLAIN / f"{name}.py"
    changes = IMPORT | START | PORTS[name]
    lines = plain.read_text().splitlines()
    assert all(lines.count(line) == 1 for line in changes)
    assert len(changes) <= 6
    ported = run_mpi.folder / f"{name}.py"
    ported.write_text("\n".join(changes.get(line, line) for line in lines) + "\n")
    alone = subprocess.run([sys.executable, str(plain)], capture_output=True, text=True, check=True, timeout=60)
    job = run_mpi.launch(num_ranks, str(ported))
    assert job.rc == 0, job.output
    assert results(job.output) == pytest.approx(results(alone.stdout) * max(1, num_ranks - 1), rel=1e-3), job.output
