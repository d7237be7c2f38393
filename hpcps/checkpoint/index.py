"""The fields of a checkpoint's index that describe the job, and their comparison on resume.

To add a field, write it in `JobDescription.index_fields`. Older checkpoints lack it, so read it with a default, in
`JobDescription.mismatches` or from ``Checkpoint.metadata``; the format number then stays. In ``index.json`` the fields
are one JSON string under ``"text"``, so that its checksum covers exact bytes.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from hpcps.checkpoint.hooks import SnapshotHook
from hpcps.checkpoint.reader import tensor_mismatches
from hpcps.coordinator.position import Position
from hpcps.core.config import RunConfig
from hpcps.core.layout import Route, TensorSpec
from hpcps.core.units import counted
from hpcps.protocol.layout_wire import tensors_from_json, to_json
from hpcps.protocol.update_rule import RuleSpec

__all__ = ["JobDescription"]

_IGNORED_FLAGS = ("foreach", "fused")
"""Optimizer flags that do not change results."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDescription:
    """The job that saves or resumes.

    Args:
        config: its settings.
        num_workers: its number of workers.
        hooks: the features that add their own fields.
        tensors: the model.
        rules: the update rule of each optimizer, as JSON.
    """

    config: RunConfig
    num_workers: int
    hooks: Sequence[SnapshotHook]
    tensors: Sequence[TensorSpec] = ()
    rules: Sequence[str] = ()

    def index_fields(self, position: Position, route: Route) -> dict[str, Any]:
        """The ``about`` part of the index of a checkpoint that is saved at this position and with this route."""
        return {
            **position,
            "seed": self.config.seed,
            "route": to_json(route),
            "tensors": to_json(tuple(self.tensors)),
            "rules": list(self.rules),
            **{name: value for hook in self.hooks for name, value in hook.index_fields().items()},
            "num_workers": self.num_workers,
        }

    def mismatches(self, index: Mapping[str, Any]) -> list[str]:
        """The differences that keep this job from resuming from a checkpoint with this index, one phrase each."""
        found = tensor_mismatches(tensors_from_json(index["tensors"]), self.tensors)
        if found:
            return found
        if index["seed"] != self.config.seed:
            found.append(f"its samples were shuffled with seed {index['seed']}, now {self.config.seed}")
        for hook in self.hooks:
            found += hook.mismatches(index)
        for saved, current in zip(index["rules"], self.rules, strict=True):
            found += _optimizer_mismatches(RuleSpec.from_json(saved), RuleSpec.from_json(current))
        return found


def _optimizer_mismatches(saved: RuleSpec, current: RuleSpec) -> Iterator[str]:
    if saved.kind != current.kind or len(saved.options) != len(current.options):
        yield (
            f"its optimizer was {saved.kind} with {counted(len(saved.options), 'parameter group')},"
            f" now {current.kind} with {len(current.options)}"
        )
        return
    old, new = ({name: value for row in spec.flags for name, value in row} for spec in (saved, current))
    for name, value in new.items():
        if name not in _IGNORED_FLAGS and old.get(name, value) != value:
            yield f"its optimizer had {name}={old[name]}, now {value}"
