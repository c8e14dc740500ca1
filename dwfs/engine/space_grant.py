"""The space grant: the free space that the daemon keeps for this mount, so that buffered writes will fit (ADR 64).

The grant is not used up by writes. It covers whatever is unstored at a time, and other mounts cannot use that much of
the free space. The mount lowers its own limit as soon as it learns of less free space, and returns the rest once it has
stored the data that relied on it. Below cluster version 7 the limit follows the free space without a reservation.
"""

import logging
from functools import partial

from dwd.model.cluster_version import SPACE_GRANTS
from dwd.model.space_grants import grant_for, is_outdated
from dwd.statemachine.schema.commands import ReserveSpace
from dwd.wire.messages import Changed
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.client.calls import Call
from dwfs.client.client import Client

log = logging.getLogger("dwfs.engine")


class SpaceGrant:
    """The limit on a mount's unstored data, and its reservation in each group."""

    def __init__(self, client: Client, coherence: Coherence, dirty: WriteBuffer, *, read_only: bool) -> None:
        self._client = client
        self._coherence = coherence
        self._dirty = dirty
        self.is_read_only = read_only
        self.available = 0  # the free bytes that this mount may use, as last reported
        self.limit = 0  # the unstored bytes that it may have
        self._reserved: dict[Client, tuple[int, int]] = {}  # the bytes, and the connection on which they were granted
        self._requesting: set[Client] = set()

    def welcomed(self, available: int) -> None:
        """Renew the reservations on a new connection: a session that has been suspended has lost them."""
        self._reserved = {client: (held, -1) for client, (held, _) in self._reserved.items()}
        self.update(available)

    def update(self, available: int) -> None:
        """Adjust the limit and the reservations to the free space that a daemon has reported."""
        self.available, due = available, grant_for(available)
        if self._coherence.version < SPACE_GRANTS or self.is_read_only:
            self.limit = due
            return
        self.limit = min(due, self._reserved.get(self._client, (0, 0))[0])
        for client in self._client.all_groups():
            reserved, connection = self._reserved.get(client, (0, -1))
            wanted = max(due, min(reserved, self._dirty.unstored_bytes))
            if client not in self._requesting and (connection != client.connections or is_outdated(reserved, wanted)):
                self._requesting.add(client)
                self._reserved[client] = (min(reserved, wanted), connection)
                client.mutate_nowait(ReserveSpace(wanted), 0, partial(self._on_reply, client))

    def _on_reply(self, client: Client, call: Call) -> None:
        self._requesting.remove(client)
        if not isinstance(call.reply, Changed):
            log.warning("no space was granted: %s", call.failure)  # the next report of free space asks again
            return
        self._reserved = {group: held for group, held in self._reserved.items() if group in self._client.all_groups()}
        self._reserved[client] = (call.reply.done.value, client.connections)
        if client is self._client:
            self.limit = min(grant_for(self.available), call.reply.done.value)
