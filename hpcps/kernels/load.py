"""The choice between the C++ extension and the numpy fallback."""

from __future__ import annotations

import importlib
import os
from types import ModuleType
from typing import TypeAlias

from hpcps.errors import ConfigError
from hpcps.kernels import reference

__all__ = ["Kernels", "load_kernels"]

_MODULE = "hpcps._native"


Kernels: TypeAlias = ModuleType
"""The extension, or `hpcps.kernels.reference`, which defines the interface of both."""


def load_kernels() -> tuple[Kernels, str]:
    """Return the kernels to use and, if they are the numpy fallback, the reason and the fix."""
    setting = os.environ.get("HPCPS_NATIVE", "").lower() or "auto"
    if setting not in ("auto", "off"):
        raise ConfigError(f"cannot choose kernels: HPCPS_NATIVE is {setting!r}, need auto or off; correct or unset it")
    if setting == "off":
        return reference, "cannot use the built kernels: HPCPS_NATIVE is 'off'; unset it"
    try:
        return importlib.import_module(_MODULE), ""
    except ModuleNotFoundError:
        return reference, (
            f"cannot import {_MODULE}: it was not built; install a C++17 compiler and the Python headers, then"
            " install hpcps again with HPCPS_EXT=on to see what fails"
        )
    except ImportError as error:
        cause = str(error.__cause__ or error)
        if cause.startswith("cannot "):  # the extension's message is already complete
            return reference, cause
        return reference, f"cannot import {_MODULE}: {cause}; install hpcps again with HPCPS_EXT=on"
