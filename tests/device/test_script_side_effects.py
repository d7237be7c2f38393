"""What hpcps does on a device is invisible to the script: its peak memory, and its capture of a graph."""

from __future__ import annotations

import gc

import pytest
import torch

from hpcps.core.units import MiB
from hpcps.engine.device.devices import DeviceClock, memory_meter

pytestmark = pytest.mark.usefixtures("mock_device")


def allocate(num_bytes, device):
    torch.empty(num_bytes, dtype=torch.uint8, device=device)


def test_the_meter_and_the_script_each_read_their_own_peak():
    device = torch.device("standin", 0)
    meter = memory_meter(str(device))
    gc.collect()  # or tensors of earlier tests may be freed after the baseline is read
    torch.accelerator.reset_peak_memory_stats(device)
    base_bytes = torch.accelerator.memory_allocated(device)
    allocate(64 * MiB, device)
    meter()
    allocate(8 * MiB, device)
    assert meter()[0] - base_bytes == 8 * MiB
    assert torch.accelerator.max_memory_allocated(device) - base_bytes == 64 * MiB
    torch.accelerator.reset_peak_memory_stats(device)
    allocate(2 * MiB, device)
    meter()
    assert torch.accelerator.max_memory_allocated(device) - base_bytes == 2 * MiB


def test_nothing_is_measured_during_a_capture(monkeypatch):
    monkeypatch.setattr(torch.standin, "is_current_stream_capturing", lambda: True, raising=False)
    no_event = object()
    assert DeviceClock(torch.device("standin", 0)).seconds(no_event, no_event) == 0
    assert memory_meter("standin:0")() is None
