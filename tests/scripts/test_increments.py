"""A base export and its increments equal the full export, which determines the vector of every id."""

from __future__ import annotations

import re
import shutil
import tracemalloc
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import safetensors.torch
import torch
from daily_jobs import ALL_IDS, TABLES, Model, assert_equal, ckpt, day_ids, train
from ranks import run_ranks
from safetensors.numpy import load_file, save_file

import hpcps.torch as ht
from hpcps.checkpoint import saved_table
from hpcps.checkpoint.export_file import read_export, write_tensors
from hpcps.checkpoint.sorted_rows import compare_keyed, merge_keyed, sorted_runs

GUIDE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "formats.md"
SERVING: dict[str, Any] = {}
exec(re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[0], SERVING)
MODELS = [
    partial(Model, list(TABLES)),
    partial(Model, ["page", "item", "user", "frozen", "frozen_hashed"], 1),
    partial(Model, list(TABLES), 2, frozen={"embedding_dim": 4}),
]
Days = tuple[Path, list[dict[str, torch.Tensor]]]


@pytest.fixture(scope="module")
def days(tmp_path_factory: pytest.TempPathFactory) -> Days:
    """Directories 0, 1 and 2, and the evaluation after each day."""
    folder = tmp_path_factory.mktemp("days")
    starts = ["", folder / "0", folder / "1"]
    return folder, [
        train(folder / str(day), day_ids(day), make, start_from=starts[day], ranks=(3 - day, 1))[1]
        for day, make in enumerate(MODELS)
    ]


@pytest.fixture(autouse=True)
def small_chunks(days: Days, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_table, "_CHUNK_BYTES", 512)
    monkeypatch.chdir(tmp_path)


def export_chain(days: Days, *flags: str, base: str = "0.safetensors") -> list[str]:
    """Each export sees only its own day's checkpoint."""
    chain = [base, "1.safetensors", "2.safetensors"]
    for day, name in enumerate(chain):
        shutil.copytree(days[0] / str(day), "run")
        assert ckpt("export", "run", name, *flags, *(["--since", *chain[:day]] if day else [])) == 0
        shutil.rmtree("run")
    return chain


def serve(model: dict[str, np.ndarray], name: str) -> np.ndarray:
    return SERVING["look_up"](model, f"tables.{name}", ALL_IDS.numpy()) if name in TABLES else model[name]


@pytest.mark.parametrize("flags", [[], ["--trained-rows"]])
def test_the_code_of_the_guide_serves_what_the_job_evaluates(days: Days, flags: list[str]) -> None:
    model: dict[str, np.ndarray] = {}
    for name, evaluated in zip(export_chain(days, *flags), days[1], strict=True):
        model = SERVING["apply"](model, load_file(name))
        assert_equal({key: torch.from_numpy(serve(model, key)) for key in evaluated}, evaluated)


def test_numpy_alone_serves_a_model_of_hashed_texts() -> None:
    texts = ["Oslo", " Lima ", "São Paulo", "12345678", "a text of more than sixteen bytes", "東京", "007", ""]
    Path("cities.csv").write_text("city,n\n" + "".join(f"{text},1\n" for text in texts), encoding="utf-8")
    ids = next(iter(ht.FileDataset("cities.csv", {"city": "hash"}).batches(len(texts))))["city"]
    train("run", ids[:-2].repeat(20), partial(Model, ["shop"]))
    assert ckpt("export", "run", "model.safetensors") == 0
    served_ids = np.array([SERVING["hash_id"](text) for text in texts])
    assert served_ids.tolist() == ids.tolist()

    exported = load_file("model.safetensors")
    rows = SERVING["look_up"](exported, "tables.shop", served_ids)
    assert rows.any(axis=1).tolist() == [True] * 6 + [False] * 2
    hidden = np.tanh(rows @ exported["hidden.weight"].T + exported["hidden.bias"])
    outputs = hidden @ exported["out.weight"][0] + exported["out.bias"]

    def loss_in_a_job(job: Any) -> float:
        model = Model(["shop"])
        ht.DistributedOptimizer(torch.optim.Adagrad(model.parameters()), model, job)
        job.checkpoint(start_from="run")
        with torch.no_grad():
            return model.eval()(ids).item()

    expected = run_ranks(loss_in_a_job, num_workers=1).results[0]
    assert np.square(outputs - ids.sin().numpy()).mean() == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(("flags", "base"), [([], "0.pt"), (["--trained-rows"], "0.safetensors")])
