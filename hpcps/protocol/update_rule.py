"""The interface of a server-side optimizer (an update rule), its wire description, and a stand-in that only stores."""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, TypeAlias

import msgspec
import numpy as np
import numpy.typing as npt

from hpcps.compression.accumulator import Accumulator
from hpcps.core.layout import Piece, Shard
from hpcps.errors import ConfigError, ProtocolError, version_error
from hpcps.kernels import RealArray
from hpcps.protocol.control_base import check_lengths

__all__ = ["Flag", "Rule", "RuleSpec", "RuleState", "StoredRule", "make_or_store", "split_state", "stored_spec"]

RuleState: TypeAlias = Mapping[str, npt.NDArray[Any]]
"""Optimizer state by ``<piece index>/<name>``: a scalar, or one value per element of the piece.
The names are torch's, for example ``2/exp_avg`` and ``2/step``.
"""

Flag: TypeAlias = bool | int | float | str | None
"""An optimizer option that is fixed before training."""

NumberType: TypeAlias = Literal["bool", "int", "float"]


class Rule(ABC):
    """The optimizer of one shard.

    Attributes:
        adaptive: the size of an update does not scale with the gradient (Adam and similar), so staleness decay must
            act on the learning rate.
        values: the shard's current parameters, one-dimensional, in its dtype. The rule owns the array; the caller
            reads it between steps.
    """

    adaptive: bool
    values: RealArray

    def accumulator(self) -> Accumulator:
        """A new accumulator for the gradients that ``step`` takes."""
        return Accumulator(self.values.size, self.values.dtype.name)

    def prepare(self) -> None:  # noqa: B027
        """Do now what would delay the first step. A rule that only holds the workers' state never needs it."""

    def load(self, values: RealArray) -> None:
        """Overwrite the parameters."""
        self.values[:] = values

    @abstractmethod
    def adopt(self, values: RealArray) -> None:
        """Use this array as the parameters, without a copy; only before the first step.

        Args:
            values: the initial parameters, writable, with the shape and dtype of ``self.values``.
        """

    @abstractmethod
    def move_to(self, values: RealArray) -> None:
        """Copy the parameters into this array and use it from now on; the old array stays valid for its readers."""

    @abstractmethod
    def step(
        self, gradient: RealArray, *, present: Sequence[bool], hyper: Sequence[Sequence[float]], step_frac: float
    ) -> None:
        """Update the parameters once.

        Args:
            gradient: the shard's mean gradient, in its dtype; not modified.
            present: for each piece, whether any worker had a gradient. A piece without one is skipped: no weight
                decay, no momentum, no step count.
            hyper: for each parameter group, the values of `RuleSpec.option_names` in that order.
            step_frac: weight of the update as a fraction of a step, above 0; above 1 to make up for stale updates.

        Raises:
            ProtocolError: an argument does not fit the shard; nothing was changed.
        """

    @abstractmethod
    def state(self) -> RuleState:
        """The optimizer state. The arrays are not copies, and are valid until the next step."""

    @abstractmethod
    def restore(self, state: RuleState) -> None:
        """Replace the optimizer state by a bit-exact copy of what `state` returned.

        Raises:
            ProtocolError: an array does not fit the shard; nothing was changed.
        """


class RuleSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The kind and options of an update rule.

    Args:
        kind: name of the rule, for example ``SGD``.
        option_names: unique names of the numeric options that may change during training.
        options: their initial values, finite, one row per parameter group.
        flags: the fixed options of each parameter group, by name.
        numbers: the entries of its state that are Python numbers, each with ``bool``, ``int`` or ``float``.
        is_adaptive: `Rule.adaptive` of a kind that the servers do not know.
    """

    kind: Annotated[str, msgspec.Meta(min_length=1)]
    option_names: tuple[str, ...]
    options: Annotated[tuple[tuple[float, ...], ...], msgspec.Meta(min_length=1)]
    flags: tuple[dict[str, Flag], ...]
    numbers: tuple[tuple[str, NumberType], ...] = ()
    is_adaptive: bool = False

    def __post_init__(self) -> None:
        names = self.option_names
        if len(set(names)) < len(names):
            raise ValueError(f"options {names} repeat")
        check_lengths(self.options, self.flags)
        check_lengths(names, *self.options)
        for index, (row, flags) in enumerate(zip(self.options, self.flags, strict=True)):
            for name, value in (*zip(names, row, strict=True), *flags.items()):
                if isinstance(value, float) and not math.isfinite(value):
                    raise ConfigError(
                        f"cannot describe a rule: group {index} has {name} = {value}, need a finite number; correct it"
                    )

    def to_json(self) -> str:
        """The spec as JSON; `from_json` returns an equal spec."""
        return json.dumps(msgspec.structs.asdict(self), separators=(",", ":"))  # unlike msgspec, takes numpy's floats

    @classmethod
    def from_json(cls, text: str) -> RuleSpec:
        """Parse the output of `to_json`.

        Raises:
            ProtocolError: the text is not a valid spec; names the first invalid field.
        """
        try:
            return msgspec.json.decode(text, type=cls)
        except (msgspec.DecodeError, UnicodeError) as error:
            raise version_error(f"cannot read a rule: {error}", op="read rule") from None


def split_state(state: RuleState, pieces: Sequence[Piece], *, whole: bool = False) -> list[dict[str, npt.NDArray[Any]]]:
    """Split optimizer state by piece. Arrays must be scalar or per element; with ``whole`` any shape is accepted.

    Raises:
        ProtocolError: a name refers to no piece, or an array has the wrong shape.
    """
    found: list[dict[str, npt.NDArray[Any]]] = [{} for _ in pieces]
    for name, array in state.items():
        number, _, key = name.partition("/")
        index = int(number) if number.isascii() and number.isdigit() else -1
        known = key and 0 <= index < len(pieces)
        if not known or not (whole or array.shape in ((), (pieces[index].numel,))):
            raise ProtocolError(
                f"cannot restore an optimizer: got {name!r} of shape {array.shape}, need <piece>/<name> of one of"
                f" {len(pieces)} pieces, scalar or one value per element; run one version of hpcps on every rank",
                op="restore",
            )
        found[index][key] = np.array(array)
    return found


class StoredRule(Rule):
    """Holds values and optimizer state, but cannot step.

    Args:
        shard: the shard to hold.
        why_not: the error message that `step` raises.
    """

    adaptive = False

    def __init__(self, shard: Shard, why_not: str) -> None:
        self.values = np.zeros(shard.numel, shard.dtype)
        self._why_not = why_not
        self._state: RuleState = {}

    def adopt(self, values: RealArray) -> None:
        self.values = values

    def move_to(self, values: RealArray) -> None:
        np.copyto(values, self.values)
        self.values = values

    def step(
        self, gradient: RealArray, *, present: Sequence[bool], hyper: Sequence[Sequence[float]], step_frac: float
    ) -> None:
        raise ProtocolError(self._why_not)

    def state(self) -> RuleState:
        return self._state

    def restore(self, state: RuleState) -> None:
        self._state = {name: np.array(array) for name, array in state.items()}


def stored_spec(kind: str, num_groups: int) -> RuleSpec:
    """Return the spec of an optimizer that servers cannot run: a name without options."""
    return RuleSpec(kind=kind, option_names=(), options=((),) * num_groups, flags=({},) * num_groups)


def make_or_store(make: Callable[[], Rule], shard: Shard, spec: RuleSpec) -> Rule:
    """Return ``make()``, in case the workers lack memory for the optimizer, or a `StoredRule` if it is unsupported."""
    try:
        return make() if spec.option_names else StoredRule(shard, f"cannot run {spec.kind} on servers")
    except ProtocolError as error:
        return StoredRule(shard, str(error))
