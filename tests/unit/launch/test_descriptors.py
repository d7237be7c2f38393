"""The count of file descriptors, and the limit."""

from __future__ import annotations

import subprocess
import sys

from hpcps.launch.descriptors import descriptors_needed, limit_problem


def test_the_first_server_over_tcp_needs_two_for_each_rank() -> None:
    def needed(world_size: int, **facts: bool) -> int:
        return descriptors_needed(world_size=world_size, num_local=4, **facts)

    for is_first_server, uses_sockets, per_rank in [(True, True, 2), (True, False, 1), (False, False, 0)]:
        facts = {"is_first_server": is_first_server, "uses_sockets": uses_sockets}
        assert needed(1500, **facts) - needed(500, **facts) == 1000 * per_rank
    assert "may open 1024 files, need 2160" in limit_problem(2160, 1024, rank=0, host="a")
    assert not limit_problem(1024, 1024, rank=0, host="a")


def test_the_soft_limit_rises_to_the_hard_one_and_a_full_table_is_explained() -> None:
    program = """
import resource
from hpcps.launch.descriptors import raise_limit
from hpcps.transport.shared_memory import SharedMemory
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 200))
print(raise_limit(100))
memory = SharedMemory()
[memory.allocate(1 << 30) for _ in range(200)]
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "200\n"
    assert "ChannelError: cannot share a buffer: all 200 file descriptors are in use" in done.stderr
