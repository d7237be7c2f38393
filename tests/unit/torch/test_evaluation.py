"""Evaluation on all workers gives what one process gets from all samples."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from ranks import run_ranks
from sklearn.metrics import roc_auc_score
from torch.utils.data import TensorDataset

import hpcps.torch as ht
from hpcps.core.config import RunConfig
from hpcps.errors import DataError

SCORES = torch.rand(1000, generator=torch.Generator().manual_seed(0)).round(decimals=2)
LABELS = (torch.rand(1000, generator=torch.Generator().manual_seed(1)) < SCORES).long()
LABELS[:2] = torch.tensor([0, 1])
MODES = [
    RunConfig(),
    RunConfig(sync_mode="async"),
    RunConfig(sync_mode="hybrid", sync_group_size=2, local_steps="4"),
]


@pytest.mark.parametrize("dtype", [torch.int64, torch.bool, torch.bfloat16, torch.float64, torch.complex64])
def test_gather_is_exact_for_unequal_lengths(dtype):
    whole = (torch.arange(20).view(2, 10).T + (2**62 if dtype is torch.int64 else 0)).to(dtype)
    parts = [[], whole[:3], [whole[3:4], torch.empty(0), whole[4:]]]
    for found in run_ranks(lambda job: job.gather(parts[job.worker_index]), num_workers=3).results:
        torch.testing.assert_close(found, whole, rtol=0, atol=0)


@pytest.mark.parametrize("num_workers", [1, 2])
def test_gather_takes_numbers_arrays_and_nothing(num_workers):
    loss = torch.tensor(2.0, requires_grad=True)
    given = [0.1, [2**60 + 1, 3], np.arange(2)[::-1], [loss, loss * 2], []]
    found = run_ranks(lambda job: [job.gather(each).tolist() for each in given], num_workers=num_workers).results[0]
    assert found == [num_workers * each for each in ([0.1], [2**60 + 1, 3], [1, 0], [2, 4], [])]


@pytest.mark.parametrize(
    ("worker", "message"),
    [
        (lambda job: job.gather(torch.ones(2, 1 + job.worker_index)), r"rank 2 has shape \(2, 2\)"),
        (lambda job: job.gather([(SCORES, LABELS)]), "a tuple.*each quantity by itself"),
        (lambda job: job.gather({"scores": SCORES}), "this dict"),
        (lambda job: job.gather(SCORES.to_sparse()), "a sparse"),
        (lambda job: job.is_first and job.gather(SCORES), "gathers tensors"),
    ],
)
def test_a_wrong_gather_is_named(worker, message):
    with pytest.raises(DataError, match=message):
        run_ranks(worker, num_workers=2)


@pytest.mark.parametrize("scores", [SCORES, SCORES.bfloat16(), SCORES > 0.5, SCORES[:, None], torch.zeros(1000)])
def test_the_auc_counts_ties_as_scikit_learn_does(scores):
    expected = roc_auc_score(LABELS, scores.double())
    assert ht.roc_auc(list(scores.split(300)), LABELS.float()) == pytest.approx(expected, abs=1e-14)


def test_the_auc_of_bad_input():
    assert math.isnan(ht.roc_auc([], []))
    assert math.isnan(ht.roc_auc(SCORES, torch.ones(1000)))
    for scores, labels, message in [
        (LABELS, SCORES, "pass scores first"),
        (SCORES[1:], LABELS, "one score and one label"),
        (SCORES.view(-1, 2), LABELS.view(-1, 2), "one column at a time"),
        (SCORES * math.nan, LABELS, "1000 of 1000 scores are NaN"),
    ]:
        with pytest.raises(DataError, match=message):
            ht.roc_auc(scores, labels)


@pytest.fixture
def tm():
    return pytest.importorskip("torchmetrics")


def collection(tm):
    kinds = (tm.AUROC, tm.AveragePrecision, tm.Accuracy, tm.F1Score, tm.ConfusionMatrix)
    return tm.MetricCollection([kind(task="binary") for kind in kinds])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The ``compute`` method")
@pytest.mark.parametrize("config", MODES, ids=lambda config: config.sync_mode)
@pytest.mark.parametrize("size", [2, 1000])
def test_metrics_cover_all_workers_during_and_after_an_epoch(tm, config, size):
    def worker(job):
        model = torch.nn.Linear(1, 1)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader = ht.DistributedLoader(TensorDataset(SCORES, LABELS), 250, job)
        tests = ht.DistributedLoader(TensorDataset(SCORES[:size], LABELS[:size]), 333, job, train=False)
        tested, trained = collection(tm), tm.AUROC(task="binary")

        def evaluate():
            tested.reset()
            batches = []
            for batch in tests:
                tested.update(*batch)
                batches.append(batch)
            torch.testing.assert_close(tested.compute(), expected)
            auc = ht.roc_auc(job.gather([x for x, _ in batches]), job.gather([y for _, y in batches]))
            assert auc == pytest.approx(roc_auc_score(LABELS[:size], SCORES[:size]), abs=1e-14)

        for _ in job.epochs(2):
            for index, (x, y) in enumerate(loader):
                optimizer.zero_grad()
                model(x[:, None]).mean().backward()
                optimizer.step()
                trained(x, y)
                if index == 1:
                    evaluate()
            assert trained.compute() == pytest.approx(roc_auc_score(LABELS, SCORES))
            evaluate()

    expected = collection(tm)(SCORES[:size], LABELS[:size])
    run_ranks(worker, num_workers=4, config=config)


@pytest.mark.slow
def test_metrics_with_unreduced_states_and_unequal_numbers_of_batches(tm):
    data = TensorDataset(SCORES, LABELS, torch.arange(1000) % 7)

    def evaluate(batches):
        by_user, correlation, total = tm.retrieval.RetrievalPrecision(), tm.PearsonCorrCoef(), 2 * tm.SumMetric()
        for scores, labels, users in batches:
            by_user.update(scores + 1, labels, users)
            correlation.update(scores, labels.float())
            total.update(scores)
        return by_user.compute(), correlation.compute(), total.compute()

    found = run_ranks(lambda job: evaluate(ht.DistributedLoader(data, 333, job, train=False)), num_workers=3).results
    torch.testing.assert_close(found, 3 * [evaluate([data.tensors])])


@pytest.mark.slow
@pytest.mark.parametrize("syncs", [True, False])
def test_one_worker_may_evaluate_alone(tm, syncs, caplog):
    def worker(job):
        metric = tm.SumMetric(sync_on_compute=syncs)

        def evaluate():
            if job.is_first:
                metric.reset()
                metric.update(LABELS)
                assert metric.compute() == LABELS.sum()

        for _ in ht.DistributedLoader(TensorDataset(SCORES), 500, job, train=False):
            evaluate()
        evaluate()

    run_ranks(worker, num_workers=2)
    assert caplog.text.count("covers only the samples that this worker gave it") == syncs


@pytest.mark.slow
def test_one_worker_cannot_read_an_evaluation_loader_alone():
    def worker(job):
        loader = ht.DistributedLoader(TensorDataset(SCORES), 500, job, train=False)
        return job.is_first and list(loader)

    with pytest.raises(DataError, match="has read its part of evaluation loader 0.*same control flow"):
        run_ranks(worker, num_workers=2)


def test_a_metric_of_the_job_cannot_be_computed_after_it(tm):
    def worker(job):
        metric = tm.SumMetric()
        for (scores,) in ht.DistributedLoader(TensorDataset(SCORES), 500, job, train=False):
            metric.update(scores)
        job.close()
        with pytest.raises(DataError, match="the job is over, and it holds only this worker's samples"):
            metric.compute()

    run_ranks(worker, num_workers=2)


def test_one_worker_cannot_compute_the_metric_of_all(tm):
    def worker(job):
        metric = tm.SumMetric()
        for (x,) in ht.DistributedLoader(TensorDataset(SCORES), 500, job, train=False):
            metric.update(x)
        return job.is_first and metric.compute()

    with pytest.raises(DataError, match="computes SumMetric over all workers"):
        run_ranks(worker, num_workers=2)


@pytest.mark.slow
def test_a_running_value_in_the_loop_does_not_become_the_result(tm):
    def worker(job):
        metrics = collection(tm)
        for batch in ht.DistributedLoader(TensorDataset(SCORES, LABELS), 500, job, train=False):
            metrics.update(*batch)
            metrics.compute()
        return metrics.compute()

    torch.testing.assert_close(run_ranks(worker, num_workers=2).results, 2 * [collection(tm)(SCORES, LABELS)])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The ``compute`` method")
@pytest.mark.parametrize(("size", "mean"), [(8, 3.5), (1, 0.0)], ids=["all have samples", "one is idle"])
@pytest.mark.parametrize("method", ["update", "forward"])
def test_a_running_metric_covers_the_windows_of_all_workers(tm, size, mean, method):
    def worker(job):
        metric, found = tm.aggregation.RunningMean(window=5), []
        for offset in (0, 10):
            metric.reset()
            for x in ht.DistributedLoader(torch.arange(float(size)), 4, job, train=False):
                getattr(metric, method)(x + offset)
            found.append(float(metric.compute()))
        return found

    assert run_ranks(worker, num_workers=2).results == [[mean, mean + 10]] * 2
