"""Steps accumulated without no_sync equal plain PyTorch's, also with skipped batches and loops that end early."""

from __future__ import annotations

import itertools

import pytest
import torch
from ranks import run_ranks, seeded
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import hpcps.torch as ht
from hpcps.coordinator.regrouping import Regrouping
from hpcps.core.layout import Group, Grouping
from hpcps.core.settings import nested_layer, resolve
from hpcps.errors import ConfigError
from hpcps.policy.grouping import GroupingDecision

NUM_ROWS, DIM, BATCH = 40, 5, 6
IDS = torch.randint(NUM_ROWS, (8 * BATCH, 3), generator=torch.Generator().manual_seed(1))
DATA = TensorDataset(IDS, torch.sin(IDS.sum(1).float()))

CLEAR = {
    "z": lambda model, optimizer: optimizer.zero_grad(),
    "m": lambda model, optimizer: model.zero_grad(),
    "i": lambda model, optimizer: model.zero_grad(set_to_none=False),
    "p": lambda model, optimizer: [setattr(param, "grad", None) for param in model.parameters()],
    "h": lambda model, optimizer: [grad.zero_() for grad in gradients_of(model)],
    "d": lambda model, optimizer: [grad.data.mul_(0) for grad in gradients_of(model)],
    "l": lambda model, optimizer: [setattr(param, "grad", torch.zeros_like(param)) for param in model.parameters()],
    "a": lambda model, optimizer: [grad.__setitem__(..., 0) for grad in gradients_of(model)],
    "c": lambda model, optimizer: [nn.init.constant_(grad, 0) for grad in gradients_of(model)],
    # These clear a part, or nothing.
    "t": lambda model, optimizer: model[0].zero_grad(),
    "r": lambda model, optimizer: model[1:].zero_grad(),
    "n": lambda model, optimizer: zero_grad(model),
}
SCRIPTS = {
    # A letter for each batch: b backward, s backward and step, - continue, o only a step;
    # the letters of CLEAR clear the gradient, then backward; Z is z and a step.
    "none": "bbbsbbbs",
    "first": "-bbsbbbs",
    "middle": "b-bsbbbs",
    "two": "b--sbb-s",
    "last": "bbb-bbbs",
    **{f"cleared by {letter}": f"b{letter}bsb-{letter}s" for letter in CLEAR},
    "then only a step": "bb-obbbs",
    # A space begins the next epoch; the script leaves one of fewer than eight batches early.
    "across epochs": "bbbsbbb- bsbbbbbs",
    "left": "bbbsb bsbbbbbs",
    "left at the top": "bbbsbb- bsbbbbbs",
    "left twice": "bsb- b bsbbbbbs",
    **{f"left, then cleared by {letter}": f"bsb {letter}sb- {letter}s" for letter in CLEAR},
}


def gradients_of(model):
    return [param.grad for param in model.parameters() if param.grad is not None]


def zero_grad(model):
    """Despite its name, it only reads."""
    for param in model.parameters():
        assert param.grad is None or param.grad.dim()


def make_model(table, *, is_dense):
    with seeded(0):
        return nn.Sequential(table, nn.Linear(DIM, 2)) if is_dense else nn.Sequential(table)


def train(model, optimizer, loader, script):
    for epoch in script.split():
        train_epoch(model, optimizer, itertools.islice(loader, len(epoch)) if len(epoch) < 8 else loader, epoch)


def train_epoch(model, optimizer, batches, script):
    for letter, (ids, targets) in zip(script, batches, strict=True):
        if letter == "-":
            continue
        if letter.lower() in CLEAR:
            CLEAR[letter.lower()](model, optimizer)
        if letter != "o":
            (model(ids).flatten(1).sum(1) - targets).square().mean().backward()
        if letter in "soZ":
            optimizer.step()
            optimizer.zero_grad()


class Both:
    """An optimizer for the table and one for the rest."""

    def __init__(self, model, make):
        self.optimizers = [make(part) for part in model]

    def step(self):
        for optimizer in self.optimizers:
            optimizer.step()

    def zero_grad(self):
        for optimizer in self.optimizers:
            optimizer.zero_grad()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.02)


