"""Members of a group that find their own samples by cost split every batch without gap or overlap."""

from __future__ import annotations

import random

import numpy as np
import pytest
from asking import Coordinator
from hypothesis import given, settings
from hypothesis import strategies as st

from hpcps.core.config import CapacityConfig, PartitionConfig, RunConfig
from hpcps.policy.assign import assign_samples
from hpcps.protocol.batch_messages import BatchAssignment, LoaderOpen, StepReport
from hpcps.protocol.control_wire import decode_control, encode_control


class Member:
    """A worker that asks for one batch after the other, and finds its own samples as a loader does."""

    def __init__(self, rank: int, costs: np.ndarray, least: int) -> None:
        self.rank, self.index, self.ended = rank, 0, False
        self.used: list[int] = []
        self._costs, self._least = costs, least

    def step(self, made: Coordinator) -> None:
        request = StepReport(
            rank=self.rank,
            loader=0,
            epoch=0,
            index=self.index,
            num_epochs=1,
            timed=[],
            logged=[],
            sums=[],
            weights=[],
            staleness=0,
        )
        [(rank, response)] = made.on_request(request)
        assert rank == self.rank
        order = decode_control(encode_control(response))  # what it says after the wire
        assert isinstance(order, BatchAssignment)
        self.index += 1
        self.ended = order.end
        if not order.end:
            group = np.arange(order.start, order.start + order.group_count)
            chosen = assign_samples(self._costs[group], order.fixed_s, order.unit_s, caps=order.caps, least=self._least)
            self.used += group[chosen == order.member].tolist()


@pytest.mark.slow
@settings(deadline=None, max_examples=100, derandomize=True)
@given(
    seed=st.integers(0, 2**32),
    num_workers=st.integers(1, 6),
    num_samples=st.integers(1, 300),
    batch=st.integers(1, 24),
    mode=st.sampled_from(["sync", "async", "hybrid"]),
    least=st.integers(0, 2),
    heterogeneous=st.booleans(),
    capped=st.booleans(),
)
def test_every_sample_is_used_once(
    seed: int,
    num_workers: int,
    num_samples: int,
    batch: int,
    mode: str,
    least: int,
    heterogeneous: bool,
    capped: bool,
) -> None:
    rng = random.Random(seed)
    speeds = tuple(float(rng.randint(1, 5)) for _ in range(num_workers))
    cap = max(least, -(-batch // num_workers) + rng.randint(0, 3)) if capped else 0
    config = RunConfig(
        sync_mode=mode,
        heterogeneous=heterogeneous,
        capacity=CapacityConfig(prior=speeds),
        partition=PartitionConfig(min_batch_size=least, max_batch_size=cap),
    )
    costs = np.array([rng.choice([1.0, rng.lognormvariate(0, 1)]) for _ in range(num_samples)])
    ranks = range(1, num_workers + 1)
    made = Coordinator(config, ranks, report=lambda event: None)
    members = [Member(rank, costs, least) for rank in ranks]
    for rank in ranks:
        made.on_loader(
            LoaderOpen(rank=rank, loader=0, num_samples=num_samples, global_batch=batch, trains=True, costs="abc")
        )
    while active := [member for member in members if not member.ended]:
        rng.choice(active).step(made)
    assert sorted(number for member in members for number in member.used) == list(range(num_samples))
