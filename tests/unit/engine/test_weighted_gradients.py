"""A weighted gradient has torch's bits, whichever kernel scales it."""

import pytest
import torch

from hpcps.engine.reduce.reduction import copy_weighted_


def test_the_zero_gradient_of_a_sign_has_no_memory_to_scale():
    param = torch.ones(1031, 517, requires_grad=True)
    total = torch.ones_like(param)
    copy_weighted_(total, torch.autograd.grad(param.sgn().sum(), param)[0], 0.5)
    assert not total.any()


@pytest.mark.parametrize("is_transposed", [False, True])
@pytest.mark.parametrize("shape", [(3, 5), (1031, 517)])
def test_a_gradient_is_scaled_like_torch(shape, is_transposed):
    gradient = torch.randn(shape, generator=torch.Generator().manual_seed(0))
    gradient[0, :4] = torch.tensor([-0.0, torch.inf, 1e-42, 3e38])
    gradient = gradient.T if is_transposed else gradient
    total = torch.full((gradient.numel() + 1,), torch.nan)[1:].view(gradient.shape)
    copy_weighted_(total, gradient, 4 / 3)
    assert torch.equal(total.view(torch.int32), (gradient * (4 / 3)).view(torch.int32))
