"""What the check of a loss cannot follow keeps the sizes equal or is named with its line. Logging is neither."""

import pickle
import re
import types

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import flat, make_dataset, make_model, with_hpcps, with_torch
from ranks import seeded
from torch import nn

pytestmark = pytest.mark.slow
LATE = 14


def each(out, y):
    return F.cross_entropy(out, y, reduction="none")


def train(loss=lambda out, y, c: each(out, y).mean(), *, before=None, after=None, make=make_model, num_steps=LATE + 2):
    def script(rank):
        model = rank.wrap(make())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        context = types.SimpleNamespace(rank=rank, kept=[], ring=torch.zeros(99, 6), value=0)
        for context.step, (x, y) in enumerate(rank.loader(make_dataset(16 * num_steps))):
            if before is not None:
                before(x, y, context)
            optimizer.zero_grad()
            rank.backward(loss(model(x), y, context))
            if after is not None:
                after(x, y, context)
            optimizer.step()
        return flat(model)

    return script


class CenteredGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return x.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient - gradient.mean(0)


class Custom(nn.Module):
    def forward(self, x):
        return CenteredGradient.apply(x)


class Recurrent(nn.Module):
    def __init__(self, *, batch_first):
        super().__init__()
        with seeded(0):
            self.layer = nn.GRU(1, 5, batch_first=batch_first).double()
            self.head = nn.Linear(5, 4).double()

    def forward(self, x):
        return self.head(self.layer(x[..., None])[0].mean(1))


class Attending(nn.Module):
    """Takes the samples for a sequence; its width equals the batch size."""

    def forward(self, x):
        tokens = x[None, None, :, :8]
        return x + F.scaled_dot_product_attention(tokens, tokens, tokens)[0, 0].mean(1, keepdim=True)


def counts(x, y, context):
    context.value = (y * (context.step >= LATE)).sum().item()


def by_the_count(out, y, context):
    return each(out, y if context.value < 9 else 3 - y).mean()


def by_the_accuracy(out, y, context):
    is_good = (out.argmax(1) == y).sum().item() >= 0 and context.step >= LATE
    return each(out, y).mean() + out.square().mean() if is_good else each(out, y).mean()


def centered_by_numpy(out, y, context):
    values = out[:, 0].detach().numpy()
    return (each(out, y) * torch.from_numpy(values - values.mean())).mean()


def by_a_running_loss(out, y, context):
    loss = (each(out, y) * (1 + context.value)).mean()
    context.value = 0.1 * loss.item()
    return loss


def gathers_objects(x, y, context):
    torch.distributed.all_gather_object([None, None], y, group=context.rank.group)


def by_the_loss(out, y, context):
    one, other = each(out, y).mean(), each(out, 3 - y).mean()
    return one if one < 99 else other


def branches(x, y, context):
    context.value = 0 if (y > 9).any() else 9


NAMED = {
    "a branch on the loss": (train(by_the_loss), "Python reads"),
    "a branch after backward": (train(by_the_count, after=branches), "Python reads"),
    "a branch on a count": (train(by_the_count, before=counts), "Python reads"),
    "a branch on the previous count": (train(by_the_count, after=counts), "Python reads"),
    "a branch on a tensor": (train(lambda out, y, c: each(out, y if y.sum() < 99 else 3 - y).mean()), "Python reads"),
    "a branch on the outputs": (train(lambda o, y, c: each(o, y if o.sum() < 99 else 3 - y).mean()), "Python reads"),
    "a branch on the accuracy": (train(by_the_accuracy), "Python reads"),
    "a running loss": (train(by_a_running_loss), "the number"),
    "numpy": (train(centered_by_numpy), "numpy"),
    "a list": (train(lambda out, y, c: each(out, torch.tensor(sorted(y.tolist()))).mean()), "tolist"),
    "objects": (train(before=gathers_objects), "Python objects"),
    "a custom function": (train(make=lambda: make_model(Custom())), "CenteredGradient"),
    "a GRU across the samples": (train(make=lambda: Recurrent(batch_first=False)), "the model treats"),
    "attention across the samples": (train(make=lambda: make_model(Attending())), "the model treats"),
    "kept inputs": (train(after=lambda x, y, c: c.kept.append(x.clone())), "script keeps"),
    "a ring buffer": (train(after=lambda x, y, c: c.ring[c.step].copy_(x[0])), "script keeps"),
}


