"""In the directory of an earlier job, new data is trained on or refused, and the same data is accepted."""

from __future__ import annotations

import random
import shutil
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from ranks import run_ranks
from torch.utils import data

import hpcps.torch as ht
from hpcps.errors import DataError
from hpcps.torch.data.samples import DatasetProbe

REFUSAL = "its job has finished and .* --start-from "


class Stream(data.IterableDataset):
    def __init__(self, make: Callable[[], Iterable[Any]]) -> None:
        self.make = make

    def __iter__(self) -> Iterator[Any]:
        return iter(self.make())


class Noisy(list):
    def __getitem__(self, index: Any) -> float:
        return super().__getitem__(index) + random.random()


DAYS: dict[str, Callable[[int], Any]] = {
    "longer": lambda day: data.TensorDataset(torch.arange(80 + day)),
    "tensors": lambda day: data.TensorDataset(torch.arange(80) + day),
    "dicts": lambda day: [{"text": "a", "x": torch.tensor(index + day / 2)} for index in range(80)],
    "subset": lambda day: data.Subset(range(day, 100), range(80)),
    "noisy": lambda day: Noisy(range(80 + day)),
    "stream": lambda day: Stream(lambda: range(day, 80 + day)),
    "appended stream": lambda day: Stream(lambda: [1] * (80 + day)),
    "stream with another end": lambda day: Stream(lambda: [*range(80), day]),
    "shuffled stream": lambda day: Stream(lambda: random.sample(range(80 + day), 80 + day)),
    "noisy, equally long": lambda day: Noisy(range(day, 80 + day)),
    "one row": lambda day: data.TensorDataset(torch.arange(400.0) + day * (torch.arange(400) == 201)),
    "one sample of a stream": lambda day: Stream(lambda: (n + day * (n == 201) for n in range(400))),
    "shuffled, equally long": lambda day: Stream(lambda: random.sample(range(day, 80 + day), 80)),
}


def run(
    folder: Path,
    script: Callable[..., None],
    *datasets: Any,
    num_workers: int = 1,
    every: int | str = "",
    **options: Any,
) -> int:
    """Return the number of steps in this attempt."""

    def worker(job: Any) -> int:
        model = torch.nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters()), model, job, loss="mean")
        job.checkpoint(folder, every=every, keep=9)
        before = job.num_steps

        def train(loader: Any) -> None:
            for batch in loader:
                optimizer.zero_grad()
                for _ in batch if "micro_batch" in options else [batch]:
                    model(torch.ones(1)).mean().backward()
                optimizer.step()

        script(job, train, (ht.DistributedLoader(each, 40, job, **options) for each in datasets))
        return job.num_steps - before

    return run_ranks(worker, num_workers=num_workers).results[0]


def one_loop(job: Any, train: Any, loaders: Any, count: int = 1) -> None:
    loaders = list(loaders)
    for _ in job.epochs(count):
        for loader in loaders:
            train(loader)


def loop_each(job: Any, train: Any, loaders: Any) -> None:
    for loader in loaders:
        one_loop(job, train, [loader])


def by_steps(job: Any, train: Any, loaders: Any) -> None:
    loader = next(loaders)
    while job.num_steps < 2:
        train(loader)
    job.finish()


def inside(job: Any, train: Any, loaders: Any) -> None:
    for _ in job.epochs(1):
        train(next(loaders))


@pytest.mark.slow
@pytest.mark.parametrize("kind", DAYS)
def test_only_new_data_is_refused(tmp_path: Path, kind: str) -> None:
    assert run(tmp_path, one_loop, DAYS[kind](0))
    with pytest.raises(DataError, match=REFUSAL):
        run(tmp_path, one_loop, DAYS[kind](1))
    assert not run(tmp_path, one_loop, DAYS[kind](0))
    assert run(tmp_path, partial(one_loop, count=2), DAYS[kind](1), check_samples=False)
    assert not run(tmp_path, partial(one_loop, count=2), DAYS[kind](1), check_samples=False)


