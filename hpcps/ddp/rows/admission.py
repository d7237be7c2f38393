"""The test that admits a module: a batch gives the outputs and gradients of its parts, and leaves nothing behind.

    the whole batch, without gradients    every output must have its rows
    on a GPU, its rows in other places    so must the outputs; an index into the rows would fault once they are split
    in low precision, another half        the outputs of the first half must stay almost exactly as they are
    a few of its rows, and their halves   the same outputs as in the whole batch, and the same gradients as each other

The gradients are taken for a few rows only, because a test of all would cost two steps. BatchNorm uses its running
statistics here; its rows are never split below `_MIN_NORMALIZED_ROWS`. Whatever the test cannot decide is refused.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, TypeAlias

import numpy as np
import torch

from hpcps.ddp.rows.calls import Arguments, Call, Leaves, Refusal, has_rows, leaves_of, rows_of, with_leaves
from hpcps.ddp.rows.rehearsal import Rehearsal, unreduced
from hpcps.ddp.rows.settings import settings_of
from hpcps.ddp.rows.trips import pooled
from hpcps.engine.intercept.autograd import graph_nodes
from hpcps.engine.intercept.wait_patches import num_collectives

__all__ = ["ELSEWHERE", "RETURNS_LOSS", "Admission", "admit", "leaves_values", "relative_error"]

_MIN_NORMALIZED_ROWS = 16
"""With fewer rows in a call, BatchNorm's statistics are noisy enough to give a worse model."""

RETURNS_LOSS = "returns a tensor without one row per sample, such as a loss"
ELSEWHERE = "is refused on another worker"

Sharded: TypeAlias = tuple[torch.nn.Module, Callable[[bool], bool]]
"""A model whose layers fetch their parameters from all workers, and a function that returns whether something holds on
all of them, which keeps their calls in step.
"""

_BatchNorm = torch.nn.modules.batchnorm._BatchNorm
_PROBE_ROWS = 4
_SAMPLED_ELEMS = 4096
"""Of each gradient, which is freed as soon as they are taken."""
_TOLERANCES = {torch.float64: 1e-9, torch.float32: 1e-4, torch.float16: 1e-2, torch.bfloat16: 4e-2}
"""Of the relative error of the outputs. Kernels differ with the number of rows, and so does their rounding."""
_GRADIENT_FACTOR = 4
"""Gradients have passed the layers twice, and a rounded value may switch a ReLU."""
_SAME_SHAPE_FRAC = 0.01
"""The part of the tolerance that is left where the kernels are the same. It shows a weak mixing in 16 bits."""
_MIXES = "combines the rows of a batch"
_KEEPS = "keeps a count or values of its batch in its attributes"


@dataclass(slots=True, kw_only=True)
class Admission:
    """What the test has found out about one kind of call of a module.

    Attributes:
        least: the fewest rows of a call.
        is_in_step: its layers run collectives, so all workers must make the same calls.
        must_join: a worker may call it only once, so it can only take rows that join its own.
        in_bytes: the size of the inputs over that of their rows' elements, and likewise ``out_bytes`` of the outputs.
        tolerance: the relative error that rounding explains.
        rows: a few of the rows.
        replay: returns the outputs for such rows, given other values for some parameters, by their ids.
        seconds: the time of the script's calls in the examined step, and ``num_calls`` their number.
    """

    least: int
    is_in_step: bool
    must_join: bool
    in_bytes: float
    out_bytes: float
    tolerance: float
    rows: Leaves
    replay: Callable[[Leaves, dict[int, Any]], Leaves]
    seconds: float = 0.0
    num_calls: int = 0


