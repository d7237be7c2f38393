"""Checkpoint files are either read back intact or rejected, however they are corrupted."""

from __future__ import annotations

import os
import random
from pathlib import Path

import numpy as np
import pytest

from hpcps.checkpoint.directory import CheckpointDirectory, read_checkpoint
from hpcps.checkpoint.reader import CheckpointReader, copy_shard, tensor_mismatches
from hpcps.core.layout import Piece, Route, Shard, TensorSpec
from hpcps.errors import StorageError
from hpcps.files.hdf5_file import read_file, write_file
from hpcps.protocol.layout_wire import to_json

ARRAYS = {
    "shards/0/values": np.arange(5000, dtype=np.float32),
    "shards/0/counts/step": np.array([3.0, np.nan], np.float32),
    "workers/0": np.frombuffer(b"state", np.uint8),
    "one": np.array(7.5),
    "none": np.zeros((0, 3), np.float32),
}


def written(folder: Path, *numbers: int, keep: int = 3) -> CheckpointDirectory:
    found = CheckpointDirectory(folder, keep=keep)
    for number in numbers:
        place = found.create_partial(number)
        found.commit(place, number, [write_file(place / "server-0.h5", ARRAYS)], {"number": number})
    return found


def newest(folder: Path) -> int:
    """Number of the newest sound checkpoint."""
    for path in CheckpointDirectory(folder).newest_first():
        try:
            checkpoint = read_checkpoint(path)
            for facts in checkpoint.files:
                read_file(path, facts)
            return int(checkpoint.metadata["number"])
        except StorageError as error:
            assert str(path) in str(error)
    return 0


def test_arrays_round_trip(tmp_path: Path) -> None:
    facts = write_file(tmp_path / "a.h5", ARRAYS)
    found = read_file(tmp_path, facts)
    assert found.keys() == ARRAYS.keys()
    for name, array in ARRAYS.items():
        assert (found[name].dtype, found[name].shape) == (array.dtype, array.shape)
        np.testing.assert_array_equal(found[name], array)


def test_other_tools_read_the_files(tmp_path: Path) -> None:
    h5py = pytest.importorskip("h5py")
    write_file(tmp_path / "a.h5", ARRAYS)
    with h5py.File(tmp_path / "a.h5") as file:
        np.testing.assert_array_equal(file["shards/0/values"][()], ARRAYS["shards/0/values"])


@pytest.mark.slow
def test_a_thousand_corruptions_are_found_and_the_previous_checkpoint_is_used(tmp_path: Path) -> None:
    """A byte or a cut, anywhere in any file of the newest."""
    written(tmp_path, 1, 2)
    files = sorted((tmp_path / "step-00000002").iterdir())
    assert [path.name for path in files] == ["index.json", "server-0.h5"]
    draw = random.Random(1)
    for _ in range(1000):
        path = draw.choice(files)
        whole = path.read_bytes()
        at = draw.randrange(len(whole))
        damaged = (
            whole[:at]
            if draw.random() < 0.3
            else whole[:at] + bytes([whole[at] ^ 1 << draw.randrange(8)]) + whole[at + 1 :]
        )
        path.write_bytes(damaged)
        assert newest(tmp_path) == 1, (path.name, at)
        path.write_bytes(whole)
    assert newest(tmp_path) == 2


def test_the_last_checkpoints_are_kept_and_leftovers_are_removed(tmp_path: Path) -> None:
    found = written(tmp_path, 10, 20)
    (found.create_partial(25) / "server-0.h5").write_bytes(b"half")
    assert newest(tmp_path) == 20
    written(tmp_path, 30, 40, keep=2)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-00000030", "step-00000040"]


def test_a_missing_file_is_an_error(tmp_path: Path) -> None:
    found = CheckpointDirectory(tmp_path)
    place = found.create_partial(1)
    facts = write_file(place / "server-0.h5", ARRAYS)
    (place / "server-0.h5").unlink()
    with pytest.raises(StorageError, match="use a directory that all servers share"):
        found.commit(place, 1, [facts], {})


