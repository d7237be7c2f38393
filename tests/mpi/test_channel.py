"""The MPI channel between real ranks, over shared memory and messages: all data arrives once, intact and in order."""

from __future__ import annotations

import os
import platform
import struct
import time
import zlib
from collections import deque
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
from channel_cases import HOSTS, MODES, random_bytes
from mpi4py import MPI
from mpi_ranks import DEADLINE_S, Inbox, Ranks, all_done, free_world

from hpcps.comm.channel import BulkMessage, Bytes, Channel, Control, PullResponse, Push
from hpcps.comm.start import open_channel
from hpcps.core.config import CommConfig
from hpcps.core.units import MiB
from hpcps.errors import ChannelError, DeadlineError
from hpcps.transport import device_memory, intra_node, mpi
from hpcps.transport.chunking import countdown
from hpcps.transport.device_memory import is_built_for_devices
from hpcps.transport.intra_node import find_intra_node
from hpcps.transport.messages import ENVELOPE_BYTES
from hpcps.transport.shared_memory import SharedMemory
from hpcps.transport.tags import Stream
from hpcps.transport.world import open_world

NUM_PUSHES = 300
IN_FLIGHT = 6
FRAME_SIZES = (0, 1, 63, 64, 3_900, ENVELOPE_BYTES, 70_001, 262_147)
HEAD_SIZES = (32, 128, 192, 9_000)
HEAD = struct.Struct("<iiqq")


def num_servers(ranks: Ranks) -> int:
    return 2 if ranks.size >= 4 else 1


# --- world -----------------------------------------------------------------------------------------------


@pytest.mark.mpi
def test_world_knows_every_rank(ranks: Ranks) -> None:
    world = open_world(versions="test")
    library = MPI.Get_library_version()
    found = (world.rank, world.size, len(world.ranks), {facts.versions for facts in world.ranks})
    free_world(world)

    def check() -> None:
        assert found == (ranks.rank, ranks.size, ranks.size, {"test"})
        assert world.library and library.startswith(world.library)
        by_host: dict[str, list[int]] = {}
        for facts in world.ranks:
            by_host.setdefault(facts.host, []).append(facts.local_rank)
            assert len(facts.cpus) >= 1 and facts.memory_bytes > 0
        assert all(sorted(local) == list(range(len(local))) for local in by_host.values())

    ranks.check(check)


@pytest.mark.mpi(min_size=2)
def test_ranks_of_a_host_read_each_others_memory_or_none_does(ranks: Ranks, monkeypatch: pytest.MonkeyPatch) -> None:
    world = open_world(versions="test")
    near = find_intra_node(world, SharedMemory(), 0)
    reads = intra_node._reads
    # to rank 1 every word looks wrong, as that of a process with the same number in another container would
    monkeypatch.setattr(intra_node, "_reads", lambda memory, shown: world.rank != 1 and reads(memory, shown))
    none = find_intra_node(world, SharedMemory(), 0)
    free_world(world)

    def check() -> None:
        host = world.ranks[ranks.rank].host
        here = [rank for rank, facts in enumerate(world.ranks) if facts.host == host]
        assert list(near) == [rank for rank in here if rank != ranks.rank]
        assert none == ({} if 1 in here else near)

    ranks.check(check)


# --- control messages ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@MODES
def test_control_messages_of_all_sizes_arrive_in_order_both_ways(ranks: Ranks, mode: str) -> None:
    sizes = [0, 10, 1_000_000, 1, ENVELOPE_BYTES, 70_000, 0, 10] * 3
    roles = ranks.roles(num_servers(ranks))

    def message(source: int, target: int, index: int) -> bytes:
        return random_bytes(sizes[index], source, target, index).tobytes()

    def body(channel: Channel) -> None:
        peers = [rank for rank in range(ranks.size) if rank != ranks.rank]
        if ranks.rank in roles.workers:
            peers = list(roles.servers)
        for index in range(len(sizes)):
            for peer in peers:
                channel.send(peer, message(ranks.rank, peer, index))
        inbox = Inbox(channel)
        counts = dict.fromkeys(peers, 0)
        while sum(counts.values()) < len(peers) * len(sizes):
            control = inbox.take(Control, "control messages")
            assert control.data == message(control.source, ranks.rank, counts[control.source])
            counts[control.source] += 1

    ranks.play(mode, num_servers(ranks), body)


# --- frames ----------------------------------------------------------------------------------------------


