"""Files that releases wrote still open whole, and jobs still resume from their checkpoints."""

from __future__ import annotations

import json
import shutil
import tarfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import h5py
import numpy as np
import pytest
import safetensors.torch
import torch
from ranks import as_read, run_ranks
from release_jobs import (
    IDS,
    KEEPING,
    LEARNING_RATE,
    NUM_STEPS,
    Net,
    make_group_model,
    make_model,
    make_optimizer,
    step_in_group,
    train,
    train_groups,
    train_plain,
    weights_of,
)

import hpcps
import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.config import CheckpointConfig, CompressionConfig, RunConfig
from hpcps.core.settings import Layer, resolve
from hpcps.errors import DataError
from hpcps.runtime.job import Job
from hpcps.telemetry.profile import read_profile
from hpcps.telemetry.reader import current_settings, read_run
from hpcps.telemetry.summary import diagnose

HERE = Path(__file__).resolve().parent
SAVED_STEPS = 7
"""In the middle of the first epoch."""
NAME = f"step-{SAVED_STEPS:08d}"


def unpack(name: str, folder: Path) -> Path:
    with tarfile.open(HERE / f"{name}.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            (folder / member.name).write_bytes(archive.extractfile(member).read())
    return folder


@pytest.fixture(scope="module", params=["8d0fb8c", "7f8bbc2", "6333a8f", "42318574", "0.4.0"])
def release(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(request.param, tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="module")
def with_exports(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The first release whose archive has exports, a finished job and the cases of ``KEEPING``."""
    return unpack("42318574", tmp_path_factory.mktemp("release"))


def plain(release: Path, case: str, num_steps: int) -> tuple[torch.nn.Module, torch.optim.Optimizer]:
    return train_plain(case, torch.from_numpy(np.load(release / "first_rows.npy")), num_steps)


def resume(release: Path, case: str, folder: Path, *, num_workers: int, **settings: object) -> dict[str, torch.Tensor]:
    config = RunConfig(checkpoint=CheckpointConfig(dir=str(shutil.copytree(release / case, folder / case))), **settings)
    weights, num_steps = run_ranks(partial(train, case=case), num_workers=num_workers, config=config).results[0]
    assert num_steps == NUM_STEPS - SAVED_STEPS
    return weights


def lines_of(folder: Path) -> list[dict]:
    return [json.loads(line) for path in folder.glob("events-r*.jsonl") for line in path.read_text().splitlines()]


def is_within(old: object, new: object) -> bool:
    """True if all that a release wrote was read; later versions may add fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(name in new and is_within(value, new[name]) for name, value in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(is_within, old, new))
    return old == new


@pytest.mark.parametrize("case", ["adam", "residuals", "table"])
def test_a_checkpoint_is_listed_and_verified(release: Path, case: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert json.loads((release / case / NAME / "index.json").read_text())["format"] == 4
    assert main(["ckpt", "verify", str(release / case)]) == 0
    assert main(["ckpt", "list", str(release / case)]) == 0
    assert f"{SAVED_STEPS} global batches" in capsys.readouterr().out


@pytest.mark.parametrize("case", ["adam", "table"])
def test_a_checkpoint_exports_the_state_of_plain_pytorch(release: Path, case: str, tmp_path: Path) -> None:
    assert main(["ckpt", "export", str(release / case), str(tmp_path / "both.pt")]) == 0
    both = torch.load(tmp_path / "both.pt", weights_only=True)
    model, optimizer = plain(release, case, SAVED_STEPS)
    torch.testing.assert_close(both["model"], model.state_dict())
    for index in range(len(list(model.layers.parameters()))):
        torch.testing.assert_close(both["optimizer"]["state"][index], optimizer.state_dict()["state"][index])


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("case", ["adam", "table"])
def test_a_job_resumes_to_the_result_of_plain_pytorch(
    release: Path, case: str, num_workers: int, tmp_path: Path
) -> None:
    weights = resume(release, case, tmp_path, num_workers=num_workers)
    torch.testing.assert_close(weights, plain(release, case, NUM_STEPS)[0].state_dict())


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [2, 3])
def test_saved_residuals_reach_the_weights(release: Path, num_workers: int, tmp_path: Path) -> None:
    """int8 leaves small residuals, so the result is right only if the large ones of the checkpoint are applied."""
    tolerance = 2e-4
    with h5py.File(release / "residuals" / NAME / "server-0.h5", locking=False) as file:
        shards = list(file["shards"].values())
        residuals = [shard["owed"][()] for shard in shards if "owed" in shard]
        residuals += [each[()] for shard in shards for each in shard.get("residual", {}).values()]
    largest = max(np.abs(each).max() for each in residuals)
    assert LEARNING_RATE * largest > 10 * tolerance
    compression = CompressionConfig(rules=("*=int8",))
    weights = resume(release, "residuals", tmp_path, num_workers=num_workers, compression=compression)
    torch.testing.assert_close(weights, plain(release, "residuals", NUM_STEPS)[0].state_dict(), rtol=0, atol=tolerance)


@pytest.mark.parametrize("case", ["adam", "table"])
def test_a_job_starts_from_a_checkpoint_with_its_optimizer_state(release: Path, case: str) -> None:
    def step_once(model: Net, optimizer: torch.optim.Optimizer) -> dict[str, torch.Tensor]:
        optimizer.param_groups[0]["lr"] = LEARNING_RATE
        optimizer.zero_grad()
        model(torch.arange(30)).backward()
        optimizer.step()
        return model.state_dict()

    def worker(job: Job) -> dict[str, torch.Tensor]:
        model = make_model(case, seed=6)
        optimizer = ht.DistributedOptimizer(make_optimizer(case, model), model, job)
        assert not job.checkpoint(start_from=str(release / case))
        return step_once(model, optimizer)

    (weights,) = run_ranks(worker, num_workers=1, num_servers=3).results
    torch.testing.assert_close(weights, step_once(*plain(release, case, SAVED_STEPS)))


@pytest.mark.slow
@pytest.mark.parametrize("case", KEEPING)
def test_a_table_resumes_with_its_row_optimizer_and_the_state_of_its_script(
    with_exports: Path, case: str, tmp_path: Path
) -> None:
    assert main(["ckpt", "verify", str(with_exports / case)]) == 0
    weights = resume(with_exports, case, tmp_path, num_workers=2)
    expected = plain(with_exports, case, NUM_STEPS)[0].state_dict()
    if case == "hashed":  # only the ids that were trained have values
        weights["table.weight"], expected["table.weight"] = (each["table.weight"][IDS] for each in (weights, expected))
    torch.testing.assert_close(weights, expected)


@pytest.mark.parametrize(("case", "name"), [("rowwise", "RowWiseAdagrad"), ("ftrl", "FTRL")])
def test_the_stored_name_of_a_row_optimizer_resolves(with_exports: Path, case: str, name: str, tmp_path: Path) -> None:
    assert f"hpcps.torch.optim:{name}" in (with_exports / case / NAME / "index.json").read_text()
    assert main(["ckpt", "export", str(with_exports / case), str(tmp_path / "both.pt")]) == 0
    both = torch.load(tmp_path / "both.pt", weights_only=True)
    model, optimizer = plain(with_exports, case, SAVED_STEPS)
    torch.testing.assert_close(both["model"], model.state_dict())
    for index in range(len(list(model.layers.parameters()))):
        torch.testing.assert_close(both["optimizer"]["state"][index], optimizer.state_dict()["state"][index])


def test_a_finished_job_stays_finished(with_exports: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(with_exports / "finished", tmp_path / "finished")
    config = RunConfig(checkpoint=CheckpointConfig(dir=str(folder)))
    weights, num_steps = run_ranks(partial(train, case="table"), num_workers=2, config=config).results[0]
    assert num_steps == 0
    torch.testing.assert_close(weights, plain(with_exports, "table", NUM_STEPS)[0].state_dict())


@pytest.mark.parametrize("chain", ["whole-07 whole-14 whole-20", "trained-07 trained-20", "hashed-07 hashed-20"])
def test_increments_apply_to_the_final_model(with_exports: Path, chain: str, tmp_path: Path) -> None:
    files = [str(with_exports / "exports" / f"{name}.safetensors") for name in chain.split()]
    assert main(["ckpt", "apply", *files, "--out", str(tmp_path / "model.safetensors")]) == 0
    state = safetensors.torch.load_file(tmp_path / "model.safetensors")
    expected = plain(with_exports, "table", NUM_STEPS)[0].state_dict()
    if not chain.startswith("whole"):
        expected |= {"table.ids": IDS.unique(), "table.rows": expected.pop("table.weight")[IDS.unique()]}
    torch.testing.assert_close({name: state[name] for name in expected}, expected)


def test_a_new_increment_continues_the_exports_of_a_release(with_exports: Path, tmp_path: Path) -> None:
    earlier = [str(with_exports / "exports" / f"whole-{steps}.safetensors") for steps in ("07", "14")]
    increment, model = str(tmp_path / "increment.safetensors"), str(tmp_path / "model.safetensors")
    assert main(["ckpt", "export", str(with_exports / "finished"), increment, "--since", *earlier]) == 0
    assert main(["ckpt", "apply", *earlier, increment, "--out", model]) == 0
    expected = plain(with_exports, "table", NUM_STEPS)[0].state_dict()
    torch.testing.assert_close(safetensors.torch.load_file(model), expected)


def weights_after(load: Callable[[Job, Net], object]) -> dict[str, torch.Tensor]:
    """What a new model, whose table has another seed, holds once it has loaded a file."""

    def worker(job: Job) -> dict[str, torch.Tensor]:
        model = make_model("table", seed=6)
        ht.DistributedOptimizer(make_optimizer("table", model), model, job)
        load(job, model)
        return weights_of(model)

    return run_ranks(worker, num_workers=1, num_servers=2).results[0]


@pytest.mark.parametrize("name", ["both.pt", "whole-07.safetensors", "trained-07.safetensors"])
def test_a_job_starts_from_an_export(with_exports: Path, name: str) -> None:
    weights = weights_after(lambda job, _: job.checkpoint(start_from=str(with_exports / "exports" / name)))
    torch.testing.assert_close(weights, plain(with_exports, "table", SAVED_STEPS)[0].state_dict())


def test_a_saved_state_dict_with_a_table_loads(with_exports: Path) -> None:
    state = torch.load(with_exports / "state_dict.pt", weights_only=True)
    weights = weights_after(lambda _, model: model.load_state_dict(state))
    torch.testing.assert_close(weights, plain(with_exports, "table", NUM_STEPS)[0].state_dict())


def plain_group(group: int, num_steps: int) -> tuple[torch.Tensor, dict]:
    model, optimizer = make_group_model()
    for _ in range(num_steps):
        step_in_group(model, optimizer, group)
    return model.weight.detach(), optimizer.state_dict()["state"]


@pytest.mark.parametrize(("sync_mode", "groups"), [("hybrid", [0, 0, 1, 1]), ("sync", [0, 0])])
@pytest.mark.parametrize("name", ["6333a8f", "42318574", "0.4.0"])
def test_groups_resume_with_their_own_optimizer_states(
    name: str, sync_mode: str, groups: list[int], tmp_path: Path
) -> None:
    """Another mode takes the state of the first group."""
    folder = unpack(name, tmp_path) / "groups"
    assert json.loads((folder / NAME / "index.json").read_text())["format"] == 4
    assert main(["ckpt", "verify", str(folder)]) == 0
    values = {"checkpoint.dir": str(folder), "sync_mode": sync_mode}
    if sync_mode == "hybrid":
        values |= {"local_steps": 4, "staleness.decay": "none", "merge.max_delay_frac": 0, "grouping.regroup": False}
    config = resolve([Layer(source="test", values=values)]).config
    outcome = run_ranks(train_groups, num_workers=len(groups), config=config)
    for group, (weights, first_state) in zip(groups, outcome.results, strict=True):
        torch.testing.assert_close(first_state, plain_group(group, SAVED_STEPS)[1])
        torch.testing.assert_close(weights, plain_group(0, NUM_STEPS)[0])


def test_events_open_whole(release: Path) -> None:
    run, lines = read_run(release / "events"), lines_of(release / "events")
    assert {line["version"] for line in lines if line["event"] == "run"} == {4}
    others = [line for line in lines if line["event"] != "step"]
    read = {(event.rank, event.t_s, as_read(event)[0]): as_read(event)[1] for event in run.events}
    assert len(read) == len(others)
    for line in others:
        key = line.pop("rank"), line.pop("t_s"), line.pop("event")
        if "config" in line:
            line["config"] = current_settings(line["config"])
            # These settings no longer exist.
            line["config"]["comm"].pop("pipeline", None)
            line["config"]["compression"].pop("hold_steps", None)
            line["config"]["capacity"].pop("compare_even", None)
            line["config"].pop("guard", None)
            line["config"].pop("divergence", None)
        assert is_within(line, read[key]), key
    assert len(lines) - len(others) == 2 * 1000, "the other steps are in HDF5 tables"
    assert {rank: steps.step.tolist() for rank, steps in run.by_rank().items()} == {
        rank: list(range(1, 1021)) for rank in (1, 2)
    }
    assert run.steps.num_samples.sum() == 1020 * 30
    assert run.is_finished and run.summaries[-1].values["score"] == 0.75 and diagnose(run).samples_per_s > 0


def test_a_trace_is_made_of_the_events(release: Path, tmp_path: Path) -> None:
    assert main(["trace", str(release / "events"), "--out", str(tmp_path / "trace.json")]) == 0
    assert len({event["pid"] for event in json.loads((tmp_path / "trace.json").read_text())["traceEvents"]}) == 3


@pytest.mark.parametrize("name", ["eb7048c", "eb7048c-adaptive"])
def test_events_of_format_2_open_whole(name: str, tmp_path: Path) -> None:
    folder = unpack(name, tmp_path) / "events"
    lines = lines_of(folder)
    assert {line["v"] for line in lines} == {2}
    run = read_run(folder)
    assert len(run.steps) == sum(line["event"] == "step" for line in lines)
    assert run.steps.num_samples.sum() == sum(line["num_samples"] for line in lines if line["event"] == "step")
    assert run.is_finished and run.summaries[-1].values["score"] == 0.75 and diagnose(run).samples_per_s > 0
    others = [line for line in lines if line["event"] != "step"]
    read = {(event.rank, event.t_s, as_read(event)[0]): as_read(event)[1] for event in run.events}
    assert len(read) == len(others)
    for line in others:
        new = read[line["rank"], line["t_s"], line["event"]]
        shared = (line.keys() & new.keys()) - {"config"}
        assert is_within({field: line[field] for field in shared}, new), line


def test_settings_and_summaries_of_format_2_are_translated(tmp_path: Path) -> None:
    run = read_run(unpack("eb7048c-adaptive", tmp_path) / "events")
    config = run.runs[0].config
    assert (config.sync_mode, config.window.deadline, config.comm.max_inflight_pushes) == ("hybrid", "mad", 3)
    assert config.compression.rules == ("0.weight=none", "*=auto")
    assert run.summaries[0].values == {"score": 0.75, "diverged": None}
    assert all((run.groupings, run.changes, run.codecs, run.routes, run.moves, run.guards))


def test_rare_events_of_format_2_open(tmp_path: Path) -> None:
    folder = unpack("eb7048c", tmp_path) / "events"
    head = {"v": 2, "t_s": 1.0, "rank": 0, "role": "server", "reason": "why"}
    rare = [
        {"event": "costs", "weights": [0.5, 0.5], "error": 0.25},
        {"event": "stale", "step": 9, "staleness": 7.5, "groups": 3},
        {"event": "unknown"},
    ]
    with (folder / "events-r000.jsonl").open("a") as file:
        file.writelines(json.dumps(head | each) + "\n" for each in rare)
    run = read_run(folder)
    assert (run.costs[0].error_frac, run.stale[0].num_groups) == (0.25, 3)
    with (folder / "events-r000.jsonl").open("a") as file:
        file.write(json.dumps(head | {"event": "costs"}) + "\n")
    with pytest.raises(DataError, match=r"events-r000.jsonl' line 15: .*a field is missing .*'error'"):
        read_run(folder)


def test_files_that_a_larger_run_of_format_2_left_behind_are_ignored(tmp_path: Path) -> None:
    folder = unpack("eb7048c", tmp_path) / "events"
    earlier = {**lines_of(folder)[0], "t_s": 1.0, "rank": 3, "world_size": 4}
    (folder / "events-r003.jsonl").write_text(json.dumps(earlier) + "\n")
    assert sorted(each.rank for each in read_run(folder).runs) == [0, 1, 2]


@pytest.mark.slow
def test_a_report_compares_formats_2_and_4(release: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    old = unpack("eb7048c-adaptive", tmp_path) / "events"
    assert main(["report", str(old), str(release / "events")]) == 0
    text = capsys.readouterr().out
    assert "times as fast as" in text
    assert [text.count(check) for check in ("step times: ", "queue length: ", "over equal batches: ")] == [2, 2, 2]
    assert "worker groups are now" in (old / "report.html").read_text()


def test_the_package_has_one_version() -> None:
    assert f'\nversion = "{hpcps.__version__}"\n' in (Path(__file__).parents[2] / "pyproject.toml").read_text()


def test_a_profile_opens_whole_and_is_a_prior(release: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = release / "profile.json"
    profile = read_profile(path)
    assert is_within(json.loads(path.read_text()), json.loads(profile.as_json()))
    assert main(["run", "--heterogeneous", "--capacity-prior", str(path), "--show-config"]) == 0
    (line,) = (line for line in capsys.readouterr().out.splitlines() if line.startswith("capacity.prior"))
    assert profile.prior.partition(":")[0] in line
