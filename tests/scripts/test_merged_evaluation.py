"""With several groups, an evaluation sees one model, and merges cover the script's copies of it."""

from __future__ import annotations

import copy
import time
from functools import partial

import pytest
import torch
from local_step_scripts import AT_ONCE, BATCH, adam, flat, groupings, make_data, make_model, settings, sgd, step
from ranks import run_ranks
from torch import nn

import hpcps.torch as ht
from hpcps.errors import DataError

DATA = make_data(7 * BATCH)
MODES = {
    "local steps": settings(),
    "gradients": settings(local_steps="off"),
    "async": settings(sync_mode="async", sync_group_size=None, local_steps=None),
}


def prepare(job, model):
    optimizer = ht.DistributedOptimizer(adam(model.parameters()), model, job)
    return optimizer, ht.DistributedLoader(DATA, BATCH, job), ht.DistributedLoader(DATA, 40, job, train=False)


def score(model, batches):
    return sum(nn.functional.cross_entropy(model(x), y, reduction="sum").item() for x, y in batches)


@pytest.mark.parametrize("mode", MODES)
def test_validation_scores_the_model_that_is_saved(mode):
    def worker(job):
        model = nn.Sequential(nn.BatchNorm1d(6).double(), make_model())
        optimizer, train, test = prepare(job, model)

        def validate():
            with torch.inference_mode():
                found.append((job.sum(score(model.eval(), test)), copy.deepcopy(model.state_dict())))
            model.train()

        found = []
        for _ in job.epochs(2):
            for index, (x, y) in enumerate(train):
                step(model, optimizer, x, y)
                if index == 4:
                    validate()
            validate()
        return found

    outcome = run_ranks(worker, num_workers=4, config=MODES[mode])
    saved = nn.Sequential(nn.BatchNorm1d(6).double(), make_model()).eval()
    assert len({reported for reported, _ in outcome.results[0]}) == 4
    for (reported, state), *others in zip(*outcome.results, strict=True):
        torch.testing.assert_close([each for _, each in others], [state] * 3, rtol=0, atol=0)
        saved.load_state_dict(state)
        assert reported == pytest.approx(score(saved, [DATA.tensors]))


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("calls_eval", [True, False])
def test_validation_without_a_loader_scores_the_model_that_is_saved(mode, calls_eval):
    def worker(job):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        own = [tuple(each[job.worker_index :: 4] for each in DATA.tensors)]

        def validate():
            with torch.no_grad():
                found.append(job.sum(score(model.eval() if calls_eval else model, own)))
            if job.is_first:
                saved.append(copy.deepcopy(model))
            model.train()

        found, saved = [], []
        for _ in job.epochs(2):
            for index, (x, y) in enumerate(train):
                step(model, optimizer, x, y)
                if index == 4:
                    validate()
            validate()
        return found, saved

    found, saved = run_ranks(worker, num_workers=4, config=MODES[mode]).results[0]
    assert len(set(found)) == 4
    assert found == pytest.approx([score(each, [DATA.tensors]) for each in saved])


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("place", ["end of an epoch", "before a barrier", "after a break"])
def test_one_worker_saves_the_merged_model(mode, place):
    def worker(job):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        saved, held = [], []
        for _ in job.epochs(3):
            held.append(flat(model))
            for index, (x, y) in enumerate(train):
                if place == "after a break" and index == 4:
                    break
                step(model, optimizer, x, y)
            if job.is_first:
                saved.append(torch.cat([each.flatten() for each in model.state_dict().values()]))
            if place == "before a barrier":
                job.barrier()
        return saved, [*held[1:], flat(model)]

    results = run_ranks(worker, num_workers=4, config=MODES[mode]).results
    torch.testing.assert_close([held for _, held in results], [results[0][0]] * 4, rtol=0, atol=0)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("readers", [(0,), (0, 1), (0, 2), (1, 2, 3)])
def test_readers_do_not_wait_for_workers_that_train_on(mode, readers, caplog):
    def worker(job):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        for _ in job.epochs(2):
            for x, y in train:
                step(model, optimizer, x, y)
                if job.worker_index in readers:
                    model.state_dict()
        return flat(model)

    first, *others = run_ranks(worker, num_workers=4, config=MODES[mode]).results
    torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)
    assert "neither trained nor ended" not in caplog.text


def saved_values(model):
    return torch.cat([each.flatten() for each in model.state_dict().values()])


