"""What workers that run the optimizer have uploaded to one server for a checkpoint; see ``staging.py``.

The arrays stay in the messages that brought them until the file is written. They never enter the server's shards,
which may have moved on by then.
"""

from __future__ import annotations

from collections.abc import Mapping

from hpcps.comm.channel import Array, BulkMessage

__all__ = ["Uploads"]


class Uploads:
    """The uploads of one checkpoint.

    Attributes:
        arrays: the uploaded arrays, by their names in the file; valid until `release`.
    """

    def __init__(self) -> None:
        self.arrays: dict[str, Array] = {}
        self._messages: list[BulkMessage] = []

    def __len__(self) -> int:
        return len(self._messages)

    def add(self, key: int, arrays: Mapping[str, Array], message: BulkMessage) -> None:
        """Keep a shard's arrays, which are views of the message."""
        self.arrays |= {f"shards/{key}/{name}": array for name, array in arrays.items()}
        self._messages.append(message)

    def release(self) -> None:
        """Give the buffers back to their owners."""
        for message in self._messages:
            message.release()
        self.arrays = {}
        self._messages = []
