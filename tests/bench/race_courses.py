"""The clusters and models of race.py.

Links are slow so that two cores are not the limit: 5 MB at 250 Mb/s take as long as 500 MB at 25 Gb/s.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

NUM_LAYERS = 16
TAIL_STEPS = 2
"""The last steps of a run are not measured: without lockstep, some workers have finished by then."""
SETTLING_STEPS = 3
"""Steps between a barrier and the measured ones. The queues of pushes fill again in them: ``staleness.bound`` + 1."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Course:
    """A cluster, and what is trained on it.

    Args:
        speeds: relative speed of each worker.
        server_mbit: link rate of each server host, Mb/s each way. DDP has no use for these hosts.
        worker_mbit: the same of each worker host; the workers are spread evenly over them, in order. Empty: no lab.
        batch: samples of a global batch.
        sample_s: forward and backward of a sample at speed 1.
        width: of the square layers; 280 makes 5 MB.
        table_rows: of a dense embedding before the layers, whose gradient is thus the last; 0: there is none.
        measured_steps: global batches that are timed.
        warmup_steps: those of hpcps before them, in which it measures speeds and links.
        stall_frac: of each worker's steps, which begin with a stall of 1 s.
        num_far_hosts: the last worker hosts, which are in a second rack.
        uplink_mbit: the rate between the two racks.
        micro_batch: the most samples that fit in a forward pass; 0: any number.
    """

    speeds: tuple[float, ...]
    server_mbit: tuple[int, ...]
    worker_mbit: tuple[int, ...]
    batch: int
    sample_s: float = 0.015
    width: int = 280
    table_rows: int = 0
    measured_steps: int = 12
    warmup_steps: int = 34
    stall_frac: float = 0.0
    num_far_hosts: int = 0
    uplink_mbit: int = 0
    micro_batch: int = 0


_FOUR, _SIX = (3, 2, 1, 1), (2, 2, 2, 1, 1, 1)
COURSES = {
    "even": Course(speeds=(1,) * 4, server_mbit=(250,), worker_mbit=(250,) * 4, batch=64),
    "mixed": Course(speeds=_FOUR, server_mbit=(250,), worker_mbit=(250,) * 4, batch=112),
    "article": Course(speeds=_SIX, server_mbit=(250,) * 2, worker_mbit=(250,) * 6, batch=144),
    "slow-link": Course(speeds=_FOUR, server_mbit=(500,), worker_mbit=(500, 500, 500, 125), batch=112),
    "fast-net": Course(speeds=_FOUR, server_mbit=(1000,), worker_mbit=(1000,) * 4, batch=112),
    "jitter": Course(
        speeds=_SIX, server_mbit=(1000,) * 2, worker_mbit=(1000,) * 6, batch=144, measured_steps=120, stall_frac=0.05
    ),
    "two-racks": Course(
        speeds=_SIX,
        server_mbit=(1000,),
        worker_mbit=(1000,) * 6,
        batch=144,
        measured_steps=30,
        num_far_hosts=3,
        uplink_mbit=100,
    ),
    "two-hosts": Course(speeds=_SIX, server_mbit=(250,), worker_mbit=(250,) * 2, batch=144),
    "full-memory": Course(
        speeds=_FOUR,
        server_mbit=(1000,),
        worker_mbit=(1000,) * 4,
        batch=56,
        sample_s=0.075,
        warmup_steps=28,
        micro_batch=2,
    ),
    "one-host": Course(speeds=(1, 1), server_mbit=(), worker_mbit=(), batch=32, measured_steps=24),
    # 200 MB, of which one tensor has 160. Its steps take seconds, so there are few of them.
    "large": Course(
        speeds=(2, 1, 1),
        server_mbit=(1000,),
        worker_mbit=(1000,) * 3,
        batch=32,
        sample_s=0.1,
        width=790,
        table_rows=50_600,
        measured_steps=4,
        warmup_steps=24,
    ),
}


def draw_course(seed: int) -> Course:
    """A cluster of three to six workers, on a third of which one link is half as fast."""
    draw = random.Random(seed)
    speeds = tuple(sorted((draw.choice((1, 1, 1.5, 2, 3, 4)) for _ in range(draw.randint(3, 6))), reverse=True))
    mbit, is_uneven = draw.choice((200, 300, 500, 800)), draw.random() < 1 / 3
    return Course(
        speeds=speeds,
        server_mbit=(mbit,) * draw.randint(1, 2),
        worker_mbit=(*[mbit] * (len(speeds) - 1), mbit // 2 if is_uneven else mbit),
        batch=round(sum(speeds) * draw.uniform(12, 24)),
        width=draw.randrange(200, 340, 20),
    )


DRAWN = {f"drawn-{seed}": draw_course(seed) for seed in range(1, 6)}
"""Further clusters for plan.py."""
LONG = {f"{name}-long": replace(COURSES[name], measured_steps=60) for name in ("article", "fast-net")}
"""Those of article.py."""
ALL_COURSES = COURSES | DRAWN | LONG
