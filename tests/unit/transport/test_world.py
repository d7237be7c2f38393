"""Opening the world: the checks and the fence that precede the first message."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from hpcps.errors import LaunchError
from hpcps.transport import world


def test_all_ranks_have_started_before_the_first_message(monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[str] = []

    def first_message() -> None:
        steps.append("message")
        raise InterruptedError

    library = SimpleNamespace(
        COMM_WORLD=SimpleNamespace(Dup=first_message),
        Get_library_version=lambda: "an MPI library",
        Is_initialized=lambda: True,
        Query_thread=lambda: 2,
        THREAD_SERIALIZED=2,
    )
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(rc=SimpleNamespace(), MPI=library))
    monkeypatch.setattr(world, "_wait_for_all", lambda: steps.append("wait"))
    with pytest.raises(InterruptedError):
        world.open_world(versions="test")
    assert steps == ["wait", "message"]


@pytest.mark.parametrize(
    ("name", "remedy"), [("MVAPICH2 Version : 2.3.7", "set MV2_ENABLE_AFFINITY=0"), ("Other", "or use another MPI")]
)
def test_a_low_thread_level_is_refused(monkeypatch: pytest.MonkeyPatch, name: str, remedy: str) -> None:
    library = SimpleNamespace(Get_library_version=lambda: name, Query_thread=lambda: 0, THREAD_SERIALIZED=2)
    library.Is_initialized = lambda: True
    monkeypatch.setitem(sys.modules, "mpi4py", SimpleNamespace(rc=SimpleNamespace(), MPI=library))
    with pytest.raises(LaunchError, match=f"gives thread level 0, need 2 .*{remedy}"):
        world.open_world(versions="test")


def facts(**settings: str) -> world.RankFacts:
    return world.RankFacts(
        host="gpu-02",
        local_rank=0,
        cpus=(0,),
        memory_bytes=1,
        gpus=(),
        versions="1",
        settings=settings,
        began_s=0.0,
    )


def test_differing_settings_are_named_with_their_ranks() -> None:
    script, flag = facts(seed="1 (script)"), facts(seed="1 (command line)")
    world._check_consistent((script, flag))
    message = (
        r"cannot start: seed is 2 \(file run.toml\) at rank 1 on gpu-02, and 1 \(script\) at rank 0; give all ranks"
    )
    with pytest.raises(LaunchError, match=message):
        world._check_consistent((script, facts(seed="2 (file run.toml)")))
    with pytest.raises(LaunchError, match=r"sync_mode is the default at rank 1 .*, and \"async\" \(script\) at rank 0"):
        world._check_consistent((facts(sync_mode='"async" (script)'), facts()))
