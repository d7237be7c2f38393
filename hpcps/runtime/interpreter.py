"""What Python does around a script, for a script that runs inside ``hpcps run``.

A rank outlives its script, and an MPI abort skips Python's shutdown. The steps of that shutdown which save the script's
data can therefore be run early.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib.machinery
import io
import os
import pkgutil
import runpy
import sys
import threading
import types
from collections.abc import Sequence

from hpcps.core.instances import instances

__all__ = ["exit_code", "finish_script", "flush_files", "run_as_main", "unbuffer_output"]

_BUFFERED = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_ARCHIVES = {"gzip": "GzipFile", "bz2": "BZ2File", "lzma": "LZMAFile", "zipfile": "ZipFile"}
"""Files that are unreadable until they are closed, by module."""


def run_as_main(program: Sequence[str]) -> None:
    """Run a script or ``-m module`` with the arguments and the path that Python would give it.

    It stays ``__main__`` afterwards, which it would not with ``runpy.run_path``: exit handlers and late threads pickle
    its classes by that name.
    """
    is_module = program[0] == "-m"
    target = program[1] if is_module else os.path.expanduser(program[0])
    sys.argv = [target, *program[2 if is_module else 1 :]]
    if not getattr(sys.flags, "safe_path", False):
        sys.path[0] = os.getcwd() if is_module else os.path.dirname(os.path.realpath(target))
    main = types.ModuleType("__main__")
    vars(main).update(__builtins__=builtins)
    sys.modules["__main__"] = main
    path = os.path.abspath(target)
    if is_module:
        runpy._run_module_as_main(target)  # type: ignore[attr-defined]
    elif pkgutil.get_importer(path) is not None:  # a directory or a zip file
        sys.path.insert(0, path)
        runpy._run_module_as_main("__main__", alter_argv=False)  # type: ignore[attr-defined]
    else:
        loader = importlib.machinery.SourceFileLoader("__main__", path)
        vars(main).update(__file__=path, __cached__=None, __loader__=loader)
        source = loader.get_data(path)
        exec(pkgutil.read_code(io.BytesIO(source)) or compile(source, path, "exec", dont_inherit=True), vars(main))


def unbuffer_output() -> None:
    """Write stdout and stderr at once, as ``python -u`` does, unless the script has redirected them."""
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is getattr(sys, f"__{name}__") and isinstance(getattr(stream, "buffer", None), io.BufferedWriter):
            stream.flush()
            raw = io.FileIO(stream.fileno(), "w", closefd=False)
            raw.name = stream.name
            unbuffered = io.TextIOWrapper(raw, encoding=stream.encoding, errors=stream.errors, write_through=True)
            vars(unbuffered).update(mode="w")
            setattr(sys, name, unbuffered)
            setattr(sys, f"__{name}__", unbuffered)


def exit_code(error: BaseException | None) -> int:
    """Return the code, from 0 to 255, with which Python exits after an uncaught exception, or after none."""
    if not isinstance(error, SystemExit):
        return int(error is not None)
    if not isinstance(error.code, int):
        return int(error.code is not None)
    fits_c_long = -sys.maxsize - 1 <= error.code <= sys.maxsize
    return int(error.code) % 256 if fits_c_long else 255


def finish_script() -> None:
    """Wait for the script's threads, run its exit handlers, and write out its files."""
    if threading.current_thread() is threading.main_thread():
        with contextlib.suppress(KeyboardInterrupt, SystemExit):  # a signal ends only the wait, as in Python's shutdown
            threading._shutdown()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()
    flush_files(closes_archives=True)


def flush_files(*, closes_archives: bool = False) -> None:
    """Flush every open file of this process, those of C's stdio included."""
    kinds = tuple(getattr(sys.modules.get(module), name, ()) for module, name in _ARCHIVES.items())
    gc.unfreeze()  # frozen objects are not listed
    found = instances([*_BUFFERED, *kinds])
    flushes = [each.flush for each in found if type(each) in _BUFFERED]
    closes = [each.close for each in found if closes_archives and type(each) in kinds]
    for write_out in (*flushes, *closes, *flushes):  # an archive may have a buffer on either side
        with contextlib.suppress(Exception):  # it is closed already, or cannot be written
            write_out()
    ctypes.CDLL(None).fflush(None)
