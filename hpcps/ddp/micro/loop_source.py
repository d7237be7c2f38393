"""Reads the source of a loop that uses ``accelerator.accumulate``, to see whether its number of iterations matters.

What happens to tensors is observed (``leftovers.py``). But such a loop makes another number of iterations than under
torchrun, and no tensor shows a Python counter, or a branch that is taken only in the hundredth iteration. Outside ``if
accelerator.sync_gradients`` it may therefore only compute values of its own iteration, call accelerate's objects and
print. Any other statement is unknown, and keeps the micro-batches in place.
"""

from __future__ import annotations

import ast
import dis
import functools
import linecache
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any, NamedTuple

__all__ = ["Loop", "read_loop"]

_UNKNOWN = object()
_SIMPLE = (ast.Assign, ast.AnnAssign, ast.AugAssign, ast.Delete, ast.Assert, ast.Pass)


class Loop(NamedTuple):
    """A training loop.

    Args:
        site: its file and line.
        accelerator: whose ``accumulate`` it enters.
        objection: why it must keep its number of iterations, or "".
    """

    site: str
    accelerator: Any
    objection: str


def read_loop(frame: FrameType, loader: object) -> Loop | None:
    """Describe the ``for`` loop that is asking a loader for a batch; None unless it enters ``accumulate``."""
    while frame.f_back is not None and _is_tqdm(frame.f_globals.get("__name__", "")):
        frame = frame.f_back
    if dis.opname[frame.f_code.co_code[frame.f_lasti]] != "FOR_ITER":
        return None
    path = frame.f_code.co_filename
    tree = _parse("".join(linecache.getlines(path, frame.f_globals)))
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    loop = next((each for each in loops if each.lineno <= frame.f_lineno <= (each.iter.end_lineno or 0)), None)
    if loop is None:
        return None
    reader = _Reader(loop, {**frame.f_builtins, **frame.f_globals, **frame.f_locals})
    accelerator = reader.accelerator()
    if accelerator is None:
        return None
    culprit = next(reader.culprits(loader, _scope(tree, loop)), None)
    objection = (
        f"{path}:{getattr(culprit, 'lineno', 0)} may depend on the number of iterations; if it is harmless, or adds up"
        " losses that are summed over all ranks, use the adapter's Accelerator(micro_batches=True); if once per"
        " optimizer step is enough, put it under `if accelerator.sync_gradients`"
    )
    return Loop(f"{path}:{loop.lineno}", accelerator, "" if culprit is None else objection)


