"""Which writes to a tensor are noticed."""

from __future__ import annotations

import pytest
import torch

from hpcps.engine.model.write_watch import WriteWatch


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.complex128])
@pytest.mark.parametrize(
    "write", [torch.Tensor.neg_, lambda x: x.mul_(0.5), lambda x: x[5, 7].zero_(), lambda x: x.copy_(x.flip(0))]
)
def test_a_write_through_data_is_noticed(dtype, write):
    tensors = [torch.randn(510, 64, dtype=dtype, generator=torch.Generator().manual_seed(0)).T for _ in range(2)]
    watch = WriteWatch(tensors)
    write(tensors[1].data)
    assert list(watch.changed()) == [1]


@pytest.mark.parametrize("numel", [3, 254, 765, 9000, 100_000])
def test_a_watch_follows_new_storage_and_tells_one_element_from_all(numel):
    tensor = torch.arange(1.0, numel + 1)
    watch = WriteWatch([tensor])
    tensor.data = tensor.clone()
    assert not watch.changed()
    for at in range(0, numel, 1 + numel // 50):
        tensor.data[at] += 1
        assert 0 < watch.changed()[0] < 0.5
        watch.note()
        assert not watch.changed()
    tensor.data = tensor * 1.1
    assert watch.changed() == {0: 1.0}
