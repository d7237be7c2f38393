"""A batch survives its transfer, or is refused by name."""

from __future__ import annotations

import collections
import dataclasses
import re

import numpy as np
import pytest
import torch

from hpcps.ddp.micro.packing import Packer, Unsendable, snapshot

Pair = collections.namedtuple("Pair", ["x", "y"])


class Encoding(collections.UserDict):
    pass


class Doubling(dict):
    def __init__(self, items):
        super().__init__({key: [value] for key, value in items.items()})


@dataclasses.dataclass(frozen=True, slots=True)
class Sample:
    pixels: torch.Tensor
    name: str


def transferred(batch):
    receiver = Packer()
    receiver.pack(batch)
    packed = Packer().pack(batch)
    data = [each.clone() for each in packed]
    return receiver.unpack(data, torch.device("cpu"))


@pytest.mark.parametrize(
    "batch",
    [
        torch.arange(6).view(2, 3).T,
        [torch.tensor(3), torch.ones(3, dtype=torch.bfloat16), torch.ones(5, dtype=torch.bool), torch.ones(0, 4)],
        (torch.ones(2).expand(3, 2), torch.tensor([1j]).conj()),
        {"ids": [1, 2], "text": "ü", 3: None, (1, 2): b"x", "rate": float("inf"), "flag": True},
        Encoding(ids=torch.ones(1, 2)),
        collections.OrderedDict(b=Pair(np.arange(4)[::-1], np.float32(2.5)), a=Sample(torch.ones(2), "cat")),
    ],
)
def test_a_batch_arrives_with_its_types_and_values(batch):
    assert repr(transferred(batch)) == repr(batch)
    assert type(transferred(batch)) is type(batch)


def test_the_tensors_of_a_received_batch_share_no_memory():
    first, second = transferred([torch.ones(2), torch.ones(2)])
    assert first.untyped_storage().data_ptr() != second.untyped_storage().data_ptr()


def holds_itself():
    batch = []
    batch.append(batch)
    return batch


@pytest.mark.parametrize(
    ("batch", "named"),
    [
        ({"x": range(3)}, "a range"),
        (torch.ones(1, requires_grad=True), "requires a gradient"),
        (torch.ones(2).to_sparse(), "not dense"),
        (torch.nn.Parameter(torch.ones(1)), "a Parameter"),
        (np.array([object()]), "an array of object"),
        (2**70, "cannot be encoded"),
        (collections.defaultdict(list, a=1), "a defaultdict"),
        (Doubling({"a": 1}), "a Doubling"),
        (holds_itself(), "holds itself"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_item_that_is_not_plain_data_is_named(batch, named):
    with pytest.raises(Unsendable, match=re.escape(named)):
        Packer().pack(batch)


@pytest.mark.parametrize("kind", [Encoding, collections.OrderedDict])
def test_an_attribute_beside_the_items_is_named_in_any_batch(kind):
    packer = Packer()
    batch = kind(x=torch.ones(2))
    packer.pack(batch)
    batch.weight = 0.5
    with pytest.raises(Unsendable, match="the attribute weight"):
        packer.pack(batch)


def test_a_snapshot_copies_the_data_and_nothing_else():
    table = torch.zeros(100)
    batch = Encoding(pair=Pair(table[:2], np.zeros(2)), sample=Sample(table[2:4], "cat"), owner=object())
    batch["own"] = holds_itself()
    batch.weight = 0.5
    held = snapshot(batch)
    table += 1
    batch["pair"].y[:] = 1
    assert [*held["pair"].x, *held["pair"].y, *held["sample"].pixels] == [0] * 6
    assert held["pair"].x.untyped_storage().nbytes() == 8
    assert type(held) is Encoding and held.weight == 0.5 and held["owner"] is batch["owner"]


def test_workers_whose_batches_have_other_classes_differ_in_their_digests():
    one, other = Packer(), Packer()
    one.pack({"x": 1})
    other.pack({"y": 2.0})
    assert one.digest == other.digest
    other.pack(Pair(1, 2))
    assert one.digest != other.digest
