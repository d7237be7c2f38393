"""One rank of stale.py's contestants that are not hpcps. All but ``plain`` split batches by the speeds.

Both local-step peers run DDP within each rack, and end with an average of the racks' models. Neither can weight the
racks by their samples.

    hierarchical    torch's ``HierarchicalModelAverager`` averages all workers' parameters every 16 steps, or 128 on
                    two-sites.
    diloco          torchft's streaming ``DiLoCo`` with a replica group in each rack. Only a rack's first worker takes
                    part, and broadcasts each merged fragment, so that a fragment crosses the uplink once each way.
                    Fragments are equal slices of the flattened parameters, since one tensor is most of the MLP.
                    Four fragments take turns in a period of 16 steps. The outer optimizer is Nesterov's with rate 0.7,
                    which beats a plain mean at such short delays. Shakespeare has the published momentum 0.9 and one
                    step of overlap. MNIST has 0.5 and none: that costs up to 3 % of a step, and saves more in steps.
"""

from __future__ import annotations

import argparse
import contextlib
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from contest import join_ddp, local_part
from race_courses import Course
from stale_training import BATCH, BUCKET_MB, COURSES, Run, read_arguments
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.model_averaging.hierarchical_model_averager import HierarchicalModelAverager
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.nn.utils import parameters_to_vector, vector_to_parameters

TIMEOUT = timedelta(seconds=60)
QUORUM_TICK_MS = 10

PERIODS = {"two-racks": 16, "two-sites": 128}
"""Of hierarchical averaging, which blocks. Each period from 8 to 256 was trained in one process, and its steps to the
target were priced with the link's time for an average. These cost least, or within a few per cent of it."""

# A fragment fits into the burst that the lab's uplink allows, so its allreduce takes far less than a step. With half
# this period, the uplink of two-sites could not keep up.
DILOCO_PERIOD = 16
NUM_FRAGMENTS = 4
ROUND_STEPS = DILOCO_PERIOD // NUM_FRAGMENTS
OUTER_LR = 0.7


@dataclass(frozen=True, slots=True, kw_only=True)
class Merge:
    """How DiLoCo merges a fragment.

    Args:
        delay_steps: those that overlap with its allreduce.
        local_frac: the weight that the local parameters keep.
        outer_momentum: Nesterov's.
    """

    delay_steps: int
    local_frac: float
    outer_momentum: float


MERGES = {
    "shakespeare": Merge(delay_steps=1, local_frac=0.5, outer_momentum=0.9),
    "mnist": Merge(delay_steps=0, local_frac=0.0, outer_momentum=0.5),
}
"""By task, the setting with the fewest steps to the target in one process: of 7 on Shakespeare, and of 16 on MNIST."""


class Racks:
    """The process groups of a course with two racks of equally many workers. Collective."""

    def __init__(self, course: Course) -> None:
        self.size = course.num_far_hosts
        self.own, _ = dist.new_subgroups(self.size)
        self.first_rank = dist.get_rank() // self.size * self.size
        self.firsts = dist.new_group([0, self.size])


def wrap(run: Run, group: dist.ProcessGroup, *, is_tuned: bool = True) -> tuple[nn.Module, dict[str, Any]]:
    """DDP within a group, and the arguments of `Run.train` for this worker's part of each batch."""
    weights = run.course.speeds if is_tuned else [1] * len(run.course.speeds)
    parts = {rank: local_part(BATCH, weights, rank) for rank in dist.get_process_group_ranks(group)}
    sizes = {rank: part.stop - part.start for rank, part in parts.items()}
    loss_scale = sizes[dist.get_rank()] * len(sizes) / sum(sizes.values())  # DDP averages over ranks, not samples
    ddp = nn.parallel.DistributedDataParallel(run.model, process_group=group, bucket_cap_mb=BUCKET_MB)
    return ddp, {"optimizer": run.optimizer, "batches": run.batches(parts[dist.get_rank()]), "loss_scale": loss_scale}


def run_ddp(run: Run, *, is_fp16: bool, is_tuned: bool) -> None:
    ddp, training = wrap(run, dist.group.WORLD, is_tuned=is_tuned)
    if is_fp16:
        ddp.register_comm_hook(None, default_hooks.fp16_compress_hook)
    dist.barrier()
    run.train(ddp, **training)
    run.stop_clock()


