"""With local steps, every change is applied once: across migrations, regroupings and checkpoints."""

from __future__ import annotations

import itertools
import os
import shutil
from functools import partial

import pytest
import torch
from local_step_scripts import (
    AT_ONCE,
    BATCH,
    FAULTS,
    SIZES,
    adam,
    assert_all,
    flat,
    groupings,
    make_data,
    make_model,
    settings,
    train,
)
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.layout import Group, Grouping
from hpcps.policy.grouping import GroupingDecision


def count_steps(job, *, num_steps=60, at_step=lambda job, number: None, folder="", peeks=False, num_replays=0):
    """Every step moves each weight by its own amount, whatever the samples: the result counts the applied changes."""
    model = nn.Linear(600, 1, bias=False)
    nn.init.zeros_(model.weight)
    amounts = torch.linspace(1, 2, 600)
    loader = ht.DistributedLoader(amounts.expand(num_steps * BATCH // 2, -1), BATCH, job)
    if peeks:
        next(iter(loader))
    optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), model, job)
    if folder:
        job.checkpoint(str(folder), every=7, keep=100)
    for _ in job.epochs(2):
        for x in itertools.chain(loader, [amounts[None]] * num_replays):
            optimizer.zero_grad()
            (-model(x).mean()).backward()
            optimizer.step()
            at_step(job, job.num_steps)
    return model.weight.detach()[0] / amounts


@pytest.fixture
def changing_groups(monkeypatch):
    choices = itertools.cycle(
        [([0, 1], [2, 3]), ([0, 1], [2, 3]), ([0, 2], [1], [3]), ([0, 1, 2, 3],), ([0, 3], [1, 2])]
    )
    periods = itertools.cycle([8, 3, 5])

    def decide(model, speeds, decision, *, keeps_members, **options):
        if keeps_members:
            return decision
        ranks, present = sorted(speeds), decision.grouping
        groups = tuple(Group(index=at, workers=tuple(ranks[i] for i in each)) for at, each in enumerate(next(choices)))
        period = next(periods) if len(groups) > 1 else 0
        return GroupingDecision(
            grouping=Grouping(generation=present.generation + 1, groups=groups, period=period), reason=""
        )

    monkeypatch.setattr("hpcps.coordinator.regrouping.choose_groups", decide)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "int8", "topk:0.1"])
