"""The generator and its checks, without any job."""

from __future__ import annotations

import copy
import dataclasses

import pytest
import torch
from script_checks import TOLERANCES, distance, faults
from script_choices import DIMENSIONS, NUM_EPOCHS, STEPS_PER_EPOCH, Choices, choose
from script_losses import LOSSES
from script_parts import definitions
from script_runs import Result, Run
from script_seeds import COMBINATIONS, COVERING_SEEDS, seeds
from script_source import source, with_imports

from hpcps.core.events import BY_COUNT

NUM_STEPS = NUM_EPOCHS * STEPS_PER_EPOCH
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


def test_500_seeds_give_different_scripts() -> None:
    texts = {source(choose(seed)) for seed in seeds(500)}
    assert (len(COVERING_SEEDS), len(texts)) == (20, 500)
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


@pytest.mark.parametrize("name", LOSSES)
def test_a_loss_is_coupled_if_weights_cannot_pool_it(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    names = define(dataclasses.replace(BASE, loss=name, batch=16, num_tokens=5, num_classes=5), monkeypatch)
    samples = names["make_samples"]()
    out = torch.randn(32, 5, 5, generator=torch.Generator().manual_seed(0), requires_grad=True)

    def gradient_and_count(rows: slice) -> tuple[torch.Tensor, float]:
        _, y, labels, mask, _ = samples[rows]
        (gradient,) = torch.autograd.grad(names["criterion"](out[rows], y, labels, mask), out)
        own = "1" if name == "sum_over_constant" else LOSSES[name].count or "len(y)"
        return gradient, eval(own, {**names, "y": y, "mask": mask})

    first, second, pooled = (torch.mul(*gradient_and_count(slice(*ends))) for ends in ((0, 24), (24, 32), (0, 32)))
    assert (distance(first + second, pooled) > 1e-5) == LOSSES[name].is_coupled


def job(sizes: tuple[int, int], *notices: str, results: list[Result]) -> Run:
    """A job with even batches in its first three steps."""
    events = [
        {"event": "step", "rank": rank, "num_samples": size if step > 2 else sum(sizes) // 2}
        for rank, size in enumerate(sizes, start=1)
        for step in range(NUM_STEPS)
    ]
    events += [{"event": "script", "text": text} for text in notices]
    return Run(results, events, "")


def oracle() -> list[Result]:
    ones = torch.ones(3)
    result = {"initial": 0 * ones, "parameters": ones, "average": ones / 2, "observed": [(1, ones)], "scale": 512.0}
    return [result, copy.deepcopy(result)]


@pytest.mark.parametrize(
    ("changes", "sizes", "notice", "expected"),
    [
        ({}, (24, 8), MOVES, ""),
        ({}, (24, 8), "", ""),
        ({}, (16, 16), "train.py:12 couples the samples", "is separable, and is not balanced"),
        ({"loss": "batch_dice"}, (24, 8), MOVES, ""),
        ({"loss": "batch_dice"}, (24, 8), "", "samples depend on each other"),
        ({"average": "iteration"}, (24, 8), MOVES, "leave something behind"),
        ({"loss": "batch_dice", "outputs": "kept"}, (16, 16), "train.py:12 couples the samples", ""),
        ({"loss": "batch_dice", "outputs": "kept"}, (16, 16), "it couples the samples", "no reason names a line"),
        ({"has_little_memory": True}, (20, 12), "", "memory is not reported"),
    ],
)
def test_the_balance_is_judged(changes: dict, sizes: tuple[int, int], notice: str, expected: str) -> None:
    results = [{**each, "kept": [(torch.arange(2), torch.ones(2, 3))]} for each in oracle()]
    found = faults(dataclasses.replace(BASE, **changes), job(sizes, notice, results=results), results)
    assert len(found) == bool(expected) and expected in "".join(found)


@pytest.mark.parametrize(("sizes", "expected"), [((4,), 0), ((4, 4, 4), 2), ((4, 6, 6), 1)])
def test_a_warning_excuses_no_batch_that_was_cut_before_it(sizes: tuple[int, ...], expected: int) -> None:
    lines = ["W r000/003 server: by count", *(f"batch of {size}" for size in sizes), "W r001/003 worker: by count"]
    event = {"event": "script", "text": "by count", "warning": BY_COUNT}
    assert Run([], [event], "\n".join([*lines, "batch of 6"])).pooled_from(4) == expected
    assert Run([], [], "\n".join(lines)).pooled_from(4) is None


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("parameters", torch.full((3,), torch.nan)),
        ("average", torch.full((3,), 0.501)),
        ("observed", [(2, torch.ones(3))]),
        ("scale", 256.0),
    ],
)
def test_a_difference_on_the_last_rank_is_found(name: str, value: object) -> None:
    results = oracle()
    results[1][name] = value
    assert faults(BASE, job((24, 8), results=results), oracle())[0].startswith(f"{name} of rank 1 is at distance")
