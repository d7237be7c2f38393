"""Whole micro-batches move between workers, or stay for a reason. Either way the parameters are torchrun's."""

from __future__ import annotations

import itertools
import re
import threading
import time

import pytest
import torch
import torch.distributed as dist
from ddp_ranks import flat, make_model, with_hpcps, with_torch
from micro_scripts import NUM_ACCUMULATED, NUM_STEPS, compare, plain, stream, training
from torch.nn.functional import cross_entropy

from hpcps.ddp.micro import assignment
from hpcps.ddp.micro.steps import run_step
from hpcps.errors import DataError


@pytest.mark.slow
@pytest.mark.parametrize(("num_workers", "reduce"), [(2, "servers"), (3, "torch")])
def test_a_faster_worker_runs_more_batches_of_a_stream(num_workers, reduce):
    run, counts = compare(training(), num_workers, comm={"reduce": reduce})
    assert counts[0] > 1.4 * counts[1]
    assert "balancing whole micro-batches" in run.notes and not run.warnings


def pairs(rank, model, batch, state):
    outputs = model(batch["x"])
    return cross_entropy(outputs @ outputs.T, torch.arange(len(outputs))) + outputs.std()


def own_count(rank, model, batch, state):
    return (
        cross_entropy(model(batch["x"]), batch["y"], reduction="sum") / (batch["y"] + 1).sum().item() / len(batch["y"])
    )


def unused(rank, model, batch, state):
    return model(batch["x"])[:, batch["y"][0]].sum()


@pytest.mark.slow
@pytest.mark.parametrize("loss_of", [pairs, own_count, unused])
def test_any_loss_of_the_batch_alone_is_moved(loss_of):
    _, counts = compare(training(loss_of, find_unused_parameters=True), comm={"reduce": "torch"})
    assert counts[0] > counts[1]


def gathered_rewards(rank, model, batch, state):
    rewards = batch["x"].sum()[None]
    return plain(rank, model, batch, state) * (rewards - rank.gather(rewards).mean())


def global_count(rank, model, batch, state):
    return plain(rank, model, batch, state) / rank.total(batch["y"].sum() + 3).item()


def logs_first(rank, model, batch, state):
    state["log"].append(rank.total(batch["x"].sum()).item())
    return plain(rank, model, batch, state)


def logs_after(rank, loss, state):
    state["log"].append(rank.total(loss).item())


def sometimes(rank, loss, state):
    if state["count"] % 6 == 1:
        logs_after(rank, loss, state)


def barrier(rank, loss, state):
    rank.group.barrier(dist.BarrierOptions()).wait()


def reduces(rank, model, batch, state):
    model.require_backward_grad_sync = True
    return plain(rank, model, batch, state)


def with_handle(rank):
    return ({**batch, "handle": object()} for batch in stream(rank))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (training(gathered_rewards), r"calls a collective \(allgather at \S+/tests/\S+:\d+\)"),
        (training(global_count), "calls a collective"),
        (training(logs_first), "calls a collective"),
        (training(after=logs_after), "calls a collective"),
        (training(after=sometimes), "calls a collective"),
        (training(after=barrier), r"calls a collective \(barrier"),
        (training(reduces), "reduces a gradient"),
        (training(source=with_handle), "a batch holds a object"),
    ],
    ids=["rewards", "count", "first", "after", "sometimes", "barrier", "reduces", "handle"],
)
def test_batches_are_not_reassigned_for_a_reason(script, reason):
    run, counts = compare(script)
    assert counts[0] == counts[1]
    assert re.search(f"not reassigned to faster workers: .*{reason}", run.warnings)
    torch.testing.assert_close([log for *_, log in run.results], [log for *_, log in with_torch(script)])


def test_reassignment_begins_in_the_second_step():
    _, counts = compare(training(source=lambda rank: stream(rank, (2,)), num_steps=2), num_steps=2)
    assert counts == [4 + 6, 4 + 2]


def test_a_collective_in_the_last_micro_batch_has_torchruns_result():
    def in_the_last(rank, loss, state):
        if state["model"].require_backward_grad_sync:
            logs_after(rank, loss, state)

    script = training(after=in_the_last)
    run, counts = compare(script)
    assert counts[0] > counts[1] and len(run.results[0][2]) == NUM_STEPS
    torch.testing.assert_close([log for *_, log in run.results], [log for *_, log in with_torch(script)])


def test_an_evaluation_on_one_worker_does_not_end_reassignment():
    def evaluate(rank, drawn, state):
        if not (rank.index or state["step"]):
            state["log"] += run_step([1, 2], state["model"], session=rank.session)

    run, counts = compare(training(before_step=evaluate))
    assert counts[0] > counts[1] and run.results[0][2] == [1, 2]


def test_one_batch_that_cannot_be_sent_stays_alone():
    def source(rank):
        return ({**batch, "extra": {1} if number == 9 else None} for number, batch in enumerate(stream(rank)))

    run, counts = compare(training(source=source))
    assert counts[0] > counts[1] and "cannot be reassigned: a batch holds a set" in run.warnings


def test_any_worker_names_its_batch_that_cannot_be_sent(caplog):
    def source(rank):
        for number, batch in enumerate(stream(rank)):
            yield {**batch, "extra": {1} if number == 9 and rank.index else None}

    compare(training(source=source))
    assert "a batch holds a set; collate only tensors" in caplog.text