@pytest.mark.parametrize("window", [{}, {"deadline": "fixed", "fixed_s": 0.0001}], ids=["grace", "hasty"])
def test_every_change_is_applied_once_across_migration_and_lost_messages(codec, window):
    def migrate(job, number):
        if job.is_first and number % 10 == 0:
            job.use_servers([number // 10 % 2])

    compression = {"rules": [f"*={codec}"], "responses": "on"}
    # A lagging group would get smaller batches, and push the residual of its rounding with another weight.
    partition = {"caps": list(SIZES)}
    config = settings(compression=compression, window=window, staleness={"decay": "none"}, partition=partition)
    outcome = run_ranks(
        partial(count_steps, at_step=migrate), num_workers=4, num_servers=2, config=config, faults=FAULTS
    )
    assert sum(stats.num_moves for stats in outcome.stats) >= 4
    assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
@pytest.mark.usefixtures("changing_groups")
def test_every_change_is_applied_once_across_regroupings():
    config = settings(grouping={"hold_steps": 1}, staleness={"decay": "none"}, compression={"rules": ["*=none"]})
    outcome = run_ranks(partial(count_steps, num_steps=120), num_workers=4, config=config, faults=FAULTS)
    assert {2, 3, 1} <= set(map(len, groupings(outcome)))
    assert_all(outcome, torch.full((600,), 120.0), 1e-3)


def count_steps_of_two_optimizers(job):
    models = [nn.ParameterList([torch.zeros(300)]) for _ in range(2)]
    first, second = (ht.DistributedOptimizer(torch.optim.SGD(each.parameters(), lr=1.0), each, job) for each in models)
    loader = ht.DistributedLoader(torch.ones(60 * BATCH, 300), BATCH, job)
    for _ in job.epochs(2):
        for x in loader:
            first.zero_grad()
            second.zero_grad()
            (-(x * (models[0][0] + models[1][0])).sum(1).mean()).backward()
            first.step()
            second.step()
    return torch.cat([each[0].detach() for each in models])


@pytest.mark.slow
@pytest.mark.usefixtures("changing_groups")
def test_the_changes_of_two_optimizers_are_applied_once_across_regroupings():
    config = settings(grouping={"hold_steps": 1}, staleness={"decay": "none"}, compression={"rules": ["*=none"]})
    outcome = run_ranks(count_steps_of_two_optimizers, num_workers=4, config=config)
    assert {2, 3, 1} <= set(map(len, groupings(outcome)))
    assert_all(outcome, torch.full((600,), 120.0), 1e-3)


@pytest.mark.slow
def test_across_racks_batches_are_published_far_ahead_and_every_change_is_applied_once(folder):
    depths = set()

    def note_depth(job, number):
        job.loop.client.has_racks = True
        epoch = job.loop.batch.open_epochs[-1]
        depths.add(epoch.num_published - epoch.num_assigned)

    worker = partial(count_steps, at_step=note_depth, folder=folder)
    for _ in range(2):
        outcome = run_ranks(worker, num_workers=4, config=settings(staleness={"decay": "none"}))
        assert_all(outcome, torch.full((600,), 60.0), 1e-3)
        keep_first(folder)
    assert max(depths) >= 7


@pytest.mark.slow
def test_steps_outside_a_loader_count_once():
    config = settings(staleness={"decay": "none"}, capacity={"prior": [1] * 4, "rebalance": False})
    outcome = run_ranks(partial(count_steps, num_replays=20), num_workers=4, config=config)
    assert_all(outcome, torch.full((600,), 100.0), 1e-3)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda file: None)
    return tmp_path / "saved"


def keep_first(folder):
    """Leave what a job that was killed after its first checkpoint leaves."""
    first, *others = sorted(folder.glob("step-*"))
    assert others
    for each in others:
        shutil.rmtree(each)
    return first


@pytest.mark.slow
@pytest.mark.parametrize("prior", [True, False], ids=["given groups", "the checkpoint's groups"])
def test_a_resume_gives_each_group_its_optimizer_state_and_the_servers_their_momentum(folder, prior):
    merge = AT_ONCE | {"outer_momentum": 0.5}
    fixed = {"min_batch_size": 3, "max_batch_size": 3}
    worker = partial(train, data=make_data(10 * BATCH), make_optimizer=adam, folder=folder)
    whole = run_ranks(worker, num_workers=4, config=settings(merge=merge, partition=fixed, local_steps=1))
    keep_first(folder)
    changes = {} if prior else {"sync_group_size": None, "capacity": None}
    resumed = run_ranks(worker, num_workers=4, config=settings(merge=merge, partition=fixed, local_steps=1, **changes))
    assert groupings(resumed) == [[2, 2]]
    assert_all(resumed, whole.results[0])


RESUMES = {
    "sync": (4, {"sync_mode": "sync", "local_steps": None}),
    "gradients": (4, {"local_steps": "off"}),
    "other groups": (3, {"sync_group_size": 1, "capacity": {"prior": [1, 1, 1], "warmup_steps": 1000}}),
}


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["from", "to"])
@pytest.mark.parametrize("other", RESUMES)
def test_every_change_is_applied_once_across_a_resume_with_other_groups_or_modes(folder, other, direction):
    exact = {"staleness": {"decay": "none", "lookahead": False}}
    runs = [(4, settings(**exact)), (RESUMES[other][0], settings(**exact, **RESUMES[other][1]))]
    for num_workers, config in runs if direction == "from" else reversed(runs):
        if folder.exists():
            keep_first(folder)
        outcome = run_ranks(partial(count_steps, folder=folder), num_workers=num_workers, config=config)
        assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
def test_a_resume_counts_its_checkpoint_once_if_a_peek_at_a_batch_has_formed_the_groups(folder):
    worker = partial(count_steps, folder=folder, peeks=True)
    run_ranks(worker, num_workers=4, config=settings(staleness={"decay": "none"}))
    keep_first(folder)
    outcome = run_ranks(worker, num_workers=4, config=settings(staleness={"decay": "none"}))
    assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
def test_the_final_model_is_exact_although_all_groups_hold_the_same_compressed_response(folder):
    compression = {"rules": ["*=int8"], "responses": "on"}
    config = settings(compression=compression, merge=AT_ONCE, staleness={"decay": "none"})
    outcome = run_ranks(partial(count_steps, folder=folder), num_workers=4, config=config)
    assert_all(outcome, torch.full((600,), 60.0), 1e-3)


@pytest.mark.slow
def test_an_export_is_the_merged_model(folder, tmp_path):
    outcome = run_ranks(partial(train, data=make_data(90), folder=folder), num_workers=4, config=settings())
    assert main(["ckpt", "export", str(folder), str(tmp_path / "model.pt")]) == 0
    model = make_model()
    model.load_state_dict(torch.load(tmp_path / "model.pt")["model"])
    assert torch.equal(flat(model), outcome.results[0])
