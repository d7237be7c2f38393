"""Reading Parquet through the loader: against pyarrow alone, with ten times the files, and on several workers.

pyarrow alone only decodes the files, and drops the result.

python tests/bench/files.py [rate] [growth] [parts]
"""

from __future__ import annotations

import json
import os
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from runs import Figure, launch_words, run_program

import hpcps.torch as ht

BATCH = 4096
NUM_FILES = 32
FILE_ROWS = 32_768
NUM_PAIRS = 5
MAX_STEPS = 512
"""An epoch of the smaller dataset in `growth`."""
DENSE = [f"I{n}" for n in range(13)]
SPARSE = [f"C{n}" for n in range(26)]
COLUMNS = {"label": "label", "dense": ht.Column(DENSE), "sparse": ht.Column(SPARSE)}


def write(folder: Path, num_files: int, *, form: str = "ids") -> Path:
    """Write clicks in Criteo's shape with Zipf ids, by pyarrow's defaults. All files are links to one."""
    rng = np.random.default_rng(0)
    columns: dict[str, Any] = {"label": rng.integers(2, size=FILE_ROWS)}
    columns |= {name: np.log1p(rng.zipf(1.5, FILE_ROWS)).astype(np.float32) for name in DENSE}
    for name, size in zip(SPARSE, np.geomspace(4, 10**7, len(SPARSE)).astype(int), strict=True):
        ids = rng.zipf(1.1, FILE_ROWS) % size
        columns[name] = [f"{each:08x}" for each in (ids * 2654435761 % 2**32).tolist()] if form == "texts" else ids
    if form == "lists":
        bounds = np.append(0, rng.geometric(1 / 20, FILE_ROWS).cumsum())
        columns["history"] = pa.ListArray.from_arrays(bounds, rng.zipf(1.1, bounds[-1]) % 10**6)
    folder.mkdir()
    pq.write_table(pa.table(columns), folder / "0.parquet")
    for number in range(1, num_files):
        os.link(folder / "0.parquet", folder / f"{number}.parquet")
    return folder


