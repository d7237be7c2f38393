"""Members with a GPU each on one host sum there, by NCCL: same results, and no gradient is copied to the host."""

from __future__ import annotations

import contextlib
import copy
import threading
from collections.abc import Mapping
from typing import Any

import collectives
import msgspec
import pytest
import torch
from ranks import run_ranks
from scripted_groups import cycle, follow
from sweep import HABITS, check, covering, text
from test_training import CHANGES, MODEL, POINTS, SMALL, both, crossed

import hpcps.torch as ht
from hpcps.core.config import CommConfig, CompressionConfig, PartitionConfig, RunConfig, StalenessConfig, WindowConfig
from hpcps.engine.reduce.chunk_transfers import ChunkTransfers
from hpcps.engine.reduce.nccl import NcclGroup
from hpcps.errors import DataError
from hpcps.runtime.job import Job

pytestmark = pytest.mark.usefixtures("nccl", "both_places")

TOGETHER = {
    "mode": ("sync",),
    "num_workers": (2, 3),
    "model": HABITS["model"][-2:],
    "optimizer": ("Adam",),
    "precision": ("float32", "scaler"),
    "gradients": ("whole",),
    "schedule": ("no",),
}
USED = "GPUs of this host sum gradients by NCCL"


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANGES)
@pytest.mark.parametrize("num_workers", [2, 3])
def test_script_variants_give_the_same_result(name: str, num_workers: int, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO"):
        expected, got = both(SMALL, CHANGES[name], num_workers=num_workers)
    assert caplog.text.count(f"{num_workers} {USED}") == num_workers
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("rule", ["fp16", "int8", "topk:0.1"])
@pytest.mark.parametrize("where", ["device", "host"])
def test_codecs(rule: str, where: str) -> None:
    compression = CompressionConfig(rules=("0.*=none", f"*={rule}"), where=where)
    expected, got = both(RunConfig(comm=SMALL.comm, compression=compression), CHANGES["clips"], num_workers=3)
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("case", covering({**HABITS, **TOGETHER}), ids=text)
def test_a_script_trains_as_in_plain_torch_or_is_refused(case: Mapping[str, Any]) -> None:
    check(case, device="standin")


def test_a_backward_that_fails_in_the_middle_on_one_member_is_an_error() -> None:
    """Some of its sums have begun, and nobody waits for the others."""
    wide = torch.nn.Sequential(torch.nn.Linear(16, 40), torch.nn.Tanh(), torch.nn.Linear(40, 40))

    def worker(job: Job) -> None:
        place = torch.device("standin", job.worker_index)
        model = copy.deepcopy(wide).to(place)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS), 12, job)
        for _ in job.epochs(1):
            for index, (x,) in enumerate(loader):
                optimizer.zero_grad()
                hidden = model[:2](x.to(place))
                if (index, job.worker_index) == (2, 1):
                    hidden.register_hook(fail)
                with contextlib.suppress(ArithmeticError):
                    model[2:](hidden).square().mean().backward()
                    optimizer.step()

    def fail(_: torch.Tensor) -> None:
        raise ArithmeticError

    with pytest.raises(DataError, match="rank 2 has no gradient for a batch.*job.any"):
        run_ranks(worker, num_workers=2, config=SMALL)
    collectives.end_processes()


@pytest.mark.parametrize("skipped", [1, 3])
def test_a_sum_that_one_member_skips_is_an_error(skipped: int) -> None:
    """Nobody waits for it: neither when the group meets in NCCL, nor later."""

    def worker(job: Job) -> None:
        model = copy.deepcopy(MODEL).to(torch.device("standin", job.worker_index))
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job)
        for index, (x,) in enumerate(ht.DistributedLoader(torch.utils.data.TensorDataset(POINTS), 12, job)):
            if (index, job.worker_index) == (skipped, 1):
                continue
            with contextlib.nullcontext() if index % 2 else optimizer.no_sync():
                model(x.to(model[0].weight.device)).square().mean().backward()
            if index % 2:
                optimizer.step()
                optimizer.zero_grad()

    with pytest.raises(DataError, match="rank 2 skipped the last batch of a|one skipped the first or the last batch"):
        run_ranks(worker, num_workers=2, timeout_s=10)
    collectives.end_processes()


@pytest.mark.slow
def test_groups_that_change(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """Of a loss that is linear in the parameters they have the sum of all gradients, whoever summed them."""
    x = torch.randn(9 * 30, 4, generator=torch.Generator().manual_seed(1), dtype=torch.float64)

    def worker(job: Job, kind: str) -> torch.Tensor:
        place = torch.device(kind, job.worker_index) if kind != "cpu" else torch.device(kind)
        model = torch.nn.Linear(4, 200, bias=False, dtype=x.dtype, device=place)
        torch.nn.init.zeros_(model.weight)
        optimizer = ht.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.5), model, job)
        loader = ht.DistributedLoader(torch.utils.data.TensorDataset(x), 9, job)
        for _ in job.epochs(2):
            for (batch,) in loader:
                optimizer.zero_grad()
                model(batch.to(place)).sum(1).mean().backward()
                optimizer.step()
        return model.weight.detach().cpu()

    config = RunConfig(
        sync_mode="hybrid",
        heterogeneous=True,
        sync_group_size=2,
        partition=PartitionConfig(min_batch_size=3, max_batch_size=3),
        window=WindowConfig(quorum_frac=0.5, deadline="fixed", fixed_s=0.001),
        staleness=StalenessConfig(decay="none"),
        comm=CommConfig(shard_bytes=1024),
    )
    results = []
    for kind in ("cpu", "standin"):
        follow(monkeypatch, cycle(([[1, 2], [3]], [[1], [2, 3]], [[1, 2, 3]], [[2], [1, 3]])))
        with caplog.at_level("INFO"):
            results += run_ranks(lambda job, kind=kind: worker(job, kind), num_workers=3, config=config).results
    assert caplog.text.count(f"2 {USED}") >= 4
    assert caplog.text.count(f"3 {USED}") >= 3
    for each in results[1:]:
        torch.testing.assert_close(each, results[0])


