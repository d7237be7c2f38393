"""The doctor's check that the installed libraries have every attribute that hpcps replaces."""

from __future__ import annotations

import ast
import importlib
import importlib.metadata
import re
import sys
from collections.abc import Iterable
from importlib.machinery import PathFinder
from pathlib import Path

from hpcps.core.patch_table import PATCHES, Patch, Use
from hpcps.core.patching import loaded_owner

__all__ = ["missing_targets"]


def missing_targets(rows: Iterable[Patch] = PATCHES) -> list[str]:
    """Return a sentence with the remedy for each row that lacks a target. Packages that are not installed pass."""
    sentences = []
    for row in rows:
        package = re.split("[.:]", row.owner)[0]
        is_loaded = row.owner.partition(":")[0] in sys.modules
        if not _is_expected(package, since=row.since) or not (row.is_importable or is_loaded):
            continue
        try:
            missing = _missing(row)
        except Exception as error:  # a broken library may raise anything
            sentences.append(f"cannot import {row.owner}, which hpcps patches: {error}; {_remedy(row, package)}")
            continue
        if missing:
            sentences.append(f"{row.owner} has no {', '.join(missing)}, which hpcps patches; {_remedy(row, package)}")
    return sentences


def _remedy(row: Patch, package: str) -> str:
    other = ", or pass --heterogeneous off" if row.use is Use.BALANCING else ""
    return f"install a version of {package} that hpcps is tested with{other}"


def _is_expected(package: str, *, since: tuple[int, ...]) -> bool:
    if package not in sys.modules:
        spec = PathFinder.find_spec(package)
        if spec is None or spec.origin is None:  # the latter is only a folder of that name
            return False
    return not since or tuple(map(int, re.findall(r"\d+", importlib.metadata.version(package))[:2])) >= since


def _missing(row: Patch) -> list[str]:
    module, _, kind = row.owner.partition(":")
    needed = [name for name in row.names if name not in row.optional]
    if module not in sys.modules and set(needed) <= _defined_names(module, kind):
        return []  # importing a framework takes many seconds, on every rank
    importlib.import_module(module)
    owner = loaded_owner(row)
    if owner is None:
        return needed
    if row.is_family:
        return [] if any(map(row.covers, dir(owner))) else needed
    return [name for name in needed if not hasattr(owner, name)]


def _defined_names(module: str, kind: str) -> set[str]:
    """Return the functions that the file of a module, or a class in it, defines itself. Nothing is imported."""
    spec = None
    for part in module.split("."):
        spec = PathFinder.find_spec(part, None if spec is None else list(spec.submodule_search_locations or ()))
        if spec is None:
            return set()
    if spec is None or not (spec.origin or "").endswith(".py"):
        return set()
    body = ast.parse(Path(spec.origin or "").read_bytes()).body
    if kind:
        body = next((each.body for each in body if isinstance(each, ast.ClassDef) and each.name == kind), [])
    return {each.name for each in body if isinstance(each, ast.FunctionDef)}
