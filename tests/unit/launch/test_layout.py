"""The nodes of a Slurm job, their ranks, and where those go when hosts are lost."""

from __future__ import annotations

from dataclasses import replace

import pytest
from rank_facts import ranks_on

from hpcps.core.config import RunConfig
from hpcps.core.emulation import worker_device
from hpcps.core.settings import nested_layer, resolve
from hpcps.launch.layout import Layout, gpu_layout, replace_lost
from hpcps.launch.slurm import Node, job_nodes
from hpcps.policy.placement import choose_roles
from hpcps.runtime.start_settings import follow_hosts

SHOWN = """JobId=3 HetJobId=3 HetJobOffset=0 JobName=x
     Nodes=c1 CPU_IDs=0-3 Mem=0 GRES=
JobId=4 HetJobId=3 HetJobOffset=1 JobName=x
   JOB_GRES=gpu:a100:8,gpu:2080ti:3
     Nodes=g[08-09] CPU_IDs=0-15 Mem=0 GRES=gpu:a100:4(IDX:0,2-4),nvme(CNT:9)
     Nodes=g11 CPU_IDs=0-3 Mem=0 GRES=gpu:2080ti:2(IDX:0-1),gpu:1g.5gb(CNT:1)
   TresPerTask=cpu=4,gres/gpu:a100=1
"""
ENVIRON = {
    "SLURM_JOB_ID": "3",
    "SLURM_JOB_CPUS_PER_NODE": "4",
    "SLURM_HET_SIZE": "2",
    "SLURM_JOB_ID_HET_GROUP_0": "3",
    "SLURM_JOB_NODELIST_HET_GROUP_0": "c1",
    "SLURM_TASKS_PER_NODE_HET_GROUP_0": "4",
    "SLURM_JOB_ID_HET_GROUP_1": "4",
    "SLURM_JOB_NODELIST_HET_GROUP_1": "g[08-09,11]",
    "SLURM_NTASKS_HET_GROUP_1": "11",
    "SLURM_TASKS_PER_NODE_HET_GROUP_1": "4(x2),3",
}


def layout(text):
    """From "workers/servers" with a letter for each rank's host, and - for a lost worker."""
    workers, servers = (tuple(each.strip("-") for each in role) for role in text.split("/"))
    return Layout(workers=workers, servers=servers)


def test_the_nodes_of_a_heterogeneous_job():
    found = [
        (n.name, n.component, n.num_tasks, n.num_gpus, n.gpus_per_task) for n in job_nodes(ENVIRON, lambda _: SHOWN)
    ]
    assert found == [("c1", 0, 1, 0, 0), ("g08", 1, 4, 4, 1), ("g09", 1, 4, 4, 1), ("g11", 1, 3, 3, 1)]
    assert [node.num_gpus for node in job_nodes(ENVIRON, lambda _: "")] == [0] * 4
    assert job_nodes({}) == ()


@pytest.mark.parametrize(
    ("nodes", "options", "expected"),
    [
        ("a44 b22", {}, "aaaabb/a"),
        ("a14 b12", {}, "aaaabb/a"),
        ("a34 b42", {}, "aaaabb/a"),
        ("a44 b22", {"num_servers": 3}, "aaaabb/aba"),
        ("c10 a14 b12", {}, "aaaabb/c"),
        ("c10 a14 b12", {"num_servers": 2}, "aaaabb/ca"),
        ("a22 c30", {}, "aacc/c"),
        ("a24 b22", {"num_workers": 6}, "aaaabb/a"),
        ("a44 b22", {"num_workers": 5}, None),
        ("a84 b42", {}, None),
        ("a24", {}, None),
        ("a30 b30", {}, None),
    ],
)
def test_one_worker_per_gpu(nodes, options, expected):
    given = [Node(name=name, num_tasks=int(tasks), num_gpus=int(gpus)) for name, tasks, gpus in nodes.split()]
    assert gpu_layout(given, **{"num_servers": 1, **options}) == (expected and layout(expected))


