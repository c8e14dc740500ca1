"""Holds on garbage collection, which keep the segments of a backup's checkpoint readable.

A hold is a session that belongs to no node, with the label "garbage hold INDEX". Sessions exist at every cluster
version and survive a change of leader. The leader keeps the segments that died after INDEX. The owner renews a hold by
replacing its session, and the leader closes a session that it has seen for too long, so no clocks are compared.
"""

import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final, Protocol

import trio

from dwd.model.ids import LogIndex, NodeId, SessionId
from dwd.statemachine.namespace.sessions import find_session
from dwd.statemachine.schema.commands import CloseSession, OpenSession
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import Attempt, run_loop

_LABEL: Final = "garbage hold "
_SESSION_BYTES: Final = 16
_RENEWAL_S: Final = 30.0
_EXPIRY_S: Final = 120.0
_RELEASE_S: Final = 2.0  # wait this long for a release to commit; failing that, the hold expires


class RecoveryPoints(Protocol):
    """The states from which `dwd recover` could start (dwd.daemon.recovery.hold)."""

    def oldest(self) -> LogIndex:
        """Return the index after which dead segments must be kept for them."""

    def retained(self, size: int, newest: LogIndex) -> None:
        """Note the bytes of dead segments that were kept for them, and the index at which the last one died."""

    async def release(self, segments: int, newest: LogIndex) -> None:
        """Prepare for the removal of segments that they still need, the last of which died at `newest`."""


class GarbageHolds:
    """The holds of a volume."""

    def __init__(
        self, metadata: Metadata, *, checkpoint: Callable[[], LogIndex | None], recovery: RecoveryPoints
    ) -> None:
        self._metadata = metadata
        self.checkpoint: Final = checkpoint  # the hold of the checkpoints in a bucket
        self.recovery: Final = recovery
        self._first_seen: dict[SessionId, float] = {}

    def _holds(self) -> dict[SessionId, LogIndex]:
        return {
            session: LogIndex(int(index))
            for session, record in self._metadata.state.sessions()
            if record.daemon and record.label.startswith(_LABEL) and (index := record.label[len(_LABEL) :]).isdecimal()
        }

    def by_backups(self) -> bool:
        """Return whether a running backup holds garbage."""
        return bool(self._holds())

    def oldest(self) -> LogIndex | None:
        """Return the index after which dead segments must be kept, or None if there is no hold."""
        return min((index for index in (*self._holds().values(), self.checkpoint()) if index is not None), default=None)

    async def expire(self) -> None:
        """Close the holds that were not renewed. The leader calls this periodically."""
        now = trio.current_time()
        self._first_seen = {session: self._first_seen.get(session, now) for session in self._holds()}
        for session in [session for session, seen in self._first_seen.items() if now - seen > _EXPIRY_S]:
            await self._metadata.perform(CloseSession(session))

    async def replace(self, opened: SessionId, closed: SessionId) -> None:
        """Open and close holds for an owner in another group. An empty session is skipped. Raises as held() does.

        Such a hold keeps all garbage, because a partition may arrive with segments that died in another group's log.
        """
        if opened:
            await self._metadata.perform(OpenSession(opened, f"{_LABEL}0", NodeId(0), daemon=True))
        if closed:
            await self._metadata.perform(CloseSession(closed))

    @asynccontextmanager
    async def held(self) -> AsyncIterator[None]:
        """Keep every segment that is live at some time within the block. Raises Unreachable, Overloaded.

        An exception from the block propagates in an exception group.
        """
        sessions: list[SessionId] = []

        async def open_session(index: int) -> None:
            sessions.append(SessionId(secrets.token_bytes(_SESSION_BYTES)))
            await self._metadata.perform(OpenSession(sessions[-1], f"{_LABEL}{index}", NodeId(0), daemon=True))

        async def renew(index: int) -> None:
            await open_session(index)
            await self._metadata.perform(CloseSession(sessions[0]))
            del sessions[0]
            await trio.sleep(_RENEWAL_S)

        try:
            await open_session(0)  # the first renewal narrows it, now that the index is known
            record = find_session(self._metadata.state, sessions[0])
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_loop, "garbage-hold", partial(renew, 0 if record is None else record.changed))
                yield
                nursery.cancel_scope.cancel()
        finally:
            with trio.move_on_after(_RELEASE_S, shield=True), Attempt("garbage-hold-release"):
                for session in sessions:
                    await self._metadata.perform(CloseSession(session))
