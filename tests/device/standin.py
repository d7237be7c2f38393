"""Build and load the mock device of `accelerator.cpp`; torch then knows it as ``standin``."""

from __future__ import annotations

import datetime
import fcntl
import functools
import hashlib
import os
import subprocess
import types
import uuid
from pathlib import Path

import torch
import torch.distributed as dist

SOURCE = Path(__file__).with_name("accelerator.cpp")
BUILT = Path(__file__).resolve().parents[2] / "build" / "device"
_SEARCH_PATH = os.pathsep.join(filter(None, [str(SOURCE.with_name("plugin")), os.environ.get("PYTHONPATH")]))
JOB_VARIABLES = {"PYTHONPATH": _SEARCH_PATH, "GLOO_SOCKET_IFNAME": "lo", "STANDIN_DELAY_US": "0"}
"""The environment of a job that has the mock device from its start."""
_AUTOCAST = {"linear": None, "matmul": None, "scaled_dot_product_attention": None, "layer_norm": torch.float32}
"""None stands for 16 bits. The part of CUDA's lists that the tests' models use. Others keep their inputs' types."""
_libraries: list[torch.library.Library] = []


def build() -> Path:
    """Compile the library, unless it is there for this source and this torch."""
    sources = [SOURCE, *sorted(SOURCE.parent.glob("*.h"))]
    words = b"".join(path.read_bytes() for path in sources) + torch.__version__.encode()
    library = BUILT / f"standin-{hashlib.sha256(words).hexdigest()[:16]}.so"
    BUILT.mkdir(parents=True, exist_ok=True)
    with open(BUILT / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # all ranks of a job arrive together
        if not library.exists():
            _compile(library)
    return library


def _compile(library: Path) -> None:
    part = library.with_suffix(".part")
    root = Path(torch.__file__).parent
    includes = [f"-I{root}/include", f"-I{root}/include/torch/csrc/api/include"]
    links = [f"-L{root}/lib", "-ltorch_cpu", "-lc10", f"-Wl,-rpath,{root}/lib"]
    flags = ["-std=c++20", "-O0", "-fPIC", "-shared", "-w"]
    subprocess.run(["g++", *flags, *includes, str(SOURCE), *links, "-o", str(part)], check=True)
    part.replace(library)


class Runtime:
    """As CUDA's, what pins memory that is there already."""

    def cudaHostRegister(self, start: int, num_bytes: int, flags: int) -> int:
        torch.ops.standin.pin(start, num_bytes)
        return 0

    def cudaHostUnregister(self, start: int) -> int:
        torch.ops.standin.pin(start, 0)
        return 0


class Stream(torch.Stream):
    """As CUDA's, one that others can be told of by a number."""

    @property
    def cuda_stream(self) -> int:
        return self.stream_id


def init_process_group() -> None:
    """Make a default process group that has gloo for the CPU too, unlike ``dist.init_process_group("standin")``."""
    dist.init_process_group("cpu:gloo")
    torch.ops.standin.add_backend(dist.group.WORLD.group_name, dist.new_group().group_name, dist.new_group().group_name)


def _make_backend(store: dist.Store, rank: int, size: int, timeout: datetime.timedelta) -> object:
    """Return the backend of `process_group.h` for the current device. Like NCCL's, it cannot send host memory."""
    groups = {uuid.uuid4().hex: dist.ProcessGroup(store, rank, size) for _ in range(2)}
    for number, (name, group) in enumerate(groups.items()):
        gloo = dist.ProcessGroupGloo(dist.PrefixStore(str(number), store), rank, size, timeout)
        group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, gloo)
        dist.distributed_c10d._register_process_group(name, group)
    data, times = groups
    torch.ops.standin.add_backend(data, data, times)
    return groups[data]._get_backend(torch.device("standin"))


def _with_cast(operator, dtype, *args, **kwargs):
    dtype = dtype or torch.get_autocast_dtype("standin")
    args = [each.to(dtype) if torch.is_tensor(each) and each.is_floating_point() else each for each in args]
    with torch.autocast("standin", enabled=False):
        return operator(*args, **kwargs)


def _register_autocast() -> None:
    others = torch.library.Library("_", "IMPL")
    others.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    listed = torch.library.Library("aten", "IMPL")
    for name, dtype in _AUTOCAST.items():
        kernel = functools.partial(_with_cast, getattr(torch.ops.aten, name).default, dtype)
        listed.impl(name, kernel, "AutocastPrivateUse1")
    _libraries.extend([others, listed])


def load() -> None:
    """Make ``torch.device("standin")`` work in this process, unless it does."""
    if hasattr(torch, "standin"):
        return
    torch.ops.load_library(build())
    torch.utils.rename_privateuse1_backend("standin")
    accelerator, generator = torch.accelerator, torch.Generator()
    functions = {
        "is_available": lambda: True,
        "is_initialized": lambda: True,
        "device_count": lambda: 3,
        "current_device": accelerator.current_device_index,
        "set_device": accelerator.set_device_index,
        "get_device_name": lambda device: "standin",
        "generator": generator,
        "get_rng_state": generator.get_state,
        "set_rng_state": generator.set_state,
        "manual_seed_all": generator.manual_seed,
        "_is_in_bad_fork": lambda: False,
        "device": lambda device: accelerator.device_index(device.index),
        "Stream": Stream,
        "Event": torch.Event,
        "stream": lambda stream: stream,
        "current_stream": accelerator.current_stream,
        "synchronize": accelerator.synchronize,
        "get_amp_supported_dtype": lambda: [torch.float16, torch.bfloat16],
        "empty_cache": lambda: None,
        "mem_get_info": accelerator.get_memory_info,
        "memory_reserved": accelerator.memory_reserved,
        "memory_stats": accelerator.memory_stats,
        "max_memory_allocated": accelerator.max_memory_allocated,
        "reset_peak_memory_stats": accelerator.reset_peak_memory_stats,
        "cudart": Runtime,
    }
    module = types.ModuleType("torch.standin")
    vars(module).update(functions)
    torch._register_device_module("standin", module)
    torch.utils.generate_methods_for_privateuse1_backend()
    _register_autocast()
    dist.Backend.register_backend("standin", _make_backend, devices=["standin"])
