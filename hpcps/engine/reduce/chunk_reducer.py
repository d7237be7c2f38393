"""Sums a group's gradients during backward, in two hops or by MPI or NCCL. Each chunk of the plan is a bucket.

Gradients are stored in flat *segments*, one per dtype and compression rule. Parameters that are unfrozen later get new
segments, so existing memory never moves. The parameters themselves are not touched. The reducer follows its worker
from group to group: the first gradient in a new group makes a new plan.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
import torch

from hpcps.engine.device.arrays import read_together
from hpcps.engine.device.encoder import choose_encoder, enter, is_encoded
from hpcps.engine.device.stage import GradientBuffer
from hpcps.engine.model.flat import describe_tensor, shaped
from hpcps.engine.reduce.chunk_transfers import ChunkTransfers
from hpcps.engine.reduce.nccl import NcclGroup, open_nccl
from hpcps.engine.reduce.reducer import Reducer
from hpcps.errors import DataError
from hpcps.worker.buckets import Buckets
from hpcps.worker.client import Array, RequestHandle, WorkerClient
from hpcps.worker.columns import Fields
from hpcps.worker.exchange import Batch, GroupExchange
from hpcps.worker.exchange_control import SegmentRule
from hpcps.worker.step_state import GroupSum

__all__ = ["ChunkReducer", "Residuals"]

_LARGE_GRADIENT = 256.0
"""A first gradient with a larger element is assumed to be scaled; its sums may overflow fp16."""


@dataclass(frozen=True, slots=True)
class Residuals:
    """Flat error-feedback residuals by parameter index: of a worker's pushes and, on the first worker, of responses."""

    push: Mapping[int, Array]
    response: Mapping[int, Array]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Segment:
    """A flat gradient, the indices of its non-empty parameters, and their boundaries in it."""

    rule: SegmentRule
    indices: list[int]
    bounds: list[int]
    buffer: GradientBuffer

    @property
    def flat(self) -> torch.Tensor:
        """The tensor that backward writes to."""
        return self.buffer.local

    def overlapping(self, begin: int, end: int) -> list[int]:
        return self.indices[bisect_right(self.bounds, begin) - 1 : bisect_left(self.bounds, end)]

    def split(self, flat: Array | None) -> dict[int, Array]:
        pairs = zip(self.indices, self.bounds, self.bounds[1:], strict=False)
        return {} if flat is None else {index: flat[begin:end] for index, begin, end in pairs}


