"""A loss that begins to use a gather or a local count long after its trial is reported in that step."""

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import WithLoss, flat, make_dataset, make_model, with_hpcps, with_torch

LATE = 22
"""A step whose weights are predicted."""


def train(loss, *, before=None, after=None, is_inside=False, num_steps=LATE + 4, make=make_model):
    def script(rank):
        module = WithLoss(loss) if is_inside else make()
        module.register_buffer("logged", torch.zeros(1, dtype=torch.float64))
        module.register_buffer("scale", torch.ones(1, dtype=torch.float64))
        model = rank.wrap(module)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        context = Context(rank, module)
        for context.step, (x, y) in enumerate(rank.loader(make_dataset(16 * num_steps))):
            if before is not None:
                before(y, context)
            optimizer.zero_grad()
            rank.backward(model(x, y, context) if is_inside else loss(model(x), y, context))
            if after is not None:
                after(y, context)
            optimizer.step()
        return flat(model)

    return script


class Context:
    def __init__(self, rank, module):
        self.rank = rank
        self.module = module
        self.step = 0
        self.value = 0.0
        self.history = []


def each(out, y):
    return F.cross_entropy(out, y, reduction="none")


def names_a_line_of(function, run):
    return any(f"{__file__}:{line})" in run.warnings for *_, line in function.__code__.co_lines())


def assert_balanced_and_exact(script):
    run = with_hpcps(script)
    assert run.ranks[0].sizes[-1] == 12 and not run.warnings and "no gradient" not in run.notes
    torch.testing.assert_close(run.results[0], with_torch(script)[0], atol=1e-10, rtol=0)


def gathers(y, context):
    context.history.append(context.rank.gather(y.double()) + 1)
    if context.step > 12:  # DDP broadcasts it in one piece with the other buffer
        context.module.logged.copy_(context.history[-1].mean())


def by_gathered_rows(age):
    def loss(out, y, context):
        rows = context.history[-age][context.rank.index * len(y) :] if context.step >= LATE else y.double()
        return (each(out, y) * rows[: len(y)]).mean()

    return loss


@pytest.mark.slow
@pytest.mark.parametrize(("is_inside", "age"), [(False, 1), (True, 1), (False, 3)])
def test_a_gather_after_backward_that_begins_to_feed_the_loss(is_inside, age):
    run = with_hpcps(train(by_gathered_rows(age), after=gathers, is_inside=is_inside))
    assert "rows that were gathered" in run.warnings and "ddp_ranks.py:" in run.warnings
    assert run.ranks[0].sizes[LATE : LATE + 2] == [12, 8]


@pytest.mark.slow
@pytest.mark.parametrize("is_inside", [False, True])
def test_a_gather_that_is_logged_in_a_buffer_stays_balanced(is_inside):
    def loss(out, y, context):
        return (each(out, y) * context.module.scale).mean()

    assert_balanced_and_exact(train(loss, after=gathers, is_inside=is_inside))


def counts(y, context):
    """There are no positives at first."""
    context.value = (y * (context.step >= LATE)).sum().item()


def makes_a_weight(y, context):
    counts(y, context)
    context.value = torch.tensor(3 / (1 + context.value), dtype=torch.float64)


def with_weight(out, y, context):
    return F.binary_cross_entropy_with_logits(out[:, 0], (y > 1).double(), pos_weight=context.value)


def with_own_weight(out, y, context):
    makes_a_weight(y, context)
    return with_weight(out, y, context)


def with_baseline(out, y, context):
    return (each(out, y) * (y.double() - 0.1 * context.value)).mean()


def with_factor(out, y, context):
    return F.cross_entropy(out, y) * (0.5 + 0.1 * context.value)


COUNTED = {
    "in the loss": (train(with_own_weight), makes_a_weight),
    "in the model": (train(with_own_weight, is_inside=True), makes_a_weight),
    "before forward": (train(with_weight, before=makes_a_weight), makes_a_weight),
    "before a model with the loss": (train(with_weight, before=makes_a_weight, is_inside=True), makes_a_weight),
    "of the previous batch": (train(with_baseline, after=counts), with_baseline),
    "as a factor": (train(with_factor, before=counts), with_factor),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COUNTED)
def test_a_number_from_a_count_that_begins_to_differ(name):
    script, culprit = COUNTED[name]
    run = with_hpcps(script)
    assert "begun to differ between workers" in run.warnings and names_a_line_of(culprit, run)
    assert run.ranks[0].sizes[LATE] == 12 and run.ranks[0].sizes[LATE + 2] == 8


@pytest.mark.slow
def test_a_change_in_the_last_step_is_reported():
    assert "begun to differ" in with_hpcps(train(with_own_weight, num_steps=LATE + 1)).warnings
    assert "were gathered" in with_hpcps(train(by_gathered_rows(1), after=gathers, num_steps=LATE + 1)).warnings


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gather", "count"])
def test_groups_report_a_change_after_their_last_rebalancing(kind, monkeypatch):
    monkeypatch.setitem(globals(), "LATE", 29)
    loss, after = {"gather": (by_gathered_rows(1), gathers), "count": (with_own_weight, None)}[kind]
    # A trial of eight batches would take the merged values of a bias for a list of Python numbers.
    script = train(loss, after=after, num_steps=31, make=lambda: torch.nn.Linear(6, 4, bias=False).double())
    run = with_hpcps(script, sync_mode="hybrid", sync_group_size=1, local_steps=16)
    assert run.warnings.count("latest gradients may differ") == 1 and run.ranks[0].sizes[-1] == 12


SAFE = {
    "a constant": lambda out, y, c: (each(out, y) / 3).sum() / len(y),
    "a schedule": lambda out, y, c: (each(out, y) + 0.01 * (1 + c.step) * out.square().mean(1)).mean(),
    "a late schedule": lambda out, y, c: (each(out, y) * (0.02 * max(16, c.step))).mean(),
    "a schedule over the size": lambda out, y, c: each(out, y).sum() * (0.01 * (1 + c.step) / len(y)),
    "a list of targets": lambda out, y, c: F.mse_loss(out[:, 0] * 0.3, torch.tensor(y.double().tolist()).double()),
    "a logged number": lambda out, y, c: [(each(out, y) * 0.3).mean(), torch.tensor(0.1 * c.value)][0],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SAFE)
def test_a_count_that_is_only_logged_stays_balanced(name):
    assert_balanced_and_exact(train(SAFE[name], before=counts))


@pytest.mark.slow
def test_other_scripts_are_not_observed():
    modes = []

    def loss(out, y, context):
        modes.append(torch._C._len_torch_dispatch_stack())
        return (each(out, y) * 0.3).mean()

    assert with_hpcps(train(loss)).is_uneven and not any(modes[-20:])