def check(scripts, batches, script, *, is_dense, optimize=lambda model, make: make(model)):
    """Workers that run ``scripts`` end like one process that runs ``script`` on ``batches``."""

    def worker(job):
        model = make_model(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5), is_dense=is_dense)
        optimizer = optimize(model, lambda part: ht.DistributedOptimizer(sgd(part), part, job))
        first = model[0].rows(torch.arange(NUM_ROWS))
        train(model, optimizer, ht.DistributedLoader(DATA, BATCH, job, shuffle=False), scripts[job.worker_index])
        job.finish()
        return first, [model[0].rows(torch.arange(NUM_ROWS)), *model[1:].parameters()]

    first, found = run_ranks(worker, num_workers=len(scripts), timeout_s=20).results[0]
    model = make_model(nn.Embedding.from_pretrained(first, freeze=False), is_dense=is_dense)
    train(model, optimize(model, sgd), batches, script)
    torch.testing.assert_close(found, list(model.parameters()), rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("num_workers", [1, 2])
@pytest.mark.parametrize("skipped", SCRIPTS)
def test_all_workers_may_skip_a_batch(skipped, num_workers, is_dense):
    script = SCRIPTS[skipped]
    check([script] * num_workers, DataLoader(DATA, BATCH), script, is_dense=is_dense)


@pytest.mark.slow
@pytest.mark.parametrize("skipped", SCRIPTS)
def test_the_table_may_have_its_own_optimizer(skipped):
    script = SCRIPTS[skipped]
    check([script] * 2, DataLoader(DATA, BATCH), script, is_dense=True, optimize=Both)


@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("clear", ["z", "m"])
def test_a_gradient_that_is_cleared_after_a_skipped_batch_delays_no_checkpoint(tmp_path, clear, is_dense):
    def worker(job):
        model = make_model(ht.ServerEmbedding(NUM_ROWS, DIM), is_dense=is_dense)
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        loader = ht.DistributedLoader(DATA, BATCH, job)
        job.checkpoint(str(tmp_path), every=8)
        for _ in job.epochs(2):
            train(model, optimizer, loader, "sbbbbbb-")
            CLEAR[clear](model, optimizer)

    run_ranks(worker, num_workers=2, timeout_s=20)
    assert (tmp_path / "step-00000008").is_dir()


def split_again(params):
    parts = torch.cat([param.grad.flatten() for param in params]).split([param.numel() for param in params])
    for param, part in zip(params, parts, strict=True):
        param.grad = 2 * part.view_as(param)


def for_each(edit):
    return lambda params: [edit(param, param.grad) for param in params]


EDITS = {
    "centralization": for_each(lambda param, grad: grad.sub_(grad.mean(-1, keepdim=True))),
    "rounding": for_each(lambda param, grad: grad.copy_(grad.half())),
    "threshold": for_each(lambda param, grad: grad.__setitem__(grad.abs() < 1e-3, 0)),
    "weight decay": for_each(lambda param, grad: grad.add_(param.data, alpha=0.1)),
    "noise": for_each(lambda param, grad: setattr(param, "grad", grad + torch.full(param.shape, 0.1))),
    "perturbation": for_each(lambda param, grad: param.data.add_(grad * param.data, alpha=0.1)),
    "largest": for_each(lambda param, grad: grad.div_(1 + grad.abs().max().item())),
    "saved and restored": for_each(lambda param, grad: (saved := grad.clone(), grad.zero_(), grad.copy_(saved))),
    "summed anew": for_each(lambda param, grad: setattr(param, "grad", torch.zeros_like(param).add_(grad))),
    "flat": split_again,
    "clipping": lambda params: nn.utils.clip_grad_norm_(params, 0.01),
}


@pytest.mark.parametrize("name", EDITS)
def test_a_loop_that_edits_all_gradients_must_leave_the_table_out(name):
    def step(model, optimizer, params):
        model(IDS).square().mean().backward()
        EDITS[name](params)
        optimizer.step()

    with ht.init() as job:
        model = make_model(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5), is_dense=True)
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        first = model[0].rows(torch.arange(NUM_ROWS))
        step(model, optimizer, [param for param in model.parameters() if param.numel()])
        plain = make_model(nn.Embedding.from_pretrained(first, freeze=False), is_dense=True)
        step(plain, sgd(plain), list(plain[1].parameters()))
        torch.testing.assert_close(model.state_dict(), plain.state_dict())
        optimizer.zero_grad()
        with pytest.raises(ConfigError, match=r"cannot use the gradient of table '0'.* if p.numel\(\)"):
            step(model, optimizer, list(model.parameters()))