def test_a_shard_is_laid_out_by_its_optimizer_state() -> None:
    pieces = (Piece(tensor=0, start=0, stop=2, offset=0), Piece(tensor=1, start=0, stop=3, offset=2))
    shard = Shard(key=0, server=0, dtype="float32", begin=0, numel=5, pieces=pieces)
    memory = {"1/step": np.array(4.0, np.float32), "1/exp_avg": np.ones(3, np.float32), "0/row": np.ones((1, 4))}
    found = copy_shard(shard, np.zeros(5, np.float32), memory)
    assert found["memory/exp_avg"].tolist() == [0, 0, 1, 1, 1]
    assert found["marks/exp_avg"].tolist() == [0, 1]
    assert str(found["counts/step"].tolist()) == "[nan, 4.0]"
    assert found["other/0/row"].shape == (1, 4)
    assert Route(epoch=0, num_servers=1, shards=(shard,)).shards_of(0) == (shard,)


def test_mismatches_are_listed() -> None:
    def spec(name: str, numel: int = 2, part: int = 0) -> TensorSpec:
        return TensorSpec(name=name, numel=numel, dtype="float32", param_group=0, part=part)

    assert tensor_mismatches([spec("a"), spec("b")], [spec("a"), spec("b")]) == []
    assert tensor_mismatches([spec("a"), spec("b"), spec("c")], [spec("a", 3), spec("b", part=1), spec("c")]) == [
        "b is missing",
        "b is unexpected",
        "a has 2 float32, need 3 float32",
    ]


def test_a_file_of_many_pieces_is_read_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcps.files.hdf5_file._PIECE_BYTES", 4096)
    monkeypatch.setattr("hpcps.files.hdf5_file._MAX_DIRTY_BYTES", 8192)
    write = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda file, data, offset: write(file, data[:1001], offset))
    arrays = ARRAYS | {f"more/{size}": np.arange(size, dtype=np.float64) for size in (3, 700, 4099)}
    found = read_file(tmp_path, write_file(tmp_path / "server-0.h5", arrays))
    assert found.keys() == arrays.keys()
    assert all(np.array_equal(found[name], array, equal_nan=True) for name, array in arrays.items())


@pytest.mark.parametrize("with_optimizer", [True, False])
@pytest.mark.parametrize("with_residuals", [True, False])
def test_a_reader_returns_only_the_wanted_state(tmp_path: Path, with_optimizer: bool, with_residuals: bool) -> None:
    tensors = tuple(TensorSpec(name=name, numel=2, dtype="float32", param_group=0) for name in "ab")
    pieces = tuple(Piece(tensor=tensor, start=0, stop=2, offset=2 * tensor) for tensor in range(2))
    shard = Shard(key=0, server=0, dtype="float32", begin=0, numel=4, pieces=pieces)
    values = np.arange(4, dtype=np.float32)
    state = {"0/step": np.array(3.0), "1/sum": values[2:] + 1, "1/factor": np.ones(3)}
    arrays = copy_shard(shard, values, state) | {"owed": values + 2, "residual/1": values + 3}
    directory = CheckpointDirectory(tmp_path)
    place = directory.create_partial(1)
    file = write_file(place / "server-0.h5", {f"shards/0/{name}": each for name, each in arrays.items()})
    route = Route(epoch=0, num_servers=1, shards=(shard,))
    directory.commit(place, 1, [file], {"route": to_json(route), "tensors": to_json(tensors)})

    reader = CheckpointReader(tmp_path / "step-00000001", with_optimizer=with_optimizer, with_residuals=with_residuals)
    found = reader.shard(shard, tensors)
    np.testing.assert_equal(found.values, values)
    np.testing.assert_equal(found.optimizer_state, state if with_optimizer else {})
    residuals = {"residual/pushes": values + 2, "residual/1": values + 3}
    np.testing.assert_equal(found.residuals, residuals if with_residuals else {})
