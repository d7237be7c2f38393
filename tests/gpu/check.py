"""`make gpu-check`: builds, tests and benchmarks everything on a machine with a GPU, in under 10 minutes.

Builds the extension in place as an installation does (if nvcc is available), times every kernel against a device copy
through CuPy and the extension, trains whole jobs, checks each gradient path under MPI and a DDP script against plain
PyTorch, and runs tests/gpu and tests/device. Prints lines `figure NAME VALUE BAR ok|SHORT` at the end; only a failed
test fails the run. Without a GPU it runs the tests on the CPU. Installs nothing.

    python tests/gpu/check.py [--elems N] [--no-build]
"""

from __future__ import annotations

import argparse
import ctypes
import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
WHOLE_JOBS = ROOT / "tests" / "bench" / "on_gpu.py"
DDP_SCRIPT = ROOT / "tests" / "device" / "ddp_script.py"
sys.path[:0] = [str(ROOT), str(HERE)]

LIMIT_S = 590
"""All parts together; the tests come last, and get what is left."""
JOB_LIMIT_S = 45
"""Each job of `run_paths`, so that one that hangs leaves time for the others."""
CPU_LIMIT_S = 900
"""The tests without a GPU."""
PATHS = {
    "the default path": [],
    "optimizer on the servers": ["--optimizer-on", "servers"],
    "two hops, summed by the host": ["--set", "comm.reduce=servers", "--set", "comm.intra_node_reduce=host"],
    "MPI's allreduce, GPU-aware if the library is": ["--set", "comm.reduce=mpi"],
    "one-sided pushes": ["--optimizer-on", "servers", "--comm-mode", "rma"],
}
"""The flags of each job that must equal plain PyTorch. Ranks on threads, as in tests/device, have no MPI or NCCL."""
NCCL_PATHS = {
    "NCCL within a host": [],
    "NCCL as across hosts": ["--set", "comm.reduce=torch"],
    "NCCL, optimizer on the servers": ["--optimizer-on", "servers"],
}
"""Those that must also use NCCL, on any number of GPUs."""
DDP_JOBS = {
    "a DDP script on gloo": ("torch", "gloo", "item"),
    "a DDP script with SyncBatchNorm and a scaler": ("torch", "SyncBatchNorm", "scaler", "item"),
    "a DDP script that accumulates, reduced by hpcps": ("servers", "accumulation", "all_reduce", "item"),
    "a DDP script whose micro-batches move": ("torch", "micro_batches"),
}
"""The value of ``comm.reduce``, and the arguments of the script."""
NEEDED = ("msgspec", "threadpoolctl")
"""What hpcps itself needs to train, beside torch and numpy."""
TURNS, REPEATS = 5, 10
DENSE_BAR, TOPK_BAR = 0.7, 0.5
"""Target fractions of a copy's rate; none was measured yet when this was written."""
NAMES = ("none", "fp32", "fp16", "bf16", "int8", "onebit", "topk")
WIRE_BYTES = (4.0, 4.0, 2.0, 2.0, 1 + 1 / 256, 1 / 8 + 4 / 256, 0.0)
"""Bytes of a payload for each element."""
TOPK = 6
TOPK_FRAC = 0.01
NUM_TERMS = 4