def seconds_of(run: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    run()
    return time.perf_counter() - began_s


def read_alone(files: Sequence[Path], num_threads: int) -> None:
    def read(file: Path) -> int:
        return len(pq.ParquetFile(file).read(use_threads=False))

    with ThreadPoolExecutor(num_threads) as pool:
        assert sum(pool.map(read, files)) == len(files) * FILE_ROWS


def read_loader(loader: ht.DistributedLoader) -> None:
    assert sum(len(batch["label"]) for batch in loader) == len(loader.dataset)


def measure_rate(folder: Path) -> dict[str, Any]:
    """Shuffled batches of tensors, against Arrow tables that are dropped at once; both decode on as many threads."""
    found = {}
    with ht.init() as job:
        for form, num_threads in (("ids", 1), ("ids", 2), ("lists", 1), ("texts", 1)):
            name = f"{form}_{num_threads}"
            columns = COLUMNS | ({"history": "int"} if form == "lists" else {})
            dataset = ht.FileDataset(write(folder / name, NUM_FILES, form=form), columns)
            loader = ht.DistributedLoader(dataset, BATCH, job, num_workers=num_threads if num_threads > 1 else 0)
            pair = partial(read_alone, dataset.files, num_threads), partial(read_loader, loader)
            found[name] = [list(map(seconds_of, pair)) for _ in range(1 + NUM_PAIRS)][1:]
    return found


def measure_epoch(folder: Path) -> dict[str, Any]:
    """Up to an epoch of a model so small that reading is much of its step."""
    with ht.init() as job:
        model = torch.nn.Linear(len(DENSE), 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        dataset = ht.FileDataset(folder, COLUMNS)
        times_s = []
        num_samples = 0
        for batch in ht.DistributedLoader(dataset, BATCH, job, num_workers=1):
            optimizer.zero_grad()
            torch.nn.functional.binary_cross_entropy_with_logits(model(batch["dense"])[:, 0], batch["label"]).backward()
            optimizer.step()
            times_s.append(time.perf_counter())
            num_samples += len(batch["label"])
            if len(times_s) == MAX_STEPS:
                break
        (peak_kib,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
        return {
            "worker": job.worker_index,
            "step_ms": 1e3 * float(np.diff(times_s[16:]).mean()),
            "peak_mb": int(peak_kib) * 1024 / 1e6,
            "samples_frac": num_samples / len(dataset),
            "decoded_mb": dataset.decoded_bytes / 1e6,
        }


def run(what: str, folder: Path, *, speeds: str = "") -> list[dict[str, Any]]:
    """Measure in a new process, or on a worker for each speed."""
    arguments = ["--measure", what, str(folder)]
    words = [sys.executable, __file__, *arguments]
    if speeds:
        flags = ["--server-num", "1", "--heterogeneous", "--set", f"capacity.prior={speeds}"]
        flags += ["--set", "capacity.warmup_steps=1000", "--log-dir", str(folder / "_logs")]
        words = launch_words(2 + speeds.count(":"), flags, Path(__file__), arguments)
    output = run_program(words, name=what, limit_s=300, log=folder / "_output")
    return [json.loads(each) for each in re.findall(r"result (\{.*?\})", output)]


def rate(folder: Path) -> Iterator[Figure]:
    for name, pairs in run("rate", folder)[0].items():
        alone, loader = (NUM_FILES * FILE_ROWS / statistics.median(each) / 1e6 for each in zip(*pairs, strict=True))
        print(f"{name} thread(s): pyarrow {alone:.2f}, loader {loader:.2f} M rows/s", flush=True)
        yield Figure(name=f"files_rate_{name}", value=statistics.median(a / b for a, b in pairs), bar=0.5)


def growth(folder: Path) -> Iterator[Figure]:
    few, many = (write(folder / f"times-{factor}", 2 * factor * NUM_FILES) for factor in (1, 10))
    pairs = [(run("epoch", few)[0], run("epoch", many)[0]) for _ in range(NUM_PAIRS)]
    for name, key, bar in (("memory", "peak_mb", 1.05), ("step", "step_ms", 1.2)):
        before, after = (statistics.median(each[key] for each in side) for side in zip(*pairs, strict=True))
        print(f"{key}: {before:.2f} with {2 * NUM_FILES} files, {after:.2f} with ten times as many")
        ratio = statistics.median(b[key] / a[key] for a, b in pairs)
        yield Figure(name=f"files_tenfold_{name}", value=ratio, bar=bar, at_most=True)


def parts(folder: Path) -> Iterator[Figure]:
    """Two workers share a lane at each of three boundaries, so they decode 19 of 16 lanes."""
    files = write(folder / "parts", NUM_FILES)
    total_mb = run("epoch", files)[0]["decoded_mb"]
    workers = sorted(run("epoch", files, speeds="3:2:1:1"), key=lambda each: each["worker"])
    for each in workers:
        print(f"worker {each['worker']}: {each['samples_frac']:.0%} of the samples,", end=" ")
        print(f"decoded {each['decoded_mb']:.0f} of {total_mb:.0f} MB")
    yield Figure(
        name="files_decoded", value=sum(each["decoded_mb"] for each in workers) / total_mb, bar=1.2, at_most=True
    )


CASES = {"rate": rate, "growth": growth, "parts": parts}


def figures(cases: Sequence[str] = tuple(CASES)) -> list[Figure]:
    """Run some cases, and print their details."""
    with tempfile.TemporaryDirectory() as folder:
        return [figure for case in cases for figure in CASES[case](Path(folder))]


if __name__ == "__main__":
    if sys.argv[1:2] == ["--measure"]:
        measure = measure_rate if sys.argv[2] == "rate" else measure_epoch
        print(f"result {json.dumps(measure(Path(sys.argv[3])))}")
    else:
        print("\n".join(figure.line() for figure in figures(sys.argv[1:] or list(CASES))))
