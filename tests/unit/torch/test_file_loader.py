"""A ``DistributedLoader`` over files uses every sample once an epoch, and each worker decodes only its part."""

from __future__ import annotations

import gc
import gzip
import itertools
import os
import shutil
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from ranks import run_ranks, seeded
from torch import nn

import hpcps.torch as ht
from hpcps.core.config import CapacityConfig, RunConfig
from hpcps.errors import DataError
from hpcps.runtime.job import Job
from hpcps.torch.data.file_batches import cut_by_cost

TOTAL = 1202
"""With batches of 100, the last one leaves a worker without samples."""
COLUMNS = {"n": "int", "seen": ht.Column("seen", "int", split=" ")}
SPEEDS = CapacityConfig(prior=(4.0, 2.0, 1.0), warmup_steps=1000)
UNEVEN = RunConfig(heterogeneous=True, capacity=SPEEDS)


def length_of(n: int) -> int:
    return n % 3 + 20 * (n < 400)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Files of all formats and of uneven sizes; the first ones have long sequences."""
    folder = tmp_path_factory.mktemp("files")
    for at, (start, stop) in enumerate(itertools.pairwise([0, 300, 350, 351, 351, 440, 500, 1100, 1150, TOTAL])):
        seen = {n: [n] * length_of(n) for n in range(start, stop)}
        text = ("n,seen\n" + "".join(f"{n},{' '.join(map(str, each))}\n" for n, each in seen.items())).encode()
        if at % 3 == 0:
            table = pa.table({"n": list(seen), "seen": list(seen.values())})
            pq.write_table(table, folder / f"{at}.parquet", row_group_size=37)
        else:
            (folder / f"{at}.csv").write_bytes(text if at % 3 == 1 else gzip.compress(text))
    return folder


def train(
    job: Job, files: Path, *, size: int = 100, save: Path | None = None, norm: bool = False, **options: Any
) -> Any:
    """Return this worker's samples by epoch and step."""
    model = nn.Sequential(nn.Linear(1, 1), *[nn.BatchNorm1d(1)] * norm)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    dataset = ht.FileDataset(files, COLUMNS, lanes=options.pop("lanes", 6), buffer_rows=options.pop("buffer_rows", 150))
    loader = ht.DistributedLoader(dataset, size, job, **options)
    if save is not None:
        job.checkpoint(str(save), every=6, keep=100)
    epochs = []
    for _ in job.epochs(2):
        epochs.append([])
        for step in loader:
            optimizer.zero_grad()
            own = []
            for batch in step if "micro_batch" in options else [step]:
                assert batch["seen"].values.tolist() == [n for n in batch["n"].tolist() for _ in range(length_of(n))]
                own += batch["n"].tolist()
                model(batch["n"][:, None] / TOTAL).square().mean().backward()
            epochs[-1].append(own[: job.loop.batch.assignment.count])
            optimizer.step()
        assert save or len(epochs[-1]) == len(loader)
    return epochs


def pooled(results: list[Any], epoch: int) -> list[int]:
    return [n for step in zip(*(each[epoch] for each in results), strict=True) for own in step for n in own]


OPTIONS = {
    "threads": {"num_workers": 2, "pin_memory": True},
    "in order": {"shuffle": False},
    "drop_last": {"drop_last": True},
    "merged tail": {"norm": True, "cost": "seen"},
    "micro": {"micro_batch": 16, "cost": lambda batch: batch["seen"].lengths ** 2, "num_workers": 1},
    "learned": {"cost": ht.LearnedCost(features="seen")},
}


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "hybrid", "async"])
@pytest.mark.parametrize("name", OPTIONS)
def test_every_sample_is_used_once_an_epoch(files: Path, mode: str, name: str) -> None:
    config = RunConfig(sync_mode=mode, sync_group_size=2, heterogeneous=True, capacity=SPEEDS)
    results = run_ranks(partial(train, files=files, **OPTIONS[name]), num_workers=3, config=config).results
    first, second = pooled(results, 0), pooled(results, 1)
    assert {len(first), len(second), len(set(first)), len(set(second))} == {1200 if name == "drop_last" else TOTAL}
    assert (first == second) == (name == "in order")
    assert sum(map(len, results[0][0] + results[0][1])) > sum(map(len, results[2][0] + results[2][1]))


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "size"), [("sync", 100), ("async", 77)])
def test_a_resume_with_other_workers_uses_the_remaining_samples(
    files: Path, tmp_path: Path, mode: str, size: int
) -> None:
    run = partial(run_ranks, config=RunConfig(sync_mode=mode))
    whole = pooled(run(partial(train, files=files, save=tmp_path), num_workers=3).results, 0)
    for later in sorted(tmp_path.glob("step-*"))[1:]:
        shutil.rmtree(later)
    other_day = sorted(files.iterdir(), reverse=True)
    with pytest.raises(DataError, match="other (samples|data)"):
        run(partial(train, files=other_day, save=shutil.copytree(tmp_path, f"{tmp_path}-copy")), num_workers=1)
    rest = pooled(run(partial(train, files=files, save=tmp_path, size=size, num_workers=1), num_workers=2).results, 0)
    assert sorted(whole[:600] + rest) == list(range(TOTAL))
    assert size != 100 or rest == whole[600:]


