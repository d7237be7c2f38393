"""Files are flushed from another thread while the script runs."""

import subprocess
import sys

PROGRAM = """
import os, sys, threading
from hpcps.runtime.interpreter import flush_files

sys.setswitchinterval(1e-5)
log = open("log", "w")
log.write("kept")
flusher = threading.Thread(target=lambda: [flush_files() for _ in range(20)])
flusher.start()
while flusher.is_alive():
    tuple([each] for each in range(300))
os._exit(0)
"""


def test_a_flush_does_not_disturb_a_tuple_that_is_being_built(tmp_path):
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "log").read_text() == "kept"
