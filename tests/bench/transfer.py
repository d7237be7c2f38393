"""Pushes of one float32 tensor and their responses, two workers to one server, without any model. Started by bench.py.

A round: each worker has a gradient of the tensor's size and gets the new values. With ``each`` the workers are a
group each, so both push everything and the server sums; with ``one`` they are one group, which sums first and
pushes once. The result is checked against the values that the rounds must give. MB are 10^6 bytes.
"""

from __future__ import annotations

import argparse
import statistics
import time

import numpy as np
from runs import write_result

import hpcps
from hpcps.core.layout import TensorSpec
from hpcps.protocol.batch_messages import BatchAssignment
from hpcps.protocol.update_rule import RuleSpec
from hpcps.runtime.job import Job
from hpcps.worker.exchange import NUM_FACTS, Batch, GroupExchange
from hpcps.worker.exchange_control import ExchangeUse, SegmentRule
from hpcps.worker.interfaces import Contribution
from hpcps.worker.server_state import init_servers

LR = 2.0**-10  # a power of two, so that the check is exact
RULE = RuleSpec(
    kind="SGD",
    option_names=("lr", "momentum", "dampening", "weight_decay"),
    options=((LR, 0.0, 0.0, 0.0),),
    flags=((("nesterov", False), ("maximize", False)),),
)
NUM_WARMUP = 3


class Exchange:
    """One worker's end of the rounds."""

    def __init__(self, job: Job, numel: int, grouping: str) -> None:
        self.client = job.loop.client
        self.num_workers = job.num_workers
        tensors = (TensorSpec(name="tensor", numel=numel, dtype="float32", param_group=0),)
        route = self.client.place(tensors, num_moments=0)
        self.client.register(route, tensors, rules=[RULE])
        # worker 0 pushes ones, worker 1 threes: their mean is two
        self.gradient = np.full(numel, 1.0 + 2.0 * job.worker_index, np.float32)
        self.sums = GroupExchange(self.client, ExchangeUse(optimizer_on="servers", is_sharded=True))
        self.pushed = self.sums.segment(0, SegmentRule(numel=numel, dtype="float32", codec="none", shards=route.shards))
        self.values = np.zeros(numel, np.float32)
        cuts = [(shard.begin, shard.begin + shard.numel) for shard in route.shards]
        self.value_shards = [self.values[begin:end] for begin, end in cuts]
        init_servers(self.client, self.value_shards, [RULE.options[0]], {})
        self.alone = grouping == "each"
        if self.alone:
            self.client.adopt(_order([[rank] for rank in job.loop.roles.workers]))
        else:
            self.sums.replan(lambda _, begin, __: begin)
        self.gradient_shards = [self.pushed[begin:end] for begin, end in cuts]

    def round(self) -> tuple[float, float]:
        """One round; seconds from its start to the push, and to its end."""
        began_s = time.perf_counter()
        np.multiply(self.gradient, 1.0 if self.alone else 1.0 / self.num_workers, out=self.pushed)
        if not self.alone:
            self.sums.submit(Batch(stop=len(self.sums.plan.chunks)), is_host_only=True)
            self.client.control.wait("the group's gradient", handles=[self.sums.handle])
            self.sums.end_round(np.zeros((1, NUM_FACTS)))
        summed_s = time.perf_counter()
        share_frac = 1.0 / self.num_workers if self.alone else 1.0
        contribution = Contribution(weight=share_frac, share_frac=share_frac, options=RULE.options[0], present=[True])
        handles = self.client.push(self.gradient_shards, contribution)
        self.client.take(self.value_shards, slack=0)
        self.client.control.wait("the pushes to leave", handles=handles)
        return summed_s - began_s, time.perf_counter() - began_s

    def meet(self) -> None:
        """Wait for the other worker; at a barrier of the job groups would pause, and no window wait for them."""
        handle = self.client.allreduce(np.zeros(1), everyone=True)
        self.client.control.wait("the other worker", handles=(handle,))


def _order(groups: list[list[int]]) -> BatchAssignment:
    """Says nothing but the grouping."""
    return BatchAssignment(
        loader=0, epoch=0, index=0, end=False, start=0, count=0, group_count=0, batch_frac=1.0,
        generation=1, groups=groups,
    )  # fmt: skip


def copy_bytes_per_s(array: np.ndarray) -> float:
    """Bytes a second of np.copyto of an array, median."""
    target = np.zeros_like(array)
    times_s = []
    for _ in range(9):
        began_s = time.perf_counter()
        np.copyto(target, array)
        times_s.append(time.perf_counter() - began_s)
    return array.nbytes / statistics.median(times_s)


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure push and pull.")
    parser.add_argument("grouping", choices=("each", "one"))
    parser.add_argument("--mb", type=int, required=True, help="size of the tensor in 10^6 bytes")
    parser.add_argument("--rounds", type=int, required=True)
    args = parser.parse_args()
    with hpcps.init() as job:
        exchange = Exchange(job, args.mb * 1_000_000 // 4, args.grouping)
        for _ in range(NUM_WARMUP):
            exchange.round()
        exchange.meet()
        copy_rate = copy_bytes_per_s(exchange.gradient) if job.is_first else 0.0
        exchange.meet()
        times_s = [exchange.round() for _ in range(args.rounds)]
        expected = np.float32(-2.0 * LR * (NUM_WARMUP + args.rounds))
        if not (exchange.values == expected).all():
            raise SystemExit(f"cannot trust the transfer: values {exchange.values[:4]}, need {expected} throughout")
        if job.is_first:
            moved = 2 * job.num_workers * exchange.values.nbytes
            whole_s = statistics.median(whole for _, whole in times_s)
            write_result(
                mb_per_s=moved / whole_s / 1e6,
                copy_mb_per_s=copy_rate / 1e6,
                sum_s=statistics.median(summed for summed, _ in times_s),
                round_s=whole_s,
            )


if __name__ == "__main__":
    main()
