"""Splits the batches of a loader without a sampler, such as that of an iterable dataset, by sending rows.

Every worker draws its batch as under torchrun. Under an uneven partition each draw is then a collective, in which
slower workers send their last rows to faster ones. Only a stream that all workers read at a model's first step is
followed.

The workers' numbers of draws may differ, as when one skips a bad batch, but their numbers of trained batches do not. So
one draw is a collective for each batch that has been trained on, and any further draw stays local.

A row is one index of the first dimension of every tensor of a collated batch.
"""

from __future__ import annotations

import statistics
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from hpcps.ddp.balancing.reasons import Obstacle
from hpcps.ddp.data.loaders import LoaderPass, Loaders, Match, Part, Schedule, ScriptLoader, Status, local_slice
from hpcps.ddp.loss.inspection import first_tensor, leading_length
from hpcps.ddp.micro.packing import Packer, Unsendable, assemble, contents, transfer
from hpcps.torch.device.devices import accelerator
from hpcps.torch.trace.nested import tensors_in
from hpcps.torch.trace.op_trace import untraced
from hpcps.worker.client import Array
from hpcps.worker.context import WorkerContext

__all__ = ["RowPass", "Streams", "describe_rows", "join_rows", "surplus_transfers", "take_rows"]

_NUM_RECENT = 8
"""Batches that a script may read ahead."""
_NUM_COMPARED = 4096
_MIN_CORRELATION = 0.98
"""Between a model's input and a tensor of the batch: a normalization keeps it, and a shuffle does not."""
_NUM_TIMED = 16
"""Transfers after which their cost is compared with their gain."""
_PLAIN = (bool, int, float, str, bytes, type(None))


class _Route(NamedTuple):
    group: Any
    device: torch.device

    def wait_for_device(self) -> None:
        """Finish the last step if rows are sent through the device. The transfer would wait for it, and seem slow."""
        if self.device.type != "cpu" and torch.device("cpu") not in self.group._device_types:
            accelerator(self.device).current_stream(self.device).synchronize()


class StreamLoader(ScriptLoader):
    """A stream that is followed.

    Attributes:
        recent: some elements of each tensor of its latest batches, until it is decided.
    """

    is_stream = True

    def __init__(self, loaders: Loaders, dataset: Any) -> None:
        super().__init__(loaders, dataset, num_batches=0)
        self.recent: deque[list[torch.Tensor]] = deque(maxlen=_NUM_RECENT)

    def begin_pass(self) -> LoaderPass:
        """Return a new pass. Its sizes are equal until the workers agree on a batch of it: one may read it alone."""
        return LoaderPass(self, Schedule(self.loaders.num_agreements, ()))

    def observe(self, inputs: object, batch: Match) -> None:
        """Check that the model gets the loader's own rows: a pipeline may form new batches from them."""
        first = first_tensor(inputs)
        if batch.is_new and first is not None:
            with untraced():
                own = _sample(first)
                if not any(_is_alike(own, each) for samples in self.recent for each in samples):
                    self.obstacle = self.obstacle or Obstacle.REBATCHED


class _FirstBatch(NamedTuple):
    """Stands in for a `GlobalBatch`."""

    row_form: tuple[int, int]
    parts: None = None
    is_reproduced: bool = True


class Streams:
    """The streams of one worker.

    Args:
        worker: this worker.
        loaders: its loaders.
        agree: returns the rows of all workers, which must all be drawing a batch.
    """

    def __init__(self, worker: WorkerContext, loaders: Loaders, *, agree: Callable[[Sequence[float]], Array]) -> None:
        self.worker = worker
        self.loaders = loaders
        self.agree = agree
        self.route: _Route | None = None
        self.latest: RowPass | None = None
        """The pass that was read last, if it is not followed."""
        self.is_drawing = False
        self.thread = threading.get_ident()
        self._followed: dict[int, StreamLoader] = {}

    def begin_pass(self, dataset: Any) -> RowPass:
        """Return an iteration over a loader of a dataset."""
        loader = self._followed.get(id(dataset))
        return RowPass(self, loader or StreamLoader(self.loaders, dataset), is_followed=loader is not None)

    def follow_latest(self, *, group: Any, device: torch.device) -> None:
        """Run at a model's first training forward pass. Collective over the workers."""
        latest = self.latest
        self.latest = None
        self.route = _Route(group, device)
        if self.worker.client.gather([latest is not None], "the other workers' first batch").all():
            assert latest is not None
            self._followed[id(latest.loader.dataset)] = latest.loader
            latest.follow()


