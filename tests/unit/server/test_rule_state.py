"""Optimizer state and partial sums give bit-identical results after an export and import."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from hpcps.compression.accumulator import Accumulator
from hpcps.core.layout import Piece, Shard, TensorSpec
from hpcps.engine.server.rules import ELEMENTWISE, describe_optimizer, make_rule
from hpcps.errors import ProtocolError
from hpcps.protocol.update_rule import Rule, RuleSpec

SIZES = (7, 33, 1)
TENSORS = tuple(
    TensorSpec(name=name, numel=numel, dtype="float32", param_group=group)
    for name, numel, group in zip("abc", SIZES, (0, 1, 0), strict=True)
)
SHARD = Shard(
    key=0,
    server=0,
    dtype="float32",
    begin=0,
    numel=sum(SIZES),
    pieces=tuple(
        Piece(tensor=index, start=0, stop=numel, offset=sum(SIZES[:index])) for index, numel in enumerate(SIZES)
    ),
)
EXTRA: dict[str, dict[str, Any]] = {
    "SGD": {"momentum": 0.9, "weight_decay": 0.01, "nesterov": True},
    "Adam": {"amsgrad": True, "weight_decay": 0.01},
    "RMSprop": {"momentum": 0.5, "centered": True},
    "Adagrad": {"initial_accumulator_value": 0.1, "lr_decay": 0.01},
    "ASGD": {"t0": 2},
}
STEPS, MOVES = 9, (2, 5, 6)
"""Steps of a run, and those before which the rule goes elsewhere."""


def spec_of(kind: str, **settings: Any) -> RuleSpec:
    params = [torch.nn.Parameter(torch.zeros(size)) for size in SIZES]
    groups = [{"params": [params[0], params[2]]}, {"params": [params[1]], "lr": 0.003}]
    optimizer = getattr(torch.optim, kind)(groups, **{"lr": 0.01, **EXTRA.get(kind, {}), **settings})
    return RuleSpec.from_json(describe_optimizer(optimizer).to_json())


def run(spec: RuleSpec, *, moves: tuple[int, ...], adopt: bool = False) -> tuple[np.ndarray, dict[str, np.ndarray]]:
    """A few steps; the last piece has its first gradient late, the first one only now and then."""
    rng = np.random.default_rng(1)

    def fresh() -> Rule:
        rule = make_rule(SHARD, spec, TENSORS)
        if adopt:
            rule.adopt(np.zeros(SHARD.numel, SHARD.dtype))
        return rule

    rule = fresh()
    rule.values[:] = rng.standard_normal(SHARD.numel).astype(SHARD.dtype)
    for step in range(STEPS):
        if step in moves:
            state = {name: array.copy() for name, array in rule.state().items()}
            values = rule.values.copy()
            rule = fresh()
            rule.values[:] = values
            rule.restore(state)
            for array in state.values():
                array[...] = 0  # the rule has its own copies
        gradient = rng.standard_normal(SHARD.numel).astype(SHARD.dtype)
        present = [step % 3 != 0, True, step > 5]
        rule.step(gradient, present=present, hyper=spec.options, step_frac=0.5 if step == 3 else 1.0)
    return rule.values.copy(), {name: array.copy() for name, array in rule.state().items()}


SPECS = [
    *((kind, spec_of(kind), False) for kind in sorted(ELEMENTWISE)),
    *((f"{kind}, torch's default loop", spec_of(kind), True) for kind in ("Adam", "SGD", "Adagrad")),
    *((f"{kind}, loop of the user", spec_of(kind, foreach=True), False) for kind in ("Adam", "RMSprop")),
    ("sgd without momentum", spec_of("SGD", momentum=0.0, nesterov=False), False),
]


@pytest.mark.parametrize(("name", "spec", "adopt"), SPECS, ids=[name for name, _, _ in SPECS])
def test_an_imported_rule_continues_bit_identically(name: str, spec: RuleSpec, adopt: bool) -> None:
    values, state = run(spec, moves=(), adopt=adopt)
    moved, moved_state = run(spec, moves=MOVES, adopt=adopt)
    assert moved.tobytes() == values.tobytes()
    assert {name: array.tobytes() for name, array in moved_state.items()} == {
        name: array.tobytes() for name, array in state.items()
    }
    assert all(array.dtype in (np.float32, np.float64, np.int64) for array in state.values())


@pytest.mark.parametrize(("name", "spec", "adopt"), SPECS, ids=[name for name, _, _ in SPECS])
def test_a_rule_continues_bit_identically_in_other_memory(name: str, spec: RuleSpec, adopt: bool) -> None:
    """Whoever reads the old memory finds it as it was; the new one may hold anything before."""
    rules = [make_rule(SHARD, spec, TENSORS) for _ in range(2)]
    for rule in rules:
        if adopt:
            rule.adopt(np.zeros(SHARD.numel, SHARD.dtype))
        rule.values[:] = np.linspace(-1, 1, SHARD.numel)
    stays, moves = rules
    left: list[tuple[np.ndarray, bytes]] = []
    for step in range(STEPS):
        if step in MOVES:
            left.append((moves.values, moves.values.tobytes()))
            memory = np.full(SHARD.numel, np.nan, SHARD.dtype)
            moves.move_to(memory)
            assert moves.values is memory
        gradient = np.sin(np.arange(SHARD.numel) + step).astype(SHARD.dtype)
        for rule in rules:
            rule.step(gradient.copy(), present=[True, step % 3 != 0, True], hyper=spec.options, step_frac=1.0)
        assert moves.values.tobytes() == stays.values.tobytes()
    assert [values.tobytes() for values, _ in left] == [before for _, before in left]


def test_a_tensor_may_have_its_first_gradient_after_others_of_its_group() -> None:
    """Torch's fused loop and its plain one agree; the first and the last tensor are of one parameter group."""
    ends = []
    for adopt in (False, True):
        rule = make_rule(SHARD, spec_of("SGD"), TENSORS)
        if adopt:
            rule.adopt(np.zeros(SHARD.numel, SHARD.dtype))
        for present in ([False, True, True], [True, True, True], [True, False, True]):
            rule.step(np.ones(SHARD.numel, SHARD.dtype), present=present, hyper=spec_of("SGD").options, step_frac=1.0)
        ends.append(rule.values)
    np.testing.assert_allclose(ends[0], ends[1], rtol=1e-5)