class ChunkReducer(Reducer):
    """The reducer of every group, in every mode. A group of one sends nothing.

    Args:
        params: the trainable parameters.
        codecs: the compression rule of each parameter.
        client: this worker's client.
        exchange: the group's gradient exchange.
    """

    def __init__(
        self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str], client: WorkerClient, exchange: GroupExchange
    ) -> None:
        super().__init__([], client)
        self._exchange = exchange
        self._segments: list[_Segment] = []
        self._transfers: ChunkTransfers | None = None
        self._nccl: NcclGroup | None = None
        self._has_plan = False
        self._is_scaled = False
        self._arrivals: Sequence[int] = ()
        self._restored: Residuals | None = None
        """Residuals from a checkpoint, held until the first plan."""
        self.add(params, codecs)
        self.num_shared = len(self.params)
        self._num_planned = len(self._segments)

    @property
    def may_overlap(self) -> bool:
        # Two NCCL communicators that run at once may deadlock, and a DDP script may use its own during backward.
        return self._is_planned and not (self._client.config.ddp and self._nccl is not None)

    def add(self, params: Sequence[torch.nn.Parameter], codecs: Sequence[str]) -> None:
        first = len(self.params)
        specs = [describe_tensor(param, "") for param in params]
        codecs = ["none"] * len(codecs) if self._client.config.comm.reduce in ("mpi", "torch") else codecs
        self.params += params
        self.views += [shaped(None, 0, 0, param) if not param.numel() else param for param in params]
        for dtype, codec in sorted({(spec.dtype, codec) for spec, codec in zip(specs, codecs, strict=True)}):
            own = [at for at, spec in enumerate(specs) if (spec.dtype, codecs[at]) == (dtype, codec) and spec.numel]
            own.sort(key=lambda at: not params[at].is_complex())  # complex values need even offsets
            bounds = np.cumsum([0, *(specs[at].numel for at in own)]).tolist()
            if own:
                rule = SegmentRule(numel=bounds[-1], dtype=dtype, codec=codec)
                self._allocate_segment(rule, [first + at for at in own], bounds)

    def prepare(self, arrivals: Sequence[int]) -> None:
        self._arrivals = arrivals or self._arrivals
        if self._is_planned:
            return
        self.close()
        self._exchange.join_group()
        if self._is_alone:
            self.buckets = Buckets()
            self._has_plan = True
            return
        row = [self._new_params_digest(), self._is_scaled or self._is_large()]
        digests, are_scaled = self._client.gather_group(row, "the other workers' first gradient").T
        self._check_shared(digests)
        self.num_shared = len(self.params)
        if are_scaled.any():
            self.note_scaled()
        self._replan()

    def start(self, begin: int, stop: int) -> None:
        nccl = self._nccl
        transfers = self._transfers
        batch = Batch(stop=stop) if transfers is None else transfers.start_transfer(begin, stop, nccl)
        if not self._stays_on_devices:
            target = transfers if transfers is not None and transfers.has_node_sum else None
            self._exchange.submit(batch, is_node_sum=nccl is not None, target=target)

    def facts(self) -> Fields:
        return {"new_params": self._new_params_digest(), "exchange": self._exchange.facts()}

    def wait(self, handles: Sequence[RequestHandle] = ()) -> bool:
        own = self._exchange.handle
        super().wait([*handles, own] if own is not None else handles)
        if self._is_alone:
            return False
        if self._nccl is not None:
            self._nccl.wait()
        if self._transfers is not None and not (self._stays_on_devices or self._exchange.use.is_sharded):
            self._transfers.publish_sums(range(self._num_planned), self._nccl)
        return True

    def finish(self, summed: GroupSum) -> Sequence[bool]:
        wants_plan = self._exchange.end_round(summed.facts["exchange"])
        digests = summed.facts["new_params"]
        self._check_shared(digests)
        present = [*summed.present, *self._sum_new()] if digests[0] else summed.present
        self._divide(summed)
        if wants_plan or digests[0]:
            self.num_shared = len(self.params)
            self._replan()
        return present

    def reset(self, *, discarded: bool) -> None:
        if discarded:  # the residual of a discarded gradient must not leak into the next step
            self.drop_residuals()
            self._exchange.note_discard()

    def note_scaled(self) -> None:
        self._is_scaled = True
        self._exchange.note_scaled()

    def close(self) -> None:
        """A later gradient starts anew, as in a new group."""
        self._has_plan = False
        self._close_nccl()
        self._exchange.forget_encoders()

    # --- residuals -------------------------------------------------------------------------------------

    def residuals(self) -> Residuals:
        """Copy this worker's residuals. The residuals of all workers add up to the total compression error."""
        if not self._is_planned:
            return self._restored or Residuals({}, {})
        push: dict[int, Array] = {}
        response: dict[int, Array] = {}
        for number, segment in enumerate(self._segments[: self._num_planned]):
            push |= segment.split(self._exchange.own_residual(number))
            response |= segment.split(self._exchange.response_residual(number))
        return Residuals(push, response)

    def restore_residuals(self, residuals: Residuals) -> None:
        """Set the initial residuals. Call it on all workers, before the first gradient."""
        self._restored = residuals

    def drop_residuals(self) -> None:
        """Discard this worker's residuals."""
        self._restored = None
        self._exchange.drop_residuals()

    def _join(self, parts: Mapping[int, Array]) -> dict[int, Array]:
        """Convert per-parameter arrays to per-segment arrays."""
        joined: dict[int, Array] = {}
        for number, segment in enumerate(self._segments):
            if segment.rule.codec != "none" and not parts.keys().isdisjoint(segment.indices):
                joined[number] = np.zeros(segment.rule.numel, segment.rule.dtype)
                for index, part in segment.split(joined[number]).items():
                    part[:] = parts.get(index, 0)
        return joined

    # --- internals -------------------------------------------------------------------------------------

    @property
    def _is_planned(self) -> bool:
        return self._has_plan and self._exchange.is_current

    @property
    def _is_alone(self) -> bool:
        return len(self._client.group.workers) == 1

    @property
    def _stays_on_devices(self) -> bool:
        """Whether NCCL sums over the whole group."""
        return self._nccl is not None and len(self._nccl.members) == len(self._client.group.workers)

    def _choose_path(self) -> None:
        """Choose the reduction, and connect the group or this worker's node by NCCL. Collective over the group."""
        exchange = self._exchange
        self._close_nccl()
        gradients = [each.flat for each in self._segments]
        exchange.choose_reduction(on_gpu=not all(each.is_cpu for each in gradients))
        is_by_host = self._client.config.comm.intra_node_reduce == "host" or exchange.is_separate
        nodes = exchange.nodes if exchange.reduction == "servers" else None
        if exchange.reduction != "mpi" and not (exchange.use.is_sharded or (nodes and is_by_host)):
            self._nccl = open_nccl(self._client, gradients, nodes)
        if exchange.reduction == "torch" and self._nccl is None:
            exchange.reduction = "mpi"

    def _close_nccl(self) -> None:
        if self._nccl is not None:
            self._nccl.close()
        self._nccl = None

    def _mpi_sums_on(self, device: torch.device) -> bool:
        """Whether this worker uses GPU-aware MPI; group members may differ. The first call may take seconds."""
        return self._client.config.comm.gpu_aware and self._client.channel.reduces_on_device(partial(enter, device))

    def _allocate_segment(self, rule: SegmentRule, indices: list[int], bounds: list[int]) -> None:
        host = torch.from_numpy(self._exchange.segment(len(self._segments), rule))
        device = self.params[0].device
        has_mirror = device.type != "cpu" and all(self.params[index].device == device for index in indices)
        self._add_segment(rule, indices, bounds, GradientBuffer(host, device if has_mirror else None))

    def _add_segment(self, rule: SegmentRule, indices: list[int], bounds: list[int], buffer: GradientBuffer) -> None:
        """Add the next segment of the exchange. All mirrors must be on one device."""
        if buffer.local is not buffer.host:
            self._transfers = self._transfers or ChunkTransfers(buffer.local.device, self._client.rank)
            self._transfers.buffers[len(self._segments)] = buffer
            self._choose_encoder(self._transfers, rule)
        self._segments.append(_Segment(rule=rule, indices=indices, bounds=bounds, buffer=buffer))
        for index, begin, end in zip(indices, bounds, bounds[1:], strict=False):
            self.views[index] = shaped(buffer.local, begin, end, self.params[index])

    def _choose_encoder(self, transfers: ChunkTransfers, rule: SegmentRule) -> None:
        client = self._client
        may_encode = len(self._exchange.nodes) > 1 or client.spans_hosts(client.roles.workers)
        if transfers.encoder is None and is_encoded(rule.codec) and may_encode:
            transfers.encoder = choose_encoder(transfers.device, where=client.config.compression.where)
            client.channel.exchange.use_device(transfers.encoder)

    def _is_large(self) -> bool:
        """Whether a gradient under the fp16 codec looks loss-scaled. A non-finite gradient does."""
        narrow = [segment.flat for segment in self._segments if segment.rule.codec == "fp16"]
        largest = read_together([torch.linalg.vector_norm(flat, torch.inf) for flat in narrow])
        return not all(each <= _LARGE_GRADIENT for each in largest)

    def _new_params_digest(self) -> float:
        """A fingerprint of the parameters that the other members may not know about yet; 0 if there are none."""
        return float(sum(place * (1 + param.numel()) for place, param in enumerate(self.params[self.num_shared :], 1)))

    def _check_shared(self, digests: Array) -> None:
        if np.ptp(digests):
            raise DataError(
                f"cannot sum gradients at rank {self._client.rank}: the workers train different parameters; unfreeze"
                " parameters and add parameter groups on all workers before the same batch"
            )

    def _sum_new(self) -> list[bool]:
        """Sum the segments that no plan covers yet. Returns, per parameter, whether any member had a gradient."""
        present = np.array([param.grad is not None for param in self.params[self.num_shared :]], np.uint8)
        new = [segment.flat for segment in self._segments[self._num_planned :]]
        hosts = [flat.cpu() for flat in new]
        super().wait([self._client.allreduce(each) for each in (present, *(host.numpy() for host in hosts))])
        for flat, host in zip(new, hosts, strict=True):
            flat.copy_(host)
        return [bool(each) for each in present]

    def _divide(self, summed: GroupSum) -> None:
        if summed.divisor != 1.0:
            for segment in self._segments:
                (segment.buffer.host if self._exchange.use.is_sharded else segment.flat).div_(summed.divisor)

    def _replan(self) -> None:
        """Make a plan for all segments, in the gradient order of the last backward. Collective over the group."""
        exchange = self._exchange
        transfers = self._transfers
        if self._restored is not None:
            exchange.add_residuals(self._join(self._restored.push), self._join(self._restored.response))
            self._restored = None
        if not self._is_planned or self._num_planned < len(self._segments):
            self._choose_path()
        arrival_order = {index: place for place, index in enumerate(self._arrivals)}

        def ready_at(segment: int, begin: int, end: int) -> int:
            return max(
                arrival_order.get(index, len(self._arrivals))
                for index in self._segments[segment].overlapping(begin, end)
            )

        plan = exchange.replan(ready_at, as_one_node=self._stays_on_devices)
        starts: Sequence[int] = range(len(plan.chunks))
        if transfers is not None:
            is_by_mpi = plan.is_collective and not plan.is_sharded
            transfers.is_read_by_mpi = is_by_mpi and self._mpi_sums_on(transfers.device)
            starts = transfers.adopt(plan, exchange.encoders, is_node_sum=self._nccl is not None)
        firsts = [len(plan.chunks)] * len(self.params)
        for start, chunk in zip(starts, plan.chunks, strict=True):
            for index in self._segments[chunk.segment].overlapping(chunk.begin, chunk.end):
                firsts[index] = min(firsts[index], start)
        self.buckets = Buckets(len(plan.chunks), firsts)
        self._has_plan = True
        self._num_planned = len(self._segments)
