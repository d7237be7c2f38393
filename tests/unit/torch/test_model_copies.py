"""Which of a script's tensors count as copies of its model, and which writes are noticed."""

from __future__ import annotations

import copy

import pytest
import torch

from hpcps.core.layout import Piece, Shard
from hpcps.torch.model.model_copies import ModelCopies
from hpcps.torch.model.shard_parameters import ShardParameters
from hpcps.torch.model.write_watch import WriteWatch
from hpcps.torch.update.derived_state import state_holders


@pytest.mark.slow
def test_averages_are_copies_and_a_history_or_unrelated_state_is_not_merged():
    torch.manual_seed(0)
    model = torch.nn.Linear(23, 19)
    copies = ModelCopies(list(model.parameters()))
    teacher = copy.deepcopy(model)
    average = {name: 0.9 * each for name, each in model.state_dict().items()}
    history = [model.weight.detach().clone() for _ in range(3)]
    unrelated = [torch.randn_like(each) for each in model.parameters()]
    found = {id(each.tensors[0]): bool(each.form) for each in copies.find(state_holders(), [])}
    assert found == {id(teacher.weight): True, id(average["weight"]): True, id(history[0]): False}
    assert not copies.resembles(unrelated[0])


@pytest.mark.slow
def test_the_values_that_hpcps_keeps_of_a_shard_are_no_copy_of_the_script():
    params = [torch.nn.Parameter(torch.randn(29, 11))]
    piece = Piece(tensor=0, start=0, stop=319, offset=0)
    base = ShardParameters(params).read(Shard(key=0, server=0, dtype="float32", begin=0, numel=319, pieces=(piece,)))
    assert base.tolist() == params[0].flatten().tolist()
    assert ModelCopies(params).find(state_holders(), []) == []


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
