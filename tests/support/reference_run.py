"""``reference_run.py SCRIPT [ARGUMENTS]``: runs a script under torchrun, and skips the interpreter's finalization.

A thread of gloo may still hold the last collective's tensors when the script ends. If it releases them during
finalization, torch aborts with "terminate called without an active exception". ``destroy_process_group`` does not join
that thread while anything refers to the group. A script that fails ends as usual.
"""

import atexit
import gc
import os
import runpy
import sys
from pathlib import Path


def leave():
    if has_succeeded:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(0)


has_succeeded = False
gc.set_threshold(100_000)  # or Python scans the libraries again and again while it imports them
atexit.register(leave)  # first, so that it runs after the script's own handlers
del sys.argv[0]
sys.path[0] = str(Path(sys.argv[0]).resolve().parent)
runpy.run_path(sys.argv[0], run_name="__main__")
has_succeeded = True
