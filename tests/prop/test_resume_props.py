"""A training loop of random habits, interrupted at random batches, ends exactly like the uninterrupted run."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest
from ranks import run_ranks
from resume_loops import check_case, draw_case
from soak import SOAK

from hpcps.core.config import RunConfig


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1000 if SOAK else 60))
def test_a_resumed_run_is_the_uninterrupted_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(os, "fsync", lambda file: None)
    rng = random.Random(seed)
    num_workers, num_servers = rng.choice([1, 1, 2, 3]), rng.choice([1, 2])
    mode = rng.choice(["sync", "hybrid", "async"]) if num_workers == 1 else "sync"  # several groups never repeat a run
    config = RunConfig(sync_mode=mode, optimizer_on=rng.choice(["auto", "servers"]))
    check_case(
        draw_case(rng, owns_global_rng=num_workers == 1),
        tmp_path,
        lambda worker: run_ranks(worker, num_workers=num_workers, num_servers=num_servers, config=config).results,
    )
