"""The server of ticketed reads on this node's data connections, and the key of its tickets (ADR 77).

The key is random, exists only in memory, and is given only to member nodes. It is replaced regularly, so a node that
has been removed soon cannot issue tickets.
"""

import hashlib
import math
import os
from collections.abc import Callable, Iterator
from time import monotonic
from typing import Final

from dwd.codec.encryption import KEY_BYTES
from dwd.codec.places import ANY_NODE
from dwd.model.ids import BrickId
from dwd.servers.peer.ports import DataCredentials
from dwd.system.native._native import Connection, ReadServer
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.place_readers import MAINTENANCE_S, maintain, new_reader
from dwd.wire import metrics_node
from dwd.wire.brick_messages import TicketKey
from dwd.wire.metric import Reading

_KEY_S: Final = 120.0  # longer than another node keeps a key, plus the life of a ticket


class TicketServer:
    """The reads that one node serves."""

    def __init__(
        self, credentials: DataCredentials, data_directory: bytes, shard_directories: Callable[[], dict[BrickId, bytes]]
    ) -> None:
        self._credentials, self._data_directory, self._shard_directories = (
            credentials,
            data_directory,
            shard_directories,
        )
        self._key, self._keyed_at = os.urandom(KEY_BYTES), monotonic()
        self._reader = new_reader()
        self._server = ReadServer(self._reader, self._key)
        self._is_used = False

    async def run(self) -> None:
        """Replace the key and free idle buffers, until cancelled."""
        await run_periodic("ticket-maintenance", MAINTENANCE_S, self._maintain)

    async def _maintain(self) -> None:
        if monotonic() >= self._keyed_at + _KEY_S:
            self._server.rotate_key(key := os.urandom(KEY_BYTES))
            self._key, self._keyed_at = key, monotonic()
        if self._is_used:
            self._reader.collect_lanes()  # which forgets the idle ones; the mounts act on the failures
            await maintain(self._reader)

    def ticket_key(self) -> TicketKey:
        """Return what a node needs to issue tickets for this one. Any thread may call this."""
        self._is_used = True
        self._reader.set_context(self._credentials.data_client)  # for a frame that continues on another node
        return TicketKey(self._key, monotonic(), self._data_directory, self._shard_directories())

    def serve(self, connection: Connection, certificate: bytes, *, is_node: bool) -> bytes:
        """Answer reads without the GIL, and return the header of the next other frame. Blocks. Raises OSError."""
        return self._server.serve(connection, ANY_NODE if is_node else hashlib.sha256(certificate).digest(), math.inf)

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        bytes_served, refusals = self._server.counters()
        yield Reading(metrics_node.TICKET_READ, {(): bytes_served})
        yield Reading(metrics_node.TICKETS_REFUSED, {(): refusals})