def admit(
    module: torch.nn.Module, forward: Callable[..., Any], call: Call, *, group: Any, sharded: Sharded | None = None
) -> Admission:
    """Test a call.

    Args:
        module: the module.
        forward: its method.
        call: the script's call.
        group: the process group of the workers.
        sharded: given if its model has sharded parameters. The test is then collective over the workers.

    Raises:
        Refusal: the module is not admitted.
    """
    test = _Test(module, forward, call, sharded)
    num_before = num_collectives(group)
    reason, is_certain = "", True  # an exception would keep the test's tensors alive
    try:
        admission = test.run()
    except Refusal as refusal:
        reason, is_certain = str(refusal), refusal.is_certain
    except Exception as error:  # the code is the script's
        reason = f"fails for a part of its batch ({type(error).__name__}: {str(error).partition(chr(10))[0]})"
        is_certain = False
    if test.rehearsal.take_leftovers():
        reason = reason or "leaves values of its batch behind, as a hook that keeps features does"
    if test.rehearsal.has_written:
        reason = "writes to its input or to a tensor that outlives the call"
    if sharded is None and num_collectives(group) != num_before:
        reason = "runs a collective"
    test.require(not reason, reason, is_certain)
    return admission


def leaves_values(module: torch.nn.Module, arguments: Arguments) -> bool:
    """Return whether a call leaves values of its batch outside the module: the part of the test for whole batches."""
    rehearsal = Rehearsal(module, module)
    with suppress(Exception), torch.no_grad(), rehearsal.staged():  # the code is the script's, and may need gradients
        copies = (rehearsal.copy(each) if torch.is_tensor(each) else each for each in leaves_of(arguments))
        rehearsal.call(with_leaves(arguments, copies))
    return rehearsal.take_leftovers()


def relative_error(ours: Leaves, theirs: Leaves) -> float:
    """Return the largest one of some results; NaN if one has no size, as between indices or with an overflow."""
    return float(np.max([_error(one, other) for one, other in zip(ours, theirs, strict=True)]))


def _error(one: Any, other: Any) -> float:
    """Infinite values, as of a mask, must be the same."""
    if not torch.is_tensor(one):
        return 0.0 if one == other else math.nan
    if one.shape != other.shape or not (one.is_floating_point() or one.is_complex()):
        return 0.0 if torch.equal(one, other) else math.nan
    wide = torch.promote_types(one.dtype, torch.float32)
    is_masked = one.isinf() & (one == other)
    one, other = (each.detach().to(wide).masked_fill(is_masked, 0) for each in (one, other))
    difference, size = float((one - other).norm()), float(one.norm())
    return difference / (size or 1e-300) if math.isfinite(difference + size) else math.nan