@pytest.mark.parametrize("name", NAMED)
def test_what_the_trace_cannot_follow_is_named_once(name):
    script, words = NAMED[name]
    run = with_hpcps(script)
    assert len(re.findall(rf"could not verify .*{words}.*{re.escape(__file__)}:\d+.*hpcps compare", run.notes)) == 1
    assert run.is_uneven


@pytest.mark.parametrize("read", [lambda y: sum(y.tolist()), lambda y: float(y.numpy().mean())], ids=["list", "numpy"])
def test_a_number_from_an_array_keeps_the_sizes_equal(read):
    script = train(lambda out, y, c: (each(out, y) * (y.double() - 0.1 * read(y))).mean(), num_steps=8)
    run = with_hpcps(script)
    torch.testing.assert_close(run.results, with_torch(script), atol=1e-10, rtol=0)
    assert "in Python" in run.warnings and "could not verify" not in run.notes


def test_a_number_from_an_array_that_is_equal_in_the_trial_by_chance_is_named():
    run = with_hpcps(train(lambda out, y, c: (each(out, y) * (y - float(y.numpy().std()))).mean(), num_steps=8))
    assert run.is_uneven and "numpy() reads" in run.notes


def test_inputs_that_are_first_kept_between_two_trials_are_named():
    run = with_hpcps(train(after=lambda x, y, c: c.step > 7 and c.kept.append(x)))
    assert len(re.findall(r"script keeps \(from .*ddp_ranks.py:\d+", run.notes)) == 1  # its hook calls the session


def logs(out, y, context):
    context.kept.append((out.argmax(1) == y).sum().item())
    loss = F.cross_entropy(out, F.one_hot(y, 4).double())
    context.kept += [loss.item(), out.argmax(1).tolist(), out.detach(), y]
    return loss / 2


def guarded(out, y, context):
    loss = each(out, y).mean()
    assert torch.isfinite(loss) and not loss.isnan()
    return loss


QUIET = {
    "a test for NaN": train(guarded),
    "one kept batch": train(after=lambda x, y, c: c.step == 8 and c.kept.append(x)),
    "logging": train(logs, after=lambda x, y, c: c.kept.extend([y.tolist(), y.sum().item()])),
    "a GRU along the tokens": train(make=lambda: Recurrent(batch_first=True)),
}


@pytest.mark.parametrize("name", QUIET)
def test_an_ordinary_script_is_balanced_without_a_word(name):
    run = with_hpcps(QUIET[name])
    assert run.is_uneven and not run.warnings and "could not verify" not in run.notes, run.notes
    assert pickle.loads(pickle.dumps(torch.Tensor.tolist)) is torch.Tensor.tolist


def gathers_once(x, y, context):
    if context.step == 6:
        context.kept = [context.rank.gather(y.double())]
    elif context.step == 11:
        context.kept = [context.kept[0] + 1]


def test_gathered_rows_are_followed_for_as_long_as_the_script_keeps_them():
    def loss(out, y, context):
        return (each(out, y) * (context.kept[0][: len(y)] if context.step >= LATE else y.double())).mean()

    run = with_hpcps(train(loss, after=gathers_once))
    assert "rows that were gathered" in run.warnings and run.ranks[0].sizes[LATE:] == [12, 8]


def test_and_no_longer():
    modes = []

    def after(x, y, context):
        gathers_once(x, y, context)
        if context.step == 12:
            context.kept.clear()
        modes.append((context.step, torch._C._len_torch_dispatch_stack()))

    assert not with_hpcps(train(after=after)).warnings
    assert {each for each in modes if each[0] in (11, LATE)} == {(11, 1), (LATE, 0)}
