"""`hpcps.kernels.gpu` without running kernels: kernel loading, and the source that CuPy compiles."""

from __future__ import annotations

import contextlib
import re
import subprocess
import sys
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest

from hpcps.core.codecs import Codec
from hpcps.errors import NotBuiltError
from hpcps.kernels.gpu import codecs
from hpcps.kernels.gpu.arrays import address_of
from hpcps.kernels.gpu.module import BuiltModule, find_module, kernel_source, load_module


def test_the_package_loads_without_cupy(monkeypatch):
    code = "import sys; sys.modules['cupy'] = None; import hpcps.kernels.gpu.codecs; print(True)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "True"


def test_kernels_cannot_be_loaded_without_cupy(monkeypatch):
    monkeypatch.setitem(sys.modules, "cupy", None)
    with pytest.raises(NotBuiltError, match=r"^cannot load the CUDA kernels: .*; pip install 'hpcps\[gpu\]' with"):
        load_module()


@pytest.mark.parametrize(
    ("native", "message"),
    [
        (None, r"^cannot load the built CUDA kernels: .*; install with HPCPS_EXT=on$"),
        (SimpleNamespace(), r"^cannot load the built CUDA kernels: hpcps._native was built without CUDA; put nvcc on"),
        (
            SimpleNamespace(cuda_launch=None, cuda_device_count=lambda: (0, "no driver")),
            r"^cannot use the built CUDA kernels: no driver; check the driver, or install CuPy$",
        ),
    ],
)
def test_built_kernels_give_the_reason(monkeypatch, native, message):
    monkeypatch.setitem(sys.modules, "hpcps._native", native)
    with pytest.raises(NotBuiltError, match=message):
        BuiltModule()


def test_cupy_compiles_for_a_gpu_that_the_build_lacks(monkeypatch):
    native = SimpleNamespace(cuda_launch=None, cuda_device_count=lambda: (0, "no kernel image is available"))
    monkeypatch.setitem(sys.modules, "hpcps._native", native)
    monkeypatch.setitem(sys.modules, "cupy", SimpleNamespace(RawModule=dict, cuda=None))
    assert type(find_module(0, lambda: 0)).__name__ == "CupyModule"


def test_built_kernels_get_plain_arguments(monkeypatch):
    calls = []
    native = SimpleNamespace(
        cuda_launch=lambda *args: calls.append(args),
        cuda_device_count=lambda: (1, ""),
        cuda_arguments=lambda name: "ppli" + "f",
    )
    monkeypatch.setitem(sys.modules, "hpcps._native", native)
    kernel = BuiltModule(stream=lambda: 77).get_function("some_kernel")
    array = np.zeros(4, np.float32)
    kernel((3,), (256,), (array, np.uint64(0), np.int64(5), np.int32(-1), np.float32(0.5)))
    assert calls == [("some_kernel", 3, 256, [array.ctypes.data, 0, 5, -1, 0.5], 77)]
    with pytest.raises(TypeError, match=r"^cannot launch some_kernel: 1 arguments, need 5; correct the call$"):
        kernel((3,), (256,), (array,))


@pytest.mark.parametrize("version", [13, 14])
def test_kernels_by_cupy_run_on_the_stream_of_others(monkeypatch, version):
    log = []

    @contextlib.contextmanager
    def enter(*what: object):
        log.append(what)
        yield

    def kernel(grid, block, args):
        log.append((grid, block, [(type(arg), int(arg)) for arg in args]))

    cupy = ModuleType("cupy")
    cupy.cuda = SimpleNamespace(
        Device=lambda number: enter("device", number),
        ExternalStream=lambda handle, number: enter("stream", handle, number),
        Stream=SimpleNamespace(),
    )
    if version == 14:
        cupy.cuda.ExternalStream = None  # deprecated
        cupy.cuda.Stream.from_external = lambda stream: enter("stream", *stream.__cuda_stream__())
    cupy.RawModule = lambda **_: SimpleNamespace(get_function=lambda name: kernel)
    monkeypatch.setitem(sys.modules, "cupy", cupy)
    monkeypatch.setitem(sys.modules, "hpcps._native", None)
    array = np.zeros(4, np.float32)
    find_module(1, lambda: 77).get_function("some_kernel")((3,), (256,), (array, np.uint64(0), np.int32(5)))
    assert log[1:] == [
        ("device", 1),
        ("stream", 77, 1) if version == 13 else ("stream", 0, 77),
        ((3,), (256,), [(np.uint64, array.ctypes.data), (np.uint64, 0), (np.int32, 5)]),
    ]


def test_the_list_of_kernels_is_complete():
    defined = set(re.findall(r"^HPCPS_KERNEL (hpcps_\w+)\(", kernel_source(), flags=re.MULTILINE))
    assert set(re.findall(r"ENTRY\((hpcps_\w+)\)", kernel_source())) == defined
    assert len(defined) == 16


# --- constants that stand in two languages ----------------------------------------------------------------------------


def enumerators(text: str, first: str) -> list[str]:
    """Names of the enum that begins with one."""
    body = re.search(r"enum \{\s*" + first + r"\b.*?\}", text, flags=re.DOTALL).group()
    return re.findall(r"(HPCPS_\w+)", body)


def test_state_word_offsets_match_python():
    text = kernel_source()
    state = enumerators(text, "HPCPS_STATE_BYTES")
    assert state[:2] == ["HPCPS_STATE_BYTES", "HPCPS_STATE_NOT_FINITE"]
    assert state.index("HPCPS_STATE_WORDS") == codecs._STATE_WORDS
    assert state.index("HPCPS_STATE_SCANNED") == codecs._STATE_SCANNED
    assert state.index("HPCPS_STATE_GAP_BYTES") == codecs._STATE_GAP_BYTES
    assert "HPCPS_READ_SOUND = 4," in text
    read = ["header"] * 3 + enumerators(text, "HPCPS_READ_HEADER")  # the header has four words
    assert read.index("HPCPS_READ_SOUND") == codecs._READ_SOUND
    assert read.index("HPCPS_READ_COUNT") == codecs._READ_COUNT
    assert read.index("HPCPS_READ_SPAN") == codecs._READ_SPAN
    assert read.index("HPCPS_READ_WORDS") == codecs._READ_WORDS


def test_codec_ids_match_the_wire_format():
    assert [name.upper() for name in codecs.NAMES] == [codec.name for codec in Codec]
    numbers = dict(re.findall(r"HPCPS_(NONE|FP32|FP16|BF16|INT8|ONEBIT) = (\d)", kernel_source()))
    assert {name: int(number) for name, number in numbers.items()} == {
        codec.name: int(codec) for codec in Codec if codec.name in numbers
    }
    assert len(numbers) == 6


def test_the_source_for_cupy_is_complete():
    text = kernel_source()
    assert '#include "' not in text and "#pragma once" not in text
    assert text.index("HPCPS_ELEMENT float hpcps_of_half") < text.index("HPCPS_KERNEL hpcps_encode_fp16_kernel")
    assert text.index("HPCPS_KERNEL hpcps_encode_fp16_kernel") < text.index("HPCPS_KERNEL hpcps_topk_add_kernel")


def test_an_address_is_that_of_the_elements():
    array = np.zeros(8, np.float32)
    assert address_of(array[3:]) == array.ctypes.data + 12
    with pytest.raises(TypeError, match=r"^cannot take the address of a list: need an array of cupy or numpy"):
        address_of([])
