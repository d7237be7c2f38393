"""The public names, flags and settings of a release still work. They may be added to, never taken away."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import release_interface as now
import torch
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.settings import Layer, resolve

PINNED = json.loads((Path(__file__).resolve().parent / "8d0fb8c.json").read_text())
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


def test_names_take_the_same_calls() -> None:
    names = now.public_names()
    assert PINNED["names"].keys() - names.keys() == set()
    pinned = {
        name: [CHANGED_DEFAULTS.get(name, {}).get(each, each) for each in old or []]
        for name, old in PINNED["names"].items()
    }
    broken = {name: broken_calls(old, names[name] or []) for name, old in pinned.items()}
    assert {name: each for name, each in broken.items() if each} == {}
    assert [name for name, old in PINNED["names"].items() if (old is None) != (names[name] is None)] == []


def test_attributes_of_instances_remain() -> None:
    dataset = TensorDataset(torch.ones(8))

    def look(job: object) -> tuple[object, ...]:
        loader = ht.DistributedLoader(dataset, 4, job)
        torch.device(job.device)
        return loader.dataset, loader.batch_size, loader.drop_last, loader.num_workers, loader.collate_fn

    assert ht.run(look) == (dataset, 4, False, 0, None)


@pytest.mark.parametrize("command", PINNED["flags"])
def test_a_command_has_its_flags(command: str) -> None:
    assert set(PINNED["flags"][command]) - set(now.flags()[command]) == set()


def test_every_setting_takes_its_released_default() -> None:
    values = now.values_of(resolve([Layer(source="release", values=PINNED["settings"])]).config)
    assert {name: values.get(name) for name in PINNED["settings"]} == PINNED["settings"]


@pytest.mark.parametrize("line", PINNED["command_lines"])
def test_a_command_line_has_the_same_effect(line: str) -> None:
    assert now.effect_of(line) == PINNED["command_lines"][line]
