"""Checks the rules of ``layers.py`` module by module, from the source. Imports inside functions count too."""

from __future__ import annotations

import ast
import graphlib
import os
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass

import pytest
from layers import ENGINE, EVERYWHERE, FEATURES, HEAVY, LIBRARIES, MAY_IMPORT, PACKAGE, PURE, WIRING

SOURCES = {".".join(path.relative_to(PACKAGE).with_suffix("").parts): path for path in sorted(PACKAGE.rglob("*.py"))}
"""By path below the package; a package's ``__init__`` keeps its name."""
LOADED_BY_CLI = ("root", "errors", "core", "cli", "demo.__init__")
"""What a command may import when it is loaded; the rest belongs inside its functions."""
LOADED_LATE = (
    "cli.attempts",
    "cli.child",
    "cli.hosts",
    "cli.implied_flags",
    "cli.launch_command",
)
"""Parts of commands that belong to that rest themselves."""


@dataclass(frozen=True)
class Import:
    """One imported module. deferred: not carried out when the file is loaded."""

    name: str
    line: int
    deferred: bool


def is_type_checking(test: ast.expr) -> bool:
    """True for the test of `if TYPE_CHECKING:`."""
    return ast.unparse(test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING")


def read_imports(tree: ast.AST, module: str, *, deferred: bool = False) -> list[Import]:
    """All imports below a node, with relative ones made absolute."""
    found: list[Import] = []
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.Import):
            found += [Import(alias.name, node.lineno, deferred) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                package = ["hpcps", *module.split(".")][: -node.level]
                base = ".".join([*package, *filter(None, [node.module])])
            found += [Import(f"{base}.{alias.name}", node.lineno, deferred) for alias in node.names]
        function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        typing_only = isinstance(node, ast.If) and is_type_checking(node.test)
        found += read_imports(node, module, deferred=deferred or function or typing_only)
    return found


def module_of(name: str) -> str:
    """The module that defines a dotted name below the package."""
    while name and name not in SOURCES and f"{name}.__init__" not in SOURCES:
        name = name.rpartition(".")[0]
    return name if name in SOURCES else f"{name}.__init__".lstrip(".")


def package_of(module: str) -> str:
    """The layer of a module or package."""
    return "root" if module == "__init__" else module.partition(".")[0]


def is_among(module: str, names: Iterable[str]) -> bool:
    return any(name in (module, package_of(module)) or module.startswith(f"{name}.") for name in names)


def violation(module: str, found: Import) -> str:
    """Why a module may not import this; empty if it may."""
    package, (top, _, inner) = package_of(module), found.name.partition(".")
    if top != "hpcps":
        allowed = top in sys.stdlib_module_names or is_among(module, LIBRARIES.get(top, "").split())
        return "" if allowed else f"{module} may not import {top}"
    target = module_of(inner)
    if not is_among(target, (package, *EVERYWHERE, *MAY_IMPORT[package].split())):
        return f"{module} may not import {target}"
    if package == package_of(target) == "engine":
        own, other = (ENGINE.index(each.split(".")[1]) for each in (module, target))
        return f"{module} may not import {target}" if other > own else ""
    if package == "runtime" and module != WIRING and is_among(target, FEATURES):
        return f"{module} may not know the feature {target}"
    is_light = is_among(target, LOADED_BY_CLI) and target not in LOADED_LATE
    if package in ("cli", "root") and module not in LOADED_LATE and not (found.deferred or is_light):
        return f"{module} may not import {target} when it is loaded"
    return ""


def violations(source: str, module: str) -> list[str]:
    return [reason for found in read_imports(ast.parse(source), module) if (reason := violation(module, found))]


IMPORTS = {module: read_imports(ast.parse(path.read_text()), module) for module, path in SOURCES.items()}
GRAPH = {
    module: {module_of(each.name.partition(".")[2]) for each in found if each.name.partition(".")[0] == "hpcps"}
    for module, found in IMPORTS.items()
}


def heavy_libraries(module: str) -> set[str]:
    """Those that a module imports, directly or through other modules."""
    reached = [module]
    for each in reached:
        reached += sorted(GRAPH[each].difference(reached))
    return {found.name.partition(".")[0] for each in reached for found in IMPORTS[each]}.intersection(HEAVY)


@pytest.mark.parametrize("module", SOURCES)
def test_imports_follow_the_layers(module: str) -> None:
    assert [reason for found in IMPORTS[module] if (reason := violation(module, found))] == []


def test_no_package_may_import_one_above_it() -> None:
    order = list(MAY_IMPORT)
    allowed = [(package, package_of(name)) for package, names in MAY_IMPORT.items() for name in names.split()]
    assert [(package, target) for package, target in allowed if order.index(target) >= order.index(package)] == []


def test_there_are_no_cycles() -> None:
    assert set(graphlib.TopologicalSorter(GRAPH).static_order()) == set(SOURCES)


@pytest.mark.parametrize("module", [each for each in SOURCES if is_among(each, PURE) or "state_machine" in each])
def test_pure_modules_load_no_heavy_library(module: str) -> None:
    assert heavy_libraries(module) == set()


def test_indirect_imports_are_found() -> None:
    assert not any(found.name.startswith("mpi4py") for found in IMPORTS["comm.start"])
    assert "mpi4py" in heavy_libraries("comm.start")


@pytest.mark.parametrize(
    "module", [each for each in SOURCES if package_of(each) == "policy" or "state_machine" in each]
)
def test_policies_and_state_machines_read_no_clock_and_do_no_io(module: str) -> None:
    banned = ("time", "datetime", "os", "logging", "socket", "threading", "subprocess", "random")
    assert [found.name for found in IMPORTS[module] if found.name.partition(".")[0] in banned] == []


def test_the_rules_name_modules_that_exist() -> None:
    names = [*PURE, *FEATURES, WIRING, *" ".join([*MAY_IMPORT.values(), *LIBRARIES.values()]).split()]
    assert [name for name in names if not any(is_among(module, [name]) for module in SOURCES)] == []


def test_unit_tests_mirror_the_packages() -> None:
    unit = PACKAGE.parent / "tests" / "unit"
    folders = {path.relative_to(unit).parts[0] for path in unit.rglob("test_*.py")}
    assert folders - set(MAY_IMPORT) == {"bench"}


@pytest.mark.parametrize("module", [each for each in SOURCES if package_of(each) not in ("cli", "__main__")])
def test_only_the_command_line_prints_and_exits(module: str) -> None:
    calls = [node for node in ast.walk(ast.parse(SOURCES[module].read_text())) if isinstance(node, ast.Call)]
    banned = ("print", "sys.exit", "exit", "quit")
    assert [f"{call.lineno}: {ast.unparse(call.func)}" for call in calls if ast.unparse(call.func) in banned] == []


# module, source, the violation or empty
EXAMPLES = [
    ("policy.window", "import numpy as np", ""),
    ("policy.window", "import math, os.path", ""),
    ("policy.window", "from hpcps.core.config import RunConfig", ""),
    ("policy.window", "from hpcps.errors import PlanError", ""),
    ("policy.window", "from . import capacity", ""),
    ("policy.window", "from ..comm import channel", "import comm.channel"),
    ("policy.window", "def f():\n    import torch", "import torch"),
    ("policy.window", "from hpcps import comm", "import comm.__init__"),
    ("policy.window", "import hpcps.comm.start", "import comm.start"),
    ("policy.window", "from hpcps import __version__", "import __init__"),
    ("policy.__init__", "from .window import WindowPolicy", ""),
    ("policy.__init__", "from ..torch.data import loader", "import torch.data.loader"),
    ("core.config", "from hpcps.policy.partition import Partition", "import policy.partition"),
    ("transport.world", "from mpi4py import MPI", ""),
    ("comm.start", "from mpi4py import MPI", "import mpi4py"),
    ("comm.start", "if TYPE_CHECKING:\n    import torch", "import torch"),
    ("embedding.modules", "import torch", ""),
    ("embedding.server", "import torch", "import torch"),
    ("worker.client", "from hpcps.server import loop", "import server.loop"),
    ("server.loop", "from hpcps.worker import client", "import worker.client"),
    ("server.loop", "from hpcps.embedding import server", "import embedding.server"),
    ("runtime.bootstrap", "from hpcps.embedding import server", "know the feature embedding.server"),
    ("runtime.features", "from hpcps.embedding import server", ""),
    ("engine.step.steps", "from hpcps.embedding.tables import Tables", "import embedding.tables"),
    ("engine.reduce.reducer", "from hpcps.engine.step import steps", "import engine.step.steps"),
    ("engine.step.steps", "from hpcps.torch import DistributedLoader", "import torch.__init__"),
    ("telemetry.report", "from hpcps.protocol import control", "import protocol.control"),
    ("cli.run", "from hpcps.runtime import bootstrap", "import runtime.bootstrap when it is loaded"),
    ("cli.run", "def f():\n    from hpcps.runtime import bootstrap", ""),
    ("cli.run", "def f():\n    import torch", "import torch"),
    ("__init__", "from hpcps.runtime.job import Job", "import runtime.job when it is loaded"),
    ("__init__", "if TYPE_CHECKING:\n    from hpcps.runtime.job import Job", ""),
    ("__main__", "from hpcps.cli.main import main", ""),
    ("__main__", "from hpcps.runtime import bootstrap", "import runtime.bootstrap"),
]


@pytest.mark.parametrize(("module", "source", "expected"), EXAMPLES)
def test_the_check_itself(module: str, source: str, expected: str) -> None:
    assert violations(source, module) == ([f"{module} may not {expected}"] if expected else [])


def heavy_after(code: str) -> str:
    """Heavy modules that are loaded after some code in a fresh interpreter, in one line."""
    script = f"import sys\n{code}\nprint('loaded:', *[name for name in {HEAVY!r} if name in sys.modules])"
    environment = {**os.environ, "PYTHONPATH": str(PACKAGE.parent)}
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, env=environment, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip().splitlines()[-1]


@pytest.mark.parametrize("name", ["hpcps", "hpcps.policy", "hpcps.protocol", "hpcps.core.settings"])
def test_light_imports_load_nothing_heavy(name: str) -> None:
    assert heavy_after(f"import {name}") == "loaded:"


def test_help_loads_nothing_heavy() -> None:
    run = (
        "import runpy\nsys.argv = ['hpcps', '--help']\n"
        "try:\n    runpy.run_module('hpcps', run_name='__main__')\nexcept SystemExit as end:\n    assert not end.code"
    )
    assert heavy_after(run) == "loaded:"


def test_the_subprocess_check_can_fail() -> None:
    assert heavy_after("import types\nsys.modules['torch'] = types.ModuleType('torch')") == "loaded: torch"
