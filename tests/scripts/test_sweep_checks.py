"""The checks of ``tests/support/sweep.py`` fail when training is lost."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec
import pytest
from sweep import HABITS, MODES, as_vector, check, check_equal, check_loss, covering, make_model

from hpcps.protocol.messages import PushHeader
from hpcps.server.actions import Accumulate
from hpcps.server.shard_store import ShardStore
from hpcps.worker.state_machine import WorkerProtocol

CASE = {name: values[0] for name, values in HABITS.items()} | {"num_workers": 3, "optimizer": "Adam"}
LOSSES: dict[str, Callable[[PushHeader], bool]] = {
    "all": lambda header: True,
    "a group": lambda header: header.group == 1,
    "a shard": lambda header: header.key == 0,
    "one step of a group": lambda header: (header.group, header.clock) == (1, 5),
}
"""The pushes that are lost."""
SEVERAL_GROUPS = [name for name in MODES if name != "sync"]
WRONG = r"the loss fell|the distance to plain PyTorch"


@pytest.mark.slow
def test_an_untrained_model_fails() -> None:
    for case in covering(HABITS):
        untrained = as_vector(make_model(case["model"]))
        with pytest.raises(AssertionError, match="the loss fell 0 times as far"):
            check_loss(untrained, case)
        with pytest.raises(AssertionError, match="is 1 of an untrained model's"):
            check_equal(untrained, case)


@pytest.mark.slow
@pytest.mark.parametrize("lost", LOSSES)
@pytest.mark.parametrize("mode", SEVERAL_GROUPS)
def test_dropped_pushes_fail(mode: str, lost: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """They get their responses, so the job ends as usual."""
    make = WorkerProtocol.header

    def weightless(*arguments: Any, **options: Any) -> PushHeader:
        header = make(*arguments, **options)
        return msgspec.structs.replace(header, weight=0.0) if LOSSES[lost](header) else header

    monkeypatch.setattr(WorkerProtocol, "header", weightless)
    with pytest.raises(AssertionError, match=WRONG if mode == "local" else "the updates hold .* of 192 samples"):
        check(CASE | {"mode": mode})


@pytest.mark.slow
@pytest.mark.parametrize("lost", LOSSES)
@pytest.mark.parametrize("mode", SEVERAL_GROUPS)
def test_pushes_that_are_counted_but_not_added_fail(mode: str, lost: str, monkeypatch: pytest.MonkeyPatch) -> None:
    accumulate = ShardStore.accumulate

    def skip(store: ShardStore, action: Accumulate) -> None:
        accumulate(store, replace(action, weight=1e-30) if LOSSES[lost](action.token.header) else action)

    monkeypatch.setattr(ShardStore, "accumulate", skip)
    with pytest.raises(AssertionError, match=WRONG):
        check(CASE | {"mode": mode})
