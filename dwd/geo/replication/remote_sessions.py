"""Sessions for remote mounts that forward changes to this region, and their cleanup.

Each region is asked which of its mounts still exist. An unreachable region keeps all its sessions, so that a resent
change is still recognized. A mount with a change in flight always has an open or suspended session in its own region.
"""

from collections.abc import Iterator
from typing import Final

import attrs

from dwd.model.errors import BadRequest
from dwd.model.ids import NodeId, SessionId
from dwd.model.region import RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.namespace.sessions import find_resumable, find_session
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import CloseSession, OpenSession
from dwd.statemachine.schema.records import SessionRecord
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.region_messages import AskSessions, LiveSessionsReply

_REPLY_TIMEOUT_S: Final = 5.0
_BATCH_MAX: Final = 4096  # sessions per request
_NO_NODE: Final = NodeId(0)


@attrs.frozen
class RemoteSessions:
    """The manager of remote mounts' sessions. Any node opens them, and the leader closes them."""

    metadata: Metadata
    calls: RegionCalls

    async def open(self, region: RegionId, session: SessionId) -> None:
        """Open a session for a remote mount. It belongs to no local node, so it never expires with one."""
        if find_session(self.metadata.state, session) is None:
            await self.metadata.perform(OpenSession(session, _label(region), _NO_NODE, daemon=True))

    async def handle_request(self, request: AskSessions) -> LiveSessionsReply:
        """Report which of the given sessions and orphans still exist in this region."""
        await self.metadata.refresh()
        state = self.metadata.state
        numbers = (number for number in request.orphans[:_BATCH_MAX] if not state.is_in_trash(number))
        inodes = [inode for inode in map(state.find_inode, numbers) if inode is not None]
        return LiveSessionsReply(
            tuple(session for session in request.sessions if find_resumable(state, session)),
            held=tuple(inode.number for inode in inodes if not inode.links),
            named=tuple(inode.number for inode in inodes if inode.links),
        )

    async def end_gone(self, region: RegionId) -> None:
        """Close the sessions of a region's mounts that no longer exist. On DwError, the rest stay open."""
        known = tuple(self._sessions_of(region))
        for first in range(0, len(known), _BATCH_MAX):
            batch = known[first : first + _BATCH_MAX]
            reply, _ = await self.calls.request(region, AskSessions(batch), _REPLY_TIMEOUT_S)
            if not isinstance(reply, LiveSessionsReply):
                raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
            await self._close(set(batch) - set(reply.sessions))

    async def end_removed(self) -> None:
        """Close the sessions of removed regions."""
        for region in list(region_rows.regions(self.metadata.state)):
            if not region.is_present:
                await self._close(set(self._sessions_of(region.id)))

    def _sessions_of(self, region: RegionId) -> Iterator[SessionId]:
        return (session for session, record in self.metadata.state.sessions() if _belongs_to(record, region))

    async def _close(self, sessions: set[SessionId]) -> None:
        for session in sessions:
            await self.metadata.perform(CloseSession(session))


def _label(region: RegionId) -> str:
    return f"a mount of region {region}"


def _belongs_to(record: SessionRecord, region: RegionId) -> bool:
    return record.daemon and record.node == _NO_NODE and record.label == _label(region)
