"""What a DDP script finds when it starts: its environment and its port."""

import socket

import pytest
import torch

from hpcps.core.settings import nested_layer, resolve
from hpcps.ddp.startup.join import _is_own_address, reserve_port, torchrun_environment
from hpcps.errors import ConfigError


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


@pytest.mark.parametrize("use_libuv", [True, False])
def test_only_the_store_can_take_the_reserved_port(use_libuv):
    port = reserve_port()
    for _ in range(2):  # a script may destroy its process group, and make another
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        store = torch.distributed.TCPStore("127.0.0.1", port, 1, True, use_libuv=use_libuv)
        assert store.add("key", 1) == 1
        del store
