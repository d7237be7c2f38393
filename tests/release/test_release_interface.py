"""The public names, flags and settings of a release still work. They may be added to, never taken away."""

from __future__ import annotations

import importlib
import json
import operator
from pathlib import Path

import pytest
import release_interface as now
import torch
from launching import ROOT
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import Layer, resolve

RELEASES = sorted({path.stem for path in Path(__file__).parent.glob("*.json")} - {"modules"})
BEFORE_0_3 = ("eb7048c", "8d0fb8c", "7f8bbc2", "6333a8f")
"""These pinned more than the API reference."""
LATER = [name for name in RELEASES if name not in BEFORE_0_3]
PINNED = {name: json.loads(Path(__file__).with_name(f"{name}.json").read_text()) for name in (*BEFORE_0_3, *LATER)}
INTERNAL = {
    "Job": "client order stepper adopt batch_work begin_batch begin_pass end_compute end_pass end_step open_loader"
    " request_order sample_cost take_order watch_memory",
    "hpcps.torch.DistributedOptimizer": "begin_batch drop_gradients end_batch finish idle_step refresh refuse_regroup",
    "hpcps.report.summary": "s_star_of_capacity",
}
"""Names of eb7048c by which its loader, optimizer and benchmarks called each other. They are gone."""
GONE = {f"{owner}.{name}" for owner, names in INTERNAL.items() for name in names.split()}
CHANGED_DEFAULTS = {"hpcps.torch.DistributedOptimizer": {"loss='mean'": "loss='auto'"}}
"""Deliberate changes. "auto" differs from "mean" only for losses that the release weighted wrongly."""


def broken_calls(old: list[str], new: list[str]) -> list[str]:
    """The parameters by which a call that fitted the old signature fails, or means something else."""
    positional = old[: next((at for at, each in enumerate(old) if each.startswith("*")), len(old))]

    def is_kept(before: str, after: str) -> bool:
        return before in (after, after.partition("=")[0])  # a required parameter may gain a default

    moved = [each for at, each in enumerate(positional) if at >= len(new) or not is_kept(each, new[at])]
    gone = [each for each in old[len(positional) :] if each != "*" and not any(is_kept(each, other) for other in new)]
    required = [each for each in new if each not in old and "=" not in each and not each.startswith("*")]
    return moved + gone + required


@pytest.mark.parametrize(
    ("new", "broken"),
    [
        ("a=0 b=1 d=3 * c=2 e=4", ""),
        ("a b=1 c=2", ""),
        ("a * b=1 c=2", "b=1"),
        ("a b=1 * c=3", "c=2"),
        ("a b=1 * c=2 d", "d"),
    ],
)
def test_which_changes_of_a_signature_break_a_call(new: str, broken: str) -> None:
    assert broken_calls(["a", "b=1", "*", "c=2"], new.split()) == broken.split()


@pytest.mark.parametrize("release", PINNED)
def test_names_take_the_same_calls(release: str) -> None:
    names = now.public_names()
    released = {name: old for name, old in PINNED[release]["names"].items() if name not in GONE}
    assert released.keys() - names.keys() == set()
    pinned = {
        name: [CHANGED_DEFAULTS.get(name, {}).get(each, each) for each in old or []] for name, old in released.items()
    }
    broken = {name: broken_calls(old, names[name] or []) for name, old in pinned.items()}
    assert {name: each for name, each in broken.items() if each} == {}
    assert [name for name, old in released.items() if (old is None) != (names[name] is None)] == []


def test_attributes_of_instances_remain() -> None:
    dataset = TensorDataset(torch.ones(8))

    def look(job: object) -> tuple[object, ...]:
        loader = ht.DistributedLoader(dataset, 4, job)
        torch.device(job.device)
        return loader.dataset, loader.batch_size, loader.drop_last, loader.num_workers, loader.collate_fn

    assert ht.run(look) == (dataset, 4, False, 0, None)


def test_instances_have_their_documented_and_pinned_attributes(tmp_path: Path) -> None:
    documented = now.documented_attributes((ROOT / "docs" / "reference" / "api.md").read_text())
    pins = [documented, *(PINNED[release]["attributes"] for release in LATER)]
    wanted = [(kind, name) for each in pins for kind, names in each.items() for name in names]
    clicks = tmp_path / "clicks.tsv"
    clicks.write_text("\t".join("1" * 40) + "\n")

    def missing(job: object) -> list[tuple[str, str]]:
        loader = ht.DistributedLoader(TensorDataset(torch.ones(8)), 4, job, micro_batch=2)
        instances = {
            "Job": job,
            "hpcps.torch.BalancedBatchSampler": ht.BalancedBatchSampler([[0, 1]], job),
            "hpcps.torch.FileDataset": ht.FileDataset.criteo(clicks),
            "hpcps.torch.Jagged": ht.Jagged(torch.tensor([7]), torch.tensor([0]), torch.tensor([1])),
            "hpcps.torch.MicroBatches": next(iter(loader)),
        }
        return [(kind, name) for kind, name in wanted if not hasattr(instances[kind], name)]

    assert ("hpcps.torch.Jagged", "offsets") in wanted
    assert ht.run(missing) == []


def test_a_job_has_its_first_attributes() -> None:
    names = [name for name in PINNED["eb7048c"]["attributes"]["Job"] if f"Job.{name}" not in GONE]
    assert len(names) == 6
    assert ht.run(lambda job: [name for name in names if not hasattr(job, name)]) == []


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("module", "names"),
    [
        pytest.param(module, names, marks=[pytest.mark.slow] if "integrations" in module else [])  # slow imports
        for release in ("eb7048c", "6333a8f", *LATER)
        for module, names in PINNED[release]["modules"].items()
    ],
)
def test_a_module_has_its_names(module: str, names: list[str]) -> None:
    found = importlib.import_module(module)
    assert [name for name in names if not hasattr(found, name) and f"{module}.{name}" not in GONE] == []


@pytest.mark.parametrize("release", PINNED)
def test_commands_have_their_flags(release: str) -> None:
    flags = now.flags()
    gone = {command: set(old) - set(flags[command]) for command, old in PINNED[release]["flags"].items()}
    assert not any(gone.values()), gone


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("release", PINNED)
def test_every_setting_takes_its_released_default(release: str) -> None:
    pinned = PINNED[release]["settings"]
    config = resolve([Layer(source="release", values=pinned)]).config
    assert json.loads(json.dumps({name: operator.attrgetter(name)(config) for name in pinned})) == pinned


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "line"), [(name, line) for name in PINNED for line in PINNED[name]["command_lines"]]
)
def test_a_command_line_has_the_same_effect(release: str, line: str) -> None:
    assert now.effect_of(line) == PINNED[release]["command_lines"][line]
