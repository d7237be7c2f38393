"""Each package has a budget of lines of code, which only falls. Blank lines, comments and docstrings are free.

Make room for new code by removing a mechanism, never by packing lines or by raising a budget.
"""

from __future__ import annotations

import ast
from collections import Counter

from layers import PACKAGE

BUDGETS = {
    ".": 80,
    "checkpoint": 4065,
    "cli": 2891,
    "comm": 662,
    "compression": 369,
    "coordinator": 2014,
    "core": 2087,
    "datasets": 1634,
    "ddp": 4339,
    "demo": 143,
    "embedding": 3066,
    "engine": 7762,
    "exchange": 812,
    "files": 101,
    "forecast": 550,
    "integrations": 161,
    "kernels": 1163,
    "launch": 1514,
    "policy": 1782,
    "protocol": 665,
    "runtime": 2034,
    "server": 1476,
    "telemetry": 2081,
    "torch": 2429,
    "transport": 1770,
    "worker": 4031,
}
"""By folder of hpcps/; "." stands for the files at its top."""
SLACK = 150
"""Lines that a package may stay below its budget before the budget must follow."""


def code_lines(text: str) -> int:
    statements = (node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Expr))
    docstrings = [node for node in statements if isinstance(getattr(node.value, "value", None), str)]
    free = {number for node in docstrings for number in range(node.lineno, node.end_lineno + 1)}
    lines = (line.strip() for number, line in enumerate(text.splitlines(), 1) if number not in free)
    return sum(bool(line) and not line.startswith("#") for line in lines)


def test_only_code_counts() -> None:
    assert code_lines('"""One\ntwo."""\n\n# why\nx = (\n    "text"  # why\n)\n"""Of x."""\n') == 3


def test_packages_keep_their_budgets_and_budgets_follow_them_down() -> None:
    sizes: Counter[str] = Counter()
    for path in PACKAGE.rglob("*.py"):
        folder, *rest = path.relative_to(PACKAGE).parts
        sizes[folder if rest else "."] += code_lines(path.read_text())
    assert sizes.keys() == BUDGETS.keys()
    assert {name: size for name, size in sizes.items() if size > BUDGETS[name]} == {}, "remove a mechanism"
    assert {name: size for name, size in sizes.items() if size < BUDGETS[name] - SLACK} == {}, "lower these budgets"
