"""Members and keyword arguments of released classes still work under their old names."""

from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from hpcps.ddp.gradients.reduction import Reduction
from hpcps.ddp.micro.running import Step
from hpcps.torch.gradient.collector import Collector
from hpcps.torch.gradient.group import GroupGradients
from hpcps.worker.columns import RowFormat
from hpcps.worker.step_state import GroupSum, StepState


def test_a_method_that_has_moved_to_a_part_is_forwarded():
    param, gradient = torch.nn.Parameter(torch.zeros(2)), torch.ones(2)
    gradients = object.__new__(GroupGradients)
    gradients.collector = Collector(SimpleNamespace(params=[param]), StepState(0), None, False)
    gradients.expose(0, gradient)
    assert param.grad is gradient
    assert gradients.is_exposed(0)
    assert gradients.take_plain == gradients.collector.take_plain


def test_a_renamed_field_can_be_passed_read_and_set():
    with pytest.warns(DeprecationWarning, match="use check"):
        step = Step(group=None, num_drawn=1, num_samples=1, trial="first")
    assert step.trial == step.check == "first"
    step.trial = "second"
    assert step.check == "second"
    with pytest.raises(TypeError, match="trial"):
        Step(group=None, num_drawn=1, num_samples=1, trial="one", check="another")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_moved_module_has_its_old_fields_and_constants():
    from hpcps.ddp.loaders import Part, Status

    part = Part([1], share=0.5, digest=0, total=2)
    assert (part.share, part._replace(share=2.0).size_ratio) == (0.5, 2.0)
    assert Status.EVEN is Status.UNBALANCED


def test_a_summary_takes_and_gives_rows_without_names():
    states, sizes = [StepState(0), StepState(1)], {"num_members": 2, "num_shared": 0}
    total = sum(state.summary(row=[7 + at, 3], batch_id=1, member=at, **sizes) for at, state in enumerate(states))
    summed = states[0].on_summary(total, **sizes)
    assert summed.rows.tolist() == [[7, 3], [8, 3]]
    assert summed.lead == GroupSum(computed=[True, True], rows=summed.rows).lead == 1


def test_a_reduction_takes_and_gives_rows_without_names():
    table = [[0.25, 3], [0.75, 4]]
    average = Mock(return_value=RowFormat("batch_frac", num_arrived=1).unpack(np.array(table)))
    assert Reduction.finish(Mock(average=average), batch_frac=0.25, facts=[3]).tolist() == table
    average.assert_called_once_with(batch_frac=0.25, num_arrived=[3], is_divided=False)
