"""Tests `make gpu-check` without a GPU: the shim and host memory mock the extension's CUDA functions."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
from pathlib import Path

import check
import numpy as np
import pytest
from host_module import MOST_ARGUMENTS, build_library, compiler
from rigs import Rig, make_rig
from test_gpu_codecs import check_encode, numbers, payloads_of, same_bits

from hpcps import kernels
from hpcps.core.codecs import Codec

TYPES = {"l": np.int64, "i": np.int32, "f": np.float32, "p": np.uint64}


class FakeNative:
    """``hpcps._native`` with CUDA, on memory of the host."""

    def __init__(self) -> None:
        self._library = ctypes.CDLL(str(build_library()))
        self._library.shim_arguments.restype = ctypes.c_char_p
        self._memory: dict[int, np.ndarray] = {}

    def cuda_device_count(self) -> tuple[int, str]:
        return 1, ""

    def cuda_arguments(self, name: str) -> str:
        sizes = (ctypes.c_int * MOST_ARGUMENTS)()
        kinds = self._library.shim_arguments(name.encode(), sizes)
        if kinds is None:
            raise KeyError(name)
        return "".join(
            "l" if (kind, size) == ("i", 8) else kind for kind, size in zip(kinds.decode(), sizes, strict=False)
        )

    def cuda_launch(self, name: str, num_blocks: int, num_threads: int, args: list, stream: int) -> None:
        assert stream == 0 and all(type(arg) in (int, float) for arg in args)
        values = [np.array([arg], TYPES[kind]) for kind, arg in zip(self.cuda_arguments(name), args, strict=True)]
        pointers = (ctypes.c_void_p * len(values))(*(value.ctypes.data for value in values))
        message = ctypes.create_string_buffer(200)
        sizes = [(ctypes.c_uint * 3)(size, 1, 1) for size in (num_blocks, num_threads)]
        failed = self._library.shim_launch(name.encode(), *sizes, pointers, message, len(message))
        assert not failed, message.value

    def cuda_allocate(self, num_bytes: int) -> int:
        memory = np.full(num_bytes + 16, 0x5A, np.uint8)
        address = memory.ctypes.data + -memory.ctypes.data % 16
        self._memory[address] = memory
        return address

    def cuda_fill(self, memory: int, byte: int, num_bytes: int) -> None:
        ctypes.memset(memory, byte, num_bytes)

    def cuda_copy(self, to: int, source: int, num_bytes: int) -> None:
        ctypes.memmove(to, source, num_bytes)

    def cuda_synchronize(self) -> None:
        pass


@pytest.fixture
def built(monkeypatch) -> Rig:
    if not compiler():
        pytest.skip("no C++ compiler to build the kernels for the CPU")
    monkeypatch.setitem(sys.modules, "hpcps._native", FakeNative())
    return make_rig("built")


@pytest.mark.slow
@pytest.mark.parametrize("codec", list(Codec))
def test_codecs_run_through_the_extension(built, codec):
    numel = 2500
    keep = 70 if codec is Codec.TOPK else 0
    check_encode(built, codec, numbers(1, numel), numbers(2, numel), keep=keep, offset=1)
    payloads = payloads_of([codec, codec], numel, 3)
    acc, expected = built.to_device(numbers(4, numel)), numbers(4, numel)
    built.codecs.decode_accumulate(acc, [built.to_device(each) for each in payloads], [codec] * 2, [0.5, 2.0])
    kernels.decode_accumulate(expected, payloads, [codec] * 2, [0.5, 2.0])
    assert same_bits(built.to_host(acc), expected)


@pytest.mark.slow
def test_every_kernel_is_timed_and_reported(built, capsys, monkeypatch):
    monkeypatch.setattr(check, "TURNS", 1)
    monkeypatch.setattr(check, "REPEATS", 1)
    lines = check.report("built", check.measure("built", 5000), 5000)
    assert len(capsys.readouterr().out.splitlines()) == 3 + 1 + 7 * 4 - 1
    figures = [line.split() for line in lines]
    assert len(figures) == 6 * 4 + 2
    assert all(name.startswith("gpu_built_") and state in ("ok", "SHORT") for _, name, _, _, state in figures)
    assert "figure gpu_built_int8_encode_with_feedback" in " ".join(lines)


def test_without_a_driver_the_reason_is_given(monkeypatch):
    def load(name: str) -> None:
        raise OSError("libcuda.so.1: no such file")

    monkeypatch.setattr(check.ctypes, "CDLL", load)
    assert check.find_gpu() == ("", "no NVIDIA driver (libcuda.so.1: no such file)")


def test_without_a_gpu_the_tests_run_on_the_cpu(monkeypatch, capsys):
    monkeypatch.setattr(check, "find_gpu", lambda: ("", "no NVIDIA driver"))
    monkeypatch.setattr(check, "run_tests", lambda until_s: 0)
    monkeypatch.setattr(sys, "argv", ["check.py"])
    assert check.main() == 0
    assert "gpu-check: no GPU here: no NVIDIA driver; testing on this CPU instead" in capsys.readouterr().out


def test_figures_come_last(monkeypatch, capsys):
    """Those of the kernels, and those that another program found."""
    jobs = "figure gpu_world1_adam 1.01 1.02 ok"

    def run(what, words, until_s, **settings):
        if what == "whole jobs":
            Path(words[-1]).write_text(f"{jobs}\n")
        return int(what == "tests/device")

    monkeypatch.setattr(check, "find_gpu", lambda: ("a card", "90"))
    monkeypatch.setattr(check, "run", run)
    monkeypatch.setattr(check, "measure", lambda place, numel: [check.Line("int8 encode", 1.0, 8.0, 0.5, 0.7)])
    monkeypatch.setattr("rigs.why_not", lambda place: "" if place == "cupy" else "not built")
    monkeypatch.setattr(sys, "argv", ["check.py", "--no-build"])
    assert check.main() == 1
    said = capsys.readouterr().out.splitlines()
    assert said[0] == "gpu-check: a card, sm_90"
    assert said[-3:] == ["gpu-check: FAILED: tests", "figure gpu_cupy_int8_encode 0.5000 0.7 SHORT", jobs]


def test_a_default_build_that_lacks_this_gpu_fails(monkeypatch, capsys):
    variables = {}
    monkeypatch.setenv("CUDA_HOME", "/cuda")
    monkeypatch.setattr(check, "find_gpu", lambda: ("a V100", "70"))
    monkeypatch.setattr(check, "run", lambda what, words, until_s, **settings: variables.update(settings))
    monkeypatch.setattr(check, "measure", lambda place, numel: [check.Line("int8 encode", 1.0, 8.0, 0.5, 0.7)])
    monkeypatch.setattr("rigs.why_not", lambda place: "" if place == "cupy" else "no kernel image")
    monkeypatch.setattr(sys, "argv", ["check.py"])
    assert check.main() == 1
    assert "gpu-check: FAILED: the built kernels do not run on sm_70" in capsys.readouterr().out
    assert variables["HPCPS_CUDA"] == "on" and "HPCPS_CUDA_ARCHS" not in variables


def test_a_path_that_fails_is_named(monkeypatch):
    monkeypatch.setattr(check, "run", lambda what, words, until_s, **settings: int("rma" in words))
    monkeypatch.setattr(check.importlib.util, "find_spec", lambda name: object())
    assert check.run_paths(0.0) == ["one-sided pushes"]


def test_a_ddp_script_runs(monkeypatch):
    monkeypatch.setattr(check, "run", lambda what, words, until_s, **settings: int("--ddp" in words))
    monkeypatch.setattr(check.importlib.util, "find_spec", lambda name: object())
    assert check.run_paths(0.0) == list(check.DDP_JOBS)
    assert check.DDP_SCRIPT.exists()


@pytest.mark.slow
def test_pytest_without_plugins_is_enough(monkeypatch):
    commands = []
    monkeypatch.setattr(check, "run", lambda what, words, until_s: commands.append(words))
    monkeypatch.setattr(check.importlib.util, "find_spec", lambda name: None)
    check.run_tests(0.0)
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    words = [*commands[0][:-1], "--collect-only", __file__]
    done = subprocess.run(words, cwd=check.ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
