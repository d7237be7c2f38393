"""The generator and its checks, without any job."""

from __future__ import annotations

import copy
import dataclasses

import pytest
import torch
from script_checks import TOLERANCES, distance, faults
from script_choices import DIMENSIONS, NUM_EPOCHS, STEPS_PER_EPOCH, Choices, choose
from script_parts import definitions
from script_runs import Result, Run
from script_seeds import COMBINATIONS, COVERING_SEEDS, seeds
from script_source import source, with_imports

QUIET = dict.fromkeys(("average", "teacher", "callback", "collective"), "never")
BASE = dataclasses.replace(
    choose(0),
    **QUIET,
    loop="accelerate",
    device="cpu",
    num_workers=2,
    precision="fp32",
    kernels="same",
    loss="cross_entropy",
    accumulation=4,
    batch=4,
    has_little_memory=False,
    outputs="dropped",
    extra_batch="none",
)
MOVES = "balancing whole micro-batches: 8 per step"
DECLINES = "hpcps does not speed this up: a batch has one row"


def test_500_seeds_give_different_scripts() -> None:
    texts = {source(choose(seed)) for seed in seeds(500)}
    assert (len(COVERING_SEEDS), len(texts)) == (22, 500)
    for text in texts:
        compile(text, "train.py", "exec")


def test_the_first_scripts_cover_every_value_and_combination() -> None:
    scripts = [choose(seed) for seed in COVERING_SEEDS]
    for name, values in DIMENSIONS.items():
        assert {getattr(each, name) for each in scripts} == set(values), name
    assert [name for name, holds in COMBINATIONS.items() if not any(map(holds, scripts))] == []


def define(choices: Choices, monkeypatch: pytest.MonkeyPatch) -> dict:
    monkeypatch.setenv("RANK", "0")
    names: dict = {}
    exec(with_imports(definitions(dataclasses.replace(choices, has_little_memory=False))), names)
    return names


@pytest.mark.parametrize("seed", COVERING_SEEDS)
def test_a_wrong_weight_is_far_beyond_the_tolerance(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    choices = choose(seed)
    names = define(choices, monkeypatch)
    samples = names["make_samples"]()

    def train(weights: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """One process, which multiplies the gradient of each quarter of the global batch by a weight."""
        torch.manual_seed(0)
        net = names["Net"]()
        initial = names["flat"](net.parameters())
        optimizer = names["make_optimizer"](net)
        for _ in range(NUM_EPOCHS):
            for indices in torch.randperm(len(samples)).tensor_split(STEPS_PER_EPOCH):
                x, y, labels, mask, _ = samples[indices]
                out = net(x)
                own = weights[4 * torch.arange(len(x)) // len(x), None, None]
                names["criterion"](own * out + (1 - own) * out.detach(), y, labels, mask).backward()
                optimizer.step()
                optimizer.zero_grad()
        return names["flat"](net.parameters()), initial

    unweighted, _ = train(torch.tensor([2 / 3, 2 / 3, 2 / 3, 2]))  # the mean of two ranks' means, at 3:1
    assert distance(unweighted, *train(torch.ones(4))) > 2 * TOLERANCES[choices.precision]


def oracle(num_rows: tuple[int, int] = (16, 16)) -> list[Result]:
    ones = torch.ones(3)
    result = {"initial": 0 * ones, "parameters": ones, "average": ones / 2, "observed": [(1, ones)], "scale": 512.0}
    result |= {"kept": [(torch.arange(3), ones)], "metrics": {"loss": [2.0, 1.0], "flops": [0.0]}}
    return [{**copy.deepcopy(result), "num_rows": each} for each in num_rows]


@pytest.mark.parametrize(
    ("changes", "num_rows", "output", "expected"),
    [
        ({}, (24, 8), "", ""),
        ({}, (24, 16), "", "40 rows, and torchrun's 32"),
        ({}, (24, 8), MOVES, "neither known nor declared"),
        ({"loop": "micro_batches"}, (24, 8), MOVES, ""),
        ({"loss": "batch_dice"}, (16, 16), DECLINES, "is not balanced"),
        ({"batch": 1}, (16, 16), DECLINES, ""),
        ({"batch": 1}, (16, 16), "", "gives no reason"),
    ],
)
def test_the_balance_is_judged(changes: dict, num_rows: tuple[int, int], output: str, expected: str) -> None:
    found = faults(dataclasses.replace(BASE, **changes), Run(oracle(num_rows), output), oracle())
    assert len(found) == bool(expected) and expected in "".join(found)


@pytest.mark.parametrize(
    ("name", "value", "part"),
    [
        ("parameters", torch.full((3,), torch.nan), "parameters"),
        ("average", torch.full((3,), 0.501), "average"),
        ("observed", [(2, torch.ones(3))], "observed"),
        ("scale", 256.0, "scale"),
        ("kept", [(torch.tensor([0, 2, 1]), torch.ones(3))], "kept"),
        ("metrics", {"loss": [2.0, 1.001], "flops": [0.0]}, "logged loss"),
        ("metrics", {"loss": [2.0, 1.0]}, "logged flops"),
    ],
)
def test_a_difference_on_the_last_rank_is_found(name: str, value: object, part: str) -> None:
    results = oracle((24, 8))
    results[1][name] = value
    assert faults(BASE, Run(results, ""), oracle())[0].startswith(f"{part} of rank 1 is at distance")
