"""Keeps the workers' copies of parameters and optimizer state equal while each steps its own.

All apply the same gradient, so copies differ only where hardware rounds differently, or where the script treats workers
differently. Checksums are compared at steps 1, 2, 4, 8 and every 16th, and whenever a script wrote into a parameter.
A difference within rounding is repaired at most every 256 steps; any other at once, with a warning, and from then on
every step is checked. To repair is to copy parameters and their optimizer state from one worker.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from hpcps.checkpoint.serialization import pack_tree, unpack_tree
from hpcps.core.units import MiB
from hpcps.errors import ConfigError, DataError
from hpcps.torch.host_bridge import read_together
from hpcps.torch.trained_model import TrainedModel
from hpcps.worker.client import WorkerClient

__all__ = ["Replicas", "broadcast_tensors"]

logger = logging.getLogger(__name__)

CHECK_STEPS, REPAIR_STEPS = 16, 256
_ROUNDING_ULPS = 16
"""Mean difference of the sampled values, in units of the last place, up to which it counts as rounding."""
_NUM_SAMPLED = 64
"""Values of each parameter that tell how large a difference is."""
_STAGED_BYTES = 16 * MiB
_AS_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class Replicas:
    """Those of a group of all workers. Every method but ``was_edited`` and ``note_step`` is collective.

    Args:
        client: this worker's end.
        models: all that is trained.
        trained: the parameters that are; the reducer's own list, which grows in place.
    """

    def __init__(self, client: WorkerClient, models: Sequence[TrainedModel], trained: Sequence[torch.Tensor]) -> None:
        self._client = client
        self._models = models
        self._trained = trained
        self._num_steps = 0
        self._repaired = -REPAIR_STEPS
        self._versions = 0
        self._warned = False
        self._checksums: list[int] = []
        """Of each parameter, when they were last compared."""
        self.have_diverged = False
        """The script has made them differ before."""

    def was_edited(self) -> bool:
        """True if the script wrote into a parameter since the last step, as far as torch knows."""
        return self._versions != self._count_versions()

    def note_step(self) -> None:
        """The optimizer has written."""
        self._versions = self._count_versions()

    def before_step(self, *, source: int, was_edited: bool, was_partial: bool) -> None:
        """Check if it is time, and repair.

        Args:
            source: index of the worker whose copy counts.
            was_edited: on any worker.
            was_partial: some worker's script skipped the step before.

        Raises:
            DataError: that worker has missed a change that the others' scripts made.
        """
        self._num_steps += 1
        number = self._num_steps
        is_due = number % CHECK_STEPS == 0 or (number < CHECK_STEPS and number & (number - 1) == 0)
        if (is_due or was_edited or was_partial or self.have_diverged) and self.differ():
            if was_partial:
                raise DataError(
                    f"cannot train on at rank {self._client.rank}: the script changed weights by itself after a batch"
                    " that had no samples for another worker, which missed it; use drop_last=True or a global batch"
                    " that divides the data"
                )
            self.repair(source)

    def differ(self) -> bool:
        """Whether any bit of the parameters differs between workers, as far as a checksum of each tells."""
        words = [_real(param.detach()) for param in self._trained]
        sums = [each.view(kind := _AS_INTEGERS[each.itemsize]).sum(dtype=kind).long() for each in words]
        self._checksums = read_together(sums)
        checksum = hash(tuple(self._checksums)) % (1 << 52)
        return bool(np.ptp(self._client.gather([checksum], "the other workers to compare their parameters")))

    def repair(self, source: int) -> None:
        """`differ` has just found so: make the copies equal, unless it is by rounding and that was done lately."""
        if not self.have_diverged and not self._is_rounding():
            self.have_diverged = True
            self._warn(
                "the workers' parameters differ by more than rounding, so the script changes weights or gradients"
                " differently on them; from now on they are compared in every step, and the first worker's count"
            )
        if self.have_diverged or self._num_steps >= self._repaired + REPAIR_STEPS:
            logger.info("the workers' parameters differ at step %d, and are made equal", self._num_steps)
            self._repaired = self._num_steps
            self.copy_from(source, only=self._differing(source) if self.have_diverged else None)

    def copy_from(self, source: int = 0, *, params: bool = True, only: Sequence[torch.Tensor] | None = None) -> None:
        """Give all workers the optimizer state of one, by its index, and its parameters: all, or only some."""
        if params:
            broadcast_tensors(self._client, self._trained if only is None else only, source=source)
        for model in self._models:
            self._copy_state(model, source, None if only is None else set(map(id, only)))
            if model.has_custom_optimizer:  # a class of another library may count in attributes
                own = {name: each for name, each in vars(model.optimizer).items() if type(each) in (bool, int, float)}
                vars(model.optimizer).update(unpack_tree(self._client.broadcast_bytes(pack_tree(own), source=source)))
        self.note_step()

    def _differing(self, source: int) -> list[torch.Tensor]:
        theirs = np.array(self._checksums, np.int64)
        self._client.broadcast(theirs, source=source)
        differs = (theirs != np.array(self._checksums, np.int64)).astype(np.uint8)
        self._client.control.wait(
            "the other workers to compare their parameters", handles=(self._client.allreduce(differs),)
        )
        return [param for param, each in zip(self._trained, differs, strict=True) if each]

    def _copy_state(self, model: TrainedModel, source: int, only: set[int] | None) -> None:
        """In place where the states have the same form; else the optimizer loads it."""
        tensors: list[torch.Tensor] = []
        own = {name: value for name, value in model.optimizer.state_dict().items() if name != "param_groups"}
        others = {number for number, param in enumerate(model.all_params) if only is not None and id(param) not in only}
        kept = {number: each for number, each in own["state"].items() if number in others}
        own["state"] = {number: each for number, each in own["state"].items() if number not in others}
        try:
            form = pack_tree(_map_tensors(own, lambda tensor: _note(tensor, tensors)))
        except ConfigError as error:
            form = b""
            self._warn(f"workers cannot copy each other's optimizer state: {error}")
        theirs = self._client.broadcast_bytes(form, source=source)
        if not theirs:
            return
        if theirs == form:
            broadcast_tensors(self._client, tensors, source=source)
            return
        tensors.clear()
        made = _map_tensors(unpack_tree(theirs), lambda meta: _make(meta, tensors))
        broadcast_tensors(self._client, tensors, source=source)
        model.load_state(kept | made.pop("state"), made)

    def _is_rounding(self) -> bool:
        params = [_real(param.detach()).reshape(-1) for param in self._trained if param.numel()]
        samples = [each[:: max(1, len(each) // _NUM_SAMPLED)].cpu().double() for each in params]
        own = torch.cat(samples).numpy()
        first = own.copy()
        self._client.broadcast(first)
        ulps = np.concatenate(
            [np.full(len(some), torch.finfo(each.dtype).eps) for some, each in zip(samples, params, strict=True)]
        )
        with np.errstate(invalid="ignore"):  # parameters that are not finite are no difference
            is_far = np.abs(own - first).sum() > _ROUNDING_ULPS * (ulps * np.abs(first)).sum()
        return not self._client.gather([bool(is_far)], "the other workers to compare their parameters").any()

    def _count_versions(self) -> int:
        return sum(param._version for param in self._trained)

    def _warn(self, text: str) -> None:
        if not self._warned and self._client.rank == self._client.roles.workers[0]:
            logger.warning("%s", text)
        self._warned = True


def broadcast_tensors(client: WorkerClient, tensors: Sequence[torch.Tensor], *, source: int = 0) -> None:
    """Give all workers the values of one worker's tensors, in place and with little memory. Collective."""
    if len(client.roles.workers) == 1:
        return
    is_source = client.rank == client.roles.workers[source]
    for some in _batches([tensor.data for tensor in tensors if tensor.numel()]):
        ends = np.cumsum([-(-tensor.nbytes // 16) * 16 for tensor in some]).tolist()
        staged = torch.empty(ends[-1], dtype=torch.uint8, device="cpu")
        views = [
            staged[begin : begin + tensor.nbytes].view(tensor.dtype).view(tensor.shape)
            for begin, tensor in zip([0, *ends], some, strict=False)
        ]
        for view, tensor in zip(views, some, strict=True) if is_source else ():
            view.copy_(tensor)
        client.broadcast(staged.numpy(), source=source)
        for view, tensor in zip(views, some, strict=True) if not is_source else ():
            tensor.copy_(view)


def _batches(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Small tensors together, large ones by their rows."""
    batch: list[torch.Tensor] = []
    num_bytes = 0
    for tensor in tensors:
        is_large = tensor.nbytes > _STAGED_BYTES
        for part in (
            torch.split(tensor, max(1, len(tensor) * _STAGED_BYTES // tensor.nbytes)) if is_large else (tensor,)
        ):
            if batch and num_bytes + part.nbytes > _STAGED_BYTES:
                yield batch
                batch, num_bytes = [], 0
            batch.append(part)
            num_bytes += part.nbytes
    if batch:
        yield batch


def _real(tensor: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _map_tensors(value: Any, change: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    if isinstance(value, torch.Tensor):
        return change(value)
    if isinstance(value, dict):
        return {name: _map_tensors(each, change) for name, each in value.items()}
    return type(value)(_map_tensors(each, change) for each in value) if type(value) in (list, tuple) else value


def _note(tensor: torch.Tensor, tensors: list[torch.Tensor]) -> torch.Tensor:
    if tensor.is_sparse:
        raise ConfigError("it has a sparse tensor")
    tensors.append(tensor)
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")


def _make(meta: torch.Tensor, tensors: list[torch.Tensor]) -> torch.Tensor:
    tensors.append(torch.empty_like(meta, device="cpu"))
    return tensors[-1]