@pytest.mark.slow
@pytest.mark.parametrize("script", [one_loop, by_steps])
@pytest.mark.parametrize(("kind", "options"), [("dicts", {}), ("dicts", {"micro_batch": 7}), ("stream", {})])
def test_the_workers_may_change(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, script: Any, kind: str, options: dict[str, Any]
) -> None:
    assert run(tmp_path, script, DAYS[kind](0), num_workers=2, **options)
    assert not run(tmp_path, script, DAYS[kind](0), num_workers=3)
    assert "cannot be compared" not in caplog.text
    with pytest.raises(DataError, match=REFUSAL):
        run(tmp_path, script, DAYS[kind](1), num_workers=2, **options)


@pytest.mark.parametrize("kind", ["tensors", "stream"])
def test_a_further_day_needs_a_further_loop(tmp_path: Path, kind: str) -> None:
    days = [DAYS[kind](day) for day in range(4)]
    assert run(tmp_path, one_loop, days[0]) == 2
    with pytest.raises(DataError, match="loader 1 has other data"):
        run(tmp_path, one_loop, *days[:2])
    assert run(tmp_path, loop_each, *days[:2]) == 2
    for _ in range(2):  # a restart must not turn the refusal into a success
        with pytest.raises(DataError, match="loader 0 has other data"):
            run(tmp_path, loop_each, days[3], *days[1:3])


@pytest.mark.parametrize("options", [{}, {"num_workers": 1}])
def test_collating_may_change_the_samples(tmp_path: Path, caplog: pytest.LogCaptureFixture, options: Any) -> None:
    def script(job: Any, train: Any, _: Any) -> None:
        samples = [{"x": index} for index in range(80)]
        dataset = samples if options else Stream(lambda: map(dict, samples))
        collate = lambda batch: [each.pop("x") for each in batch]  # noqa: E731
        one_loop(job, train, [ht.DistributedLoader(dataset, 40, job, collate_fn=collate, **options)])

    assert run(tmp_path, script)
    assert not run(tmp_path, script)
    assert "cannot be compared" not in caplog.text


def test_files_are_recognized_by_their_content(tmp_path: Path) -> None:
    def files(name: str, day: int) -> Any:
        (tmp_path / name).write_text("x,y\n" + "".join(f"{index},{day}\n" for index in range(80)))
        return ht.FileDataset(tmp_path / name)

    assert run(tmp_path, one_loop, files("a.csv", 0))
    assert not run(tmp_path, one_loop, files("b.csv", 0), num_workers=2)
    with pytest.raises(DataError, match=REFUSAL):
        run(tmp_path, one_loop, files("a.csv", 1))


def by_torch(job: Any, train: Any, _: Any) -> None:
    one_loop(job, train, [data.DataLoader(range(80), 40)])


@pytest.mark.parametrize("script", [inside, by_torch])
@pytest.mark.parametrize(
    ("first", "second", "is_restart"),
    [
        ({}, {}, False),
        ({"HPCPS_LAUNCH_ID": "a"}, {"HPCPS_LAUNCH_ID": "b"}, False),
        ({"HPCPS_LAUNCH_ID": "a"}, {}, True),
        ({"SLURM_JOB_ID": "7"}, {}, False),
        ({"SLURM_JOB_ID": "7"}, {"SLURM_RESTART_COUNT": "1"}, True),
    ],
)
def test_a_finished_job_refuses_data_that_it_cannot_compare_unless_it_was_restarted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: Any, first: Any, second: Any, is_restart: bool
) -> None:
    def attempt(variables: dict[str, str]) -> int:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        return run(tmp_path, script, DAYS["tensors"](0))

    assert attempt(first)
    with nullcontext() if is_restart else pytest.raises(DataError, match="cannot be compared .* --start-from"):
        assert not attempt(second)
    assert not run(tmp_path, lambda *_: None), "a script may only evaluate"


