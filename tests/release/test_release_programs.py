"""Programs for eb7048c give the results that they gave then."""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from ranks import run_ranks
from test_release_files import unpack
from torch.utils.data import TensorDataset

import hpcps
import hpcps.torch as ht
from hpcps.core.config import CommConfig, CompressionConfig, RoutingConfig, RunConfig, WindowConfig
from hpcps.core.settings import Layer, nested_layer, resolve
from hpcps.errors import ConfigError
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.runtime.job import Job

DEPRECATED = [
    ({"comm.num_slots": "3"}, {"comm.max_inflight_pushes": 3}),
    ({"comm.publish_buffers": "4"}, {}),
    ({"routing.spare_frac": "0.5"}, {}),
    ({"routing.spare_frac": "0", "routing.migrate": "on"}, {"routing.migrate": False}),
    ({"compression.rules": "packed.*=int8,*=Packed"}, {"compression.rules": "packed.*=int8,*=none"}),
    ({"compression.auto_codecs": "none,packed,fp16"}, {"compression.auto_codecs": "none,fp16"}),
]


def config_of(*layers: dict[str, object]) -> RunConfig:
    return resolve([Layer(source="script", values=values) for values in layers]).config


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return unpack("eb7048c-programs", tmp_path / "release")


def test_the_program_of_the_readme_saves_the_same_model(programs: Path) -> None:
    runpy.run_path(str(programs / "readme.py"))
    saved, released = (torch.load(path, weights_only=True) for path in ("model.pt", programs / "model.pt"))
    torch.testing.assert_close(saved, released, rtol=0, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "needs", "least"),
    [
        ("digits.py --epochs 10", "sklearn", 0.9),
        pytest.param("flights.py --epochs 1", "pandas", 0.77, marks=pytest.mark.slow),
    ],
)
def test_an_example_learns(
    programs: Path,
    line: str,
    needs: str,
    least: float,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    pytest.importorskip(needs)
    monkeypatch.setattr(sys, "argv", line.split())
    runpy.run_path(str(programs / "examples" / sys.argv[0]), run_name="__main__")
    assert float(re.search(r"test_(?:accuracy|auc) ([\d.]+)", capsys.readouterr().err)[1]) > least


def train(job: Job, num_epochs: int, *, stop_at: int = 0) -> list[tuple[int, int, int]]:
    """Returns clock, epoch and samples after each step."""
    model = torch.nn.Linear(2, 1)
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
    loader = ht.DistributedLoader(TensorDataset(torch.ones(240, 2)), 12, job)
    seen = []
    for _ in job.epochs(num_epochs):
        for (x,) in loader:
            optimizer.zero_grad()
            model(x).mean().backward()
            optimizer.step()
            seen.append((job.clock, job.epoch, job.num_samples))
            if job.clock == stop_at:
                job.finish()
                return seen
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("place", ["workers", "servers"])
def test_a_job_counts_steps_epochs_and_samples_and_stops_by_its_clock(place: str) -> None:
    outcome = run_ranks(lambda job: train(job, 3, stop_at=25), num_workers=2, config=RunConfig(optimizer_on=place))
    for seen, job in zip(outcome.results, outcome.jobs, strict=True):
        assert seen == [(step, (step - 1) // 20, 6 * step) for step in range(1, 26)]
        assert (job.config.optimizer_on, job.roles.servers, job.roles.workers) == (place, (0,), (1, 2))


def test_a_regrouping_advances_the_clock_to_that_of_the_fastest_worker() -> None:
    def worker(job: Job) -> list[tuple[int, int]]:
        model, seen = torch.nn.Linear(2, 1), []
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.01), model, job)
        place = {"loader": 0, "epoch": 0, "index": 0, "end": False, "start": 0, "count": 1, "group_count": 1}
        for generation, (groups, counts) in enumerate([([[1], [2]], (1, 3)), ([[1, 2]], (2, 2))], 1):
            job.loop.adopt(BatchAssignment(**place, batch_frac=1.0, generation=generation, groups=groups))
            for _ in range(counts[job.worker_index]):
                optimizer.zero_grad()
                model(torch.ones(2)).mean().backward()
                optimizer.step()
            seen.append((job.num_steps, job.clock))
        job.finish()
        return seen

    outcome = run_ranks(worker, num_workers=2, config=RunConfig(sync_mode="hybrid", sync_group_size=1))
    assert list(outcome.results) == [[(1, 1), (3, 5)], [(3, 3), (5, 5)]]


def test_a_single_process_may_start_at_a_later_epoch() -> None:
    with hpcps.init() as job:
        with pytest.warns(DeprecationWarning, match="use roles.is_single_process"):
            assert job.roles.embedded
        job.epoch = 5
        assert [row[:2] for row in train(job, 2)[19::20]] == [(20, 5), (40, 6)]
        assert job.epoch == 7


@pytest.mark.parametrize(("old", "new"), DEPRECATED)
def test_a_deprecated_setting_warns_and_means_its_replacement(old: dict[str, object], new: dict[str, object]) -> None:
    with pytest.warns(DeprecationWarning, match=f"{next(iter(old))} is deprecated: ") as caught:
        assert config_of(old) == config_of(new)
    assert len(caught) == 1


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_deprecated_settings_keep_their_precedence_and_range() -> None:
    assert config_of({"comm.max_inflight_pushes": 4}, {"comm.num_slots": 3}).comm.max_inflight_pushes == 3
    assert config_of({"comm.num_slots": 3}, {"comm.max_inflight_pushes": 4}).comm.max_inflight_pushes == 4
    assert config_of({"routing.spare_frac": 0}, {"routing.spare_frac": 1}).routing.migrate
    with pytest.raises(ConfigError, match="routing.spare_frac: got -1.0, need at least 0; remove it"):
        config_of({"routing.spare_frac": -1})


def test_sections_take_and_have_their_deprecated_fields() -> None:
    with pytest.warns(DeprecationWarning) as caught:
        sections = {
            "comm": CommConfig(num_slots=3, publish_buffers=4),
            "routing": RoutingConfig(spare_frac=0),
            "compression": CompressionConfig(rules=("*=packed",)),
        }
        config = resolve([nested_layer("script", sections)]).config
        assert (config.comm.num_slots, config.routing.spare_frac) == (3, 0)
    assert [each.filename for each in caught] == [__file__] * 6
    assert config == config_of({"comm.max_inflight_pushes": 3, "routing.migrate": False, "compression.rules": "*=none"})


@pytest.mark.parametrize(("name", "value"), [("quorum_frac", 0.25), ("quorum_frac", 0.5), ("mad_k", 2)])
def test_a_setting_of_the_mad_deadline_turns_it_on(name: str, value: float) -> None:
    window = WindowConfig(deadline="mad", **{name: value})
    assert config_of({f"window.{name}": value}).window == WindowConfig(**{name: value}) == window
    assert config_of({"window.deadline": "fixed"}, {f"window.{name}": value}).window.deadline == "fixed"
    assert config_of({}).window.deadline == "none"


@pytest.mark.slow
def test_the_command_line_shows_the_warning_by_default_and_once(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("import hpcps; hpcps.init().close()")
    words = [sys.executable, "-m", "hpcps", "run", "--set", "comm.num_slots=3", str(tmp_path / "train.py")]
    done = subprocess.run(words, capture_output=True, text=True, check=True)
    (line,) = (line for line in done.stderr.splitlines() if "num_slots" in line)
    assert "DeprecationWarning: comm.num_slots is deprecated: it was renamed to comm.max_inflight_pushes" in line


def test_the_package_has_one_version() -> None:
    assert f'\nversion = "{hpcps.__version__}"\n' in (Path(__file__).parents[2] / "pyproject.toml").read_text()
