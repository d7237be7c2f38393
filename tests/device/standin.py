"""Build and load the mock device of `accelerator.cpp`; torch then knows it as ``standin``."""

from __future__ import annotations

import hashlib
import os
import subprocess
import types
from pathlib import Path

import torch
import torch.distributed as dist

SOURCE = Path(__file__).with_name("accelerator.cpp")
BUILT = Path(__file__).resolve().parents[2] / "build" / "device"


def build() -> Path:
    """Compile the library, unless it is there for this source and this torch."""
    words = SOURCE.read_bytes() + SOURCE.with_name("process_group.h").read_bytes() + torch.__version__.encode()
    library = BUILT / f"standin-{hashlib.sha256(words).hexdigest()[:16]}.so"
    if not library.exists():
        BUILT.mkdir(parents=True, exist_ok=True)
        part = library.with_suffix(f".{os.getpid()}")
        root = Path(torch.__file__).parent
        includes = [f"-I{root}/include", f"-I{root}/include/torch/csrc/api/include"]
        links = [f"-L{root}/lib", "-ltorch_cpu", "-lc10", f"-Wl,-rpath,{root}/lib"]
        flags = ["-std=c++20", "-O0", "-fPIC", "-shared", "-w"]
        subprocess.run(["g++", *flags, *includes, str(SOURCE), *links, "-o", str(part)], check=True)
        part.replace(library)
    return library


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
    """Make the default process group: that of `process_group.h` for the current device, and gloo for the CPU."""
    dist.init_process_group("cpu:gloo")
    torch.ops.standin.add_backend(dist.group.WORLD.group_name, dist.new_group().group_name, dist.new_group().group_name)


def load() -> None:
    """Make ``torch.device("standin")`` work in this process. Once is enough."""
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
