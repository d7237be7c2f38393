"""Which worker sends rows to which, and how many in one call. Pure functions of the sizes, times and bytes."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

__all__ = ["CALL_S", "Edge", "RowCosts", "balanced_rows", "choose_rows", "pair_up"]

CALL_S = 7e-3
"""What the messages of a call cost, whatever its rows. Measured with real_convnet.py: a worker waits for up to
four, each of which wakes three threads on busy cores.
"""

_NUM_CANDIDATES = 8
_SECOND_CALL_FRAC = 0.05
"""What a second call adds to the receiver's time: smaller kernels, and the sum of two gradients."""


class Edge(NamedTuple):
    """A sender and a receiver. A worker with several partners spends a fraction of its time and link on each.

    Args:
        sender: its worker index, and likewise ``receiver``.
        sender_frac: this edge's fraction of the sender, and likewise ``receiver_frac``.
        speed_ratio: the speed of the receiver's fraction over that of the sender's.
    """

    sender: int
    receiver: int
    sender_frac: float
    receiver_frac: float
    speed_ratio: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RowCosts:
    """What one row of a call costs.

    Args:
        compute_s: its forward and backward pass on the sender, of which the first is taken to be a third.
        in_s: sending its inputs, and ``out_s`` its outputs or their gradient.
        has_input_gradient: the gradient of its inputs travels too.
    """

    compute_s: float
    in_s: float
    out_s: float
    has_input_gradient: bool


def pair_up(sizes: Sequence[float], hosts: Sequence[Hashable]) -> list[Edge]:
    """Return edges that turn equal batches into these sizes: fewer than the workers, and within a host if possible."""
    mean = sum(sizes) / len(sizes)
    left = [size - mean for size in sizes]
    by_host: dict[Hashable, list[int]] = {}
    for worker, host in enumerate(hosts):
        by_host.setdefault(host, []).append(worker)
    edges = []
    for workers in [*by_host.values(), range(len(sizes))]:
        senders = [each for each in workers if left[each] < 0]
        receivers = [each for each in workers if left[each] > 0]
        while senders and receivers:
            sender, receiver = senders[-1], receivers[-1]
            amount = min(-left[sender], left[receiver])
            left[sender] += amount
            left[receiver] -= amount
            (receivers if left[sender] else senders).pop()
            if amount > 1e-9 * mean:
                fracs = amount / (mean - sizes[sender]), amount / (sizes[receiver] - mean)
                ratio = fracs[1] * sizes[receiver] / (fracs[0] * max(sizes[sender], 1e-9))
                edges.append(Edge(sender, receiver, *fracs, ratio))
    return edges


def balanced_rows(edge: Edge, own_rows: float, their_rows: float) -> float:
    """Return the rows with which both ends finish together. The receiver's work is counted in the sender's rows."""
    surplus = edge.sender_frac * own_rows * edge.speed_ratio - edge.receiver_frac * their_rows
    return max(0.0, surplus / (1 + edge.speed_ratio))


def choose_rows(
    edge: Edge, costs: RowCosts, *, own_rows: float, their_rows: float, most: int, least_apart: float, may_join: bool
) -> tuple[int, bool]:
    """Return the number of rows that ends a call soonest, which may be 0, and whether they join the receiver's.

    Args:
        edge: the two workers.
        costs: of one row.
        own_rows: the sender's rows.
        their_rows: the receiver's work, in such rows.
        most: the limit.
        least_apart: the fewest rows of a call of their own.
        may_join: the rows have the shape of the receiver's.
    """
    own_s = costs.compute_s / 3 / edge.sender_frac
    their_s = own_s / edge.speed_ratio
    kept = edge.sender_frac * own_rows
    theirs = edge.receiver_frac * their_rows
    in_s, out_s = (each / min(edge.sender_frac, edge.receiver_frac) for each in (costs.in_s, costs.out_s))

    def seconds(count: int, is_joined: bool) -> float:
        if is_joined or costs.has_input_gradient:
            begin_s = count * in_s + theirs * their_s
        else:
            begin_s = max(count * in_s, theirs * their_s)
        forward_s = max((kept - count) * own_s, begin_s + count * (their_s + out_s))
        travel_s = count * (out_s + in_s * costs.has_input_gradient)
        backward_s = max(2 * (kept - count) * own_s, travel_s + 2 * (theirs + count) * their_s)
        return forward_s + backward_s + CALL_S + (not is_joined) * _SECOND_CALL_FRAC * 3 * theirs * their_s

    counts = {-(-most * each // _NUM_CANDIDATES) for each in range(1, _NUM_CANDIDATES + 1)} | {most - 1}
    choices = [(seconds(count, True), count, True) for count in counts if may_join and count > 0]
    choices += [(seconds(count, False), count, False) for count in counts if count >= least_apart]
    _, count, is_joined = min([(3 * max(kept * own_s, theirs * their_s), 0, False), *choices])
    return count, is_joined
