"""Where replicas are placed, what a job with too few hosts is told, and what a killed server leaves."""

from __future__ import annotations

import itertools
import os
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from hpcps.checkpoint import replicas
from hpcps.checkpoint.messages import CommitReplica, OpenDirectory
from hpcps.checkpoint.replicas import ReplicaStore, find_holders, last_written_s, shortfall


@pytest.mark.parametrize("count", range(4))
def test_the_replicas_of_a_shard_never_share_a_host(count: int) -> None:
    for hosts in (each for size in range(1, 6) for each in itertools.product("abcd", repeat=size)):
        for server, host in enumerate(hosts):
            places = [host, *(hosts[holder] for holder in find_holders(server, hosts, count))]
            assert len(places) == len(set(places)) == min(count + 1, len(set(hosts)))
            assert bool(shortfall(hosts, hosts, count)) == (len(places) <= count)


@pytest.mark.parametrize(
    ("servers", "hosts", "count", "said"),
    [
        ("a", "aa", 1, "on a: in-memory checkpoints do not survive the loss of that host; run on 2 hosts or more and"),
        ("a", "ab", 1, "that host; pass --server-num 2"),
        ("bb", "abb", 1, "that host; pass --server-endpoints b,a"),
        ("abb", "abbb", 2, "--replicas 2 needs servers on 3 hosts, but they run only on a, b: "),
        ("abb", "abbb", 2, "all of these; run on 3 hosts or more"),
    ],
)
def test_too_few_hosts_get_a_remedy(servers: str, hosts: str, count: int, said: str) -> None:
    assert said in shortfall(list(servers), list(hosts), count)


def test_a_host_knows_its_newest_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas, "_MEMORY", tmp_path)
    (tmp_path / f"hpcps-{os.getuid()}-a-b" / "server-0").mkdir(parents=True)
    assert last_written_s() == 0
    for user, name, time_s in ((os.getuid(), "a", 5), (os.getuid(), "b", 7), (os.getuid() + 1, "a", 9)):
        folder = tmp_path / f"hpcps-{user}-{name}-b" / "server-0" / "step-00000001-1.partial"
        folder.mkdir(parents=True)
        os.utime(folder, (time_s, time_s))
    assert last_written_s() == 7


def test_the_new_checkpoint_is_complete_before_the_old_one_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicas, "_MEMORY", tmp_path)
    store = ReplicaStore(Mock(), server=0, holders=())
    store.gather(OpenDirectory(memory_dir="hpcps-0-a-b", directory=str(tmp_path)))
    for name in ("old", "new"):
        store.folder(name).mkdir(parents=True)
    monkeypatch.setattr(shutil, "rmtree", Mock(side_effect=SystemExit))
    with pytest.raises(SystemExit):
        store.commit(CommitReplica(location="new", index="the index"))
    assert (store.folder("new") / "index.json").read_text() == "the index"