def evaluated_values(model):
    with torch.no_grad():
        model.eval()(DATA.tensors[0])
    nn.Identity()(DATA.tensors[0])  # as a transform of the validation data does
    model.train()
    return flat(model)


def values_evaluated_with_gradients(model):
    model.eval()(DATA.tensors[0])
    model.train()
    return flat(model)


def values_before_an_undone_edit(model):
    values = saved_values(model)
    for param in model.parameters():
        param.data.mul_(0.9).div_(0.9)
    return values


def values_after_a_swap(model):
    kept = copy.deepcopy(model.state_dict())
    model.load_state_dict({name: torch.zeros_like(each) for name, each in kept.items()})
    model.load_state_dict(kept)
    return flat(model)


@pytest.mark.parametrize(
    "read",
    [
        saved_values,
        evaluated_values,
        values_evaluated_with_gradients,
        values_after_a_swap,
        values_before_an_undone_edit,
    ],
)
@pytest.mark.parametrize("place", ["before the step", "after the step", "between two steps of a batch"])
def test_workers_that_read_while_others_train_get_the_last_merged_model(place, read):
    def worker(job, readers):
        def read_at(here):
            if here == place and index == 5 and job.worker_index in readers:
                found.extend([flat(model), read(model)])

        model = make_model()
        optimizer, train, _ = prepare(job, model)
        found = []
        for _ in job.epochs(1):
            for index, (x, y) in enumerate(train):  # noqa: B007
                read_at("before the step")
                step(model, optimizer, x, y)
                read_at("between two steps of a batch")
                step(model, optimizer, x, y)
                read_at("after the step")
        return flat(model), *found

    config = settings(merge=AT_ONCE)
    first, _, third, _ = run_ranks(lambda job: worker(job, (0, 2)), num_workers=4, config=config).results
    assert not torch.equal(first[1], third[1]) and torch.equal(first[2], third[2])
    assert not torch.equal(first[2], flat(make_model()))
    assert torch.equal(first[0], run_ranks(lambda job: worker(job, ()), num_workers=4, config=config).results[0][0])


def test_a_script_that_trains_in_eval_mode_keeps_its_replicas_equal_after_one_has_read():
    def worker(job):
        model = make_model().eval()
        optimizer, train, _ = prepare(job, model)
        for _ in job.epochs(1):
            for index, (x, y) in enumerate(train):
                if index == 5 and job.is_first:
                    model.state_dict()
                step(model, optimizer, x, y)
                if index == 5:
                    found = flat(model)
        return found

    first, second, third, _ = run_ranks(worker, num_workers=4, config=settings(merge=AT_ONCE)).results
    assert torch.equal(first, second) and not torch.equal(first, third)


def test_a_pass_without_gradients_in_training_mode_belongs_to_the_step():
    """As for pseudo-labels. It may wait for the group, so it neither merges nor borrows."""

    def worker(job, labels):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        seen = []
        for _ in job.epochs(1):
            for x, y in train:
                if labels:
                    with torch.no_grad():
                        model(x)
                seen.append(flat(model))
                step(model, optimizer, x, y)
        return seen

    config = settings(merge=AT_ONCE)
    found, plain = (run_ranks(partial(worker, labels=each), num_workers=4, config=config) for each in (True, False))
    torch.testing.assert_close(found.results, plain.results, rtol=0, atol=0)


def test_what_all_workers_write_after_one_has_read_stays():
    def worker(job):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        for _ in job.epochs(1):
            for index, (x, y) in enumerate(train):
                if index == 6:
                    found = model[0].weight[0, 0].item()
                step(model, optimizer, x, y)
                if index == 5:
                    if job.is_first:
                        model.state_dict()
                    model[0].weight.data[0, 0] = 0
        return found

    assert run_ranks(worker, num_workers=4, config=settings(merge=AT_ONCE)).results == [0] * 4


@pytest.mark.parametrize("mode", MODES)
def test_one_worker_saves_the_merged_model_before_all_leave_the_loop(mode):
    def worker(job):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        for _ in job.epochs(1):
            for index, (x, y) in enumerate(train):
                if index == 5:
                    saved = saved_values(model) if job.is_first else None
                    break
                step(model, optimizer, x, y)
        return saved, flat(model)

    saved, final = run_ranks(worker, num_workers=4, config=MODES[mode]).results[0]
    assert torch.equal(saved, final)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("read", [saved_values, evaluated_values])
