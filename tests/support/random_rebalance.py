"""A mock rebalancing policy that keeps moving shards to random servers."""

from __future__ import annotations

import random

from hpcps.policy.rebalance import Rebalance, RebalanceDecision, ShardMove

__all__ = ["WHERE", "RandomRebalance"]

WHERE = "hpcps.coordinator.router.Rebalance"
"""The name to patch."""


class RandomRebalance(Rebalance):
    """Moves up to two shards at each decision, and again when they have arrived."""

    seed = 0

    def __init__(self, *args) -> None:
        super().__init__(*args)
        self._rng = random.Random(self.seed)

    def decide(self, *, only_drains: bool = False) -> RebalanceDecision:
        moves = []
        for shard in self._rng.sample(self.shards, min(2 * self._config.migrate, len(self.shards))):
            targets = [index for index in range(len(self.servers)) if index != shard.server]
            if targets:
                moves.append(ShardMove(shard.key, shard.server, self._rng.choice(targets)))
        return RebalanceDecision("for a change", tuple(moves))
