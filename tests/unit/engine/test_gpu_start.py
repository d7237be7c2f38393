"""Before a DDP script runs, hpcps finds the GPUs without starting CUDA; the doctor checks torch's kernels."""

from __future__ import annotations

import pytest
import torch

from hpcps.engine.device.devices import device_name, gpu_identities
from hpcps.engine.device.info import kernel_problem, warn_of_missing_kernels

CUDA_13 = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120", "compute_120"]
CUDA_12_6 = ["sm_50", "sm_60", "sm_70", "sm_75", "sm_80", "sm_86", "sm_90"]


@pytest.fixture
def cuda(monkeypatch):
    """A torch for CUDA that sees the third and first GPU. Returns the selected devices, and the deferred calls."""
    selected, deferred = [], []
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "2,0")
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "_raw_device_uuid_nvml", lambda: ["GPU-a", "GPU-b", "GPU-c"])
    monkeypatch.setattr(torch.cuda, "_lazy_call", deferred.append)
    monkeypatch.setattr(torch.cuda, "set_device", selected.append)
    for name in ("is_available", "get_device_properties", "_lazy_init"):
        monkeypatch.setattr(torch.cuda, name, lambda *_: pytest.fail("CUDA was started"))
    return selected, deferred


def test_gpus_are_identified_by_nvml(cuda, monkeypatch):
    assert gpu_identities() == ("GPU-c", "GPU-a")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-x,GPU-b")
    assert gpu_identities() == ("MIG-x", "GPU-b")


@pytest.mark.parametrize(("visible", "expected"), [("2,0", [1]), ("0", [])])
def test_a_gpu_is_selected_when_cuda_starts_unless_the_script_has_chosen_others(cuda, monkeypatch, visible, expected):
    selected, deferred = cuda
    assert (device_name(1, is_deferred=True), selected) == ("cuda:1", [])
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    deferred.pop()()
    assert selected == expected


@pytest.mark.parametrize(
    ("capability", "architectures", "remedy"),
    [
        ((7, 0), CUDA_13, "'torch<2.15' --index-url https://download.pytorch.org/whl/cu126, and use hpcps[gpu-cuda12]"),
        ((7, 0), CUDA_12_6, ""),
        ((8, 9), CUDA_13, ""),
        ((13, 0), CUDA_13, ""),
        ((12, 0), CUDA_12_6, "/cu130, and use hpcps[gpu]"),
        ((10, 3), ["sm_100a"], "/cu130, and use hpcps[gpu]"),
    ],
)
def test_missing_kernels_come_with_the_install_command(capability, architectures, remedy):
    problem = kernel_problem("GPU", capability, architectures)
    assert problem.endswith(remedy) and bool(problem) == bool(remedy)


def test_a_worker_warns_of_missing_kernels_when_cuda_starts(cuda, monkeypatch, caplog):
    _, deferred = cuda
    warn_of_missing_kernels()
    monkeypatch.setattr(torch.cuda, "get_device_name", ["A100", "V100"].__getitem__)
    monkeypatch.setattr(torch.cuda, "get_device_capability", [(8, 0), (7, 0)].__getitem__)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: CUDA_13)
    assert not caplog.messages
    deferred.pop()()
    assert [message.partition(",")[0] for message in caplog.messages] == ["torch has no kernels for V100 (sm_70)"]
