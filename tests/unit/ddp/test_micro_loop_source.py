"""Which accelerate loops may make another number of iterations than under torchrun."""

from __future__ import annotations

import contextlib
import runpy
import sys
import types

import pytest
from tqdm import tqdm

from hpcps.ddp.micro.loop_source import read_loop

SCRIPT = """\
done = total = 0
losses = []
for {header}:
    with accelerator.accumulate(model):
        loss = model(batch)
        loss += 1
        accelerator.backward(loss)
        optimizer.step()
    if accelerator.sync_gradients:
        done += 1
        losses.append(loss)
    {extra}
"""


class AcceleratedOptimizer:
    def step(self):
        pass


class AcceleratedScheduler(AcceleratedOptimizer):
    def __init__(self, step_with_optimizer=True, **attributes):
        self.step_with_optimizer = step_with_optimizer
        self.scheduler = types.SimpleNamespace(**attributes)


class Loader:
    def __iter__(self):
        self.loop = read_loop(sys._getframe(1), self)
        yield from ()


def loop_of(folder, header="batch in loader", extra="pass"):
    loader = Loader()
    path = folder / "train.py"
    path.write_text(SCRIPT.format(header=header, extra=extra))
    accelerator = types.SimpleNamespace(gradient_state=None, accumulate=contextlib.nullcontext)
    names = {"loader": loader, "accelerator": accelerator, "optimizer": AcceleratedOptimizer(), "tqdm": tqdm}
    others = {"bar": tqdm(loader), "args": types.SimpleNamespace(tracks=False, logs=True), "ema": object()}
    schedulers = {
        "scheduler": AcceleratedScheduler(),
        "each_batch": AcceleratedScheduler(step_with_optimizer=False),
        "one_cycle": AcceleratedScheduler(total_steps=10),
    }
    runpy.run_path(str(path), names | others | schedulers)
    return loader.loop


@pytest.mark.parametrize(
    "parts",
    [
        {},
        {"header": "step, batch in enumerate(tqdm(loader, leave=False))"},
        {"header": "batch in bar", "extra": "bar.set_postfix(loss=loss.item())"},
        {"extra": "scheduler.step()"},
        {"extra": "if done >= 10: break"},
        {"extra": "if args.tracks: total += loss"},
        {"extra": "if done % 5 == 0 and accelerator.sync_gradients: accelerator.save_state()"},
        {"extra": "batch = {key: value.to(1) for key, value in batch.items()}; batch['x'] = 1; batch.pop('y')"},
    ],
    ids=str,
)
def test_a_loop_that_keeps_nothing_between_iterations_is_accepted(tmp_path, parts):
    assert loop_of(tmp_path, **parts).objection == ""


@pytest.mark.parametrize(
    "extra",
    [
        "total += loss",
        "total = total + 1",
        "if args.logs: total += loss",
        "args.count = loss",
        "losses.append(loss)",
        "ema.update(model)",
        "each_batch.step()",
        "one_cycle.step()",
        "if done % 5 == 0: accelerator.save_state()",
        "if not accelerator.sync_gradients: total += 1",
        "if loss > 3: break",
        "if done: continue",
        "while True: pass",
        "accelerator.clip_grad_norm_(model.parameters(), 1.0)",
        "for meter in meters: meter.update(1)",
        "for group in optimizer.param_groups: group['lr'] = 0.1",
        "meter = args.meter; meter.update(1)",
    ],
)
def test_a_statement_that_outlives_its_iteration_is_named(tmp_path, extra):
    assert loop_of(tmp_path, extra=extra).objection.startswith(f"{tmp_path}/train.py:12 ")


@pytest.mark.parametrize(
    ("header", "line"),
    [("step, batch in enumerate(loader)", 12), ("batch, step in zip(loader, range(9))", 3)],
)
def test_a_loop_that_counts_its_batches_is_named(tmp_path, header, line):
    assert loop_of(tmp_path, header, "print(step)").objection.startswith(f"{tmp_path}/train.py:{line} ")


def test_a_loop_without_accumulation_and_a_call_of_next_are_no_training_loops():
    loader = Loader()
    for _ in loader:
        pass
    assert loader.loop is None
    next(iter(loader), None)
    assert loader.loop is None
