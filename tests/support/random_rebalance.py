"""A mock rebalancing policy that keeps moving shards to random servers."""

from __future__ import annotations

import random

from hpcps.core.config import RoutingConfig
from hpcps.policy.rebalance import RebalanceDecision, RoutingFacts, ShardMove

__all__ = ["WHERE", "RandomRebalance"]

WHERE = "hpcps.coordinator.router.Rebalance"
"""The name to patch."""


class RandomRebalance:
    """Moves up to two shards at each decision, and again when they have arrived."""

    seed = 0

    def __init__(self, config: RoutingConfig) -> None:
        self._rng = random.Random(self.seed)
        self._num_moving = 2 if config.migrate else 0

    def decide(self, facts: RoutingFacts) -> RebalanceDecision:
        moves = []
        for shard in self._rng.sample(facts.shards, min(self._num_moving, len(facts.shards))):
            targets = [index for index in range(len(facts.servers)) if index != shard.server]
            if targets:
                moves.append(ShardMove(key=shard.key, source=shard.server, target=self._rng.choice(targets)))
        return RebalanceDecision(moves=tuple(moves), reason="for a change")
