"""A C++ extension of torch can read a parameter unnoticed, so it ends the pipelined pull."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pipeline_cases
import pytest
import torch

SOURCE = """
#include <Python.h>
static PyModuleDef definition = {PyModuleDef_HEAD_INIT, "NAME"};
PyMODINIT_FUNC PyInit_NAME(void) { return PyModule_Create(&definition); }
"""
SCRIPT = """
from pipeline_cases import HABITS, run

def forward(model, x, step):
    if step == 2:
        import unrelated
    if step == 4:
        import kernel
        assert {type(param).__name__ for param in model.parameters()} == {"Parameter"}
    return model(x)

for _ in range(2):
    print(*run(HABITS["nothing"], forward=forward, num_workers=1)[0][1])
"""


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("cc"), reason="needs a C compiler")
def test_an_extension_ends_the_pipelining_whenever_it_is_loaded(tmp_path):
    """In a process of its own, because a library cannot be unloaded."""
    bindings = ["-Wl,--no-as-needed", f"-L{Path(torch.__file__).with_name('lib')}", "-ltorch_python"]
    for name, libraries in {"unrelated": [], "kernel": bindings}.items():
        (tmp_path / f"{name}.c").write_text(SOURCE.replace("NAME", name))
        flags = ["-shared", "-fPIC", f"-I{sysconfig.get_path('include')}", "-o", f"{name}.so"]
        subprocess.run(["cc", *flags, f"{name}.c", *libraries], cwd=tmp_path, check=True)
    path = os.pathsep.join([str(Path(pipeline_cases.__file__).parent), os.environ.get("PYTHONPATH", "")])
    printed = subprocess.check_output(
        [sys.executable, "-c", SCRIPT], cwd=tmp_path, env=os.environ | {"PYTHONPATH": path}, text=True
    )
    assert printed.splitlines()[-2:] == ["0 6 6 6 6 0 0 0 0", "0 0 0 0 0 0 0 0 0"]