def test_state_has_torchs_names_and_numbers_have_no_axis() -> None:
    _, state = run(spec_of("Adam"), moves=())
    assert sorted(state) == [
        f"{piece}/{name}" for piece in range(3) for name in ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "step")
    ]
    assert [state["1/exp_avg"].shape, state["2/exp_avg"].shape, state["2/step"].shape] == [(33,), (1,), ()]
    assert float(state["2/step"]) == 3
    assert run(spec_of("SGD", momentum=0.0, nesterov=False), moves=())[1] == {}


BAD: list[tuple[str, np.ndarray]] = [
    ("3/exp_avg", np.zeros(1, np.float32)),
    ("-1/exp_avg", np.zeros(1, np.float32)),
    ("x/exp_avg", np.zeros(7, np.float32)),
    ("²/exp_avg", np.zeros(7, np.float32)),
    ("0", np.zeros(7, np.float32)),
    ("0/", np.zeros(7, np.float32)),
    ("0/exp_avg", np.zeros(8, np.float32)),
    ("0/exp_avg", np.zeros((7, 1), np.float32)),
]


@pytest.mark.parametrize(("name", "array"), BAD)
def test_arrays_that_fit_no_piece_are_refused(name: str, array: np.ndarray) -> None:
    spec = spec_of("Adam")
    rule = make_rule(SHARD, spec, TENSORS)
    with pytest.raises(ProtocolError, match="cannot restore an optimizer: got"):
        rule.restore({name: array})
    assert rule.state() == make_rule(SHARD, spec, TENSORS).state()


# --- sums ----------------------------------------------------------------------------------------


def payload(*numbers: float) -> np.ndarray:
    return np.array(numbers, np.float32).view(np.uint8)


@pytest.mark.parametrize("settled", [False, True])
def test_an_imported_sum_continues(settled: bool) -> None:
    here, there = Accumulator(2, "float32"), Accumulator(2, "float32")
    for numbers, weight in (((1.0, 2.0), 3.0), ((5.0, 6.0), 1.0)):
        here.add(payload(*numbers), weight)
        if settled:
            here.flush()
    total = here.take_sum()
    assert total is not None
    assert total.tolist() == [8.0, 12.0]
    assert here.num_pending == 0
    assert here.take_sum() is None
    there.put_sum(total)
    there.add(payload(2.0, 0.0), 4.0)
    assert there.mean(8.0).tolist() == [2.0, 1.5]
    # both begin anew
    for each in (here, there):
        each.add(payload(1.0, 1.0), 2.0)
        assert each.mean(2.0).tolist() == [1.0, 1.0]


@pytest.mark.parametrize("total", [np.zeros(3, np.float32), np.zeros(2), np.zeros((2, 1), np.float32)])
def test_a_sum_that_does_not_fit_is_refused(total: np.ndarray) -> None:
    with pytest.raises(ProtocolError, match="cannot restore a sum"):
        Accumulator(2, "float32").put_sum(total)


@pytest.mark.parametrize("settled", [False, True])
def test_a_sum_is_imported_only_into_an_empty_accumulator(settled: bool) -> None:
    total = Accumulator(2, "float32")
    total.add(payload(1.0, 2.0), 1.0)
    if settled:
        total.flush()
    with pytest.raises(ProtocolError, match="and an empty accumulator"):
        total.put_sum(np.zeros(2, np.float32))
    assert total.mean(1.0).tolist() == [1.0, 2.0]
