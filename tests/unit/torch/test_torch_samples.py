"""The sample digest with which workers check that they hold the same data."""

from __future__ import annotations

import torch
from torch.utils.data import TensorDataset

from hpcps.torch.data.samples import digest_samples


def test_the_last_sample_of_many_is_found() -> None:
    """16,777,219 is no float32."""
    assert digest_samples(TensorDataset(torch.ones(()).expand(16_777_220)))