def test_applied_increments_are_the_full_export(days: Days, flags: list[str], base: str) -> None:
    chain = export_chain(days, *flags, base=base)
    assert ckpt("export", days[0] / "2", "full.safetensors", *flags) == 0
    assert ckpt("apply", *chain, "--out", "a.safetensors") == 0
    assert ckpt("apply", *chain[:2], "--out", "b.safetensors") == 0
    assert ckpt("apply", "b.safetensors", chain[2], "--out", "b.safetensors", "--force") == 0
    assert len({Path(f"{name}.safetensors").read_bytes() for name in ("a", "b", "full")}) == 1


@pytest.mark.parametrize("flags", [[], ["--trained-rows"]])
def test_an_increment_has_only_the_changes(days: Days, flags: list[str]) -> None:
    assert ckpt("export", days[0] / "0", "0.safetensors", *flags) == 0
    assert ckpt("export", days[0] / "1", "1.safetensors", "--since", "0.safetensors") == 0
    found = load_file("1.safetensors")
    assert found["tables.user.evicted_ids"].size
    assert not [key for key in found if re.fullmatch(r"tables\.(shop.*|.*\.(weight|rows))", key)]
    for name in days[1][1].keys() & TABLES.keys():
        changed = ALL_IDS[(days[1][0][name] != days[1][1][name]).any(1)].tolist()
        assert sorted([*found[f"tables.{name}.changed_ids"], *found[f"tables.{name}.evicted_ids"]]) == changed


def test_a_broken_chain_is_refused(days: Days, capsys: pytest.CaptureFixture[str]) -> None:
    export_chain(days)
    save_file({"x": np.ones(1)}, "x.safetensors")
    data = Path("1.safetensors").read_bytes()
    Path("d.safetensors").write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    cases = dict.fromkeys(("02", "021", "011", "x1"), "it follows model")
    cases |= {"12": "it is an increment", "00": "it is a full export", "0d": "damaged", "0m": "cannot read"}
    for letters, said in cases.items():
        chain = [f"{letter}.safetensors" for letter in letters]
        assert ckpt("apply", *chain, "--out", "out.safetensors") == 1
        assert ckpt("export", days[0] / "2", "out.safetensors", "--since", *chain) == 1
        assert capsys.readouterr().err.count(said) == 2
    assert ckpt("export", days[0] / "2", "0.safetensors", "--force", "--since", "0.safetensors") == 1
    assert not list(Path().glob("out*"))


def test_the_library_reads_every_kind_of_tensor() -> None:
    dtypes = torch.bool, torch.bfloat16, torch.float64, torch.int8
    shapes = [torch.arange(15).view(3, 5).T, torch.tensor(1), torch.ones(0, 2), torch.arange(4)[1::4]]
    state = {f"{dtype}{each.shape}": each.to(dtype) for dtype in dtypes for each in shapes}
    write_tensors(Path("a.safetensors"), state, model_id="")
    assert_equal(safetensors.torch.load_file("a.safetensors"), state)
    assert_equal(read_export(Path("a.safetensors")).state, state)


@pytest.mark.slow
def test_rows_are_sorted_compared_and_merged_in_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_table, "_CHUNK_BYTES", 1 << 18)
    ids = np.random.default_rng(0).permutation(np.append(np.arange(300_000) ** 3, 2**63 - 1))
    tables = []
    for some in (ids[:200_000], ids[100_000:]):
        values = np.repeat(some % 1000, 32).astype(np.float32)
        part = {"0/ids": some, "0/values": values, "0/state": values[:0], "0/seed": [0], "0/scale": [1], "0/steps": [0]}
        tables += saved_table.saved_tables([("", 2**63, 32)], [part])
    tracemalloc.start()
    old, new = (merge_keyed(sorted_runs(table, None), 32, None) for table in tables)
    patch = compare_keyed(old, new, None)
    merged = merge_keyed([old, patch], 32, None)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < values.nbytes / 5
    assert (patch.ids.size, patch.evicted.size) == (100_001, 100_000)
    assert np.array_equal(merged.ids, np.sort(some))
    assert (merged.rows == merged.ids[:, None] % 1000).all()
