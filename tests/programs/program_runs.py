"""Run a driver under torchrun and under ``hpcps launch --ddp``, and compare what the two runs leave."""

from __future__ import annotations

import hashlib
import math
import shutil
import sys
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

import torch
from launching import REFERENCE_RUN, STARTUP, RunMpi

HERE = Path(__file__).resolve().parent
DRIVERS = HERE / "drivers"
LIMIT_S = 600
"""Of one run. Only the compiled one takes more than a minute."""
FURTHER_LISTS = {
    **dict.fromkeys(("timm", "ultralytics", "resnet_scaler"), "vision"),
    **dict.fromkeys(("monai", "speechbrain", "mace"), "science"),
}
"""The libraries that a driver sees besides those of libraries.txt."""
PRETRAINED = {
    "translation": "google-t5/t5-small",
    **dict.fromkeys(("multiple_choice", "ner", "question_answering"), "sentence-transformers/all-MiniLM-L6-v2"),
}
MODELS = "models/hub"
"""The cache of pretrained models, in the folder of the libraries."""
TORCHRUN = [
    *("torch.distributed.run", "--nproc-per-node=2"),
    *("--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"),
    REFERENCE_RUN,
]
HPCPS = [
    *("hpcps", "launch", "--ddp", "--worker-num=2", "--capacity-prior=3:1", "--set=capacity.rebalance=off"),
    "--set=capacity.warmup_steps=1000",  # the warm-up's end would replace the prior by the cores' equal speeds
]
OFFLINE = [
    "HF_HUB_OFFLINE=1",
    "HF_DATASETS_OFFLINE=1",
    "HF_HUB_DISABLE_TELEMETRY=1",
    "YOLO_OFFLINE=true",
    "YOLO_AUTOINSTALL=false",
]


@dataclass(frozen=True)
class Run:
    """What a run left, by rank. Parameters are flat."""

    final: list[torch.Tensor]
    moved: list[float]
    """The distance of the final parameters from the initial ones."""
    metrics: list[dict[str, list[float]]]
    num_rows: list[int]
    output: str

    @classmethod
    def read(cls, folder: Path) -> Run:
        results = [torch.load(folder / f"result-{rank}.pt") for rank in range(2)]
        by_key = {key: [each[key] for each in results] for key in results[0]}
        return cls(**by_key, output=(folder / "output.txt").read_text(errors="replace"))

    def error_frac(self, oracle: Run) -> float:
        """The worst rank's distance from the oracle's parameters, over the distance that training moved those."""
        return float(torch.stack([(each - oracle.final[0]).norm() for each in self.final]).max() / oracle.moved[0])

    def metric_errors_frac(self, oracle: Run) -> dict[str, float]:
        """For each metric of each rank, the largest difference from the oracle's values, over the largest of those."""
        return {
            f"{name} of rank {rank}": _difference_frac(own.get(name, []), expected.get(name, []))
            for rank, (own, expected) in enumerate(zip(self.metrics, oracle.metrics, strict=True))
            for name in sorted({*own, *expected})
        }


def _difference_frac(own: list[float], expected: list[float]) -> float:
    """Infinite if a value is missing or not a number."""
    if len(own) != len(expected):
        return math.inf
    if own == expected:
        return 0.0
    first, second = torch.tensor([own, expected], dtype=torch.float64)
    return float(((first - second).abs().max() / second.abs().max()).nan_to_num(math.inf, math.inf))


def download(name: str, libraries: Path) -> None:
    """Put the driver's pretrained model, if it has one, into the cache from which the offline runs load it."""
    if name not in PRETRAINED:
        return
    from huggingface_hub import constants, hf_hub_download, try_to_load_from_cache

    constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, 86_400)  # above 24 days it overflows in poll
    for file in ("config.json", "model.safetensors", "tokenizer.json", "tokenizer_config.json"):
        if not isinstance(try_to_load_from_cache(PRETRAINED[name], file, libraries / MODELS), str):
            hf_hub_download(PRETRAINED[name], file, cache_dir=libraries / MODELS)


def run_driver(name: str, launcher: list[str], *, libraries: Path, folder: Path) -> Run:
    """Run ``python -m LAUNCHER DRIVER`` on the CPU, in an emptied folder."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    lists = ["libraries", FURTHER_LISTS[name]] if name in FURTHER_LISTS else ["libraries"]
    path = ":".join([STARTUP, *(str(libraries / each / "site-packages") for each in lists)])
    variables = [
        *OFFLINE,
        f"PYTHONPATH={path}",
        f"HF_HOME={folder / 'huggingface'}",
        f"HF_HUB_CACHE={libraries / MODELS}",
        f"YOLO_CONFIG_DIR={folder}",
        "CUDA_VISIBLE_DEVICES=",
        "GLOO_SOCKET_IFNAME=lo",
    ]
    runner = RunMpi(folder)
    try:
        words = ["env", *variables, sys.executable, "-m", *launcher, str(DRIVERS / f"train_{name}.py")]
        job = runner.finish(*runner.start(words), timeout_s=LIMIT_S)
    finally:
        runner.end()
    assert job.rc == 0, job.output
    return Run.read(folder)


def under_torchrun(name: str, libraries: Path) -> Run:
    """The driver's run under torchrun, which is kept until its sources or libraries change."""
    modules = [each for each in sorted(DRIVERS.glob("*.py")) if not each.name.startswith("train_")]
    sources = [DRIVERS / f"train_{name}.py", *modules, *sorted(HERE.glob("*.txt"))]
    versions = [metadata.version(each) for each in ("torch", "numpy", "accelerate", "transformers", "lightning")]
    digest = hashlib.sha256(repr([*versions, *(each.read_text() for each in sources)]).encode()).hexdigest()
    folder = libraries / "torchrun" / name
    if not (folder / digest).exists():
        run_driver(name, TORCHRUN, libraries=libraries, folder=folder)
        (folder / digest).touch()
    return Run.read(folder)


def under_hpcps(name: str, libraries: Path) -> Run:
    """The driver's run with a first worker that counts as three times as fast."""
    return run_driver(name, HPCPS, libraries=libraries, folder=libraries / "hpcps" / name)
