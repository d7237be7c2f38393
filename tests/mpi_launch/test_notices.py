"""What a native script's user must know reaches the console, once."""

import pytest

pytestmark = pytest.mark.slow

SCRIPT = """
import torch
import hpcps.torch as ht
from hpcps.core.patching import TESTED_VERSIONS
TESTED_VERSIONS["torch"] = "1.0"
model = ht.convert_embeddings(torch.nn.ModuleList([torch.nn.Embedding(50, 2), torch.nn.Embedding(3, 2)]), 10)
with ht.init() as job:
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
    for ids in ht.DistributedLoader(torch.arange(8), 4, job):
        optimizer.zero_grad()
        (model[0](ids) * model[1](ids % 3)).mean().backward()
        optimizer.step()
"""


def test_the_conversion_and_an_untested_torch_are_named(run_mpi):
    job = run_mpi.launch(3, run_mpi.script(SCRIPT), timeout_s=120)
    assert job.rc == 0, job.output
    assert job.output.count("moved 1 of 2 embedding layers to the servers, with 50 rows (min_rows=10)") == 1
    assert job.output.count("hpcps is tested with torch 1.0, not with 2.") == 1
