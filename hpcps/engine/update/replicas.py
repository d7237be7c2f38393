"""Keeps the replicas of parameters and optimizer state equal when every worker runs its own optimizer.

All workers apply the same gradient, so replicas diverge only if hardware rounds differently or the script treats
workers differently. Checksums are compared at steps 1, 2, 4, 8 and every 16th, and whenever the script writes to a
parameter. A rounding difference is repaired at most every 256 steps. Any other difference is repaired at once, with a
warning, and from then on every step is checked. A repair broadcasts the first worker's parameters and optimizer state.

The checksums travel in the gradient's summary. A collective of the step would pair with the reduction of a member that
makes one more backward pass by mistake, and fail before that mistake is named.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from hpcps.engine.device.arrays import read_together
from hpcps.engine.model.broadcast import broadcast_tensors
from hpcps.engine.model.trained_model import TrainedModel
from hpcps.engine.model.write_watch import bit_sum
from hpcps.engine.state.serialization import pack_tree, unpack_tree
from hpcps.errors import ConfigError
from hpcps.worker.client import Array
from hpcps.worker.context import WorkerContext

__all__ = ["Replicas"]

logger = logging.getLogger(__name__)

CHECK_STEPS = 16
REPAIR_STEPS = 256
_ROUNDING_ULPS = 16
"""The largest mean difference of the sampled values, in ulps, that counts as rounding."""
_NUM_SAMPLED = 64
"""Values sampled per parameter to estimate the size of a difference."""
_MAX_JOINED_ELEMS = 1 << 10
"""Copying a smaller parameter takes less time than a sum of its own."""
_flatten: Callable[[Sequence[torch.Tensor]], torch.Tensor] = torch._utils._flatten_dense_tensors


@dataclass(eq=False, repr=False)
class Replicas:
    """The replicas in this worker's group. All methods but ``due_checksum`` and ``note_step`` are collective.

    Args:
        worker: this worker.
        models: the models whose optimizers run on the workers.
        trained: the trainable parameters; this is the reducer's list, which grows in place.
        everyone: the replicas are those of all workers instead.
    """

    worker: WorkerContext
    models: Sequence[TrainedModel]
    trained: Sequence[torch.Tensor]
    _: KW_ONLY
    everyone: bool = False

    def __post_init__(self) -> None:
        self._num_steps = self._next_check = 0
        self._repaired = -REPAIR_STEPS
        self._versions = 0
        self.client = self.worker.client
        self.have_diverged = False
        """Whether the script has ever made the replicas differ."""

    def restart_checks(self) -> None:
        """Begin the schedule of checks anew, because the members of a new group have counted different steps."""
        self._num_steps = self._next_check = 0
        self._repaired = -REPAIR_STEPS
        self.have_diverged = bool(self._gather(self.have_diverged).any())

    def due_checksum(self) -> int:
        """Return the checksum if a check is due or torch has seen the script write to a parameter, and else 0."""
        is_due = self._num_steps >= self._next_check or self._versions != self._count_versions()
        return self._checksum() if is_due else 0

    def note_step(self) -> None:
        """Record the parameter versions after an optimizer step."""
        self._versions = self._count_versions()

    def before_step(self, checksums: Array, *, may_differ: bool = False) -> None:
        """Repair the replicas if they differ, which the members' `due_checksum` or ``may_differ`` must suggest."""
        if self._num_steps >= self._next_check and checksums.all():
            self._next_check = self._num_steps + min(self._num_steps + 1, CHECK_STEPS)
        self._num_steps += 1
        if (may_differ or self.have_diverged or len(set(checksums.tolist())) > 1) and self.differ():
            self.repair()

    def differ(self) -> bool:
        """Whether the checksum of any parameter differs between workers."""
        return bool(np.ptp(self._gather(self._checksum())))

    def repair(self) -> None:
        """Make the replicas equal after `differ` returned True, unless it is rounding and the last repair is recent."""
        if not self.have_diverged and not self._is_rounding():
            self.have_diverged = True
            self.worker.notices.warn(
                "the workers' parameters differ by more than rounding, so the script changes weights or gradients"
                " differently on each; from now on they are compared in every step and reset to the first worker's"
            )
        if self.have_diverged or self._num_steps >= self._repaired + REPAIR_STEPS:
            logger.info("the workers' parameters differ at step %d; synchronizing them", self._num_steps)
            self._repaired = self._num_steps
            self.copy_from()

    def copy_from(self, *, params: bool = True) -> None:
        """Broadcast the optimizer state and the parameters of the first worker."""
        if params:
            self._broadcast_tensors(self.trained)
        for model in self.models:
            self._copy_state(model)
            if model.has_custom_optimizer:  # third-party optimizers may keep counters in attributes
                own = {name: each for name, each in vars(model.optimizer).items() if type(each) in (bool, int, float)}
                vars(model.optimizer).update(unpack_tree(self._broadcast_bytes(pack_tree(own))))
        self.note_step()

    def _checksum(self) -> int:
        """Return a positive number that a float holds exactly."""
        large = [param for param in self.trained if param.numel() > _MAX_JOINED_ELEMS]
        small: defaultdict[object, list[torch.Tensor]] = defaultdict(list)
        for param in self.trained:
            if 0 < param.numel() <= _MAX_JOINED_ELEMS:
                small[param.dtype, param.device].append(param)
        with torch.no_grad():
            joined = [_real(_flatten(each)) for each in small.values()]
        # Workers may place their parameters on other devices, so all these sums must wrap alike.
        total = sum(bits << 64 - 8 * each.itemsize for each, bits in zip(joined, _word_sums(joined), strict=True))
        return 1 + hash((total % (1 << 64), *_word_sums(large))) % (1 << 52)

    def _copy_state(self, model: TrainedModel) -> None:
        """Broadcast optimizer state: in place if its structure matches, otherwise by loading it."""
        tensors: list[torch.Tensor] = []
        own = {name: value for name, value in model.optimizer.state_dict().items() if name != "param_groups"}
        try:
            structure = pack_tree(tree_map_only(torch.Tensor, lambda tensor: _to_meta(tensor, tensors), own))
        except ConfigError as error:
            structure = b""
            self.worker.notices.warn(f"workers cannot copy each other's optimizer state: {error}")
        theirs = self._broadcast_bytes(structure)
        if not theirs:
            return
        if theirs == structure:
            self._broadcast_tensors(tensors)
            return
        tensors.clear()
        made = tree_map_only(torch.Tensor, lambda meta: _from_meta(meta, tensors), unpack_tree(theirs))
        self._broadcast_tensors(tensors)
        model.load_state(made.pop("state"), made)

    def _is_rounding(self) -> bool:
        params = [_real(param.detach()).reshape(-1) for param in self.trained if param.numel()]
        samples = [each[:: max(1, len(each) // _NUM_SAMPLED)].cpu().double() for each in params]
        own = torch.cat(samples).numpy()
        first = own.copy()
        self.client.broadcast(first, everyone=self.everyone)
        ulps = np.concatenate(
            [np.full(len(some), torch.finfo(each.dtype).eps) for some, each in zip(samples, params, strict=True)]
        )
        with np.errstate(invalid="ignore"):  # non-finite parameters do not count as a difference
            is_far = np.abs(own - first).sum() > _ROUNDING_ULPS * (ulps * np.abs(first)).sum()
        return not self._gather(bool(is_far)).any()

    def _gather(self, number: float) -> Array:
        return self.client.gather([number], "the other workers to compare their parameters", everyone=self.everyone)

    def _broadcast_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        broadcast_tensors(self.client, tensors, everyone=self.everyone)

    def _broadcast_bytes(self, data: bytes) -> bytes:
        return self.client.broadcast_bytes(data, everyone=self.everyone)

    def _count_versions(self) -> int:
        return sum(param._version for param in self.trained)


def _word_sums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Return the wrapping sum of the bits of each tensor."""
    return read_together(list(map(bit_sum, tensors)))


def _real(tensor: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _to_meta(tensor: torch.Tensor, tensors: list[torch.Tensor]) -> torch.Tensor:
    if tensor.is_sparse:
        raise ConfigError("it has a sparse tensor")
    tensors.append(tensor)
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")


def _from_meta(meta: torch.Tensor, tensors: list[torch.Tensor]) -> torch.Tensor:
    tensors.append(torch.empty_like(meta, device="cpu"))
    return tensors[-1]
