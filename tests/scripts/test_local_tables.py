"""Embedding tables with local steps: dense parameters merge, and each group pushes its rows in every step."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
from collections import defaultdict
from functools import partial

import numpy as np
import pytest
import torch
from faults import Faults
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import DataLoader

import hpcps.torch as ht
from hpcps.cli.main import main
from hpcps.core.layout import Group, Grouping
from hpcps.core.settings import nested_layer, resolve
from hpcps.embedding.optimizers import make_table, update_rows
from hpcps.policy.grouping import GroupingDecision
from hpcps.protocol.table_spec import TableSpec

pytestmark = pytest.mark.slow

BATCH = 12
NUM_ROWS = 40
IDS = torch.randint(NUM_ROWS, (20 * BATCH, 3), generator=torch.Generator().manual_seed(0))
ROWS = torch.randn(NUM_ROWS, 4, generator=torch.Generator().manual_seed(1))
SGD = partial(torch.optim.SGD, lr=0.1)
ADAGRAD = partial(torch.optim.Adagrad, lr=0.1, initial_accumulator_value=0.01)


def settings(**changes):
    """Two groups of two workers from the first batch on, with 8 and 4 samples."""
    known = {
        "sync_mode": "hybrid",
        "sync_group_size": 2,
        "local_steps": 4,
        "capacity": {"prior": [4, 4, 2, 2], "rebalance": False, "warmup_steps": 1000},
        "staleness": {"decay": "none", "lookahead": False},
    }
    given = {name: value for name, value in (known | changes).items() if value is not None}
    return resolve([nested_layer("test", given)]).config


class Counter(nn.Module):
    """Its gradients do not depend on its weights, so SGD counts each applied step, in whatever order."""

    def __init__(self, table, *, is_dense=True):
        super().__init__()
        self.table = table
        self.dense = nn.ParameterList([torch.zeros(5)] * is_dense)

    def forward(self, ids):
        return self.table(ids).sum((1, 2)) + sum(each.sum() for each in self.dense)


class Network(nn.Module):
    def __init__(self, table):
        super().__init__()
        self.table = table
        with seeded(0):
            self.dense = nn.Linear(4, 1)

    def forward(self, ids):
        return (self.dense(self.table(ids).sum(1).tanh()).squeeze(1) - ids[:, 0] % 2).square()


def train(job, kind=Counter, optimizers=(SGD,), *, ids=IDS, habit="", folder="", epochs=2):
    """Train in a job, or without one in plain PyTorch. A second optimizer has the dense parameters."""
    table = (ht.ServerEmbedding if job else nn.Embedding).from_pretrained(ROWS.clone(), freeze=False, sparse=True)
    model = kind(table)
    parts = [model] if len(optimizers) == 1 else [table, model.dense]
    optimizers = [make(part.parameters()) for make, part in zip(optimizers, parts, strict=True)]
    if habit == "hook":
        rates = itertools.cycle([0.1, 0.3, 0.2])
        optimizers[0].register_step_pre_hook(lambda own, *_: own.param_groups[0].update(lr=next(rates)))
    loader = DataLoader(ids, BATCH)
    if job:
        loss = "sum" if habit == "sum" else "auto"
        optimizers = [ht.DistributedOptimizer(each, model, job, loss=loss) for each in optimizers]
        rows = (lambda batch: {table: batch}) if habit == "prefetch" else None
        loader = ht.DistributedLoader(ids, BATCH, job, shuffle=False, rows=rows)
    if folder:
        job.checkpoint(str(folder), every=7, keep=100)
    for _ in job.epochs(epochs) if job else range(epochs):
        for index, batch in enumerate(itertools.chain(loader, [IDS[:2]] * 4 * (habit == "replay"))):
            accumulates = habit == "accumulate" and index % 2 == 0
            with optimizers[0].no_sync() if job and accumulates else contextlib.nullcontext():
                losses = model(batch)
                (losses.sum() if habit == "sum" else losses.mean()).backward()
            for optimizer in optimizers if not accumulates else ():
                if not (habit == "skip" and index % 3 == 0):
                    optimizer.step()
                optimizer.zero_grad()
    return {name: value.clone() for name, value in model.state_dict().items()}


def check(worker, config, *, expected=None, **options):
    outcome = run_ranks(worker, num_workers=4, num_servers=2, config=config, **options)
    torch.testing.assert_close(outcome.results, 4 * outcome.results[:1], rtol=0, atol=0)
    torch.testing.assert_close(outcome.results[0], expected or worker(None), rtol=1e-5, atol=2e-5)
    return outcome


def groupings(outcome):
    return [[len(group) for group in event["groups"]] for event in outcome.of_event("grouping")]


def places(outcome):
    return {event["on"] for event in outcome.of_event("optimizer")}


MODELS = {
    "one optimizer": {},
    "two optimizers": {"optimizers": (SGD, SGD)},
    "only tables": {"kind": partial(Counter, is_dense=False)},
}


@pytest.mark.parametrize("habit", ["prefetch", "accumulate", "skip", "sum", "hook", "replay"])
@pytest.mark.parametrize("model", MODELS)
def test_every_step_counts_once_by_its_part_of_the_batch(model, habit):
    even = {"capacity": {"prior": [1] * 4, "rebalance": False}} if habit == "replay" else {}
    outcome = check(partial(train, habit=habit, **MODELS[model]), settings(**even))
    assert groupings(outcome) == [[2, 2]]
    assert places(outcome) == {"workers"}


@pytest.mark.parametrize("changes", [{}, {"sync_group_size": 1}, {"sync_mode": "async", "sync_group_size": None}])
@pytest.mark.parametrize("tail", [1, 3, 7])
def test_a_last_batch_that_leaves_workers_or_groups_without_samples(tail, changes):
    config = settings(local_steps=1, merge={"max_delay_frac": 0}, **changes)
    check(partial(train, ids=IDS[: 5 * BATCH + tail], habit="prefetch"), config)


@pytest.mark.parametrize("tail", [1, 7])
def test_a_summed_loss_counts_once_in_a_window_with_a_short_batch(tail):
    config = settings(local_steps="off", sync_mode="async", sync_group_size=None)
    check(partial(train, ids=IDS[: 5 * BATCH + tail], habit="sum"), config)


@pytest.mark.parametrize("optimizers", [(ADAGRAD,), (torch.optim.SparseAdam, torch.optim.AdamW)])
def test_one_group_under_auto_equals_one_process(optimizers):
    worker = partial(train, kind=Network, optimizers=optimizers, habit="prefetch")
    outcome = check(worker, settings(local_steps="auto", sync_group_size=None))
    assert (groupings(outcome), places(outcome)) == ([], {"workers"})


@pytest.mark.parametrize("local_steps", [4, "off"])
@pytest.mark.parametrize("optimizer", [ADAGRAD, partial(ht.RowWiseAdagrad, lr=0.1), partial(ht.FTRL, lr=0.1, l1=0.01)])
def test_a_row_of_one_sample_moves_as_far_as_in_one_process(optimizer, local_steps):
    worker = partial(train, optimizers=(optimizer, SGD), ids=torch.arange(3 * BATCH)[:, None], epochs=1)
    assert groupings(check(worker, settings(local_steps=local_steps))) == [[2, 2]]


@pytest.mark.parametrize("rule", ["sgd", "adagrad", "rowwise_adagrad", "sparse_adam"])
def test_rows_of_all_groups_move_about_as_far_as_in_one_process(rule):
    spec = TableSpec(name="", num_rows=50, dim=16, seed=0, scale=0.0, rule=rule)
    options = defaultdict(float, lr=0.1, eps=1e-8, beta1=0.9, beta2=0.999)
    gradients = np.random.default_rng(0).standard_normal((200, 4, 50 * 16), np.float32)

    def distance(steps, batch_frac):
        table, ids = make_table(spec, None), np.arange(50)
        for step, each in enumerate(steps, 1):
            update_rows(table, spec, ids=[ids], gradients=[each], options=options, batch_frac=batch_frac, step=step)
        table.look_up(ids, rows := np.empty(50 * 16, np.float32))
        return np.linalg.norm(rows)

    assert distance(np.concatenate(gradients), 0.25) == pytest.approx(distance(gradients.mean(1), 1.0), rel=0.2)


@pytest.mark.parametrize("group_size", [2, 4])
@pytest.mark.parametrize("rule", ["table.*=fp16", "*=int8"])
def test_compressed_rows_and_a_step_with_a_closure(rule, group_size):
    def worker(job):
        model = Counter((ht.ServerEmbedding if job else nn.Embedding).from_pretrained(ROWS.clone(), freeze=False))
        optimizer = ht.FTRL(model.parameters(), lr=0.1)
        ids = torch.arange(3 * BATCH)[:, None]
        if job:
            optimizer = ht.DistributedOptimizer(optimizer, model, job)
        for batch in ht.DistributedLoader(ids, BATCH, job) if job else ids.split(BATCH):
            optimizer.zero_grad()
            optimizer.step(lambda batch=batch: model(batch).mean().backward())
        if job:
            job.finish()
            optimizer.load_state_dict(optimizer.state_dict())
        return model.state_dict()["table.weight"] - ROWS

    config = settings(sync_group_size=group_size, compression={"rules": [rule]})
    found = run_ranks(worker, num_workers=4, config=config).results
    torch.testing.assert_close(found, 4 * [worker(None)], rtol=0.01, atol=0)


def test_a_group_may_leave_its_loop_before_the_other():
    def worker(job):
        model = Counter(ht.ServerEmbedding.from_pretrained(ROWS, freeze=False))
        optimizer = ht.DistributedOptimizer(SGD(model.parameters()), model, job)
        seen = []
        for batch in ht.DistributedLoader(IDS, BATCH, job, rows=lambda batch: {model.table: batch}):
            optimizer.zero_grad()
            model(batch).mean().backward()
            optimizer.step()
            seen.append(batch)
            if len(seen) == (6 if job.worker_index < 2 else 8):
                break
        job.finish()
        return model.table.rows(torch.arange(NUM_ROWS)), job.gather(seen)

    for rows, seen in run_ranks(worker, num_workers=4, config=settings()).results:
        counts = seen.flatten().bincount(minlength=NUM_ROWS)
        torch.testing.assert_close(rows, ROWS - 0.1 / BATCH * counts[:, None])


@pytest.mark.parametrize("model", MODELS)
def test_regroupings_and_lost_messages(model, monkeypatch):
    choices = itertools.cycle([([0, 1], [2, 3]), ([0, 2], [1], [3]), ([0, 1, 2, 3],), ([0, 3], [1, 2])])

    def decide(model, speeds, decision, *, keeps_members, **options):
        if keeps_members:
            return decision
        ranks, present = sorted(speeds), decision.grouping
        groups = tuple(Group(index=at, workers=tuple(ranks[i] for i in each)) for at, each in enumerate(next(choices)))
        grouping = Grouping(generation=present.generation + 1, groups=groups, period=3 * (len(groups) > 1))
        return GroupingDecision(grouping=grouping, reason="")

    monkeypatch.setattr("hpcps.coordinator.regrouping.choose_groups", decide)
    config = settings(local_steps="auto", grouping={"hold_steps": 1}, compression={"rules": ["*=none"]})
    faults = Faults(seed=1, delay_s=0.002, drop_frac=0.2, repeat_frac=0.3)
    outcome = check(partial(train, habit="prefetch", epochs=6, **MODELS[model]), config, faults=faults)
    assert {1, 2, 3} <= set(map(len, groupings(outcome)))


def resume(worker, first, second, folder):
    """Run a job, and another from its first checkpoint. Both, and the export, must equal one process."""
    expected = worker(None)
    check(partial(worker, folder=folder), first, expected=expected)
    _, *later = sorted(folder.glob("step-*"))
    assert later
    for each in later:
        shutil.rmtree(each)
    check(partial(worker, folder=folder), second, expected=expected)
    assert main(["ckpt", "export", str(folder), str(folder.parent / "export.pt")]) == 0
    torch.testing.assert_close(torch.load(folder.parent / "export.pt")["model"], expected, rtol=1e-5, atol=2e-5)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda file: None)
    return tmp_path / "saved"


MODES = {
    "local": settings(),
    "gradients": settings(local_steps="off"),
    "auto": settings(local_steps="auto", sync_group_size=None),
    "sync": settings(sync_mode="sync", local_steps=None, sync_group_size=None, heterogeneous=True),
}


@pytest.mark.parametrize(("first", "second"), [("local", "local"), ("local", "sync"), ("gradients", "local")])
@pytest.mark.parametrize("model", MODELS)
def test_a_checkpoint_holds_rows_and_merged_parameters_of_one_step(model, first, second, folder):
    resume(partial(train, habit="prefetch", **MODELS[model]), MODES[first], MODES[second], folder)


@pytest.mark.parametrize(("first", "second"), [("auto", "auto"), ("auto", "sync"), ("sync", "auto")])
@pytest.mark.parametrize(
    "optimizers", [(ADAGRAD,), (torch.optim.SparseAdam, torch.optim.AdamW), (partial(ht.RowWiseAdagrad, lr=0.1),)]
)
def test_optimizer_state_survives_a_resume_in_another_mode(optimizers, first, second, folder, monkeypatch):
    # Only one group equals one process, and on a busy host the measured times favor several.
    monkeypatch.setattr("hpcps.coordinator.regrouping.choose_groups", lambda model, speeds, decision, **_: decision)
    resume(partial(train, kind=Network, optimizers=optimizers), MODES[first], MODES[second], folder)
