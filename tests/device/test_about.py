"""The GPU facts that the doctor reports."""

from __future__ import annotations

from hpcps.engine.device.devices import accelerator
from hpcps.engine.device.info import gpus


def test_each_gpu_has_a_name_and_a_fastest_precision() -> None:
    identities, kinds = gpus()
    assert len(identities) == len(kinds) == accelerator().device_count() > 0
    assert {kind.rpartition(", ")[2] for kind in kinds} <= {"fp32", "fp16", "bf16"}
    assert len(set(identities)) == len(identities)