def run_hierarchical(run: Run, racks: Racks, period: int) -> None:
    """Within a rack, DDP's mean of gradients stands in for the averager's lowest level, as in post-local SGD."""
    ddp, training = wrap(run, racks.own)
    # Without a step of warm-up it would average after the very first step.
    averager = HierarchicalModelAverager({period: dist.get_world_size()}, warmup_steps=1)
    dist.barrier()
    run.train(ddp, **training, after_step=lambda _: averager.average_parameters(run.model.parameters()))
    average_parameters(run.model.parameters(), dist.group.WORLD)
    run.stop_clock()


@contextlib.contextmanager
def open_manager(racks: Racks) -> Iterator[Any]:
    """torchft's manager of this rack; the first rack also has the lighthouse. Collective over the racks' firsts."""
    # Not at the top: the other contestants run without torchft.
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer

    with contextlib.ExitStack() as stack:
        address = [None]
        if dist.get_rank() == 0:
            lighthouse = LighthouseServer(bind="[::]:0", min_replicas=2, quorum_tick_ms=QUORUM_TICK_MS)
            stack.callback(lighthouse.shutdown)
            address = [lighthouse.address()]
        dist.broadcast_object_list(address, src=0, group=racks.firsts)
        store = dist.TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)
        manager = Manager(
            pg=ProcessGroupGloo(TIMEOUT),
            load_state_dict=None,
            state_dict=None,
            min_replica_size=2,
            use_async_quorum=False,
            rank=0,
            world_size=1,
            store_addr=socket.gethostname(),
            store_port=store.port,
            lighthouse_addr=address[0],
            replica_id=f"rack{racks.first_rank // racks.size}",
            init_sync=False,
        )
        stack.callback(manager.shutdown)
        manager.start_quorum()  # connects the racks off the clock, as for the other contestants
        yield manager


@contextlib.contextmanager
def stream_fragments(run: Run, racks: Racks, merge: Merge, fragments: list[torch.Tensor]) -> Iterator[None]:
    """Let the steps of the optimizer merge the fragments with the other rack's. Collective over the racks' firsts."""
    from torchft.local_sgd import DiLoCo

    modules = [nn.ParameterList([nn.Parameter(fragment)]) for fragment in fragments]
    with (
        open_manager(racks) as manager,
        DiLoCo(
            manager,
            modules,
            run.optimizer,
            [torch.optim.SGD(module.parameters(), OUTER_LR, merge.outer_momentum, nesterov=True) for module in modules],
            sync_every=DILOCO_PERIOD,
            fragment_sync_delay=merge.delay_steps,
            fragment_update_alpha=merge.local_frac,
        ),
    ):
        yield
        # torchft drops a round that fails and trains on, which would pass for a result.
        num_rounds = len(run.samples) // BATCH // ROUND_STEPS
        assert manager.current_step() == num_rounds, f"{manager.current_step()} of {num_rounds} rounds were committed"


def run_diloco(run: Run, racks: Racks, merge: Merge) -> None:
    flat = parameters_to_vector(run.model.parameters()).detach()
    vector_to_parameters(flat, run.model.parameters())  # the parameters become views of it
    fragments = list(flat.tensor_split(NUM_FRAGMENTS))
    ddp, training = wrap(run, racks.own)
    is_first = dist.get_rank() == racks.first_rank
    num_steps = 0

    def broadcast_merged(_: torch.Tensor) -> None:
        nonlocal num_steps
        num_steps += 1
        num_rounds, rest = divmod(num_steps, ROUND_STEPS)
        if not rest:
            dist.broadcast(fragments[(num_rounds - 1) % len(fragments)], racks.first_rank, racks.own)

    with stream_fragments(run, racks, merge, fragments) if is_first else contextlib.nullcontext():
        dist.barrier()
        run.train(ddp, **training, after_step=broadcast_merged)
        if is_first:
            dist.all_reduce(flat.div_(2), group=racks.firsts)
        dist.broadcast(flat, racks.first_rank, racks.own)
        run.stop_clock()
        dist.barrier()


def run_contestant(run: Run, args: argparse.Namespace) -> None:
    if args.contestant == "hierarchical":
        run_hierarchical(run, Racks(run.course), PERIODS[args.course])
    elif args.contestant == "diloco":
        run_diloco(run, Racks(run.course), MERGES[args.task])
    else:
        run_ddp(run, is_fp16=args.contestant == "fp16", is_tuned=args.contestant != "plain")


def main() -> None:
    args = read_arguments()
    torch.set_num_threads(1)
    rank = join_ddp(len(COURSES[args.course].speeds))
    for seed in args.seeds:
        run = Run(args, seed, rank)
        run_contestant(run, args)
        dist.barrier()
        run.write()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
