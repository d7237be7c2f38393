"""Whether a loss allows uneven batches does not depend on the device."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
import torch.nn.functional as F
from loss_verdicts import try_loss
from torch import Tensor, nn

from hpcps.torch.trace.op_trace import OpTrace

KIND = "cuda" if torch.cuda.is_available() else "standin"
SIZE = 12
NUM_CLASSES = 4 * SIZE
TABLE = torch.linspace(0.5, 2.0, NUM_CLASSES)


def verdict(loss_of: Callable[[Tensor, Tensor], Tensor], kind: str) -> str:
    """Return the name of the objection of two workers, or ""."""
    digests = set()
    for seed in (0, 1):
        torch.manual_seed(seed)
        model = nn.Linear(5, NUM_CLASSES).to(kind)
        trial, digest = try_loss(model, loss_of, lambda: (torch.randn(SIZE, 5), torch.randint(NUM_CLASSES, (SIZE,))))
        digests.add(digest)
    return trial.objection.name if trial.objection else "NUMBER" if len(digests) > 1 else ""


def weighted_by(make: Callable[[float, Tensor], Tensor]) -> Callable[[Tensor, Tensor], Tensor]:
    def loss_of(out: Tensor, y: Tensor) -> Tensor:
        weight = make(1 + 0.01 * y.sum().item(), out)
        return F.binary_cross_entropy_with_logits(out[:, 0], (y > SIZE).float(), pos_weight=weight)

    return loss_of


CASES = {
    "a literal from the batch": (weighted_by(lambda n, out: torch.tensor(n, device=out.device)), "NUMBER"),
    "a list of one": (weighted_by(lambda n, out: out.new_tensor([n])), "NUMBER"),
    "a list from the batch": (
        lambda out, y: (out[:, :2] * out.new_tensor([0.01 * y.sum().item(), 1.0])).square().mean(),
        "NUMBER",
    ),
    "a moved literal": (weighted_by(lambda n, out: torch.tensor(n).to(out.device)), "NUMBER"),
    "a constant literal": (weighted_by(lambda n, out: torch.tensor(2.5, device=out.device)), ""),
    "rows by range": (lambda out, y: -out.log_softmax(1)[range(len(y)), y].mean(), ""),
    "a table of the host": (lambda out, y: (out[:, 0] * TABLE.to(out.device)[y]).mean(), ""),
    "a converted table": (lambda out, y: (out * TABLE.double().to(out.device).float()).mean(), ""),
    "a statistic of moved targets": (
        lambda out, y: (out[:, 0] * y.cpu().float().max().to(out.device)).mean(),
        "STATISTIC",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_the_verdict_is_that_of_the_host(name: str) -> None:
    loss_of, expected = CASES[name]
    assert verdict(loss_of, KIND) == verdict(loss_of, "cpu") == expected


def test_a_literal_has_its_value_in_the_trace() -> None:
    trace = OpTrace()
    torch.tensor(2.5, device=KIND)
    trace.stop()
    assert [op.value for op in trace.take() if op.name == "lift_fresh"] == [2.5]
