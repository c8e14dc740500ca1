"""Deferred deletion of orphans that a mount in another region may still write to through forwarding.

The primary deletes such a file only after the other regions have, because each region keeps it while its own mounts
have it open. A region that is unreachable or has not yet seen the unlink gets the same grace period as an offline node.
Nothing is logged, so a new leader asks again.
"""

from collections.abc import Sequence
from typing import Final

import attrs
import trio

from dwd.files.reaper import Reaper
from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.model.region import RealmMode, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.state import State
from dwd.wire.region_messages import AskSessions, LiveSessionsReply

_GRACE_S: Final = 90.0  # then the space is reclaimed, and remote writes get ESTALE
_ASK_S: Final = 1.0
_ANSWER_S_MAX: Final = 5.0
_ASKED_MAX: Final = 1024  # orphans per request


@attrs.define(eq=False)
class RemoteOrphans:
    """The leader task that tracks orphans held open in remote regions."""

    state: State
    calls: RegionCalls
    _waiting: dict[InodeNumber, float] = attrs.field(factory=dict, init=False)  # time last known to be held
    _wake: trio.Event = attrs.field(factory=trio.Event, init=False)

    async def run(self, reaper: Reaper) -> None:
        """Run the reaper, withholding the orphans that other regions may have open."""
        self._waiting.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(reaper.run, self._keeps)
            while True:
                self._wake = trio.Event()
                if not self._waiting:
                    await self._wake.wait()
                await trio.sleep(_ASK_S)
                reaper.free(await self._take_free())

    def _keeps(self, number: InodeNumber) -> bool:
        if not self._is_changed_from_abroad(number):
            return False
        self._waiting.setdefault(number, trio.current_time())
        self._wake.set()
        return True

    def _is_changed_from_abroad(self, number: InodeNumber) -> bool:
        me = self.state.volume.region
        every = region_rows.realms(self.state).values() if me else ()
        realms = {one.id for one in every if one.forwards and one.home == me and one.mode is RealmMode.HOME}
        inode = self.state.find_inode(number) if realms else None
        return inode is not None and inode.realm in realms

    async def _take_free(self) -> list[InodeNumber]:
        asked, held, doubted = list(self._waiting), set[InodeNumber](), set[InodeNumber]()
        async with trio.open_nursery() as nursery:
            for one in region_rows.regions(self.state):
                if one.has_data and one.standing is RegionAdminState.ACTIVE and one.id != self.state.volume.region:
                    nursery.start_soon(self._ask, one.id, asked, held, doubted)
        now = trio.current_time()
        held = set(filter(self._is_changed_from_abroad, held))  # avoid a deadlock with a new primary
        self._waiting |= dict.fromkeys(held & self._waiting.keys(), now)
        free = [one for one in asked if one not in held and (one not in doubted or now - self._waiting[one] > _GRACE_S)]
        for number in free:
            del self._waiting[number]
        return free

    async def _ask(
        self, region: RegionId, asked: Sequence[InodeNumber], held: set[InodeNumber], doubted: set[InodeNumber]
    ) -> None:
        """Add the orphans that a region holds to `held`, and uncertain ones to `doubted`. Older regions list none."""
        for first in range(0, len(asked), _ASKED_MAX):
            request = AskSessions((), tuple(asked[first : first + _ASKED_MAX]))
            try:
                reply, _ = await self.calls.ask(region, request, _ANSWER_S_MAX)
            except DwError:
                reply = None
            if not isinstance(reply, LiveSessionsReply):
                doubted.update(asked[first:])
                return
            held.update(reply.held)
            doubted.update(reply.named)
