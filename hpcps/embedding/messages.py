"""Control messages that enclose the rows of an export on their way from ``load_state_dict`` to the servers."""

from __future__ import annotations

from dataclasses import dataclass

from hpcps.protocol.control_base import ControlMessage, Sender

__all__ = ["BeginTableLoad", "EndTableLoad", "TableLoadAck"]


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginTableLoad(ControlMessage):
    """First worker to every server: the rows that follow replace all stored rows of a table.

    Args:
        rank: world rank of the worker.
        table: the number of the table.
        seed: the new seed of all other rows, as text because it may be any int64; empty: they stay as they are.
        scale: their new standard deviation.
    """

    rank: int
    table: int
    seed: str
    scale: float


@dataclass(frozen=True, slots=True, kw_only=True)
class EndTableLoad(ControlMessage):
    """First worker to every server: all rows since `BeginTableLoad` have arrived."""

    rank: int
    table: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TableLoadAck(ControlMessage):
    """Server to first worker: the response to either message, which rows might otherwise overtake."""

    sender = Sender.SERVER

    server: int
