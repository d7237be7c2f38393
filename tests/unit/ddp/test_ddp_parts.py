import os
import socket

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.utils.data import DataLoader, DistributedSampler

from hpcps.core.settings import nested_layer, resolve
from hpcps.ddp.data.datasets import digest_dataset
from hpcps.ddp.data.loaders import Loaders, local_slice
from hpcps.ddp.data.shadows import balanced_copy
from hpcps.ddp.loss.gathers import fill_output
from hpcps.ddp.startup.environment import torchrun_environment
from hpcps.ddp.startup.join import _is_own_address, reserve_port
from hpcps.errors import ConfigError, DataError


@given(st.lists(st.integers(0, 50), min_size=2, max_size=6), st.integers(0, 200), st.integers(1, 2))
def test_the_parts_cover_a_batch_once(partition, total, least):
    parts = [local_slice(partition, worker, total=total, least=least) for worker in range(len(partition))]
    if None in parts:
        assert parts == [None] * len(partition) and (total < least * len(partition) or max(partition) <= least)
        return
    assert [index for part in parts for index in range(total)[part]] == list(range(total))
    assert min(part.stop - part.start for part in parts) >= least
    if total == sum(partition) and min(partition) >= least:
        assert [part.stop - part.start for part in parts] == partition


def test_the_environment_counts_workers_only():
    found = torchrun_environment({"SLURM_PROCID": "4", "SLURM_NTASKS": "5"}, hosts="aabb", worker=3, port=7)
    names = "RANK WORLD_SIZE LOCAL_RANK LOCAL_WORLD_SIZE GROUP_RANK MASTER_ADDR MASTER_PORT SLURM_PROCID SLURM_NTASKS"
    assert [found[name] for name in names.split()] == ["3", "4", "1", "2", "1", "a", "7", "3", "4"]
    assert "TORCHELASTIC_RUN_ID" in found and "OMPI_COMM_WORLD_RANK" not in found


def test_slurm_s_variables_agree_with_each_other():
    """Three nodes of two tasks each; the first has both servers."""
    cases = {
        "NTASKS NPROCS STEP_NUM_TASKS": ("6", "4"),
        "NNODES JOB_NUM_NODES STEP_NUM_NODES": ("3", "2"),
        "NODELIST JOB_NODELIST STEP_NODELIST": ("n[1-3]", "n2,n3"),
        "TASKS_PER_NODE STEP_TASKS_PER_NODE": ("2(x3)", "2(x2)"),
        "NTASKS_PER_NODE": ("2", "2"),
        "PROCID": ("5", "3"),
        "GTIDS": ("4,5", "2,3"),
        "NODEID": ("2", "1"),
        "LOCALID": ("1", "1"),
    }
    given, expected = ({f"SLURM_{name}": cases[key][side] for key in cases for name in key.split()} for side in (0, 1))
    found = torchrun_environment(given, hosts=["n2", "n2", "n3", "n3"], worker=3, port=7)
    assert {name: value for name, value in found.items() if name.startswith("SLURM_")} == expected
    found = torchrun_environment(given, hosts="abbcc", worker=0, port=7)
    assert (found["SLURM_TASKS_PER_NODE"], found["SLURM_NTASKS_PER_NODE"]) == ("1,2(x2)", "1")


@pytest.mark.parametrize(("gpus", "local_rank"), [((0, 1), "0"), ((1, 2), "1")])
def test_local_rank_is_a_gpu_that_the_worker_sees(gpus, local_rank):
    assert torchrun_environment({}, hosts="aa", worker=1, port=7, gpus=gpus)["LOCAL_RANK"] == local_rank


def test_outputs_of_a_gather_are_resized():
    parts = [torch.ones(3, 2), torch.zeros(1, 2)]
    listed, whole, flattened = [torch.empty(3, 2), torch.empty(3, 2)], torch.empty(6, 2), torch.empty(12)
    for output in (listed, whole, flattened):
        fill_output(output, parts, name="all_gather")
    for found in (torch.cat(listed), whole, flattened.view(-1, 2)):
        assert torch.equal(found, torch.cat(parts))


@pytest.mark.parametrize("output", [torch.empty(2, 3, 2), list(torch.empty(6, 2).chunk(2))])
def test_an_output_that_cannot_be_resized_is_refused(output):
    with pytest.raises(DataError, match="cannot run all_gather"):
        fill_output(output, [torch.ones(3, 2), torch.zeros(2, 2)], name="all_gather")


def test_a_stacked_output_gets_all_rows_in_the_shape_of_even_batches():
    parts = [torch.ones(3, 2), torch.zeros(1, 2)]
    output = torch.empty(2, 3, 2)
    fill_output(output, parts, name="all_gather")
    assert torch.equal(output, torch.cat(parts).view(2, 2, 2))


@pytest.mark.parametrize(
    "settings",
    [
        {"sync_mode": "hybrid", "local_steps": "off"},
        {"sync_mode": "async"},
        {"overlap": 1},
        {"checkpoint": {"dir": "x"}},
        {"fault_tolerant": True},
    ],
)
def test_features_that_need_the_hpcps_optimizer_are_refused_with_the_lines_to_change(settings):
    with pytest.raises(ConfigError, match=r"ht\.DistributedOptimizer\(optimizer, model, job\)"):
        resolve([nested_layer("test", {"ddp": True, **settings})])


@pytest.mark.parametrize(
    ("name", "is_for_others", "expected"),
    [("127.0.0.1", False, True), ("127.0.0.1", True, False), ("192.0.2.1", False, False), ("", False, False)],
)
def test_a_master_address_is_kept_if_it_is_the_first_workers(name, is_for_others, expected):
    assert _is_own_address(name, is_for_others=is_for_others) == expected
    assert torchrun_environment({}, hosts="ab", worker=1, port=7, address="a-ib")["MASTER_ADDR"] == "a-ib"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "method"), [({}, "fork"), ({"num_workers": 1, "multiprocessing_context": "spawn"}, "spawn")]
)
def test_a_dataset_is_read_without_a_fork_if_its_loader_avoids_one(monkeypatch, options, method):
    dataset = list(torch.arange(8.0))
    loader = DataLoader(dataset, 2, sampler=DistributedSampler(dataset, 2, 0), **options)
    context = balanced_copy(loader, Loaders(0, min_batch_size=1), num_workers=2).batch_sampler.splitter.child_context
    forked = digest_dataset(dataset, range(8))
    if method == "spawn":
        monkeypatch.setattr(os, "fork", None)
    assert digest_dataset(dataset, range(8), context) == forked != 0


@pytest.mark.parametrize("use_libuv", [True, False])
def test_only_the_store_can_take_the_reserved_port(use_libuv):
    port = reserve_port()
    for _ in range(2):  # a script may destroy its process group, and make another
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        store = torch.distributed.TCPStore("127.0.0.1", port, 1, True, use_libuv=use_libuv)
        assert store.add("key", 1) == 1
        del store
