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
from micro_scripts import NUM_ACCUMULATED, compare, plain, stream, training
from torch.nn.functional import cross_entropy

from hpcps.ddp.micro import assignment, steps
from hpcps.ddp.micro.own_loop import run_step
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


def logs(rank, model, batch, state):
    loss = plain(rank, model, batch, state)
    num_samples = rank.total(torch.tensor(len(batch["y"])))
    state["log"].append(rank.gather(loss.detach()[None]).mean().item() if num_samples > 0 else 0.0)
    state["own"] = loss.item()
    return loss


def logs_first(rank, model, batch, state):
    state["log"].append(rank.total(batch["x"].sum()).item())
    return 0.3 * plain(rank, model, batch, state)


def logs_after(rank, loss, state):
    state["log"].append(rank.total(loss).item())


def logs_late(rank, model, batch, state):
    return (logs if state["step"] == 4 else plain)(rank, model, batch, state)


@pytest.mark.slow
@pytest.mark.parametrize(
    "script", [training(logs), training(logs_first), training(after=logs_after)], ids=["before", "first", "after"]
)
def test_metrics_do_not_force_equal_counts(script):
    run, counts = compare(script)
    assert counts[0] > 1.3 * counts[1]
    assert "cover this worker's micro-batches" in run.notes
    assert len(run.results[0][2]) == counts[0]


@pytest.mark.slow
def test_a_local_metric_is_the_workers_own_mean():
    def check(rank, loss, state):
        assert state["step"] < 2 or state["log"][-1] == pytest.approx(state["own"]) or rank.session is None

    compare(training(logs, after=check))


def test_a_metric_that_first_appears_later_is_also_computed_locally():
    _, counts = compare(training(logs_late))
    assert counts[0] > counts[1]


def gathered_rewards(rank, model, batch, state):
    rewards = batch["x"].sum()[None]
    return plain(rank, model, batch, state) * (rewards - rank.gather(rewards).mean())


def global_count(rank, model, batch, state):
    return plain(rank, model, batch, state) / rank.total(batch["y"].sum() + 3).item()


def constant_count(rank, model, batch, state):
    return plain(rank, model, batch, state) / rank.total(torch.tensor(7 + 10 * rank.index)).item()


def adaptive_weight(rank, model, batch, state):
    loss = plain(rank, model, batch, state)
    state["log"].append(rank.total(loss).item())
    return state["weight"] * loss


def adapt(rank, drawn, state):
    state["weight"] = 1.5 + sum(state["log"])


def hidden_state(rank, model, batch, state):
    outputs = model(batch["x"] + state.get("hidden", 0.0))
    state["hidden"] = outputs.detach().mean()
    return cross_entropy(outputs, batch["y"])


def counted(rank, model, batch, state):
    return plain(rank, model, batch, state) * 0.9 ** state["count"]


def by_rank(rank, model, batch, state):
    return plain(rank, model, batch, state) * (0.3 + rank.index)


def count_own_tokens(rank, drawn, state):
    state["tokens"] = sum(batch["x"].abs().sum() for batch in drawn)


def by_own_tokens(rank, model, batch, state):
    return plain(rank, model, batch, state) / state["tokens"]


def draws_itself(rank, model, batch, state):
    return plain(rank, model, next(state.setdefault("stream", stream(rank))), state)


def sometimes(rank, loss, state):
    if state["count"] % 6 == 1:
        rank.total(loss)


def barrier(rank, loss, state):
    rank.group.barrier(dist.BarrierOptions()).wait()


def with_handle(rank):
    return ({**batch, "handle": object()} for batch in stream(rank))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (training(gathered_rewards), "feeds the gradient"),
        (training(global_count), "a number that differs"),
        (training(constant_count), "feeds the gradient"),
        (training(adaptive_weight, before_step=adapt), "a number that differs"),
        (training(hidden_state), "depends on an earlier micro-batch"),
        (training(counted), "a number that differs"),
        (training(by_rank), "a number that differs"),
        (training(by_own_tokens, before_step=count_own_tokens), "a number that differs"),
        (training(draws_itself), "not computed from the tensors of the batch"),
        (training(after=sometimes), "runs a collective between"),
        (training(after=barrier), "runs a collective between"),
        (training(source=with_handle), "cannot be sent: it holds a object"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_batches_stay_with_a_reason(script, reason):
    run, counts = compare(script)
    assert counts[0] == counts[1]
    assert reason in run.notes and reason in run.warnings
    assert "cannot be sent" in reason or re.search(r"\(\S+/tests/\S+\.py:\d+\)", run.warnings)


def test_one_batch_that_cannot_be_sent_stays_alone():
    def source(rank):
        return ({**batch, "extra": {1} if number == 9 else None} for number, batch in enumerate(stream(rank)))

    run, counts = compare(training(source=source))
    assert counts[0] > counts[1] and "cannot be reassigned: a batch cannot be sent: it holds a set" in run.warnings


def test_any_worker_names_its_batch_that_cannot_be_sent(caplog):
    def source(rank):
        for number, batch in enumerate(stream(rank)):
            yield {**batch, "extra": {1} if number == 9 and rank.index else None}

    compare(training(source=source))
    assert "it holds a set; collate only tensors" in caplog.text


def feeds_late(rank, model, batch, state):
    return (gathered_rewards if state["step"] > 3 else plain)(rank, model, batch, state)


def barrier_late(rank, loss, state):
    if state["step"] > 3:
        barrier(rank, loss, state)


def own_schedule(rank, loss, state):
    state["optimizer"].param_groups[0]["lr"] *= 0.9


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "cause"),
    [
        (training(feeds_late), "may feed the gradient"),
        (training(after=barrier_late), "calls barrier at .*test_micro_steps.py"),
        (training(after=own_schedule), "parameters drift apart"),
    ],
    ids=["feeds", "barrier", "schedule"],
)
def test_a_problem_that_appears_only_later_ends_the_job(script, cause):
    with pytest.raises(DataError, match=f"{cause}.*partition.micro_batches=off"):
        with_hpcps(script)


