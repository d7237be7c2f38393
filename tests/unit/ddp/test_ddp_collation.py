"""A ``collate_fn`` that combines samples keeps the batch sizes equal. One that only lays them out does not."""

import multiprocessing
import random

import pytest
import torch
import torch.nn.functional as F
from ddp_ranks import make_dataset, make_model, with_hpcps, with_torch
from torch.nn.utils.rnn import pack_sequence, pad_sequence
from torch.utils.data import default_collate

from hpcps.ddp.data.collation import Collation, check_collation

pytestmark = pytest.mark.slow
SAMPLES = list(torch.randn(30, generator=torch.Generator().manual_seed(0)).split([4, 9, 2, 6, 4, 5]))
OWN = random.Random(0)


def check(collate):
    return check_collation(collate, SAMPLES, indices=range(6), context="fork")


def pad(samples, **options):
    return pad_sequence(samples, batch_first=True, **options)


def lengths(samples):
    return torch.tensor([len(each) for each in samples])


SEPARATE = {
    "padding": lambda s: {"x": pad(s, padding_side="left"), "mask": pad(s) != 0, "count": sum(map(len, s))},
    "sorted and time-major": lambda s: (pad_sequence(sorted(s, key=len)), lengths(s).argsort()),
    "relative lengths": lambda s: (pad(s).numpy(), lengths(s) / lengths(s).max()),
    "offsets": lambda s: (torch.cat(s), lengths(s).cumsum(0)),
    "packed": lambda s: pack_sequence(s, enforce_sorted=False),
    "two views": lambda s: torch.cat([pad(s), -pad(s)]),
    "a list, changed in place": lambda s: [{"x": each.mul_(2), "name": "a"} for each in s],
}
COMBINED = {
    "centered": lambda s: pad(s) - torch.cat(s).mean(),
    "scaled and flat": lambda s: torch.cat(s) / torch.cat(s).max(),
    "negatives": lambda s: ((9 * pad(s)).long(), (9 * pad(s)).long().roll(1, 0)),
    "cropped": lambda s: torch.stack([each[: min(map(len, s))] for each in s]),
}
UNKNOWN = {
    "random": lambda s: F.dropout(pad(s)),
    "its own generator": lambda s: pad(s) + OWN.random(),
    "a statistic": lambda s: (pad(s), torch.cat(s).mean()),
    "a fixed size": lambda s: pad(s).view(6, 9),
}
CASES = {Collation.SEPARATE: SEPARATE, Collation.COMBINED: COMBINED, Collation.UNKNOWN: UNKNOWN}


@pytest.mark.parametrize(("kind", "name"), [(kind, name) for kind in CASES for name in CASES[kind]])
def test_a_function_is_judged_without_a_trace_in_the_script(kind, name):
    before = torch.get_rng_state().tolist(), OWN.getstate(), torch.cat(SAMPLES).tolist()
    assert check(CASES[kind][name]) is kind
    assert before == (torch.get_rng_state().tolist(), OWN.getstate(), torch.cat(SAMPLES).tolist())


def test_a_counter_in_shared_memory_is_not_advanced():
    class Collator:
        def __init__(self):
            self.calls = multiprocessing.Value("i", 0)

        def __call__(self, samples):
            self.calls.value += 1
            return pad(samples)

    collate = Collator()
    assert check(collate) is Collation.UNKNOWN and collate.calls.value == 0


def train(change):
    def collate(samples):
        x, y = default_collate(samples)
        return change(x), y

    def script(rank):
        model = rank.wrap(make_model())
        for x, y in rank.loader(make_dataset(96), collate_fn=collate):
            rank.backward(F.cross_entropy(model(x), y))
        return model.module[0].weight.grad

    return script


def test_batch_statistics_give_the_gradient_of_torchrun():
    script = train(lambda x: x - x.mean(0))
    run = with_hpcps(script)
    torch.testing.assert_close(run.results, with_torch(script))
    assert "collate_fn combines samples" in run.warnings and not run.is_uneven


def test_a_random_function_is_balanced_and_named():
    run = with_hpcps(train(F.dropout))
    assert run.is_uneven and run.notes.count("treated alone by the collate_fn") == 1