@pytest.mark.usefixtures("on_servers")
def test_host_device_transfers_per_step() -> None:
    """To each member the values, from it the gradients that it pushes."""
    num_elems, (bytes_in, bytes_out, num_waits) = crossed(RunConfig(), width=100, num_workers=3)
    assert bytes_in == pytest.approx(3 * 4 * num_elems, rel=0.01)
    assert bytes_out == pytest.approx(4 * num_elems, rel=0.01)
    assert num_waits <= 3 * 2


@pytest.mark.slow
@pytest.mark.usefixtures("late")
@pytest.mark.parametrize("waits", [True, False])
@pytest.mark.parametrize("what", ["gradients", "sums"])
@pytest.mark.usefixtures("on_servers")
def test_a_missing_wait_is_detected(monkeypatch: pytest.MonkeyPatch, what: str, waits: bool) -> None:
    """The tests above can fail: here gradients are complete late, or sums take long."""
    sum_ = NcclGroup.sum_

    def begin_late(self: NcclGroup, gradient: torch.Tensor) -> Any:
        whole = gradient.clone()
        gradient.zero_()
        gradient.copy_(whole)
        return sum_(self, gradient)

    if what == "gradients":
        monkeypatch.setattr(NcclGroup, "sum_", begin_late)
    if not waits:
        place = "standin.Stream.wait_stream" if what == "gradients" else "hpcps.engine.reduce.nccl.NcclGroup.wait"
        monkeypatch.setattr(place, lambda *_: None, raising=False)
    expected, got = both(SMALL, CHANGES["nothing"])
    assert all(map(torch.equal, got[0], expected[0])) == waits


@pytest.mark.slow
@pytest.mark.usefixtures("on_servers")
def test_a_different_summation_order_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    adopt = ChunkTransfers.adopt

    def adopt_another(self: ChunkTransfers, plan: Any, *args: Any, **options: Any) -> Any:
        chunks = plan.chunks if self._rank == 1 else plan.chunks[::-1]
        return adopt(self, msgspec.structs.replace(plan, chunks=chunks), *args, **options)

    monkeypatch.setattr(ChunkTransfers, "adopt", adopt_another)
    expected, got = both(SMALL, CHANGES["nothing"])
    assert not all(map(torch.equal, got[0], expected[0]))


@pytest.mark.slow
@pytest.mark.parametrize("trouble", ["__init__", "allreduce"])
def test_a_failure_of_one_member_makes_all_fall_back_to_the_host(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, trouble: str, both_places: str
) -> None:
    original = getattr(collectives.ProcessGroupNCCL, trouble)

    def faulty(*arguments: Any) -> Any:
        if torch.accelerator.current_device_index() == 1:
            raise RuntimeError("out of order")
        return original(*arguments)

    monkeypatch.setattr(collectives.ProcessGroupNCCL, trouble, faulty)
    monkeypatch.setattr("hpcps.engine.reduce.nccl._TEST_TIMEOUT_S", 1.0)
    with caplog.at_level("INFO"):
        expected, got = both(SMALL, CHANGES["nothing"])
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
    assert collectives.end_processes() <= 1  # one member may still wait for the other to make the communicator
    said = sorted(text for text in caplog.messages if text.startswith("the host sums gradients: "))
    why = "NCCL does not work on all members"
    assert said == [f"the host sums gradients: {each}" for each in sorted((why, "out of order"))]


@pytest.mark.slow
def test_a_failed_test_sum_under_slurms_binding_names_the_remedy(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object) -> None:
        raise RuntimeError("invalid device ordinal")

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", refuse)
    monkeypatch.setattr(
        "hpcps.engine.reduce.nccl._describe", lambda client, device: [device.type != "cpu"] * 2 + [client.rank]
    )
    monkeypatch.setattr("hpcps.engine.reduce.nccl.gpu_identities", lambda: ("its own",))
    with caplog.at_level("WARNING"):
        expected, got = both(SMALL, CHANGES["nothing"])
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
    assert sum("invalid device ordinal; " in text and "--gpu-bind=none" in text for text in caplog.messages) == 2


@pytest.mark.slow
def test_a_member_that_connects_after_the_first_has_failed_does_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    has_failed = threading.Event()
    connect = NcclGroup.connect

    def refuse(*_: object) -> None:
        raise RuntimeError("invalid device ordinal")

    def in_turn(group: NcclGroup, host: str, port: int, listener: int | None, numel: int) -> str:
        assert listener is not None or has_failed.wait(20)
        problem = connect(group, host, port, listener, numel)
        has_failed.set()
        assert problem == "invalid device ordinal"
        return problem

    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", refuse)
    monkeypatch.setattr(NcclGroup, "connect", in_turn)
    expected, got = both(SMALL, CHANGES["nothing"])
    assert has_failed.is_set()
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.slow
def test_members_that_share_a_gpu_fall_back_to_the_host(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("hpcps.engine.reduce.nccl.gpu_identities", lambda: ("one", "one", "one"))
    with caplog.at_level("INFO"):
        both(SMALL, CHANGES["nothing"])
    assert caplog.messages.count("the host sums gradients: members share a GPU") == 2


@pytest.mark.slow
def test_it_can_be_switched_off(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO"):
        both(RunConfig(comm=CommConfig(shard_bytes=1024, intra_node_reduce="host")), CHANGES["nothing"])
    assert USED not in caplog.text
