"""The choice between the extension and numpy, its reported reason, and that all choices are bit-identical."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys

import pytest

from hpcps import kernels as native
from hpcps.kernels import load_kernels, reference

DIGEST_PROGRAM = """
import hashlib, numpy as np
from hpcps import kernels as native
rng = np.random.default_rng(5)
digest = hashlib.sha256()
x, acc = rng.standard_normal(40_001).astype("float32"), np.ones(40_001, "float32")
for codec in range(2, 6):
    payload = np.zeros(2 * x.nbytes, "uint8")
    size, _ = native.encode(codec, x, payload)
    native.decode_accumulate(acc, [payload[:size]], [codec], [0.1])
    digest.update(acc.tobytes() + str(native.checksum(payload[:size])).encode())
print(native.isa(), native.available(), digest.hexdigest())
"""


def run_program(program: str, env: dict[str, str]) -> str:
    done = subprocess.run(
        [sys.executable, "-c", program], env=os.environ | env, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr


@pytest.mark.slow
def test_every_set_of_kernels_gives_the_same_bits():
    name, used, want = run_program(DIGEST_PROGRAM, {"HPCPS_NATIVE": "off"}).split()
    assert (name, used) == ("numpy", "False")
    if not native.available():
        pytest.skip(native.fallback_reason())
    for setting in ("portable", "auto"):
        name, used, got = run_program(DIGEST_PROGRAM, {"HPCPS_NATIVE": "", "HPCPS_ISA": setting}).split()
        assert (used, got) == ("True", want)
        assert name == "portable" or setting == "auto"


@pytest.mark.skipif(not native.available(), reason="needs the built kernels")
def test_a_wrong_instruction_set_falls_back_to_numpy_and_says_so():
    text = run_program(
        "from hpcps import kernels as native; print(native.isa(), native.fallback_reason())", {"HPCPS_ISA": "sse9"}
    )
    assert text == (
        "numpy cannot choose kernels: HPCPS_ISA is 'sse9', need portable, avx2 or auto; correct or unset it\n"
    )


@pytest.mark.slow
def test_switching_off_is_explained_and_a_wrong_setting_is_an_error():
    program = "from hpcps import kernels as native; print(native.fallback_reason())"
    assert run_program(program, {"HPCPS_NATIVE": "off"}) == (
        "cannot use the built kernels: HPCPS_NATIVE is 'off'; unset it\n"
    )
    assert "HPCPS_NATIVE is 'maybe', need auto or off" in run_program(program, {"HPCPS_NATIVE": "maybe"})


def test_a_module_that_was_not_built_is_explained():
    program = (
        "import sys; sys.modules['hpcps._native'] = None\n"
        "from hpcps import kernels as native; print(native.available(), native.isa(), native.fallback_reason())"
    )
    text = run_program(program, {"HPCPS_NATIVE": ""})
    assert text.startswith("False numpy cannot import hpcps._native: it was not built; install a C++17 compiler")


@pytest.mark.parametrize(
    ("error", "want"),
    [
        (ImportError("libfoo.so.1: no such file"), "cannot import hpcps._native: libfoo.so.1: no such file; install"),
        (ImportError("cannot choose kernels: a; b"), "cannot choose kernels: a; b"),
        (ModuleNotFoundError("No module named 'hpcps._native'"), "cannot import hpcps._native: it was not built"),
    ],
)
def test_a_module_that_does_not_load_leaves_numpy_and_the_first_cause(monkeypatch, error, want):
    def fail(name: str) -> None:
        raise error

    monkeypatch.setenv("HPCPS_NATIVE", "")
    monkeypatch.setattr(importlib, "import_module", fail)
    kernels, why_not = load_kernels()
    assert kernels is reference
    assert why_not.startswith(want)