class RowPass:
    """One iteration over a stream."""

    def __init__(self, streams: Streams, loader: StreamLoader, *, is_followed: bool) -> None:
        self.loader = loader
        self._streams = streams
        self._source = loader.begin_pass()
        self._is_followed = is_followed
        self._early: deque[Part] = deque(maxlen=_NUM_RECENT)
        self._packer = Packer()
        self._index = 0
        self._num_replaced = 0
        """Trained batches that a draw has followed."""
        self._transfer_s = 0.0
        self._net_gains_s: list[float] = []

    def follow(self) -> None:
        """Let forward passes be matched to its batches, also to those that were drawn already."""
        self._is_followed = True
        while self._early:
            self._streams.loaders.note_part(self._source, self._early.popleft())

    def batches(self, source: Iterator[Any]) -> Iterator[Any]:
        """Yield the result of `draw` for each batch of an iterator."""
        try:
            while True:
                yield self.draw(source.__next__)
        except StopIteration:
            return

    def draw(self, fetch: Callable[[], Any]) -> Any:
        """Return this worker's rows of the next batch. Collective over the workers under an uneven partition."""
        streams = self._streams
        if streams.is_drawing or threading.get_ident() != streams.thread:  # a loader inside a loader, or a prefetcher
            return fetch()
        if not torch.is_grad_enabled():  # an evaluation, which one worker may run alone
            return fetch()
        streams.is_drawing = True
        try:
            batch = fetch()
        except StopIteration:
            self._source.is_exhausted = True
            if self._next_partition():
                self._source.is_ending = True
                streams.agree([0, 0])
            raise
        finally:
            streams.is_drawing = False
        with untraced():
            return self._split(batch)

    def _next_partition(self) -> tuple[int, ...]:
        """Return the partition of the next batch; empty for equal sizes."""
        self._index += 1
        if self._num_replaced == self._source.num_trained:
            return ()
        self._num_replaced += 1
        partition = self.loader.partition
        return partition if len(set(partition)) > 1 and not self._source.is_ending else ()

    def _split(self, batch: Any) -> Any:
        streams = self._streams
        num_rows = leading_length(batch) or 0
        part = Part(range(num_rows))
        if partition := self._next_partition():
            batch, part = self._send_rows(batch, num_rows, partition)
        if self.loader.status is Status.UNDECIDED and (self._is_followed or self._index <= _NUM_RECENT):
            self._source.first = self._source.first or _FirstBatch((num_rows, self._form(batch, num_rows)))
            self.loader.recent.append([_sample(each) for each in tensors_in(batch)])
        if self._is_followed:
            streams.loaders.note_part(self._source, part)
        else:
            self._early.append(part)
            streams.latest = self
        return batch

    def _form(self, batch: Any, num_rows: int) -> int:
        """Return a digest that is the same for batches whose rows can be joined; 0 if this one has no rows."""
        try:
            self._packer.pack(batch)
            return 1 + zlib.crc32(describe_rows(batch, num_rows).encode())
        except Unsendable:
            return 0

    def _send_rows(self, batch: Any, num_rows: int, partition: tuple[int, ...]) -> tuple[Any, Part]:
        streams = self._streams
        index = streams.worker.worker_index
        assert streams.route is not None
        streams.route.wait_for_device()
        counts, forms = streams.agree([num_rows, self._form(batch, num_rows)]).T
        self._source.is_ending = not counts.all()
        have = [int(each) for each in counts]
        least = streams.loaders.least_size(sum(have), len(partition))
        splits = [
            local_slice(partition, worker, total=sum(have), least=least) or slice(0, 0)
            for worker in range(len(partition))
        ]
        want = [each.stop - each.start for each in splits]
        # An epoch's last batches are short, and torchrun's mean of unequal batches is not the pooled one.
        if np.ptp(counts) or np.ptp(forms) or not forms.all() or not all(want):
            return batch, Part(range(num_rows))
        began_s = time.monotonic()
        outgoing: list[list[Any]] = [[] for _ in partition]
        for sender, receiver, rows in surplus_transfers(have, want):
            if sender == index:
                outgoing[receiver].append(self._packer.pack(take_rows(batch, rows, num_rows=num_rows)))
        with streams.worker.metrics.waiting():
            received = transfer(outgoing, None, group=streams.route.group, device=streams.route.device)
        if received:
            parts = [self._packer.unpack(each, streams.route.device) for each in received]
            batch = join_rows([batch, *parts], num_rows=num_rows)
        else:
            batch = take_rows(batch, slice(want[index]), num_rows=num_rows)
        self._judge_gain(began_s, least_ratio=min(want) / num_rows)
        return batch, Part(range(want[index]), want[index] / num_rows, total=sum(have))

    def _judge_gain(self, began_s: float, *, least_ratio: float) -> None:
        """With equal batches, the slowest worker would take at most ``1 / least_ratio`` times as long."""
        last_s = self._transfer_s
        self._transfer_s = time.monotonic()
        if last_s:
            self._net_gains_s.append((began_s - last_s) * (1 / least_ratio - 1) - (self._transfer_s - began_s))
        if len(self._net_gains_s) == _NUM_TIMED:
            if statistics.median(self._net_gains_s) < 0:  # a transfer that opens a connection is much slower
                self.loader.obstacle = Obstacle.TRANSFER
            self._net_gains_s.clear()


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    if tensor.layout is not torch.strided or tensor.is_nested or tensor.is_complex():
        return torch.zeros(0)
    flat = tensor.detach().reshape(-1)
    return flat[:: len(flat) // _NUM_COMPARED | 1].to("cpu", torch.float64, copy=True)


def _is_alike(one: torch.Tensor, other: torch.Tensor) -> bool:
    if len(one) != len(other) or len(one) < 2:
        return False
    return torch.equal(one, other) or bool(torch.corrcoef(torch.stack([one, other]))[0, 1] > _MIN_CORRELATION)


def describe_rows(batch: object, num_rows: int) -> str:
    """Return a text that is the same for batches whose rows can be joined.

    Raises:
        Unsendable: something in the batch has another number of rows, or is no container.
    """
    if _is_column(batch, num_rows):
        return f"{type(batch).__name__}{getattr(batch, 'dtype', '')}{tuple(getattr(batch, 'shape', ())[1:])}"
    if isinstance(batch, torch.Tensor | np.ndarray):
        raise Unsendable(f"a tensor of shape {tuple(batch.shape)} beside {num_rows} rows")
    if type(batch) in _PLAIN:
        return repr(batch)
    return f"{type(batch).__name__}({','.join(describe_rows(each, num_rows) for each in contents(batch)[1])})"


def take_rows(batch: Any, rows: slice, *, num_rows: int) -> Any:
    """Return some rows of a batch that `describe_rows` accepts."""
    return _combine([batch], num_rows, lambda columns: columns[0][rows])


def join_rows(batches: Sequence[Any], *, num_rows: int) -> Any:
    """Concatenate batches with the same description, of which the first has ``num_rows`` rows."""
    return _combine(batches, num_rows, _concatenate)


def surplus_transfers(have: Sequence[int], want: Sequence[int]) -> Iterator[tuple[int, int, slice]]:
    """Yield the sender, the receiver and the sender's rows of each transfer. A sender keeps its first rows."""
    lacking = [max(0, wanted - own) for own, wanted in zip(have, want, strict=True)]
    for sender, start in enumerate(want):
        for receiver, most in enumerate(lacking):
            if (count := min(most, have[sender] - start)) > 0:
                yield sender, receiver, slice(start, start + count)
                lacking[receiver] -= count
                start += count


def _is_column(value: Any, num_rows: int) -> bool:
    if isinstance(value, torch.Tensor | np.ndarray):
        return value.ndim > 0 and len(value) == num_rows
    return type(value) in (list, tuple) and len(value) == num_rows and all(type(each) in _PLAIN for each in value)


def _combine(batches: Sequence[Any], num_rows: int, function: Callable[[Sequence[Any]], Any]) -> Any:
    first = batches[0]
    if _is_column(first, num_rows):
        return function(batches)
    if type(first) in _PLAIN:
        return first
    items = zip(*(contents(each)[1] for each in batches), strict=True)
    return assemble(type(first), contents(first)[0], [_combine(each, num_rows, function) for each in items])


def _concatenate(columns: Sequence[Any]) -> Any:
    if isinstance(columns[0], torch.Tensor):
        return torch.cat([each.to(columns[0].device) for each in columns])
    if isinstance(columns[0], np.ndarray):
        return np.concatenate(columns)
    return type(columns[0])(each for column in columns for each in column)