def test_an_evaluation_in_inference_mode_may_follow_a_break():
    def run(model, optimizer, loader, held_out):
        train(model, optimizer, loader, "bsb")
        with torch.inference_mode():
            list(held_out)
        train(model, optimizer, loader, "bsb")
        with torch.inference_mode():
            list(held_out)
        train(model, optimizer, loader, "is")

    def worker(job):
        model = make_model(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5), is_dense=True)
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        first = model[0].rows(torch.arange(NUM_ROWS))
        loaders = [ht.DistributedLoader(DATA, BATCH, job, shuffle=False, train=each) for each in (True, False)]
        run(model, optimizer, *loaders)
        job.finish()
        return first, [model[0].rows(torch.arange(NUM_ROWS)), *model[1:].parameters()]

    first, found = run_ranks(worker, num_workers=2, timeout_s=20).results[0]
    model = make_model(nn.Embedding.from_pretrained(first, freeze=False, sparse=True), is_dense=True)
    run(model, sgd(model), DataLoader(DATA, BATCH), ())
    torch.testing.assert_close(found, list(model.parameters()), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("is_dense", [True, False])
@pytest.mark.parametrize("script", ["sb sb sb s", "sb- bb s", "sbbsbbbs", "sb -sb ms"])
def test_a_kept_gradient_counts_once_if_the_groups_change_before_its_step(monkeypatch, script, is_dense):
    """The loss is linear, so the result does not depend on when the servers apply a push."""
    choices = itertools.cycle([([1], [2], [3]), ([1, 2, 3],), ([1, 2], [3]), ([1], [2, 3])])

    def decide(self, facts, num_steps):
        groups = tuple(Group(index=at, workers=tuple(each)) for at, each in enumerate(next(choices)))
        return GroupingDecision(grouping=Grouping(generation=self.grouping.generation + 1, groups=groups), reason="")

    monkeypatch.setattr(Regrouping, "_due", lambda *_: True)
    monkeypatch.setattr(Regrouping, "_decide", decide)

    def run(model, optimizer, loader):
        for epoch in script.split():
            for letter, (ids, _) in zip(epoch, loader, strict=False):
                if letter == "m":
                    model.zero_grad()
                if letter != "-":
                    (model[0](ids).mean() + sum(param.sum() for param in model[1:].parameters())).backward()
                if letter == "s":
                    optimizer.step()
                    optimizer.zero_grad()

    def worker(job):
        model = make_model(ht.ServerEmbedding(NUM_ROWS, DIM, seed=5), is_dense=is_dense)
        optimizer = ht.DistributedOptimizer(sgd(model), model, job)
        first = model[0].rows(torch.arange(NUM_ROWS))
        job.barrier()
        run(model, optimizer, ht.DistributedLoader(DATA, BATCH, job, shuffle=False))
        job.finish()
        return first, [model[0].rows(torch.arange(NUM_ROWS)), *model[1:].parameters()]

    values = {
        "sync_mode": "hybrid",
        "heterogeneous": False,
        "local_steps": "off",
        "staleness": {"decay": "none", "lookahead": False},
    }
    outcome = run_ranks(worker, num_workers=3, config=resolve([nested_layer("test", values)]).config)
    assert len(outcome.of_event("grouping")) > 2
    first, found = outcome.results[0]
    model = make_model(nn.Embedding.from_pretrained(first, freeze=False, sparse=True), is_dense=is_dense)
    run(model, sgd(model), DataLoader(DATA, BATCH))
    torch.testing.assert_close(found, list(model.parameters()), rtol=1e-5, atol=1e-5)
    if is_dense:
        num_applied = sum(map(script.count, "bs"))  # "m" discards one batch and computes another
        assert outcome.applied_weight == pytest.approx(BATCH * num_applied)