def test_all_workers_read_the_merged_model_before_they_train_on_a_batch(mode, read):
    def worker(job):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        for _ in job.epochs(1):
            for index, (x, y) in enumerate(train):
                if index == 5:
                    found = read(model)
                step(model, optimizer, x, y)
        return found

    first, *others = run_ranks(worker, num_workers=4, config=MODES[mode]).results
    torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)


@pytest.mark.parametrize("mode", MODES)
def test_weights_that_are_swapped_in_for_an_evaluation_stay(mode):
    def worker(job):
        model = make_model()
        other = copy.deepcopy(model.state_dict())
        optimizer, train, test = prepare(job, model)
        for _ in job.epochs(2):
            for x, y in train:
                step(model, optimizer, x, y)
            trained = copy.deepcopy(model.state_dict())
            model.load_state_dict(other)
            reported = job.sum(score(model, test))
            model.load_state_dict(trained)
        return reported, flat(model)

    for reported, params in run_ranks(worker, num_workers=4, config=MODES[mode]).results:
        assert reported == pytest.approx(score(make_model(), [DATA.tensors]))
        assert params.dist(flat(make_model())) > 0.1


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("place", [0, 3])
def test_all_workers_evaluate_and_save_the_same_rows_of_a_table(mode, place):
    def worker(job):
        model = nn.Sequential(ht.ServerEmbedding(3, 6), nn.Linear(6, 3))
        optimizer = ht.DistributedOptimizer(sgd(model.parameters()), model, job)
        train, test = (ht.DistributedLoader(DATA, BATCH, job, train=each) for each in (True, False))
        found = []
        for epoch in job.epochs(2):
            for index, (_, y) in enumerate(train):
                if epoch and index == place:
                    with torch.no_grad():
                        for _ in test:
                            time.sleep(0.02 * job.is_first)  # a straggler
                            found.append(model(torch.arange(3)))
                    job.sum(0) if place else None
                    time.sleep(0.1 * job.is_first)
                    found.append(model.state_dict())
                step(model, optimizer, y, y)
        return found

    first, *others = run_ranks(worker, num_workers=4, config=MODES[mode]).results
    torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)


@pytest.mark.parametrize("mode", MODES)
def test_rows_stay_while_the_first_worker_saves_what_all_have_validated_without_a_loader(mode):
    def worker(job):
        model = nn.Sequential(ht.ServerEmbedding(3, 6), nn.Linear(6, 3))
        optimizer = ht.DistributedOptimizer(sgd(model.parameters()), model, job)
        train = ht.DistributedLoader(DATA, BATCH, job)
        found = []
        for _ in job.epochs(3):
            for _, y in train:
                step(model.train(), optimizer, y, y)
            with torch.no_grad():
                found.append(model.eval()[0](torch.arange(3)))
            if job.is_first:
                time.sleep(0.1)  # a straggler
                assert torch.equal(model.state_dict()["0.weight"], found[-1])
        return found

    first, *others = run_ranks(worker, num_workers=4, config=MODES[mode]).results
    torch.testing.assert_close(others, [first] * 3, rtol=0, atol=0)


def test_all_workers_validate_the_same_moving_average():
    def worker(job):
        model = make_model()
        average = torch.optim.swa_utils.AveragedModel(model)
        optimizer, train, _ = prepare(job, model)
        found = []
        for _ in job.epochs(2):
            for x, y in train:
                step(model, optimizer, x, y)
                average.update_parameters(model)
            with torch.no_grad():
                found.append(score(average.eval(), [DATA.tensors]))
        return found

    first, *others = run_ranks(worker, num_workers=4, config=settings()).results
    assert others == [first] * 3


@pytest.mark.parametrize("size", [1, 2])
def test_a_kept_average_with_batch_norm_reproduces_its_score(size):
    def worker(job):
        model = nn.Sequential(nn.Linear(6, 32), nn.BatchNorm1d(32), nn.Linear(32, 6), make_model()).double()
        model[0].weight.data *= torch.logspace(-1, 1.5, 32)[:, None]  # so that the variances resemble no parameter
        optimizer, train, test = prepare(job, model)
        average = copy.deepcopy(model).eval().requires_grad_(False)
        best = {}
        job.checkpoint(best=best, average=average)
        for _ in job.epochs(3):
            for x, y in train:
                step(model, optimizer, x, y)
                for kept, now in zip(average.parameters(), model.parameters(), strict=True):
                    kept.lerp_(now.detach(), 0.1)
                for kept, now in zip(average.buffers(), model.buffers(), strict=True):
                    kept.copy_(now)
            if not best:
                best.update(score=job.sum(score(average, test)), state=copy.deepcopy(average.state_dict()))
        average.load_state_dict(best["state"])
        return best["score"], score(average, [DATA.tensors])

    for kept, reloaded in run_ranks(worker, num_workers=4, config=settings(sync_group_size=size)).results:
        assert reloaded == pytest.approx(kept, rel=1e-12)


