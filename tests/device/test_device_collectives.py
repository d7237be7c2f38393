"""MPI's collectives on gradients of a device: by way of the host, or in its memory where MPI reads that."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from kernels import on_host
from test_training import CHANGES, SMALL, both, crossed

from hpcps.comm.channel import Channel
from hpcps.core.config import CommConfig, RunConfig
from hpcps.engine.device.arrays import TensorArray
from hpcps.transport.loopback import LoopbackTransport

pytestmark = pytest.mark.usefixtures("mock_device")


@pytest.fixture
def gpu_aware(monkeypatch: pytest.MonkeyPatch) -> None:
    """The collective reads and writes the device's memory at once and knows of no streams, as MPI does."""
    reduce = LoopbackTransport.reduce

    def on_device(self: LoopbackTransport, buffer: Any, *rest: Any, **options: Any) -> None:
        reduce(self, on_host(buffer) if isinstance(buffer, TensorArray) else buffer, *rest, **options)

    monkeypatch.setattr(LoopbackTransport, "reduce", on_device)
    monkeypatch.setattr(Channel, "reduces_on_device", lambda self, enter: True)


@pytest.mark.slow
@pytest.mark.usefixtures("gpu_aware")
@pytest.mark.parametrize("place", ["workers", "servers"])
@pytest.mark.parametrize("is_aware", [False, True])
def test_the_result_is_that_of_the_host(place: str, is_aware: bool) -> None:
    config = RunConfig(comm=SMALL.comm.replace(reduce="mpi", gpu_aware=is_aware), optimizer_on=place)
    expected, got = both(config, CHANGES["clips"], num_workers=3)
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.usefixtures("gpu_aware")
@pytest.mark.parametrize(("is_aware", "copies"), [(False, 2), (True, 0)])
def test_no_gradient_is_copied_to_the_host_with_gpu_aware_mpi(is_aware: bool, copies: int) -> None:
    config = RunConfig(comm=CommConfig(reduce="mpi", gpu_aware=is_aware))
    num_elems, (bytes_in, bytes_out, _) = crossed(config, width=100, num_workers=2)
    assert [bytes_in / (4 * num_elems), bytes_out / (4 * num_elems)] == pytest.approx([copies] * 2, abs=0.02)