class _Reader:
    """Walks a loop's statements in their order, with the values that its names have before the first iteration."""

    def __init__(self, loop: ast.For, values: dict[str, Any]) -> None:
        self._loop = loop
        self._assigned = _names([loop], ast.Store)
        self._values = {name: value for name, value in values.items() if name not in self._assigned}
        self._fresh = _names([loop.target], ast.Store)
        """Names that this iteration has assigned."""
        self._stale: set[str] = set()
        """Names that it has read before that."""
        self._borrowed: set[str] = set()
        """Those of its names that may refer to an object from before the iteration."""

    def accelerator(self) -> Any:
        for node in ast.walk(self._loop):
            if isinstance(node, ast.Attribute) and node.attr == "accumulate":
                found = self._value(node.value)
                return found if hasattr(found, "gradient_state") else None
        return None

    def culprits(self, loader: object, scope: ast.AST) -> Iterator[ast.AST]:
        """Yield the code that may depend on the number of iterations."""
        source: ast.expr = self._loop.iter
        target = self._loop.target
        while isinstance(source, ast.Call) and source.args:
            function = self._value(source.func)
            if function is enumerate and isinstance(target, ast.Tuple) and len(target.elts) == 2:
                index = _names(target.elts[:1], ast.Store)
                later = (node for node in ast.walk(scope) if getattr(node, "lineno", 0) >= self._loop.lineno)
                yield from (node for node in later if isinstance(node, ast.Name) and _names([node], ast.Load) & index)
                target = target.elts[1]
            elif not _is_tqdm(getattr(function, "__module__", "")):
                yield source
            source = source.args[0]
        found = self._value(source)
        if (found.iterable if _is_tqdm(type(found).__module__) else found) is not loader:
            yield source
        yield from self._in_block(self._loop.body, may_leave=True)

    def _in_block(self, block: list[ast.stmt], *, may_leave: bool) -> Iterator[ast.AST]:
        """``may_leave``: the conditions around the block change only when the gradients are reduced."""
        for statement in block:
            if isinstance(statement, ast.If):
                yield from self._in_branches(statement, may_leave=may_leave)
            elif isinstance(statement, ast.With):
                yield from self._in_simple(statement, statement.items)
                yield from self._in_block(statement.body, may_leave=may_leave)
            elif isinstance(statement, ast.For):
                yield from self._in_simple(statement, [statement.iter, statement.target])
                self._borrowed |= _names([statement.target], ast.Store)
                yield from self._in_block([*statement.body, *statement.orelse], may_leave=False)
            elif isinstance(statement, _SIMPLE) or self._is_known(statement):
                yield from self._in_simple(statement, [statement])
            elif not (
                isinstance(statement, ast.Raise) or (may_leave and isinstance(statement, ast.Break | ast.Return))
            ):
                yield statement

    def _in_branches(self, statement: ast.If, *, may_leave: bool) -> Iterator[ast.AST]:
        test = statement.test
        terms = test.values if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And) else [test]
        is_guard = any(isinstance(each, ast.Attribute) and each.attr == "sync_gradients" for each in terms)
        is_off = any(self._value(each) is False or self._value(each) is None for each in terms)
        has_call = any(isinstance(node, ast.Call) for node in ast.walk(test))
        may_leave &= not (has_call or _names([test], ast.Load) & self._fresh)
        yield from self._in_simple(statement, [test])
        if not (is_guard or is_off):
            yield from self._in_block(statement.body, may_leave=may_leave)
        yield from self._in_block(statement.orelse, may_leave=may_leave)

    def _in_simple(self, statement: ast.stmt, parts: Iterable[ast.AST]) -> Iterator[ast.AST]:
        """Yield a statement if it changes something that outlives the iteration."""
        parts = list(parts)
        stored = _names(parts, ast.Store)
        nodes = [node for part in parts for node in ast.walk(part)]
        inner = _names([node.target for node in nodes if isinstance(node, ast.comprehension)], ast.Store)
        read = _names(parts, ast.Load) | (stored if isinstance(statement, ast.AugAssign) else set())
        self._stale |= read - inner - self._fresh
        written = (node for node in nodes if isinstance(node, ast.Attribute | ast.Subscript))
        if (stored - inner) & self._stale or any(
            isinstance(node.ctx, ast.Store) and not self._is_own(node) for node in written
        ):
            yield statement
        value = statement.value if isinstance(statement, ast.Assign | ast.AnnAssign) else None
        if isinstance(value, ast.Name | ast.Attribute | ast.Subscript) and not self._is_own(value):
            self._borrowed |= stored
        self._fresh |= stored - inner

    def _is_own(self, node: ast.expr) -> bool:
        """Whether an expression is a part of the batch, or of an object that this iteration has computed."""
        return _root(node) in self._fresh - self._borrowed

    def _is_known(self, statement: ast.stmt) -> bool:
        """Whether a statement calls accelerate's part of a micro-batch, prints, or changes an object of its own."""
        expression = statement.value if isinstance(statement, ast.Expr) else None
        if not isinstance(expression, ast.Call):
            return isinstance(expression, ast.Constant)
        function = expression.func
        if not isinstance(function, ast.Attribute):
            return self._value(function) is print
        owner = self._value(function.value)
        if hasattr(owner, "gradient_state") and hasattr(owner, "accumulate"):
            return function.attr in ("backward", "print")
        return _waits_for_sync(owner) or _is_tqdm(type(owner).__module__) or self._is_own(function)

    def _value(self, node: ast.expr) -> Any:
        """Return the value of a name or its attribute, if the loop does not assign that name."""
        if isinstance(node, ast.Attribute) and (owner := self._value(node.value)) is not _UNKNOWN:
            return getattr(owner, "__dict__", {}).get(node.attr, _UNKNOWN)  # a property may do anything
        return self._values.get(node.id, _UNKNOWN) if isinstance(node, ast.Name) else _UNKNOWN


@functools.lru_cache(maxsize=8)
def _parse(source: str) -> ast.AST:
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError):  # the file has changed since it was imported
        return ast.Module([], [])


def _scope(tree: ast.AST, loop: ast.For) -> ast.AST:
    """Return the innermost function that has a loop, or else the module."""
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef) and loop in ast.walk(node)]
    return functions[-1] if functions else tree


def _names(parts: Iterable[ast.AST], use: type[ast.expr_context]) -> set[str]:
    nodes = (node for part in parts for node in ast.walk(part))
    return {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, use)}


def _root(node: ast.expr) -> str:
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _waits_for_sync(owner: Any) -> bool:
    """Whether an object is a prepared optimizer or scheduler that does nothing between the micro-batches of a step."""
    if type(owner).__name__ == "AcceleratedScheduler":  # accelerate compares total_steps with the number of calls
        return bool(owner.step_with_optimizer) and not hasattr(owner.scheduler, "total_steps")
    return type(owner).__name__ == "AcceleratedOptimizer"


def _is_tqdm(module: str) -> bool:
    return module.partition(".")[0] == "tqdm" or module == "accelerate.utils.tqdm"
