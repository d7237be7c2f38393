"""The one function that replaces an attribute of another library. It accepts only those of ``patch_table.py``."""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from hpcps.core.config import RunConfig
from hpcps.core.patch_table import PATCHES, Patch, Use
from hpcps.errors import LaunchError

__all__ = ["TESTED_VERSIONS", "is_patched", "leave_out", "loaded_owner", "patch", "untested_version", "unused_patches"]

TESTED_VERSIONS = {
    "torch": "2.13",
    "accelerate": "1.16",
    "transformers": "5.27",
    "lightning": "2.6",
    "pytorch_lightning": "2.6",
}


@dataclass(slots=True)
class _Installed:
    left_out: Use = field(default_factory=lambda: Use(0))
    replacements: dict[tuple[int, str], tuple[object, object]] = field(default_factory=dict)
    """Each with the code that has made it."""
    lock: threading.RLock = field(default_factory=threading.RLock)


_installed = _Installed()


def patch(owner: Any, name: str, wrap: Callable[[Any], Any]) -> None:
    """Replace an attribute of a module or a class by ``wrap(original)``, unless `leave_out` applies to it.

    The same patch is installed once, also if several workers of one process ask for it.

    Raises:
        LookupError: the table has no row for the attribute, or another patch has replaced it already.
        LaunchError: the installed version of the library lacks it.
    """
    row = next((each for each in PATCHES if each.covers(name) and loaded_owner(each) is owner), None)
    if row is None:
        raise LookupError(f"cannot patch {name} of {owner!r}: it is not in hpcps.core.patch_table; add a row")
    if row.use in _installed.left_out or (name in row.optional and not hasattr(owner, name)):
        return
    if not hasattr(owner, name):
        raise LaunchError(f"cannot patch {name} of {row.owner}: the installed version lacks it; run hpcps doctor")
    maker = getattr(wrap, "func", wrap).__code__
    with _installed.lock:
        if not is_patched(owner, name):
            replacement = wrap(getattr(owner, name))
            _installed.replacements[id(owner), name] = replacement, maker
            setattr(owner, name, replacement)
        elif _installed.replacements[id(owner), name][1] is not maker:
            raise LookupError(f"cannot patch {name} of {row.owner} twice; extend the first patch")


def is_patched(owner: Any, name: str) -> bool:
    """Return whether an attribute is hpcps's replacement, or another library's wrapper of that."""
    replacement, _ = _installed.replacements.get((id(owner), name), (None, None))
    if replacement is None:
        return False
    return inspect.unwrap(getattr(owner, name), stop=lambda each: each is replacement) is replacement


def leave_out(uses: Use) -> None:
    """From now on, skip the patches that only these uses need."""
    _installed.left_out = uses


def unused_patches(config: RunConfig) -> Use:
    """Return the uses whose patches a DDP script does without."""
    unused = Use.NATIVE
    if not config.heterogeneous:
        unused |= Use.BALANCING
    if not config.wants_local_steps:
        unused |= Use.HYBRID
    return unused


def untested_version(name: str) -> str:
    """Return a warning if the script has imported a version of a library that the patches are not tested with."""
    tested = TESTED_VERSIONS[name]
    found = str(getattr(sys.modules.get(name), "__version__", tested))
    return "" if f"{found}.".startswith(f"{tested}.") else f"hpcps is tested with {name} {tested}, not with {found}"


def loaded_owner(row: Patch) -> Any:
    """Return the module or class of a row; None if it has not been imported, or does not exist."""
    module, _, kind = row.owner.partition(":")
    found = sys.modules.get(module)
    return getattr(found, kind, None) if kind else found