@pytest.mark.slow
def test_a_resume_in_another_order_is_refused(files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(**options: Any) -> list[Any]:
        worker = partial(train, files=files, save=tmp_path, **options)
        return run_ranks(worker, num_workers=1).results

    whole = pooled(run(), 0)
    for later in sorted(tmp_path.glob("step-*"))[1:]:
        shutil.rmtree(later)
    for options in ({"lanes": 4, "size": 77}, {"buffer_rows": 90}, {"shuffle": False}):
        with pytest.raises(DataError, match="another order.* lanes=6, buffer_rows=150 and shuffle=True"):
            run(**options)
    with monkeypatch.context() as patch, pytest.raises(DataError, match="another order"):
        patch.setattr("hpcps.datasets.files.parquet._BLOCKS_PER_LANE", 1)  # as if a release had cut the files elsewhere
        run()
    assert pooled(run(), 0) == whole[600:]


@pytest.mark.slow
@pytest.mark.parametrize("peeks", [False, True])
@pytest.mark.parametrize("inside", [False, True])
def test_a_later_epoch_resumes_in_its_order(files: Path, tmp_path: Path, peeks: bool, inside: bool) -> None:
    def worker(job: Job) -> list[int]:
        def make() -> ht.DistributedLoader:
            loader = ht.DistributedLoader(ht.FileDataset(files, COLUMNS), 300, job, rows=lambda batch: {})
            if peeks:
                next(iter(loader))
            return loader

        model = nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        job.checkpoint(str(tmp_path), every=7, keep=100)
        loader = None if inside else make()
        seen = []
        for _ in job.epochs(2):
            for batch in loader or make():
                seen += batch["n"].tolist()
                optimizer.zero_grad()
                model(torch.ones(1)).mean().backward()
                optimizer.step()
        return seen

    (whole,) = run_ranks(worker, num_workers=1).results
    for later in sorted(tmp_path.glob("step-*"))[1:]:
        shutil.rmtree(later)
    (rest,) = run_ranks(worker, num_workers=1).results
    assert 0 < len(rest) < TOTAL
    assert rest == whole[-len(rest) :]


@pytest.mark.slow
def test_a_table_with_prefetched_rows_trains_as_in_one_process(files: Path) -> None:
    def fit(model: nn.ModuleList, optimizer: Any, batches: Any) -> torch.Tensor:
        for batch in batches:
            optimizer.zero_grad()
            output = model[1](model[0](batch["seen"].values % 50, batch["seen"].offsets))
            (output[:, 0] - batch["n"] % 2).square().mean().backward()
            optimizer.step()
        return model[1].weight.detach().clone()

    def make(bag: Any) -> nn.ModuleList:
        with seeded(0):
            head = nn.Linear(4, 1)
            return nn.ModuleList([bag.from_pretrained(torch.randn(50, 4), freeze=False), head])

    def worker(job: Job) -> torch.Tensor:
        model = make(ht.ServerEmbeddingBag)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        rows = lambda batch: {model[0]: batch["seen"].values % 50}  # noqa: E731
        loader = ht.DistributedLoader(dataset, 100, job, shuffle=False, cost="seen", rows=rows, num_workers=1)
        next(iter(loader))
        return fit(model, optimizer, loader)

    dataset = ht.FileDataset(files, COLUMNS, lanes=1)
    plain = make(nn.EmbeddingBag)
    wanted = fit(plain, torch.optim.SGD(plain.parameters(), lr=0.1), dataset.batches(100))
    torch.testing.assert_close(run_ranks(worker, num_workers=3, config=UNEVEN).results, [wanted] * 3)


@pytest.mark.slow
def test_costs_follow_the_speeds(files: Path) -> None:
    results = run_ranks(partial(train, files=files, cost="seen"), num_workers=3, config=UNEVEN).results
    for step in zip(*(each[0][:-1] for each in results), strict=True):
        costs = np.array([sum(max(1, length_of(n)) for n in own) for own in step])
        assert np.abs(costs - costs.sum() * np.array([4, 2, 1]) / 7).max() <= 22  # the longest sequence


@given(st.lists(st.floats(0.01, 100), min_size=1, max_size=30), st.lists(st.integers(1, 9), max_size=4))
def test_a_cut_keeps_the_limits(costs: list[float], caps: list[int]) -> None:
    caps = [max(1, len(costs) - sum(caps)), *caps]
    sizes = np.diff(cut_by_cost(np.array(costs), caps, caps[::-1], caps=caps, least=2))
    assert sizes.sum() == len(costs)
    assert all(min(2, len(costs) // len(caps), cap) <= size <= cap for size, cap in zip(sizes, caps, strict=True))


def test_in_evaluation_each_worker_decodes_its_part_of_one_file(tmp_path: Path) -> None:
    num_bytes = (tmp_path / "log").write_text("n,note\n" + "".join(f"{n},{'x' * 200}\n" for n in range(20_001)))

    def worker(job: Job) -> tuple[torch.Tensor, int]:
        dataset = ht.FileDataset(tmp_path, {"n": "int"})
        loader = ht.DistributedLoader(dataset, 2000, job, train=False, collate_fn=lambda batch: batch["n"])
        return torch.cat(list(loader)), dataset.decoded_bytes

    samples, decoded = zip(*run_ranks(worker, num_workers=4).results, strict=True)
    assert sorted(torch.cat(samples).tolist()) == list(range(20_001))
    assert max(decoded) < 0.4 * num_bytes


SORTED = 60_000


def write_sorted(folder: Path, form: str) -> Path:
    table = pa.table({"n": np.arange(SORTED)})
    content = ("n\n" + "".join(f"{n:020}\n" for n in range(SORTED))).encode()
    if form in ("text", "gzip"):
        (folder / "log").write_bytes(content if form == "text" else gzip.compress(content, 1))
    else:
        pq.write_table(table, folder / "log", row_group_size=SORTED // int(form.split()[0]))
    return folder / "log"


@pytest.mark.parametrize("form", ["1 row group", "3 row groups", "20 row groups", "100 row groups", "text", "gzip"])
def test_every_batch_of_a_sorted_file_is_mixed(tmp_path: Path, form: str) -> None:
    def worker(job: Job) -> list[torch.Tensor]:
        dataset = ht.FileDataset(path, {"n": "int"}, buffer_rows=SORTED // 5)
        return [batch["n"] for batch in ht.DistributedLoader(dataset, 3000, job, train=False)]

    path = write_sorted(tmp_path, form)
    results = run_ranks(worker, num_workers=2).results
    batches = torch.stack([torch.cat(step) for step in zip(*results, strict=True)])
    assert batches.ravel().sort().values.tolist() == list(range(SORTED))
    is_unpacked = form in ("1 row group", "3 row groups", "gzip")
    # A perfect shuffle has a standard deviation of up to 0.009, and a lane is 0.0625.
    for share in (0.03, 0.3, 0.5):  # of the samples, which come first and might be the clicks
        assert ((batches < share * SORTED).float().mean(1) - share).abs().max() < (0.035 if is_unpacked else 0.07)
    assert all(0.3 < (own < SORTED / 2).float().mean() < 0.7 for each in results for own in each)


@pytest.mark.slow
def test_a_resume_continues_the_order_of_unpacked_samples(tmp_path: Path) -> None:
    def run(num_workers: int) -> list[Any]:
        worker = partial(train, files=tmp_path / "one.parquet", save=tmp_path / "run", cost="seen", num_workers=1)
        return run_ranks(worker, num_workers=num_workers).results

    stored = {"n": range(TOTAL), "seen": [[n] * length_of(n) for n in range(TOTAL)]}
    pq.write_table(pa.table(stored), tmp_path / "one.parquet")
    whole = run(3)
    for later in sorted(tmp_path.glob("run/step-*"))[1:]:
        shutil.rmtree(later)
    rest = run(2)
    assert sorted(pooled(whole, 0)) == list(range(TOTAL))
    assert pooled(rest, 0) == pooled(whole, 0)[600:]
    assert pooled(rest, 1) == pooled(whole, 1) != pooled(whole, 0)


def test_unpacked_samples_need_room_and_go_with_their_loader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def worker(job: Job) -> None:
        assert sum(len(batch["n"]) for batch in ht.DistributedLoader(dataset, SORTED, job, train=False)) == SORTED
        ht.DistributedLoader(dataset, 100, job)
        gc.collect()
        assert [file.closed for file in opened] == [True, True]
        monkeypatch.setattr(os, "fstatvfs", lambda _: os.statvfs_result([4096] * 2 + [10] * 8))
        with pytest.raises(DataError, match="needs about 0.000.* GB there; set TMPDIR"):
            ht.DistributedLoader(dataset, 100, job)

    dataset = ht.FileDataset(write_sorted(tmp_path, "1 row group"), buffer_rows=SORTED // 5)
    opened: list[Any] = []
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda: opened.append((tmp_path / "room").open("w+b")) or opened[-1])
    run_ranks(worker, num_workers=1)


def test_mistakes_are_raised_on_every_worker(files: Path, tmp_path: Path) -> None:
    (tmp_path / "cut.gz").write_bytes(gzip.compress(b"n\n" + b"1\n" * 100_000)[:-10])

    def worker(job: Job) -> None:
        whole = ht.FileDataset(files, COLUMNS)
        for dataset, options, said in [
            (ht.FileDataset(whole.files[job.worker_index :: 2], COLUMNS), {}, "other files .* pass all files"),
            (ht.FileDataset(tmp_path), {}, "cut.gz: Compressed file ended"),
            (whole, {"sampler": [0]}, "leave out sampler"),
            (whole, {"drop_last": True}, "need at least a global batch of 2000"),
            (whole, {"cost": "length"}, "need one of its keys"),
            (whole, {"cost": len}, "a cost function gets a whole batch"),
        ]:
            with pytest.raises(DataError, match=said):
                ht.DistributedLoader(dataset, 2000, job, **options)

    run_ranks(worker, num_workers=2)