class _Test:
    def __init__(
        self, module: torch.nn.Module, forward: Callable[..., Any], call: Call, sharded: Sharded | None
    ) -> None:
        self.rehearsal = Rehearsal(module, forward)
        self._module = module
        self._forward = forward
        self._call = call
        self._sharded = sharded
        self._norms = [each for each in module.modules() if isinstance(each, _BatchNorm) and each.training]
        self._device = next((each.device for each in module.parameters()), torch.device("cpu"))
        num_last = (min(call.num_rows, _PROBE_ROWS) + 1) // 2
        self._halves = [(0, min(call.num_rows, _PROBE_ROWS) // 2), (call.num_rows - num_last, num_last)]
        """The start and count of the first rows and of the last, which differ most in a sorted batch."""
        self._has_refused = False
        """All workers know that."""
        self._has_hidden_graph = False

    def require(self, holds: bool, reason: str, is_certain: bool = False) -> None:
        if self._has_refused or not (holds if self._sharded is None else self._sharded[1](holds)):
            self._has_refused = True
            raise Refusal(ELSEWHERE) if holds else Refusal(reason, is_certain)

    def _require_close(self, ours: Leaves, theirs: Leaves, tolerance: float, reason: str = _MIXES) -> None:
        error = relative_error(ours, theirs)
        # Rounding exceeds a tolerance now and then, but not by half of the digits that should agree.
        self.require(error <= tolerance, reason, is_certain=error > math.sqrt(tolerance))

    def run(self) -> Admission:
        call = self._call
        least = 2 if call.num_rows >= _PROBE_ROWS else 1  # `squeeze()` drops the dimension of a single row
        if any(not isinstance(each, torch.nn.SyncBatchNorm) for each in self._norms):
            least = _MIN_NORMALIZED_ROWS
            self.require(call.num_rows > least, f"has BatchNorm, and at most {least} rows")
        self.require(call.num_rows > 1, "gets only one row")
        is_sharded = self._sharded is not None
        if not is_sharded:
            trained = (each for each in self._module.parameters() if each.requires_grad)
            self.rehearsal.aliases = {id(each): torch.nn.Parameter(each.data) for each in trained}
        with self.rehearsal.staged():
            for layer in self._norms:
                layer.training = False
            out_bytes, tolerance = self._compare()
        in_bytes = sum(each.nbytes for each in call.leaves if torch.is_tensor(each))
        self.rehearsal.aliases.clear()
        probe = [each.detach().clone() if torch.is_tensor(each) else each for each in self._rows(self._halves)]
        return Admission(
            least=least,
            is_in_step=is_sharded or any(isinstance(each, torch.nn.SyncBatchNorm) for each in self._norms),
            must_join=bool(self._norms) or self._has_hidden_graph or is_sharded,
            in_bytes=in_bytes / max(1, call.num_elems),
            out_bytes=out_bytes / max(1, call.num_elems),
            tolerance=tolerance,
            rows=probe,
            replay=self._replayer(probe),
        )

    def _compare(self) -> tuple[int, float]:
        """Return the bytes of the batch's outputs, and the tolerance."""
        call = self._call
        with torch.no_grad():
            whole = self._outputs(self._given(call.leaves), call.num_rows)
            kept, settings = self.rehearsal.tensors(), settings_of(self._module)
            tolerance = self._tolerance()
            if self._device.type != "cpu":
                places = (1, call.num_rows - 1), (1, 1)  # no permutation, under which a graph may be symmetric
                found = self._outputs(self._given(self._rows(places)), call.num_rows)
                self._require_close(pooled([rows_of(whole, *each) for each in places]), found, tolerance)
            if tolerance > _TOLERANCES[torch.float32]:
                half = call.num_rows // 2
                found = self._outputs(self._given(self._rows([(0, half), (0, call.num_rows - half)])), call.num_rows)
                self._require_close(rows_of(whole, 0, half), rows_of(found, 0, half), _SAME_SHAPE_FRAC * tolerance)
        (_, num_first), (_, num_second) = self._halves
        parts, gradient = self._differentiate([(0, num_first), (num_first, num_second)])
        self.require(self.rehearsal.has_tensors(kept), _KEEPS, is_certain=True)
        self.require(settings_of(self._module) == settings, _KEEPS)  # it may be a global cache, by the batch's size
        self._require_close(pooled([rows_of(whole, *each) for each in self._halves]), parts, tolerance)
        _, whole_gradient = self._differentiate([(0, num_first + num_second)])
        self._require_close(whole_gradient, gradient, _GRADIENT_FACTOR * tolerance, f"{_MIXES} in its gradient")
        return sum(each.nbytes for each in whole if torch.is_tensor(each)), tolerance

    def _rows(self, parts: Sequence[tuple[int, int]]) -> Leaves:
        """Return the leaves of a call with these parts of the batch, each given by its start and count."""
        return self._call.join([self._call.part(self._call.leaves, *each) for each in parts])

    def _given(self, leaves: Leaves) -> Leaves:
        pairs = zip(leaves, self._call.leaves, strict=True)
        copy = self.rehearsal.copy
        return [copy(each).requires_grad_(own.requires_grad) if torch.is_tensor(each) else each for each, own in pairs]

    def _outputs(self, leaves: Leaves, num_rows: int) -> Leaves:
        arguments = self._call.arguments(leaves)
        result = self.rehearsal.call(arguments)
        after = leaves_of(arguments)
        is_unchanged = len(after) == len(leaves) and all(one is other for one, other in zip(after, leaves, strict=True))
        self.require(is_unchanged, "changes its arguments", is_certain=True)
        outputs = leaves_of(result)
        self.require(has_rows(outputs, num_rows) and float not in map(type, outputs), RETURNS_LOSS)
        return outputs

    def _differentiate(self, parts: Sequence[tuple[int, int]]) -> tuple[Leaves, Leaves]:
        """Return the outputs of some parts of the probe, and samples of the summed gradients."""
        given = self._given(self._rows(self._halves))
        inputs: list[Any] = [each for each in given if torch.is_tensor(each) and each.requires_grad]
        params: list[Any] = list(self.rehearsal.aliases.values())
        sums: dict[int, torch.Tensor] = {}

        def take(leaf: torch.Tensor) -> None:
            assert leaf.grad is not None
            flat = leaf.grad.to_dense().reshape(-1)
            sample = flat[:: len(flat) // _SAMPLED_ELEMS | 1]
            sums[id(leaf)] = sums.get(id(leaf), 0) + sample.to(torch.promote_types(sample.dtype, torch.float32))
            leaf.grad = None

        with ExitStack() as stack, torch.enable_grad():
            if self._sharded is not None:
                params = stack.enter_context(unreduced(self._sharded[0]))
            for each in (*params, *inputs):
                stack.enter_context(each.register_post_accumulate_grad_hook(take))
            outputs = pooled([self._outputs(self._call.part(given, start, count), count) for start, count in parts])
            roots = [each for each in outputs if torch.is_tensor(each) and each.requires_grad]
            nodes = graph_nodes(torch.autograd.graph.get_gradient_edge(each).node for each in roots)
            reached = {id(node.variable): node.variable for node in nodes if hasattr(node, "variable")}
            known = set(map(id, (*params, *inputs)))
            is_known = all(key in known or self.rehearsal.is_derived(leaf) for key, leaf in reached.items())
            reason = "computes with a trained tensor that is neither its parameter nor its argument"
            self.require(is_known, reason, is_certain=True)
            if roots:
                torch.autograd.backward(roots, [self._cotangent(each) for each in roots])
        # Reentrant checkpointing accumulates once per call, and DDP takes a second time for an error.
        self._has_hidden_graph |= not sums.keys() <= reached.keys()
        zero = torch.zeros(1)
        by_kind = [[zero, *(sums[id(each)].cpu() for each in kind if id(each) in sums)] for kind in (params, inputs)]
        return outputs, [torch.cat(each) for each in by_kind]

    def _cotangent(self, output: torch.Tensor) -> torch.Tensor:
        """Return an arbitrary gradient as small as that of a mean, beside which an injected term still shows."""
        scale = 1.0 if torch.float16 in self.rehearsal.operators.dtypes else 1 / max(1, output.numel())
        pattern = torch.arange(output.numel(), device=output.device) % 1009
        return (pattern.square().float().sin() * scale).to(output.dtype).view(output.shape)

    def _tolerance(self) -> float:
        dtypes = set(self.rehearsal.operators.dtypes)
        if self._device.type == "cuda" and torch.float32 in dtypes:  # cuDNN computes with TF32 by default
            dtypes.add(torch.float16)
        return max((_TOLERANCES.get(each, 0.0) for each in dtypes), default=0.0)

    def _replayer(self, probe: Leaves) -> Callable[[Leaves, dict[int, Any]], Leaves]:
        module, forward = self._module, self._forward
        template = self._call.arguments(probe)  # the call itself would keep the script's graph alive
        device = self._device.type
        is_cast = torch.is_autocast_enabled(device)
        dtype = torch.get_autocast_dtype(device)

        def replay(leaves: Leaves, params: dict[int, Any]) -> Leaves:
            """BatchNorm keeps training here: the workers have the same rows, but other running statistics."""
            rehearsal = Rehearsal(module, forward)
            rehearsal.aliases = params
            with torch.no_grad(), torch.autocast(device, dtype, is_cast), rehearsal.staged():
                return leaves_of(rehearsal.call(with_leaves(template, leaves)))

        return replay