def find_gpu() -> tuple[str, str]:
    """Name and compute capability (``90``) of the first GPU, or an empty name and the reason, from the driver alone."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError as error:
        return "", f"no NVIDIA driver ({error})"
    count, device = ctypes.c_int(), ctypes.c_int()
    code = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))
    if code or count.value == 0:
        return "", f"the driver reports {count.value} devices, error {code}"
    name, parts = ctypes.create_string_buffer(100), [ctypes.c_int(), ctypes.c_int()]
    driver.cuDeviceGet(ctypes.byref(device), 0)
    driver.cuDeviceGetName(name, len(name), device)
    for part, attribute in zip(parts, (75, 76), strict=True):  # CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, _MINOR
        driver.cuDeviceGetAttribute(ctypes.byref(part), attribute, device)
    return name.value.decode(), "".join(str(part.value) for part in parts)


def run(what: str, words: list[str], until_s: float, **settings: str) -> int:
    """Run a program from the top of the project; its exit status, 124 if it is not done by then."""
    print(f"gpu-check: {what}", flush=True)
    begin = time.perf_counter()
    search = os.pathsep.join(filter(None, [str(ROOT), os.environ.get("PYTHONPATH")]))  # hpcps need not be installed
    process = subprocess.Popen(words, cwd=ROOT, env={**os.environ, "PYTHONPATH": search, **settings})
    try:
        code = process.wait(max(0.0, until_s - begin))
    except subprocess.TimeoutExpired:
        process.terminate()  # a launcher that is killed leaves its ranks on the GPU
        code = 124
    print(f"gpu-check: {what}: exit {code} after {time.perf_counter() - begin:.0f} s", flush=True)
    return code


def run_tests(until_s: float) -> int:
    # not the project's own options, which need plugins
    words = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "addopts=-rs"]
    words += ["-n", str(min(8, os.cpu_count() or 1))] if importlib.util.find_spec("xdist") else []
    kernels = run("tests/gpu", [*words, str(HERE)], until_s)
    return run("tests/device", [*words, str(ROOT / "tests" / "device")], until_s) or kernels


def run_paths(until_s: float) -> list[str]:
    """Train with a server and two workers under MPI, on each gradient path and by DDP. Returns what failed."""
    if importlib.util.find_spec("mpi4py") is None:
        print("gpu-check: NCCL and MPI's paths left out: mpi4py is not installed", flush=True)
        return []
    launch = [sys.executable, "-m", "hpcps", "launch", "-n", "3", "--server-num", "1"]
    script = str(HERE / "pooled_batch.py")
    jobs = {what: [*flags, script] for what, flags in PATHS.items()}
    jobs |= {what: [*flags, script, "nccl"] for what, flags in NCCL_PATHS.items()}
    for what, (reduce, *habits) in DDP_JOBS.items():
        jobs[what] = ["--ddp", "--set", f"comm.reduce={reduce}", str(DDP_SCRIPT), *habits]
    return [
        what
        for what, words in jobs.items()
        if run(what, [*launch, *words], min(until_s, time.perf_counter() + JOB_LIMIT_S))
    ]


def build(until_s: float) -> int:
    """The extension in place, for the architectures that an installation gets."""
    (ROOT / "build").mkdir(exist_ok=True)
    words = [sys.executable, "setup.py", "-q", "build_ext", "--inplace", "--force"]
    return run("building with CUDA", words, until_s, HPCPS_EXT="on", HPCPS_CUDA="on")


# --- timing -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Line:
    """A line of the table."""

    name: str
    seconds: float
    num_bytes: float
    copy_frac: float
    bar: float


def time_of(rig: Any, work: Callable[[], object]) -> float:
    """Seconds of one call: the best turn of several calls that are queued together."""
    work()
    rig.synchronize()
    best = float("inf")
    for _ in range(TURNS):
        begin = time.perf_counter()
        for _ in range(REPEATS):
            work()
        rig.synchronize()
        best = min(best, (time.perf_counter() - begin) / REPEATS)
    return best


def works(rig: Any, numel: int) -> Iterator[tuple[str, Callable[[], object], float, float]]:
    """Name, call, bytes of memory read and written, and bar, for each kernel or sequence of kernels."""
    rng = np.random.default_rng(0)
    host = rng.standard_normal(numel, dtype=np.float32)
    x, residual, acc = rig.to_device(host), rig.xp.zeros(numel, np.float32), rig.xp.zeros(numel, np.float32)
    codecs, keep = rig.codecs, max(1, round(TOPK_FRAC * numel))
    for codec, name in enumerate(NAMES):
        capacity = int(numel * WIRE_BYTES[codec]) + 4096 if codec != TOPK else 16 + 4 * keep + numel // 127
        out = rig.xp.empty(capacity, np.uint8)
        passes = 40 if codec == TOPK else 8  # five passes of x and residual
        for feedback, what in ((None, "encode"), (residual, "encode with feedback")):
            traffic = numel * (
                (passes if feedback is not None else passes / 2) + WIRE_BYTES[codec] + 4 * (feedback is not None)
            )
            call = bind(codecs.begin, codec, x, out, residual=feedback, keep=keep if codec == TOPK else 0)
            yield f"{name} {what}", call, traffic, TOPK_BAR if codec == TOPK else DENSE_BAR
        payload = out[: codecs.encode(codec, x, out, keep=keep if codec == TOPK else 0)[0]]
        if codec == TOPK:
            call = bind(codecs.decode_accumulate, acc, [payload], [codec], [0.5])
            yield f"{name} decode-accumulate, waits", call, 2 * payload.size + 8.0 * keep, 0.0
            continue
        for num_terms in (1, NUM_TERMS):
            terms = [payload] * num_terms, [codec] * num_terms, [0.5] * num_terms
            what = f"{name} decode-accumulate" + (f" of {num_terms}" if num_terms > 1 else "")
            traffic = numel * (8 + num_terms * WIRE_BYTES[codec])
            yield what, bind(codecs.decode_accumulate, acc, *terms), traffic, DENSE_BAR


def bind(call: Callable[..., object], *args: Any, **options: Any) -> Callable[[], object]:
    return lambda: call(*args, **options)


def measure(name: str, numel: int) -> list[Line]:
    """All lines of a backend, the copy first."""
    from rigs import make_rig

    rig = make_rig(name)
    a, b = rig.xp.zeros(numel, np.float32), rig.xp.empty(numel, np.float32)
    seconds = time_of(rig, lambda: rig.xp.copyto(b, a))
    copy_rate = 8 * numel / seconds
    lines = [Line("copy on the device", seconds, 8 * numel, 1.0, 0.0)]
    for what, work, traffic, bar in works(rig, numel):
        seconds = time_of(rig, work)
        lines.append(Line(what, seconds, traffic, traffic / seconds / copy_rate, bar))
    return lines


def report(place: str, lines: list[Line], numel: int) -> list[str]:
    """Print the table of a backend. Returns its figures."""
    width = max(len(line.name) for line in lines)
    print(f"\n{place}, {numel} elements\n{'':<{width}}        ms      GB/s  of a copy")
    for line in lines:
        rate = line.num_bytes / line.seconds / 1e9
        print(f"{line.name:<{width}}  {1e3 * line.seconds:>8.3f}  {rate:>8.1f}  {line.copy_frac:>9.2f}")
    figures = []
    for line in lines:
        if line.bar:
            name = "_".join(line.name.replace(",", "").replace("-", " ").split())
            state = "ok" if line.copy_frac >= line.bar else "SHORT"
            figures.append(f"figure gpu_{place}_{name} {line.copy_frac:.4f} {line.bar:g} {state}")
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description="Build, test and time the GPU path.")
    parser.add_argument("--elems", type=int, default=1 << 26, help="elements of the arrays that are timed")
    parser.add_argument("--no-build", action="store_true", help="take the extension as it is")
    args = parser.parse_args()
    began_s = time.perf_counter()
    missing = " and ".join(name for name in NEEDED if importlib.util.find_spec(name) is None)
    if missing:
        print(f"gpu-check: cannot train: {missing} not installed; install hpcps with what it needs", flush=True)
    name, found = find_gpu()
    if not name:
        print(f"gpu-check: no GPU here: {found}; testing on this CPU instead", flush=True)
        return run_tests(began_s + CPU_LIMIT_S)
    print(f"gpu-check: {name}, sm_{found}", flush=True)
    until_s = began_s + LIMIT_S
    failed, figures = [], []
    builds = not args.no_build and (shutil.which("nvcc") or os.environ.get("CUDA_HOME"))
    if builds and build(until_s):
        failed.append("build")
    from rigs import why_not

    for place in ("cupy", "built"):
        reason = why_not(place)
        if reason:
            print(f"gpu-check: {place} left out: {reason}")
            if place == "built" and builds:
                failed.append(f"the built kernels do not run on sm_{found}")
            continue
        figures += report(place, measure(place, args.elems), args.elems)
    failed += [] if figures else ["timing: neither CuPy nor the extension can use the GPU"]
    with tempfile.NamedTemporaryFile("r") as file:
        failed += ["jobs"] if run("whole jobs", [sys.executable, str(WHOLE_JOBS), file.name], until_s) else []
        figures += file.read().splitlines()
    failed += run_paths(until_s)
    failed += ["tests"] if run_tests(until_s) else []
    print(f"gpu-check: {'FAILED: ' + ', '.join(failed) if failed else 'all passed'}")
    print("\n".join(figures))
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
