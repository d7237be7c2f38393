"""hpcps removes, renames and overwrites only the files that it wrote."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import numpy as np
import pytest
from made_runs import recorded

from hpcps.checkpoint.directory import CheckpointDirectory, StopFile, find_checkpoints, mark_damaged, read_checkpoint
from hpcps.cli.main import main
from hpcps.files.hdf5_file import write_file
from hpcps.telemetry.logs import archive_previous_run


def save(folder: Path, *numbers: int, keep: int = 1) -> list[Path]:
    checkpoints, paths = CheckpointDirectory(folder, keep=keep), []
    for number in numbers:
        place = checkpoints.create_partial(number)
        facts = write_file(place / "server-0.h5", {"values": np.arange(3.0)})
        paths.append(checkpoints.commit(place, number, [facts], {"number": number}))
    return paths


def put(path: Path, text: str = '{"format": 4}') -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def names(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.iterdir())


@pytest.mark.parametrize(
    "name",
    [
        "step-1/model.pt",
        "step-900/model.pt",
        "step-00000001/model.pt",
        "step-00000001/index.json",
        "step-00000020/index.json",
        "step-00000020",
        "step-00000900/model.pt",
        "step-best.partial/model.pt",
        "step-1-2.partial/index.json",
        "step-00000001-2.partial/model.pt",
        "step-00000001-2.partial/index.json",
        "step-²/model.pt",
    ],
)
def test_a_users_file_survives_and_displaces_no_checkpoint(tmp_path: Path, name: str) -> None:
    own = put(tmp_path / name)
    paths = save(tmp_path, 10, 20, 30, keep=2)
    CheckpointDirectory(tmp_path).adopt_replicas()
    assert own.read_text() == '{"format": 4}'
    assert CheckpointDirectory(tmp_path).newest_first() == [paths[2], paths[1]]
    assert not paths[0].exists()


def test_a_checkpoint_takes_another_name_if_its_own_is_taken(tmp_path: Path) -> None:
    (tmp_path / "step-00000020").mkdir()
    (path,) = save(tmp_path, 20)
    assert path.name == "step-00000020.hpcps"
    assert find_checkpoints(tmp_path) == [path]
    assert read_checkpoint(path).metadata == {"number": 20}
    save(tmp_path, 20, 30)
    assert names(tmp_path) == ["step-00000020", "step-00000030"]


def test_a_file_inside_a_checkpoint_outlives_it(tmp_path: Path) -> None:
    (path,) = save(tmp_path, 10)
    put(path / "model.pt")
    save(tmp_path, 20)
    assert names(path) == ["model.pt"]
    assert [each.name for each in find_checkpoints(tmp_path)] == ["step-00000020"]


def test_links_and_renamed_copies_are_resumed_from_and_never_pruned(tmp_path: Path) -> None:
    (source,) = save(tmp_path / "other", 10)
    folder = tmp_path / "run"
    copy = shutil.copytree(source, folder / "step-9")
    link = folder / source.name
    link.symlink_to(source)
    assert CheckpointDirectory(folder).newest_first() == [link, copy]
    save(folder, 10, 20, 30)
    mark_damaged(link)
    assert names(folder) == ["step-00000010", "step-00000030", "step-9"]
    assert names(source) == names(copy) == ["index.json", "server-0.h5"]


def test_only_its_own_files_move_with_a_damaged_checkpoint(tmp_path: Path) -> None:
    (path,) = save(tmp_path, 10)
    put(path / "model.pt")
    taken = put(tmp_path / "step-00000010.damaged" / "index.json")
    mark_damaged(path)
    assert names(path) == ["model.pt"]
    assert taken.read_text() == '{"format": 4}'
    assert names(tmp_path / "step-00000010.hpcps.damaged") == ["index.json", "server-0.h5"]
    assert CheckpointDirectory(tmp_path).newest_first() == []


def test_an_empty_stop_file_is_consumed(tmp_path: Path) -> None:
    stop = StopFile(tmp_path)
    stop.path.touch()
    assert [stop.poll(), stop.poll()] == [True, False]
    assert names(tmp_path) == []


def test_a_stop_file_with_content_is_kept_and_counts_once_per_touch(tmp_path: Path) -> None:
    stop = StopFile(tmp_path)
    put(stop.path, "the, a, of")
    assert [stop.poll(), stop.poll()] == [True, False]
    os.utime(stop.path, (1, 1))
    assert [stop.poll(), stop.poll()] == [True, False]
    assert stop.path.read_text() == "the, a, of"


def test_a_folder_named_stop_is_no_request(tmp_path: Path) -> None:
    (tmp_path / "stop").mkdir()
    assert not StopFile(tmp_path).poll()


def test_logs_that_are_set_aside_overwrite_nothing(tmp_path: Path) -> None:
    for text in ("first", "second"):
        put(tmp_path / "rank-000.log", text)
        archive_previous_run(tmp_path, rank=0, world_size=1)
    assert sorted(path.read_text() for path in tmp_path.glob("run-*/*")) == ["first", "second"]


@pytest.mark.slow
@pytest.mark.parametrize(("command", "name"), [("trace", "trace.json"), ("report", "report.html")])
def test_a_default_output_replaces_only_earlier_output(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], command: str, name: str
) -> None:
    folder = recorded("balanced", tmp_path / "run")
    own = put(folder / name, '{"traceEvents": [{"ph": "X"}]}')
    assert main([command, str(folder)]) == 1
    assert "it exists and hpcps did not write it; choose another path with --out" in capsys.readouterr().err
    assert own.read_text() == '{"traceEvents": [{"ph": "X"}]}'
    assert main([command, str(folder), "--out", str(own)]) == 0
    assert main([command, str(folder)]) == 0
