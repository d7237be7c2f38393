"""Local steps with scripts whose ranks update different parameters or stop at different steps."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from ddp_ranks import with_torch
from local_write_scripts import EVEN, ddp, ddp_script, final, native

from hpcps.errors import ConfigError, DataError

pytestmark = pytest.mark.slow


def warnings_of(scripts):
    return "\n".join(scripts[0].rank.session.notices.warnings)


class Divided(torch.optim.Optimizer):
    """Each rank steps one parameter. The ranks exchange them in the step, or the script does after it."""

    def __init__(self, params, *, rank, exchanges=True):
        super().__init__(params, {})
        self.rank = rank
        self.exchanges = exchanges

    def step(self):
        own = self.param_groups[0]["params"][self.rank.index]
        own.data -= 0.1 * own.grad
        if self.exchanges:
            self.exchange()

    def exchange(self):
        for index, param in enumerate(self.param_groups[0]["params"]):
            param.data.copy_(self.rank.total(param * (index == self.rank.index)))


@pytest.mark.parametrize("in_step", [True, False])
def test_a_divided_update_keeps_one_group(in_step):
    def after_step(script, number):
        if not in_step:
            script.optimizer.exchange()

    scripts = ddp(after_step, make_optimizer=partial(Divided, exchanges=in_step))
    assert "one group, like sync mode: the script divides one update among all workers" in warnings_of(scripts)
    expected = with_torch(partial(ddp_script, after_step=lambda *_: None), 4)
    torch.testing.assert_close(final(scripts), final(expected), rtol=0, atol=1e-9)


def test_a_divided_update_that_begins_late_ends_the_job_with_the_cause():
    def after_step(script, number):
        if number == 12:
            script.optimizer = Divided(script.params, rank=script.rank)

    with pytest.raises(ConfigError, match="divides one update among all workers.*--sync-mode sync"):
        ddp(after_step)


def stop_apart(script, number):
    script.params[0].data.mul_(0.99)
    script.last = script.values()[:72]
    return number == (10 if script.index < 2 else 21)


@pytest.mark.parametrize("ssp", [0, 2])
def test_groups_of_a_ddp_script_that_stop_at_different_steps_merge(ssp):
    scripts = ddp(stop_apart, staleness={"ssp": ssp}, **EVEN)
    assert "left the training loop at different steps, from 10 to 21" in warnings_of(scripts)
    torch.testing.assert_close(final(scripts)[:72], (scripts[0].last + scripts[3].last) / 2)


def test_groups_that_stop_at_different_steps_and_need_each_other_end_with_the_cause():
    with pytest.raises(DataError, match="has reached barrier at .* after step 10, but rank . trains on.*all_reduce"):
        ddp(stop_apart)


def test_groups_of_a_native_script_that_stop_at_different_steps_merge():
    scripts = native(stop_apart, **EVEN)
    assert [len(each.history) for each in scripts] == [10, 10, 21, 21]
    torch.testing.assert_close(final(scripts)[:72], (scripts[0].last + scripts[3].last) / 2)