def frame(worker: int, server: int, number: int) -> tuple[bytes, Bytes]:
    payload = random_bytes(FRAME_SIZES[number % len(FRAME_SIZES)], worker, server, number)
    head = HEAD.pack(worker, number, payload.size, zlib.crc32(payload))
    return head.ljust(HEAD_SIZES[number % len(HEAD_SIZES)], b"h"), payload


def check_frame(push: Push) -> int:
    """Check a frame against its header; returns its number."""
    worker, number, size, crc = HEAD.unpack_from(push.head)
    assert worker == push.source
    assert len(push.head) == HEAD_SIZES[number % len(HEAD_SIZES)]
    assert push.body.size == size
    assert zlib.crc32(np.ascontiguousarray(push.body)) == crc, "the payload changed before it was released"
    return int(number)


class OnDevice:
    """Bytes as a GPU has them: to be had by MPI, and by a copy of the whole."""

    def __init__(self, data: Bytes) -> None:
        self.data, self.size, self.dtype = data, data.size, data.dtype
        self.__cuda_array_interface__ = data.__array_interface__

    def __getitem__(self, index: slice) -> OnDevice:
        return OnDevice(self.data[index])

    def __array__(self, dtype: object = None, copy: bool | None = None) -> Bytes:
        return self.data.copy()


def push_all(channel: Channel, servers: int, from_device: Collection[int] = ()) -> None:
    """Payloads are overwritten as soon as their request handles are done."""
    under_way: deque[tuple[object, Bytes]] = deque()
    handles = []
    for number in range(NUM_PUSHES):
        for server in range(servers):
            head, payload = frame(channel.rank, server, number)
            shared = channel.allocate(payload.size)
            shared[:] = payload
            sent = shared if number % 2 else payload
            is_near = payload.size == 0 or server not in from_device
            handle = channel.push(server, head, sent if is_near else OnDevice(sent))  # type: ignore[arg-type]
            handles.append(handle)
            under_way.append((handle, sent))
        while len(under_way) >= IN_FLIGHT * servers:
            handle, payload = under_way.popleft()  # type: ignore[assignment]
            all_done(channel, [handle], "a frame to be taken")
            payload[:] = 0
    all_done(channel, handles, "the last frames to be taken")


def serve_slowly(channel: Channel, workers: tuple[int, ...]) -> None:
    """Keep two frames of each worker, check them again, then release the older one."""
    inbox = Inbox(channel)
    held: dict[int, deque[Push]] = {worker: deque() for worker in workers}
    seen = dict.fromkeys(workers, 0)
    while any(count < NUM_PUSHES for count in seen.values()):
        push = inbox.take(Push, "frames")
        assert check_frame(push) == seen[push.source], "out of order"
        seen[push.source] += 1
        held[push.source].append(push)
        if len(held[push.source]) == 2 or seen[push.source] == NUM_PUSHES:
            for old in held[push.source]:
                check_frame(old)
            held[push.source].popleft().release()
    for pushes in held.values():
        for push in pushes:
            check_frame(push)
            push.release()


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@MODES
@HOSTS
def test_slow_server_loses_nothing_and_sees_no_payload_change(ranks: Ranks, mode: str, hosts: int) -> None:
    servers = num_servers(ranks)
    roles = ranks.roles(servers)

    def body(channel: Channel) -> None:
        if ranks.rank in roles.servers:
            serve_slowly(channel, roles.workers)
        else:
            push_all(channel, servers)

    ranks.play(mode, servers, body, hosts=hosts)


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize(("is_built", "interface"), [(False, ""), (True, "eth0"), (True, "")])
def test_payloads_for_other_hosts_are_sent_from_a_device(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch, is_built: bool, interface: str
) -> None:
    """A copy on the host stands in for the device, which the other process then sends to itself."""
    if is_built:
        monkeypatch.setattr(mpi, "is_built_for_devices", lambda: True)
    elif is_built_for_devices():
        pytest.skip("this MPI reads devices")
    servers = num_servers(ranks)
    roles = ranks.roles(servers)
    hosts = ranks.gather((platform.node(), ranks.rank % 2))
    is_read = is_built and not interface
    others = {server for server in roles.servers if is_read and hosts[server] != hosts[ranks.rank]}

    def body(channel: Channel) -> None:
        if ranks.rank in roles.servers:
            serve_slowly(channel, roles.workers)
        else:
            channel.links = tuple(replace(link, interface=interface) for link in channel.links)
            reached = channel.gpu_direct_servers(np.copy if is_read else print)
            push_all(channel, servers, reached)
            assert reached == others

    ranks.play("auto", servers, body, hosts=2)


class Crash:
    def __reduce__(self) -> object:
        return os.abort, ()