def test_a_blocked_stream_does_not_hold_up_a_finished_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcps.torch.data.stream._DEADLINE_S", 0.05)
    released = threading.Event()
    assert run(tmp_path, one_loop, DAYS["stream"](0))
    with pytest.raises(DataError, match="cannot be compared"):
        run(tmp_path, one_loop, Stream(lambda: iter(released.wait, True)))
    released.set()


two_epochs = partial(one_loop, count=2)
LONG_DAYS: dict[str, Callable[[int], Any]] = {
    "class": lambda day: Noisy(range(day, 400 + day)),
    "one sample": DAYS["one sample of a stream"],
    "shorter": lambda day: Stream(lambda: range(400 - 300 * day)),
    "shuffled": lambda day: Stream(lambda: random.sample(range(day, 400 + day), 400)),
    "seeded": lambda day: Stream(lambda: random.Random(day).choices(range(999), k=400)),
}


def interrupt(folder: Path, dataset: Any, step: int, **options: Any) -> None:
    assert run(folder, two_epochs, dataset, every=step, **options) == 20
    for later in sorted(folder.glob("step-*"))[1:]:
        shutil.rmtree(later)


@pytest.mark.slow
@pytest.mark.parametrize("step", [6, 18])
@pytest.mark.parametrize("kind", LONG_DAYS)
def test_a_resume_does_not_skip_new_data(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: str, step: int
) -> None:
    interrupt(tmp_path, LONG_DAYS[kind](0), step)
    with pytest.raises(DataError, match="middle of an epoch of loader 0: it has other samples .* --start-from"):
        run(tmp_path, two_epochs, LONG_DAYS[kind](1))
    assert run(tmp_path, two_epochs, LONG_DAYS[kind](0)) == 20 - step
    assert not run(tmp_path, two_epochs, LONG_DAYS[kind](0))
    assert "other samples" not in caplog.text and "cannot be compared" not in caplog.text


def test_new_data_for_the_remaining_epochs_is_refused(tmp_path: Path) -> None:
    assert run(tmp_path, one_loop, LONG_DAYS["class"](0))
    with pytest.raises(DataError, match="cannot resume with loader 0: it has other samples .* --start-from"):
        run(tmp_path, two_epochs, LONG_DAYS["class"](1))


def test_comparing_a_dataset_leaves_the_generators_of_its_code_alone() -> None:
    rng = random.Random(0)

    class Noisy(data.Dataset):
        def __len__(self) -> int:
            return 40

        def __getitem__(self, index: int) -> tuple[int, float]:
            return index, rng.random()

    assert len(DatasetProbe(Noisy()).start()["fields"]) == 1
    assert rng.random() == random.Random(0).random()


def test_a_stream_may_change_between_epochs(tmp_path: Path) -> None:
    assert run(tmp_path, one_loop, LONG_DAYS["one sample"](0)) == run(tmp_path, two_epochs, LONG_DAYS["one sample"](1))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own generator", "new data"])
def test_a_restart_accepts_chance_but_no_new_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    monkeypatch.setenv("HPCPS_LAUNCH_ID", "a")
    noisy = Stream(lambda: (n + random.Random().random() for n in range(400)))
    streams = {
        "own generator": [noisy, noisy],
        "new data": [LONG_DAYS["shuffled"](day) for day in range(2)],
    }
    interrupt(tmp_path, streams[kind][0], 6)
    with pytest.raises(DataError, match="middle of an epoch") if kind == "new data" else nullcontext():
        assert run(tmp_path, two_epochs, streams[kind][1]) == 14


@pytest.mark.slow
def test_a_random_stream_resumes_in_mid_epoch_only_if_told(tmp_path: Path) -> None:
    stream = Stream(lambda: ((n * n % 401, random.Random().random()) for n in range(400)))
    interrupt(tmp_path, stream, 18)
    with pytest.raises(DataError, match="middle of an epoch of loader 0: .* check_samples=False"):
        run(tmp_path, two_epochs, stream)
    assert run(tmp_path, two_epochs, stream, num_workers=3, check_samples=False) in range(1, 10)
    assert not run(tmp_path, two_epochs, stream, check_samples=False)