def test_tasks_with_several_gpus_each_keep_them():
    assert gpu_layout([Node(name=name, num_gpus=2, gpus_per_task=2) for name in "abc"], num_servers=1) is None


@pytest.mark.parametrize(("blind", "server"), [(None, 4), (7, 7)])
def test_the_server_takes_the_rank_that_has_no_gpu(blind, server):
    ranks = ranks_on({"big": (4, 9), "small": (4, 1)}, ["big"] * 4 + ["small"] * 5)
    if blind is not None:
        ranks[blind] = replace(ranks[blind], gpus=())
    assert choose_roles(ranks, RunConfig()).roles.servers == (server,)


@pytest.mark.parametrize(
    ("first", "alive", "gpus", "min_hosts", "expected"),
    [
        ("aabb/s", "abs", {}, 0, "aabb/s"),
        ("aabb/s", "as", {}, 1, "aa--/s"),
        ("aabb/s", "as", {}, 0, None),
        ("aabbc/s", "as", {}, 2, None),
        ("aabb/s", "s", {}, 1, None),
        ("aabb/s", "ab", {}, 0, "aabb/a"),
        ("aabb/s", "abx", {}, 0, "aabb/x"),
        ("aabb/a", "bx", {}, 0, "xxbb/x"),
        ("aabb/s", "ax", {}, 0, "aaxx/a"),
        ("abc/ab", "bc", {}, 1, "-bc/cb"),
        ("aab/b", "bxy", {"a": 2, "b": 1, "x": 8, "y": 2}, 0, "yyb/b"),
        ("aab/b", "bx", {"a": 2, "b": 1, "x": 1}, 1, "x-b/b"),
        ("aab/b", "bx", {"a": 2, "b": 1, "x": 1}, 0, None),
        ("aab/a", "bx", {"a": 2, "b": 1, "x": 0}, 1, "--b/x"),
    ],
)
def test_where_the_ranks_of_lost_hosts_go(first, alive, gpus, min_hosts, expected):
    assert replace_lost(layout(first), list(alive), gpus=gpus, min_hosts=min_hosts) == (expected and layout(expected))


def test_a_large_layout_fits_into_a_variable():
    large = Layout(workers=tuple(f"node{index // 8:04}" for index in range(16_000)), servers=("", "s"))
    assert Layout.decode(large.encode()) == large and len(large.encode()) < 64_000


def test_the_columns_of_a_trace_follow_their_hosts(tmp_path):
    (tmp_path / "trace").write_text("0 1 2 4\n9 8 16 32\n")
    config = resolve([nested_layer("script", {"emulate.trace": str(tmp_path / "trace"), "emulate.sample_s": 1})]).config
    moved = follow_hosts(config, first=layout("a-c/a"), now=layout("ca/a")).emulate
    assert [[worker_device(moved, worker).seconds(step, 1) for step in (0, 9)] for worker in (0, 1)] == [
        [4, 32],
        [1, 8],
    ]


def test_settings_per_rank_follow_their_hosts():
    values = {
        "precision": "bf16,bf16,fp16,fp32",
        "capacity.prior": "4:3:2:1",
        "partition.caps": "40:30:20:10",
        "emulate.speeds": "4:3:2:1",
        "emulate.script": "5:2=9,6:3=8,7:s0=1e6",
        "routing.servers": "1",
    }
    config = resolve([nested_layer("script", values)]).config
    moved = follow_hosts(config, first=layout("aa-c/ac"), now=layout("caa/ca"))
    assert moved.precision == ("fp32", "bf16", "bf16")
    assert (moved.capacity.prior, moved.partition.caps, moved.emulate.speeds) == ((1, 4, 3), (10, 40, 30), (1, 4, 3))
    assert (moved.emulate.script, moved.routing.servers) == (("6:0=8.0", "7:s1=1000000.0"), (0,))
    assert follow_hosts(config, first=layout("aa-c/ac"), now=layout("aacc/a")) is config
