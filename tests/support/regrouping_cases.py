"""A coordinator with sync groups, and the requests that its workers send."""

from __future__ import annotations

from asking import Coordinator
from ranks import as_read

from hpcps.core.config import CapacityConfig, GroupingConfig, PartitionConfig, RunConfig, StalenessConfig
from hpcps.protocol.batch_messages import LoaderOpen, StepReport

Events = list[tuple[str, dict[str, object]]]


def coordinator(
    num_workers: int,
    *,
    num_samples: int = 100_000,
    batch: int = 8,
    mode: str = "hybrid",
    prior: tuple[float, ...] = (),
    group_size: int = 0,
    ssp: int = 0,
    regroup: bool = True,
    loaders: int = 1,
    bounds: tuple[int, int] = (1, 0),
    events: Events | None = None,
) -> Coordinator:
    config = RunConfig(
        sync_mode=mode,
        sync_group_size=group_size,
        heterogeneous=True,
        capacity=CapacityConfig(prior=prior, interval_steps=20),
        grouping=GroupingConfig(hold_steps=20, regroup=regroup),
        partition=PartitionConfig(min_batch_size=bounds[0], max_batch_size=bounds[1]),
        staleness=StalenessConfig(ssp=ssp),
    )
    log: Events = [] if events is None else events
    made = Coordinator(config, range(1, num_workers + 1), report=lambda event: log.append(as_read(event)))
    for loader in range(loaders):
        for rank in range(1, num_workers + 1):
            made.on_loader(
                LoaderOpen(rank=rank, loader=loader, num_samples=num_samples, global_batch=batch, trains=True)
            )
    return made


def request(
    rank: int,
    index: int,
    *,
    epoch: int = 0,
    loader: int = 0,
    done: int = 0,
    timed: tuple[float, ...] = (),
    held: int = 0,
    leaves: bool = False,
    batches_per_step: int = 1,
) -> StepReport:
    return StepReport(
        rank=rank,
        loader=loader,
        epoch=epoch,
        index=index,
        num_epochs=1,
        timed=list(timed),
        logged=[],
        sums=[],
        weights=[],
        staleness=0,
        done=done,
        num_prefetched=held,
        leaves=leaves,
        batches_per_step=batches_per_step,
    )
