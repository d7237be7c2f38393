"""Any loss gives torchrun's parameters while rows move, in the script and inside a model that returns it."""

import types

import pytest
import torch
import torch.nn.functional as F
from ddp_oracle import like_torchrun
from ddp_ranks import BATCH, NUM_CLASSES, WithLoss, flat, make_dataset, make_model
from torch.utils.checkpoint import checkpoint

NUM_STEPS = 10
LATE = 7
"""A step in which rows move."""


CLASS_WEIGHTS = torch.tensor([0.1, 1.0, 3.0, 0.5], dtype=torch.float64)


def hot(labels):
    return F.one_hot(labels, NUM_CLASSES).double()


def each(out, y):
    return F.cross_entropy(out, y, reduction="none")


def masked(out, labels):
    mask = (labels > 0).double()
    return (F.cross_entropy(out, labels, reduction="none") * mask).sum() / mask.sum().clamp(min=1e-30)


def baseline_in_place(out, y, context):
    value = (each(out, y) * (context.reward - context.buffer)).mean()
    context.buffer.mul_(0.9).add_(0.1 * context.reward.mean())
    return value


def balanced_classes(out, y, context):
    targets = (y > 1).double()
    weight = torch.tensor((len(y) - targets.sum().item() + 1) / (targets.sum().item() + 1))
    return F.binary_cross_entropy_with_logits(out[:, 0], targets, pos_weight=weight)


def baseline_in_python(out, y, context):
    value = (each(out, y) * (context.reward - context.state)).mean()
    context.state = 0.9 * context.state + 0.1 * context.reward.mean().item()
    return value


def gathered_negatives(out, y, context):
    keys = context.rank.gather(out.detach())
    return F.cross_entropy(out @ keys.T, context.rank.index * len(y) + torch.arange(len(y)))


def rare_term(out, y, context):
    is_rare = y == 0
    count = context.rank.total(is_rare.sum()).clamp(min=1)
    return out.square().mean() + (out[is_rare].square().sum() / count if is_rare.any() else 0)


def centered_by_all_ranks(out, y, context):
    """As in DINO, whose center divides by the local size."""
    loss = each(out - context.state, y).mean()
    center = context.rank.total(out.detach().sum(0)) / (len(y) * context.rank.size)
    context.state = 0.9 * context.state + 0.1 * center
    return loss


def memory_bank(out, y, context):
    loss = (out @ context.bank.T).logsumexp(1).mean()
    context.bank = torch.cat([context.bank, F.normalize(out.detach())])[-3 * BATCH :]
    return loss


LOSSES = {
    "sum over a constant": lambda out, y, c: each(out, y).sum() / BATCH,
    "mean over the size again": lambda out, y, c: F.cross_entropy(out, y) / len(y),
    "batchmean": lambda out, y, c: F.kl_div(out.log_softmax(1), hot(y), reduction="batchmean"),
    "ignored targets": lambda out, y, c: F.cross_entropy(out, y, ignore_index=0, label_smoothing=0.1),
    "class weights": lambda out, y, c: F.cross_entropy(out, y, weight=CLASS_WEIGHTS),
    "a mask": lambda out, y, c: masked(out, y),
    "a count of all ranks": lambda out, y, c: each(out, y)[y > 0].sum() / c.rank.total((y > 0).sum()),
    "a factor of each rank": lambda out, y, c: F.cross_entropy(out, y) * (0.3, 0.9)[c.rank.index],
    "class frequencies": lambda out, y, c: (each(out, y) / y.bincount(minlength=4)[y]).mean(),
    "whitened rewards": lambda out, y, c: (each(out, y) * (c.reward - c.reward.mean()) / c.reward.std()).mean(),
    "hard examples": lambda out, y, c: each(out, y).topk(2).values.mean(),
    "root of a mean": lambda out, y, c: each(out, y).mean().sqrt(),
    "distances": lambda out, y, c: torch.cdist(out, out + 1).mean(),
    "a detached neighbor": lambda out, y, c: F.mse_loss(out, out.detach().roll(1, 0)),
    "weights by place": lambda out, y, c: (each(out, y) * 0.8 ** torch.arange(len(y))).mean(),
    "a checkpointed loss": lambda out, y, c: checkpoint(F.cross_entropy, out, y, use_reentrant=False),
    "a late coupling": lambda out, y, c: each(out, y).mean() + ((out @ out.T).mean() if c.step >= LATE else 0),
    "a late gather": lambda out, y, c: gathered_negatives(out, y, c) if c.step >= LATE else each(out, y).mean(),
    "a running baseline in place": baseline_in_place,
    "a running baseline in Python": baseline_in_python,
    "class balance in Python": balanced_classes,
    "gathered negatives": gathered_negatives,
    "a term that only some ranks have": rare_term,
    "a center of all ranks": centered_by_all_ranks,
    "a memory bank": memory_bank,
}


@pytest.mark.slow
@pytest.mark.parametrize("is_inside", [False, True], ids=["outside", "inside"])
@pytest.mark.parametrize("name", LOSSES)
def test_a_loss_gives_the_parameters_and_the_log_of_torchrun(name, is_inside):
    def script(rank):
        model = rank.wrap(WithLoss(LOSSES[name]) if is_inside else make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        context = types.SimpleNamespace(rank=rank, state=0.0, buffer=torch.zeros(()).double())
        context.bank = torch.eye(NUM_CLASSES).double()
        logged = []
        for context.step, (x, y) in enumerate(rank.loader(make_dataset(2 * BATCH * NUM_STEPS))):
            context.reward = 2 * x[:, 0] + 1
            optimizer.zero_grad()
            loss = model(x, y, context) if is_inside else LOSSES[name](model(x), y, context)
            rank.backward(loss)
            optimizer.step()
            logged.append(loss.item())
        return flat(model), logged

    run = like_torchrun(script)
    assert [rank.sizes[LATE:] for rank in run.ranks] == [[size] * (NUM_STEPS - LATE) for size in (12, 4)]
    assert not run.warnings
