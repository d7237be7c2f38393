"""Rows of a stream's batches move to faster workers, or stay for a reason. Either way the parameters are torchrun's."""

from __future__ import annotations

import itertools
import time

import pytest
import torch
from ddp_ranks import NUM_CLASSES, NUM_FEATURES, flat, make_model, with_hpcps, with_torch
from torch.nn.functional import cross_entropy

from hpcps.ddp.data import streams
from hpcps.ddp.data.streams import surplus_transfers


def batches_of(rank, sizes=(8,) * 12):
    generator = torch.Generator().manual_seed(rank.index)
    for size in sizes:
        inputs = torch.randn(size, NUM_FEATURES, generator=generator, dtype=torch.float64)
        labels = torch.randint(NUM_CLASSES, (size,), generator=generator)
        yield {"x": inputs, "y": labels, "names": [str(each) for each in labels.tolist()], "split": "train"}


def training(
    source=batches_of, *, wrap=lambda rank, batches: batches, num_epochs=2, reads=lambda rank: True, middle=()
):
    def script(rank):
        model = rank.wrap(make_model(*(make() for make in middle)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        for _ in range(num_epochs):
            batches = source(rank)
            if rank.session is not None and reads(rank):
                batches = rank.session.streams.begin_pass(source).batches(batches)
            for batch in wrap(rank, batches):
                assert batch["names"] == [str(each) for each in batch["y"].tolist()]
                optimizer.zero_grad()
                rank.backward(cross_entropy(model(batch["x"] / 2 + 1), batch["y"]))
                optimizer.step()
        return flat(model)

    return script


def compare(script, num_workers=2):
    run = with_hpcps(script, num_workers)
    torch.testing.assert_close(run.results, with_torch(script, num_workers), atol=1e-6, rtol=0)
    return run


def prefetching(rank, batches):
    return (batch for batch, _ in itertools.pairwise(itertools.chain(batches, [None])))


@pytest.mark.slow
@pytest.mark.parametrize("num_workers", [2, 3])
@pytest.mark.parametrize("script", [training(), training(wrap=prefetching)], ids=["plain", "prefetching"])
def test_a_faster_worker_gets_more_rows(script, num_workers):
    run = compare(script, num_workers)
    assert sum(run.ranks[0].sizes) > 1.7 * sum(run.ranks[1].sizes) and not run.warnings


@pytest.mark.slow
def test_short_last_batches_stay_as_they_are():
    run = compare(training(lambda rank: batches_of(rank, (*(8,) * 10, 5 - 2 * rank.index))))
    assert run.is_uneven and [rank.sizes[-1] for rank in run.ranks] == [5, 3]


@pytest.mark.slow
def test_a_script_may_agree_on_the_end_of_unequal_streams():
    def until_any_ends(rank, batches):
        while not rank.total(torch.tensor(int((batch := next(batches, None)) is None))):
            yield batch

    assert compare(training(lambda rank: batches_of(rank, (8,) * (10 + rank.index)), wrap=until_any_ends)).is_uneven


def shuffled(rank, batches):
    for one, other in zip(batches, batches, strict=False):
        for half in (slice(0, None, 2), slice(1, None, 2)):
            rows = {name: torch.cat([one[name], other[name]])[half] for name in ("x", "y")}
            yield {**rows, "names": [str(each) for each in rows["y"].tolist()]}


def with_extra(make):
    return lambda rank: ({**batch, "extra": make(rank)} for batch in batches_of(rank))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (training(wrap=shuffled), "is not one of its batches"),
        (training(with_extra(lambda rank: torch.ones(11))), "not tensors with one row per sample"),
        (training(with_extra(lambda rank: torch.ones(8, 3 + rank.index))), "differ in shape between workers"),
        (training(with_extra(lambda rank: 0.5 + rank.index)), "differ in shape between workers"),
        (training(lambda rank: batches_of(rank, (1,) * 8)), "too small to be split"),
        (training(reads=lambda rank: rank.index == 0), "known sampler"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_stream_stays_even_with_a_reason(script, reason):
    run = compare(script)
    assert not run.is_uneven and reason in run.warnings


@pytest.mark.slow
def test_rows_stop_moving_if_that_costs_more_than_it_saves(monkeypatch):
    def slow_link(*args, original=streams.transfer, **kwargs):
        time.sleep(0.3)
        return original(*args, **kwargs)

    monkeypatch.setattr(streams, "transfer", slow_link)
    monkeypatch.setattr(streams, "_NUM_TIMED", 2)
    run = compare(training())
    assert run.is_uneven and run.ranks[0].sizes[-1] == 8 and "takes longer than it saves" in run.warnings


def skipping(number, *, ranks=(0,), wrap=lambda rank, batches: batches):
    def skip(rank, batches):
        kept = (batch for index, batch in enumerate(wrap(rank, batches)) if index != number or rank.index not in ranks)
        return itertools.islice(kept, 20)

    return training(lambda rank: batches_of(rank, (8,) * 24), wrap=skip, num_epochs=1)


@pytest.mark.slow
@pytest.mark.parametrize("script", [skipping(1), skipping(12, ranks=(0, 1))], ids=["before rows move", "on all"])
def test_a_skipped_batch_keeps_the_result(script):
    run = compare(script)
    assert run.ranks[0].sizes[-1] > 8 and not run.warnings


@pytest.mark.slow
@pytest.mark.parametrize("script", [skipping(8), skipping(15, ranks=(1,), wrap=prefetching)], ids=["plain", "ahead"])
def test_a_worker_that_skips_a_cut_batch_alone_makes_the_stream_even(script):
    run = with_hpcps(script)
    assert run.is_uneven and "has skipped a batch after workers had exchanged samples" in run.warnings
    assert [rank.sizes[-1] for rank in run.ranks] == [8, 8] and torch.equal(*run.results)


@pytest.mark.slow
def test_one_worker_may_evaluate_on_the_stream_alone():
    def evaluating(rank, batches):
        for step in range(16):
            yield next(batches)
            if step == 10:
                with torch.no_grad():
                    assert rank.index or len(next(batches)["x"]) == 8
                rank.total(torch.ones(1))

    assert compare(training(lambda rank: batches_of(rank, (8,) * 20), wrap=evaluating, num_epochs=1)).is_uneven


class Recurrent(torch.nn.Module):
    def __init__(self, keep):
        super().__init__()
        self.keep = keep
        self.state = None

    def forward(self, inputs):
        self.state = torch.zeros_like(inputs) if self.state is None else self.state
        outputs = torch.tanh(inputs + 0.5 * self.state)
        self.state = self.keep(outputs.detach())
        return outputs


@pytest.mark.slow
@pytest.mark.parametrize("keep", [lambda state: state, torch.clone], ids=["detached", "copied"])
def test_a_state_per_row_keeps_the_stream_even(keep):
    run = compare(training(middle=(lambda: Recurrent(keep),)))
    assert not run.is_uneven and "from one batch to the next" in run.warnings


def test_only_the_surplus_moves():
    assert list(surplus_transfers([8] * 4, [13, 2, 11, 6])) == [
        (1, 0, slice(2, 7)),
        (1, 2, slice(7, 8)),
        (3, 2, slice(6, 8)),
    ]