def test_the_trial_is_repeated(monkeypatch):
    def late_counter(rank, model, batch, state):
        return (counted if state["step"] >= 3 else plain)(rank, model, batch, state)

    monkeypatch.setattr(steps, "_CHECK_INTERVAL", 2)
    run = with_hpcps(training(late_counter))
    assert "gradients of earlier steps may differ" in run.warnings


def test_a_repeated_trial_that_passes_lets_batches_move_again(monkeypatch):
    monkeypatch.setattr(steps, "_CHECK_INTERVAL", 2)
    _, counts = compare(training(source=lambda rank: stream(rank, (2,))))
    assert counts == [3 * 4 + 4 * 6, 3 * 4 + 4 * 2]


@pytest.mark.slow
def test_a_metric_that_first_follows_a_later_backward_pass_repeats_the_trial():
    def logs_now_and_then(rank, loss, state):
        if state["step"] == 3:
            logs_after(rank, loss, state)

    _, counts = compare(training(after=logs_now_and_then, source=lambda rank: stream(rank, (2,))))
    assert counts == [3 * 4 + 4 * 6, 3 * 4 + 4 * 2]


def test_a_sum_that_one_worker_calls_in_its_last_micro_batch_does_not_hang():
    def by_own_count(rank, loss, state):
        if state["count"] == 14:  # the fast worker's last micro-batch of the first uneven step
            logs_after(rank, loss, state)

    run, _ = compare(training(after=by_own_count, source=lambda rank: stream(rank, (2,))))
    assert [len(log) for *_, log in run.results] == [1, 1]


def test_a_periodic_sum_by_counters_that_have_come_to_differ_does_not_hang():
    def by_own_count(rank, loss, state):
        if state["count"] > 8 and not state["count"] % 7:
            logs_after(rank, loss, state)

    run, _ = compare(training(after=by_own_count, source=lambda rank: stream(rank, (2,))))
    assert "runs a collective between" in run.warnings


def test_a_barrier_that_one_worker_calls_in_its_last_micro_batch_ends_the_job():
    def by_own_count(rank, loss, state):
        if state["count"] == 14:
            barrier(rank, loss, state)

    with pytest.raises(DataError, match="calls barrier at .*test_micro_steps.py"):
        with_hpcps(training(after=by_own_count, source=lambda rank: stream(rank, (2,))))


def test_the_update_in_a_traced_last_micro_batch_is_no_part_of_the_next_loss():
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        batches = stream(rank, (2,))
        count = 0
        for _ in range(5):
            for batch in run_step(itertools.islice(batches, 3), model, session=rank.session, site=""):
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
    # They draw 84 and 336 samples. After the trial, two short and two long batches each make that 174 and 246.
    short, long = (sum(log) for *_, log in run.results)
    assert short >= 140 and long <= 280


def test_one_worker_may_skip_the_first_backward_pass():
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        batches = stream(rank)
        for step in range(3):
            dealt = run_step(itertools.islice(batches, NUM_ACCUMULATED), model, session=rank.session, site="")
            for number, batch in enumerate(dealt):
                loss = plain(rank, model, batch, None)
                if (rank.index, step, number) != (1, 0, 0):
                    rank.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        return flat(model)

    torch.testing.assert_close(with_hpcps(script).results, with_torch(script), atol=1e-6, rtol=0)


@pytest.mark.slow
def test_a_loop_that_is_refused_is_still_cut():
    def script(rank):
        model = rank.wrap(make_model())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.3)
        batches = iter(rank.loader(batch=4))
        for _ in range(12):
            for x, y in run_step(itertools.islice(batches, 2), model, session=rank.session, site=""):
                rank.backward(cross_entropy(model(x), y))
                barrier(rank, None, None)
            optimizer.step()
            optimizer.zero_grad()
        return flat(model)

    run = with_hpcps(script)
    assert run.is_uneven and "runs a collective between" in run.notes
    torch.testing.assert_close(run.results, with_torch(script), atol=1e-6, rtol=0)


@pytest.mark.slow
def test_a_loop_over_a_loader_counts_its_epochs():
    def script(rank):
        model = rank.wrap(make_model())
        loader = rank.loader(batch=5)
        for _ in range(3):
            batches = iter(loader)
            while drawn := list(itertools.islice(batches, 4)):
                for x, y in run_step(drawn, model, session=rank.session, site=""):
                    rank.backward(cross_entropy(model(x), y))

    run = with_hpcps(script)
    assert len(run.ranks[0].sizes) > len(run.ranks[1].sizes)
    assert {event["epoch"] for event in run.outcome.of_event("step")} == {0, 1, 2}
