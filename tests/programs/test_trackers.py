"""``job.log`` reaches Weights & Biases and MLflow through their own clients, which write to local files."""

import json
import os
import re
import subprocess
import sys

import pytest

OFFLINE = {
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
    "MLFLOW_DISABLE_TELEMETRY": "true",
    "MLFLOW_ALLOW_FILE_STORE": "true",
}
SCRIPT = """
import json, mlflow, torch, wandb, hpcps, hpcps.torch as ht

def train(job):
    model = torch.nn.Linear(1, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(torch.utils.data.TensorDataset(torch.ones(64, 1)), 8, job)
    for epoch in job.epochs(2):
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
            job.log(loss=0.25)
    job.log(**{"recall@10": 0.75})

own = wandb.init(project="own")
hpcps.run(train, log={"wandb": "lab", "mlflow": "lab"})
own.log({"later": 1})  # raises if hpcps has ended the script's run
own.finish()
client = mlflow.MlflowClient()
[run] = client.search_runs([client.get_experiment_by_name("lab").experiment_id])
last = client.get_metric_history(run.info.run_id, "logged/recall_10")[-1]
print(json.dumps([run.info.status, run.data.metrics["logged/loss"], last.value, last.step]))
"""


@pytest.mark.slow
def test_both_get_the_logged_values(libraries, tmp_path):
    folders = dict.fromkeys(("WANDB_DIR", "WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "WANDB_DATA_DIR"), str(tmp_path))
    own = {name: value for name, value in os.environ.items() if not name.startswith(("WANDB_", "MLFLOW_"))}
    path = os.pathsep.join(filter(None, [str(libraries / "trackers" / "site-packages"), own.get("PYTHONPATH")]))
    environ = own | OFFLINE | folders | {"PYTHONPATH": path, "MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri()}
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0 and "cannot write scalars" not in done.stderr, done.stderr
    assert json.loads(done.stdout.splitlines()[-1]) == ["FINISHED", 0.25, 0.75, 128]
    # An offline run is a log of protobuf records, in which a value's JSON text follows its key.
    logs = [file.read_bytes() for file in tmp_path.glob("wandb/offline-run-*/*.wandb")]
    [ours] = [log for log in logs if b"later" not in log]
    assert len(logs) == 2
    for name, value in ((b"logged/loss", b"0.25"), (b"logged/recall@10", b"0.75"), (b"job/samples", b"128")):
        assert re.search(name + b".{3}" + value, ours, re.DOTALL), name