class Hang:
    def __reduce__(self) -> object:
        return time.sleep, (60,)


@pytest.mark.slow
@pytest.mark.mpi
@pytest.mark.parametrize(
    ("enter", "reason"),
    [
        (Crash(), "died with <Signals.SIGABRT: 6>"),
        (Hang(), "timed out after 3 seconds"),
        (np.zeros_like, "ValueError: the received bytes differ from the sent bytes"),
    ],
    ids=["crash", "hang", "wrong"],
)
def test_an_mpi_that_cannot_read_a_device_is_harmless(
    ranks: Ranks, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, enter: Any, reason: str
) -> None:
    monkeypatch.setattr(device_memory, "_TIMEOUT_S", 3)

    def check() -> None:
        if ranks.rank == 0:
            with caplog.at_level("INFO"):
                assert not device_memory.reads_devices(enter)
            assert reason in caplog.text

    ranks.check(check)


@pytest.mark.mpi(min_size=2)
def test_messages_wait_at_their_sender_while_the_server_is_full(ranks: Ranks) -> None:
    def body(channel: Channel) -> None:
        inbox = Inbox(channel)
        if ranks.rank == 0:
            held = [inbox.take(Push, "frames") for _ in range(2 * (ranks.size - 1))]
            for rank in range(1, ranks.size):
                channel.send(rank, b"two are here")
            for _ in range(1, ranks.size):
                inbox.take(Control, "the workers")
            assert not inbox.all(Push), "a third one arrived"
            for push in held:
                push.release()
            for _ in range(2 * (ranks.size - 1)):
                inbox.take(Push, "the rest").release()
        else:
            payloads = [np.full(1 * MiB, number, np.uint8) for number in range(4)]
            handles = [channel.push(0, b"", payload) for payload in payloads]
            inbox.take(Control, "the server")
            assert not handles[2].done and not handles[3].done
            channel.send(0, b"")
            all_done(channel, handles, "the frames to leave")

    ranks.play("messages", 1, body)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("mode", ["messages", "rma"])
@pytest.mark.parametrize("is_merge", [False, True])
def test_only_a_merge_waits_while_chunks_of_a_sum_wait(ranks: Ranks, mode: str, is_merge: bool) -> None:
    """The first chunk fills the link's queue until the server reads it."""
    chunks, payload = [np.full(100, number, np.uint8) for number in range(2)], random_bytes(3 * MiB, 0)

    def body(channel: Channel) -> None:
        inbox, transport = Inbox(channel), channel.transport
        if ranks.rank == 1:
            transport.pushes_merges = is_merge
            transport.call(partial(transport.limit_writes, 1))
            for chunk in chunks:
                transport.call(partial(transport.write, 0, Stream.PUSH, chunk))
            handle = channel.push(0, b"", payload)
            channel.bulk(0, b"", np.tile(payload, 4))
            all_done(channel, [handle], "the push to leave")
        elif ranks.rank == 0:
            inbox.take(BulkMessage, "a larger message that was sent later").release()
            push = None if is_merge else inbox.take(Push, "the push")
            assert not inbox.all(Push)
            for chunk in chunks:
                into = np.empty_like(chunk)
                channel.run(lambda done, into=into: transport.read(1, Stream.PUSH, into, lambda _: done()), "a chunk")
                assert np.array_equal(into, chunk)
            push = push or inbox.take(Push, "the merge")
            assert np.array_equal(push.body, payload)
            push.release()

    ranks.play(mode, 1, body)


@pytest.mark.mpi(min_size=2)
def test_many_reads_keep_their_order_and_replace_cancelled_ones(ranks: Ranks) -> None:
    """There are more of them than are posted at once."""
    chunks = [random_bytes(FRAME_SIZES[number % len(FRAME_SIZES)], number) for number in range(100)]

    def body(channel: Channel) -> None:
        transport = channel.transport
        buffers = [np.zeros_like(chunk) for chunk in chunks]

        def read(done) -> None:
            for chunk in chunks:
                transport.read(1, Stream.PUSH, np.empty_like(chunk), print)
            transport.cancel_reads(Stream.PUSH)
            count = countdown(len(buffers), done)
            for buffer in buffers:
                transport.read(1, Stream.PUSH, buffer, lambda _: count())
            transport.write(1, Stream.RESPONSE, chunks[1])

        def write(done) -> None:
            count = countdown(len(chunks), done)
            for chunk in chunks:
                transport.write(0, Stream.PUSH, chunk, count)

        if ranks.rank == 0:
            channel.run(read, "the chunks")
            assert all(map(np.array_equal, buffers, chunks))
        elif ranks.rank == 1:
            channel.run(lambda done: transport.read(0, Stream.RESPONSE, buffers[1], lambda _: write(done)), "the reads")

    ranks.play("messages", 1, body)


