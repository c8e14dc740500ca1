"""How long a home keeps a file without a name for the mounts of another region."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import cast

import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.files.reaper import Reaper
from dwd.geo.replication.remote_orphans import RemoteOrphans
from dwd.geo.replication.remote_sessions import RemoteSessions
from dwd.metadata.metadata import Metadata
from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import ROOT_REALM, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Reap, Unlink
from dwd.wire.region_messages import AskSessions, LiveSessionsReply
from tests.unit.geo.groups import AloneMetadata
from tests.unit.statemachine.geo.sites import enter, found, ship, sync


class Two:
    """A file that both have has lost its name at the home, where nobody holds it."""

    def __init__(self, *, forwards: bool = True) -> None:
        self.home = found()
        self.away = enter("two", [self.home])
        self.home.do(replace(shown(region_rows.realms(self.home.state)[ROOT_REALM]), forwards=forwards))
        self.number: InodeNumber = self.home.make(b"file").number
        sync(self.home, self.away)
        self.home.do(Unlink(ROOT, b"file"))
        self.is_cut = False

    async def ask(self, _: RegionId, request: AskSessions, __: float) -> tuple[LiveSessionsReply, bytes]:
        """As the other region answers."""
        if self.is_cut:
            raise Unreachable("it is away")
        there = RemoteSessions(cast("Metadata", AloneMetadata(self.away)), cast("RegionCalls", None))
        return await there.answer(request), b""

    @asynccontextmanager
    async def reaping(self) -> AsyncIterator[None]:
        """As the leader of the home does."""
        reaper = Reaper(cast("Metadata", AloneMetadata(self.home)), set)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(RemoteOrphans(self.home.state, cast("RegionCalls", self)).run, reaper)
            await trio.sleep(1)
            reaper.let_go(FIRST_NODE, [self.number])
            yield
            nursery.cancel_scope.cancel()

    async def is_kept_after(self, seconds: float) -> bool:
        """At the home."""
        await trio.sleep(seconds)
        return self.home.state.is_orphan(self.number)


async def test_it_is_kept_as_long_as_the_other_has_it(autojump_clock: MockClock) -> None:
    """With its name still, and then without; a short cut changes nothing."""
    two = Two()
    async with two.reaping():
        assert await two.is_kept_after(60)
        ship(two.home, two.away)
        assert await two.is_kept_after(300)
        two.is_cut = True
        assert await two.is_kept_after(60)
        two.is_cut = False
        two.away.do(Reap((two.number,)))
        assert not await two.is_kept_after(2)


async def test_a_region_that_is_away_or_behind_does_not_keep_the_room(autojump_clock: MockClock) -> None:
    """A full volume must get room by removing files."""
    for is_cut in (True, False):
        two = Two()
        two.is_cut = is_cut
        async with two.reaping():
            assert not await two.is_kept_after(92)


async def test_nobody_is_waited_for_who_cannot_write_to_it(autojump_clock: MockClock) -> None:
    """Changes are refused there; or it has become the home."""
    two = Two(forwards=False)
    async with two.reaping():
        assert not await two.is_kept_after(0.1)
    two = Two()
    async with two.reaping():
        ship(two.home, two.away)
        two.away.do(replace(shown(region_rows.realms(two.away.state)[ROOT_REALM]), home=two.away.region, epoch=2))
        sync(two.away, two.home)
        assert not await two.is_kept_after(2)
