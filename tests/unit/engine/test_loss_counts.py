"""A term is empty if its mask selects nothing, and finding that out leaves the graph as it is."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.checkpoint import checkpoint

from hpcps.engine.loss.counts import is_empty
from hpcps.engine.loss.graph import read_terms

X = torch.randn(5, 4, generator=torch.Generator().manual_seed(0))
NONE = torch.zeros(5, dtype=torch.bool)
ONE = torch.arange(5) == 3


def classes(mask: torch.Tensor) -> torch.Tensor:
    return torch.where(mask, 1, -100)


SUMS: dict[str, Callable[[torch.Tensor, torch.Tensor], torch.Tensor]] = {
    "product": lambda out, mask: (out.square().sum(1) * mask).sum(),
    "broadcast product": lambda out, mask: (mask[:, None].float() * out.abs()).sum(),
    "broadcast values": lambda out, mask: (out.mean(0) * mask[:, None]).sum(),
    "product before a square": lambda out, mask: ((out - 1) * mask[:, None]).square().sum(),
    "product before a loss": lambda out, mask: mse_loss(out * mask[:, None], 0 * out.detach(), reduction="sum"),
    "other dtype": lambda out, mask: (out.bfloat16().sum(1) * mask.double()).sum(),
    "where": lambda out, mask: torch.where(mask, out.sum(1), 0.0).sum(),
    "masked_fill": lambda out, mask: out.masked_fill(~mask[:, None], 0).sum(),
    "masked_select": lambda out, mask: out.masked_select(mask[:, None]).sum(),
    "indexing": lambda out, mask: out[mask].square().sum(),
    "ignore_index": lambda out, mask: cross_entropy(out, classes(mask), reduction="sum"),
    "ignore_index, unreduced": lambda out, mask: cross_entropy(out, classes(mask), reduction="none").sum(),
    "ignore_index in 2D": lambda out, mask: cross_entropy(out[..., None], classes(mask)[:, None], reduction="sum"),
    "zero gradient": lambda out, mask: ((out.sum(1) - 100).relu() * mask).sum(),
}


@pytest.mark.parametrize("name", SUMS)
@pytest.mark.parametrize("mask", [NONE, ONE], ids=["none", "one"])
def test_a_term_is_empty_if_its_mask_is(name: str, mask: torch.Tensor) -> None:
    model = nn.Linear(4, 3)
    out = model(X)
    calls: list[torch.Tensor] = []
    for each in (out, model.weight):
        each.register_hook(calls.append)
    loss = SUMS[name](out, mask) / mask.sum().clamp(min=1)
    assert is_empty(read_terms(loss)[0]) == (mask is NONE)
    assert calls == []
    loss.backward()
    assert len(calls) == 2


def test_a_checkpoint_is_not_recomputed() -> None:
    calls = []

    def masked(out: torch.Tensor) -> torch.Tensor:
        calls.append(out)
        return out.square().sum(1)[ONE] * torch.ones(1)

    values = checkpoint(masked, nn.Linear(4, 3)(X), use_reentrant=False)
    assert not is_empty(read_terms(values.sum())[0])
    assert is_empty(read_terms((values * torch.zeros(1)).sum())[0])
    assert len(calls) == 1
