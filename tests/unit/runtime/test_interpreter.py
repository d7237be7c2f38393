"""Python's steps at the end of a script, as hpcps runs them."""

import subprocess
import sys

import pytest

from hpcps.runtime.interpreter import exit_code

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


@pytest.mark.parametrize("argument", [None, True, False, 0, 3, 256, 259, -1, 2**70, 0.0, "", "text", [], (0, 1)])
def test_the_exit_code_is_that_of_python(argument):
    words = [sys.executable, "-S", "-c", f"raise SystemExit({argument!r})"]
    code = exit_code(SystemExit(argument))
    assert type(code) is int and code == subprocess.run(words, capture_output=True, check=False).returncode
