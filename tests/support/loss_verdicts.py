"""The trial of a loss without a job: three even batches of one worker."""

from __future__ import annotations

from collections.abc import Callable

import torch

from hpcps.ddp.data.loaders import Match
from hpcps.torch.loss.graph import read_terms
from hpcps.torch.loss.initial_check import LossCheck
from hpcps.torch.trace.op_trace import untraced

Tensor = torch.Tensor


def try_loss(
    model: torch.nn.Module,
    loss_of: Callable[[Tensor, Tensor], Tensor],
    draw: Callable[[], tuple[Tensor, Tensor]],
    *,
    update: Callable[[], object] = lambda: None,
) -> tuple[LossCheck, int]:
    """Return the ended trial, and the digest of its numbers that the workers would compare; 0 if they would not."""
    trial = LossCheck(2, checks_terms=True, discount=lambda _: None)
    device = next(model.parameters()).device
    digest = 0
    try:
        for x, y in [draw() for _ in range(3)]:
            batch = Match(None, len(y), True)
            inputs = x.to(device)
            trial.begin_forward(((inputs,), {}), batch)
            out = model(inputs)
            trial.end_forward(out)
            loss = loss_of(out, y.to(device))
            with untraced():
                trial.rules([loss], read_terms(loss), batch)
            digest = trial.numbers_digest * trial.has_read_statistic or digest
            loss.backward()
            update()
            model.zero_grad()
    finally:
        trial.stop()
    assert trial.has_passed or trial.objection
    return trial, digest
