"""Hybrid jobs with ``merge.floor``."""

from __future__ import annotations

import math
import shutil
from functools import partial

import pytest
import torch
from local_step_scripts import AT_ONCE, BATCH, adam, assert_all, flat, make_data, make_model, settings, step, train
from local_write_scripts import ddp, final, native
from ranks import run_ranks

from hpcps.server.outer_optimizer import raise_singular_values_

pytestmark = pytest.mark.slow
FLOOR = {"floor": 1.8}
DATA = make_data(11 * BATCH)


@torch.no_grad()
def merge_(merged, models, first_rows):
    """``first_rows`` has the whole rows of the first matrix in each shard; a split row gets the plain mean."""
    for values, large, small in zip(*(model.parameters() for model in (merged, *models)), strict=True):
        change = (2 * large + small) / 3 - values
        for rows in {(40, 6): first_rows, (3, 40): [slice(3)]}.get(tuple(change.shape), []):
            raise_singular_values_(change[rows].numpy().reshape(-1), start=0, row_elems=change.shape[1], factor=1.8)
        values += change
        large.copy_(values)
        small.copy_(values)


def simulate(first_rows):
    merged, *models = (make_model() for _ in range(3))
    optimizers = [adam(model.parameters()) for model in models]
    for x, y in zip(*(each.split(BATCH) for each in DATA.tensors), strict=True):
        for model, optimizer, xs, ys in zip(models, optimizers, x.split(8), y.split(8), strict=True):
            step(model, optimizer, xs, ys)
        merge_(merged, models, first_rows)
    return flat(merged)


@pytest.mark.parametrize(
    ("shard_bytes", "first_rows"), [(4096, [slice(40)]), (2048, [slice(33), slice(34, 40)])], ids=["whole", "split"]
)
def test_servers_raise_the_rows_that_a_shard_holds_also_after_it_has_migrated(shard_bytes, first_rows):
    def migrate(job):
        if job.is_first and job.num_steps % 3 == 0:
            job.use_servers([job.num_steps // 3 % 2])

    config = settings(merge=AT_ONCE | FLOOR, local_steps=1, comm={"shard_bytes": shard_bytes})
    worker = partial(train, data=DATA, make_optimizer=adam, epochs=1, each_step=migrate)
    outcome = run_ranks(worker, num_workers=4, num_servers=2, config=config)
    assert sum(stats.num_moves for stats in outcome.stats)
    assert_all(outcome, simulate(first_rows), 1e-9)


def test_a_resume_ends_as_the_whole_run(tmp_path):
    config = settings(merge=AT_ONCE | FLOOR, partition={"min_batch_size": 3, "max_batch_size": 3}, local_steps=1)
    worker = partial(train, data=DATA, make_optimizer=adam, folder=tmp_path)
    whole = run_ranks(worker, num_workers=4, config=config)
    _, *later = sorted(tmp_path.glob("step-*"))
    assert later
    for each in later:
        shutil.rmtree(each)
    assert_all(run_ranks(worker, num_workers=4, config=config), whole.results[0], 1e-9)


@pytest.mark.parametrize("run", [native, ddp])
def test_assigned_weights_hold_exactly_even_after_nan(run):
    def after_step(script, number):
        if number == 7:
            script.optimizer.param_groups[0]["lr"] = math.nan
        if number == 14:
            for param, values in zip(script.params, list(script.initial.values())[1:], strict=True):
                param.data.copy_(values)
            script.optimizer.param_groups[0]["lr"] = 0.0

    scripts = run(after_step, merge=FLOOR)
    assert torch.equal(final(scripts), scripts[0].history[0])