# --- responses -------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.mpi(min_size=2)
@MODES
@HOSTS
def test_a_response_reaches_each_member_of_the_pushers_group_once(ranks: Ranks, mode: str, hosts: int) -> None:
    workers = ranks.roles(1).workers
    groups = [list(workers[:1]), list(workers[1:])] if len(workers) > 1 else [list(workers)]
    sizes = (0, 100, 500_000)

    def body(channel: Channel) -> None:
        inbox = Inbox(channel)
        if ranks.rank == 0:
            for _ in workers:
                inbox.take(Control, "the workers to regroup")
            values = [[np.full(size, worker, np.uint8) for size in sizes] for worker in workers]
            handles = [
                channel.respond(worker, b"from %d" % worker, each)
                for worker, all_values in zip(workers, values, strict=True)
                for each in all_values
            ]
            all_done(channel, handles, "the responses to be read")
            return
        channel.regroup(groups)
        channel.send(0, b"")
        group = next(group for group in groups if ranks.rank in group)
        by_head: dict[bytes, list[PullResponse]] = {b"from %d" % worker: [] for worker in group}
        while sum(map(len, by_head.values())) < len(sizes) * len(group):
            response = inbox.take(PullResponse, "responses")
            by_head[response.head].append(response)
        for head, responses in by_head.items():
            assert sorted(response.body.size for response in responses) == sorted(sizes)
            for response in responses:
                assert (response.body == int(head.split()[1])).all()
                response.release()
        assert channel.counters.pushed_bytes == 0

    ranks.play(mode, 1, body, hosts=hosts)


@pytest.mark.mpi(min_size=3)
def test_misuse_is_refused_before_anything_happens(ranks: Ranks) -> None:
    def body(channel: Channel) -> None:
        if ranks.rank == 2:
            with pytest.raises(ChannelError, match="cannot send a bulk message from rank 2 to itself"):
                channel.bulk(2, b"", np.zeros(0))
            with pytest.raises(ChannelError, match="cannot send a control message from rank 2 to itself"):
                channel.send(2, b"")
        if ranks.rank == 0:
            with pytest.raises(ChannelError, match="cannot send a bulk message from rank 0 to itself"):
                channel.bulk(0, b"", np.zeros(0))

    ranks.play("auto", 2, body)


@pytest.mark.mpi(min_size=2)
def test_deadline_error_names_rank_and_wait(ranks: Ranks) -> None:
    def body(channel: Channel) -> None:
        text = (
            f"cannot continue at rank {ranks.rank}: waited 0.2 s for a message that nobody sends; check the other"
            " ranks' logs for the first error, or raise comm.deadline_s"
        )
        channel.deadline_s = 0.2
        with pytest.raises(DeadlineError) as caught:
            channel.wait(lambda: channel.num_events > 0, "a message that nobody sends")
        assert str(caught.value) == text
        assert caught.value.rank == ranks.rank and caught.value.op == "a message that nobody sends"
        channel.deadline_s = DEADLINE_S

    ranks.play("auto", 1, body)


@pytest.mark.mpi(min_size=2)
@MODES
def test_closed_channels_leave_no_communicator_even_with_unread_messages(ranks: Ranks, mode: str) -> None:
    def body(channel: Channel) -> None:
        if ranks.rank:
            channel.regroup([list(range(1, ranks.size))])
            for size in (16, 100_000):
                channel.push(0, b"h" * 128, np.ones(8 * size, np.uint8))
            channel.send(0, b"goodbye")
        else:
            for size in (16, 100_000):
                channel.respond(1, b"", np.ones(size))

    def highest_handle() -> int:
        """Of more communicators than a channel has: a library gives freed numbers out again."""
        comms = [ranks.comm.Dup() for _ in range(48)]  # each window has one too
        handle = max(comm.py2f() for comm in comms)
        for comm in comms:
            comm.Free()
        return handle

    ranks.play(mode, 1, body)
    before = highest_handle()
    for _ in range(3):
        ranks.play(mode, 1, body)
    after = highest_handle()
    ranks.agree("" if before == after else f"handles were {before} and became {after}")


@pytest.mark.mpi(min_size=2)
def test_second_close_does_nothing(ranks: Ranks) -> None:
    channel = open_channel(open_world(versions="test"), ranks.roles(1).workers, CommConfig())
    channel.close()
    channel.close()
    ranks.agree()
