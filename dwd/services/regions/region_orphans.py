"""Files without a name in realms that take forwarded changes: a mount of another region may still write to one.

Rules: the home reaps such a file when the other regions have, for each keeps it as long as its own mounts hold it. One
that cannot be asked, or has not heard that the name is gone, is waited for as long as a node that is away. Nothing of
this is logged: a new leader asks anew.
"""

from collections.abc import Sequence
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.model.region import RealmMode, RegionId, RegionStanding
from dwd.namespace import region_rows
from dwd.namespace.state import State
from dwd.ports import RegionCalls
from dwd.services.files.reaping import Reaper
from dwd.wire.region_messages import AskSessions, SessionsThere

_GRACE_S: Final = 90.0  # then the room is ours again, and a write there is told ESTALE
_ASK_S: Final = 1.0
_ANSWER_S_MAX: Final = 5.0
_ASKED_MAX: Final = 1024  # by one question: for more, there are several


@attrs.define(eq=False)
class OrphansAbroad:
    """One task of the leader."""

    state: State
    calls: RegionCalls
    _waiting: dict[InodeNumber, float] = attrs.field(factory=dict, init=False)  # since when none is known to hold it
    _wake: trio.Event = attrs.field(factory=trio.Event, init=False)

    async def run(self, reaper: Reaper) -> None:
        """Run the reaper, and keep from it what other regions may hold."""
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
                if one.has_data and one.standing is RegionStanding.ACTIVE and one.id != self.state.volume.region:
                    nursery.start_soon(self._ask, one.id, asked, held, doubted)
        now = trio.current_time()
        held = set(filter(self._is_changed_from_abroad, held))  # a new home would wait for us, and we for it
        self._waiting |= dict.fromkeys(held & self._waiting.keys(), now)
        free = [one for one in asked if one not in held and (one not in doubted or now - self._waiting[one] > _GRACE_S)]
        for number in free:
            del self._waiting[number]
        return free

    async def _ask(
        self, region: RegionId, asked: Sequence[InodeNumber], held: set[InodeNumber], doubted: set[InodeNumber]
    ) -> None:
        """Add what it holds, and what it may. An older region names none."""
        for first in range(0, len(asked), _ASKED_MAX):
            request = AskSessions((), tuple(asked[first : first + _ASKED_MAX]))
            try:
                reply, _ = await self.calls.ask(region, request, _ANSWER_S_MAX)
            except DwError:
                reply = None
            if not isinstance(reply, SessionsThere):
                doubted.update(asked[first:])
                return
            held.update(reply.held)
            doubted.update(reply.named)