def feeds_late(rank, model, batch, state):
    return (gathered_rewards if state["step"] > 3 else plain)(rank, model, batch, state)


def barrier_late(rank, loss, state):
    if state["step"] > 3:
        barrier(rank, loss, state)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "cause"),
    [
        (training(feeds_late), "allgather at"),
        (training(after=barrier_late), "barrier at .*test_micro_steps.py"),
    ],
    ids=["feeds", "barrier"],
)
def test_a_problem_that_appears_only_later_ends_the_job(script, cause):
    with pytest.raises(DataError, match=f"{cause}.*partition.micro_batches=off"):
        with_hpcps(script)


def test_the_update_may_be_part_of_the_last_micro_batch():
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        batches = stream(rank, (2,))
        count = 0
        for _ in range(5):
            for batch in run_step(itertools.islice(batches, 3), model, session=rank.session):
                rank.backward(plain(rank, model, batch, None))
                count += 1
                if model.require_backward_grad_sync:
                    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.7)
                    optimizer.step()
                    optimizer.zero_grad()
                    rank.total(torch.ones(()))
        return flat(model), count

    (ours, fast), (_, slow) = with_hpcps(script).results
    assert fast > slow
    torch.testing.assert_close(ours, with_torch(script)[0][0], atol=1e-6, rtol=0)


def test_a_memory_limit_falls_with_the_headroom(monkeypatch):
    def source(rank):
        return stream(rank, (2 + rank.index,))

    def after(rank, loss, state):
        headroom[threading.get_ident()] = 1.2 if state["step"] else 1.6  # the optimizer's state takes the rest

    headroom = {}
    monkeypatch.setattr(assignment, "activation_headroom", lambda _: headroom[threading.get_ident()])
    _, counts = compare(training(source=source, after=after))
    assert counts[0] == counts[1]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"heterogeneous": False}, {"partition": {"micro_batches": False}}])
def test_a_setting_keeps_the_counts_equal(settings):
    _, counts = compare(training(), **settings)
    assert counts[0] == counts[1]


@pytest.mark.slow
def test_a_worker_gets_no_batch_beyond_its_memory(monkeypatch):
    def source(rank):
        return stream(rank, (2 + rank.index,))

    monkeypatch.setattr(assignment, "activation_headroom", lambda _: 1.2)
    _, counts = compare(training(source=source))
    assert counts[0] == counts[1]
    monkeypatch.setattr(assignment, "activation_headroom", lambda _: 1.6)
    _, counts = compare(training(source=source))
    assert counts[0] > counts[1]


@pytest.mark.slow
def test_measured_speeds_decide_without_a_prior():
    script = training(source=lambda rank: stream(rank, (2,)))
    _, counts = compare(script, emulate={"speeds": [1, 4], "sample_s": 0.03})
    assert counts[1] > 1.5 * counts[0]


@pytest.mark.slow
def test_equal_workers_with_unequal_lengths_are_balanced():
    def takes_its_time(rank, model, batch, state):
        loss = plain(rank, model, batch, state)
        time.sleep(0.005 * len(batch["x"]))  # stands for the computation
        state["log"].append(len(batch["x"]))
        return loss

    run, _ = compare(training(takes_its_time, source=lambda rank: stream(rank, (3 + 9 * rank.index,))), capacity={})
    # They draw 84 and 336 samples. From the second step on, two short and two long batches make that 192 and 228.
    short, long = (sum(log) for *_, log in run.results)
    assert short >= 140 and long <= 280


def test_one_worker_may_skip_the_first_backward_pass():
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        batches = stream(rank)
        for step in range(3):
            dealt = run_step(itertools.islice(batches, NUM_ACCUMULATED), model, session=rank.session)
            for number, batch in enumerate(dealt):
                loss = plain(rank, model, batch, None)
                if (rank.index, step, number) != (1, 0, 0):
                    rank.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        return flat(model)

    torch.testing.assert_close(with_hpcps(script).results, with_torch(script), atol=1e-6, rtol=0)


@pytest.mark.slow
def test_a_loop_that_is_refused_is_left_to_the_session():
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        batches = iter(rank.loader(batch=4))
        for _ in range(12):
            for x, y in run_step(itertools.islice(batches, 2), model, session=rank.session):
                rank.backward(cross_entropy(model(x), y))
                barrier(rank, None, None)
            optimizer.step()
            optimizer.zero_grad()
        return flat(model)

    run = with_hpcps(script)
    assert "calls a collective" in run.notes
    torch.testing.assert_close(run.results, with_torch(script), atol=1e-6, rtol=0)


@pytest.mark.slow
def test_a_loop_over_a_loader_counts_its_epochs():
    def script(rank):
        model = rank.wrap(make_model())
        loader = rank.loader(batch=5)
        rank.session.note_loader(len(loader))  # as the patch of --ddp does
        for _ in range(3):
            batches = iter(loader)
            while drawn := list(itertools.islice(batches, 4)):
                for x, y in run_step(drawn, model, session=rank.session):
                    rank.backward(cross_entropy(model(x), y))

    run = with_hpcps(script)
    assert len(run.ranks[0].sizes) > len(run.ranks[1].sizes)
    assert {event["epoch"] for event in run.outcome.of_event("step")} == {0, 1, 2}