def test_a_worker_that_evaluates_alone_is_named():
    def worker(job):
        model = make_model()
        optimizer, train, test = prepare(job, model)
        for _ in job.epochs(2):
            for x, y in train:
                step(model, optimizer, x, y)
            if job.is_first:
                score(model, test)

    with pytest.raises(DataError, match="begins an evaluation, for which the groups merge"):
        run_ranks(worker, num_workers=4, config=settings())


class Average:
    """Its ``state_dict`` holds copies."""

    def __init__(self, model):
        self.values = [each.detach().clone() for each in model.parameters()]

    def state_dict(self):
        return {"values": [each.clone() for each in self.values]}

    def load_state_dict(self, state):
        self.values = state["values"]


@pytest.mark.parametrize("size", [1, 2])
def test_copies_get_the_mean_and_what_one_worker_keeps_stays(size):
    def worker(job):
        model = make_model()
        optimizer, train, _ = prepare(job, model)
        module, best, average = copy.deepcopy(model), copy.deepcopy(model), Average(model)
        noise = torch.randn(40, 6, generator=torch.Generator().manual_seed(job.rank))
        state = {"own": [noise], "squares": {"first": torch.zeros(40, 6)}}
        job.checkpoint(average=average, best=best, state=state)
        for x, y in train:
            step(model, optimizer, x, y)
            for param, *copies in zip(model.parameters(), module.parameters(), average.values, strict=True):
                for each in copies:
                    each.data.lerp_(param.data, 0.3)
            state["squares"]["first"] += model[0].weight.grad.square()
            noise.add_(0.01)
            if job.is_first:
                best.load_state_dict(model.state_dict())

        def read():
            return [
                each.clone() for each in (flat(module), average.values[0], state["squares"]["first"], noise, flat(best))
            ]

        before = read()
        job.finish()
        return before, read()

    config = settings(sync_group_size=size, capacity={"prior": [1] * 2 * size, "rebalance": False})
    outcome = run_ranks(worker, num_workers=2 * size, config=config)
    assert groupings(outcome) == [[size, size]]
    num_merged = 3 if size > 1 else 2  # groups of one do not show that the squares should be equal
    for before, after in outcome.results:
        torch.testing.assert_close(after[num_merged:], before[num_merged:], rtol=0, atol=0)
        for at in range(num_merged):
            assert not torch.equal(after[at], before[at])
            torch.testing.assert_close(after[at], torch.stack([each[at] for each, _ in outcome.results]).mean(0))


@pytest.mark.parametrize("size", [1, 2])
def test_an_unregistered_average_is_as_good_as_the_mean_of_the_groups(size):
    points = make_data(120 * BATCH).tensors[0]
    x, y = points[-400:], points[-400:, :3].argmax(1)
    data = torch.utils.data.TensorDataset(points[:-400], points[:-400, :3].argmax(1))

    def worker(job):
        model = make_model()
        optimizer = ht.DistributedOptimizer(adam(model.parameters()), model, job)
        average = flat(model)
        for batch in ht.DistributedLoader(data, BATCH, job):
            step(model, optimizer, *batch)
            average.lerp_(flat(model), 0.1)
        job.finish()
        return average

    def loss(values):
        model = make_model()
        nn.utils.vector_to_parameters(values, model.parameters())
        return score(model, [(x, y)])

    config = settings(sync_group_size=size, capacity={"prior": [1] * 2 * size, "rebalance": False}, merge=AT_ONCE)
    averages = run_ranks(worker, num_workers=2 * size, config=config).results
    assert not torch.equal(averages[0], averages[-1])
    merged = loss(torch.stack(averages).mean(0))
    assert merged < 0.5 * loss(flat(make_model()))
    assert max(map(loss, averages)) < 1.1 * merged
