"""Bulk messages of the MPI channel between real ranks arrive intact and in order."""

from __future__ import annotations

import struct
import threading
import zlib
from collections import deque

import numpy as np
import pytest
from channel_cases import MODES, random_bytes
from mpi_ranks import DEADLINE_S, Inbox, Ranks

from hpcps.comm.channel import BulkMessage, Bytes, Channel
from hpcps.core.units import MiB
from hpcps.transport.messages import ENVELOPE_BYTES

BULK_SIZES = (0, 1, 63, 70_000, 4 * MiB, 0, 4 * MiB + 1, 70 * MiB, 2, 0)


def bulk_message_of(source: int, number: int) -> tuple[bytes, Bytes]:
    size = BULK_SIZES[number] // (1 if source == 0 else 9)
    body = np.resize(random_bytes(1_000_003, source, number), size)
    return struct.pack("<iIq", number, zlib.crc32(body), size) * (number % 3), body


@pytest.mark.slow
@pytest.mark.mpi(min_size=3)
@MODES
def test_bulk_messages_of_all_sizes_arrive_intact_and_in_order_both_ways(ranks: Ranks, mode: str) -> None:
    def body(channel: Channel) -> None:
        if ranks.rank > 1:
            return
        left = threading.Semaphore(0)
        sent = [bulk_message_of(ranks.rank, number) for number in range(len(BULK_SIZES))]
        for head, contents in sent:
            channel.bulk(1 - ranks.rank, head, contents, then=left.release)
        inbox = Inbox(channel)
        for number in range(len(BULK_SIZES)):
            bulk = inbox.take(BulkMessage, "a bulk message")
            head, contents = bulk_message_of(1 - ranks.rank, number)
            assert (bulk.source, bulk.head) == (1 - ranks.rank, head)
            assert bulk.body.size == contents.size and zlib.crc32(bulk.body) == zlib.crc32(contents)
            bulk.release()
        assert all(left.acquire(timeout=DEADLINE_S) for _ in sent)

    ranks.play(mode, 2, body)


@pytest.mark.mpi(min_size=2)
@MODES
def test_the_source_of_a_bulk_message_may_change_at_once(ranks: Ranks, mode: str) -> None:
    """Its memory is used again, but for what the receiver still reads."""

    def body(channel: Channel) -> None:
        if ranks.rank > 1:
            return
        inbox, held = Inbox(channel), deque[BulkMessage]()
        for number in range(43):
            if number < 40:
                parts = [np.full(1000 * (number % 5), number, np.int32), np.full((7, 3), number, np.float64)]
                channel.bulk_parts(1 - ranks.rank, b"", parts)
                for part in parts:
                    part.fill(-1)
                held.append(inbox.take(BulkMessage, "a bulk message"))
            if number >= 3:
                bulk = held.popleft()
                first, second = np.split(bulk.body, [4000 * ((number - 3) % 5)])
                assert second.size == 168 and (second.view(np.float64) == number - 3).all()
                assert (first.view(np.int32) == number - 3).all()
                bulk.release()

    ranks.play(mode, 1, body)


@pytest.mark.mpi(min_size=2)
@pytest.mark.parametrize("mode", ["auto", "messages", "rma"])
def test_the_body_after_a_long_header_is_aligned(ranks: Ranks, mode: str) -> None:
    """A header that is too long for the envelope precedes the body."""

    def body(channel: Channel) -> None:
        inbox = Inbox(channel)
        for length in range(ENVELOPE_BYTES, ENVELOPE_BYTES + 9):
            if ranks.rank == 1:
                channel.bulk(0, b"x" * length, np.arange(1000))
            elif ranks.rank == 0:
                bulk = inbox.take(BulkMessage, "a bulk message")
                assert bulk.head == b"x" * length
                assert bulk.body.ctypes.data % 8 == 0
                assert (bulk.body.view(np.int64) == np.arange(1000)).all()
                bulk.release()

    ranks.play(mode, 1, body)
