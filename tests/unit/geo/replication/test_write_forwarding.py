"""Forwarded changes whose result is not replicated back as the primary applied it."""

import errno
from collections.abc import Callable
from typing import cast

import pytest
import trio
from msgspec.structs import replace

from dwd.geo.replication.write_forwarding import WriteForwarder
from dwd.model.errors import Overloaded, Unreachable
from dwd.model.ids import ROOT, InodeNumber, RequestNumber, SessionId
from dwd.model.region import ROOT_REALM, GeoLevel, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command, FileData, MakeNode, SetAttributes, StoreData, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.messages import Mutate, Store
from dwd.wire.region_messages import ForwardChange, ForwardedChangeReply, StoreThere
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.geo.sites import Site, add_region, create_first_region, ship, sync
from tests.unit.statemachine.volume import DIRECTORY


async def test_a_lost_forwarded_mkdir_fails_instead_of_returning_the_parent() -> None:
    """The old primary's change is no longer valid when it arrives."""
    site = create_first_region()
    two = add_region("two", [site])
    sync(site, two)

    class Calls:
        async def request(self, _: RegionId, request: ForwardChange, __: float) -> tuple[ForwardedChangeReply, bytes]:
            """Apply the change on the primary, then promote the local region."""
            outcome = site.outcome(request.operation)
            two.do(replace(shown(region_rows.realms(two.state)[ROOT_REALM]), primary=two.region, epoch=2))
            return ForwardedChangeReply(outcome, ship(site, two)), b""

    forwarding = WriteForwarder(cast("Metadata", DirectMetadata(two)), cast("RegionCalls", Calls()))
    request = Mutate(RequestNumber(1), RequestNumber(0), MakeNode(ROOT, b"d", InodeNumber(0), DIRECTORY, 0, 0))
    with pytest.raises(Unreachable, match="no longer exists"):
        await forwarding.change(SessionId(b"s" * 16), request)


@pytest.mark.parametrize("replicate", [ship, sync])
async def test_a_full_resync_does_not_copy_changes_to_an_unlinked_file(
    replicate: Callable[[Site, Site], object],
) -> None:
    """The writer must not silently read the old data."""
    site = create_first_region()
    two, number = add_region("two", [site]), site.make(b"file").number
    sync(site, two)
    site.do(Unlink(ROOT, b"file"))
    ship(site, two)

    class Calls:
        async def request(
            self, _: RegionId, request: ForwardChange | StoreThere, __: float
        ) -> tuple[ForwardedChangeReply, bytes]:
            """Apply the change on the primary, and replicate it back."""
            done = site.do(request.operation if isinstance(request, ForwardChange) else StoreData(None, request.files))
            replicate(site, two)
            return ForwardedChangeReply(done, done.inodes[0].changed), b""

    forwarding = WriteForwarder(cast("Metadata", DirectMetadata(two)), cast("RegionCalls", Calls()))
    session, numbers = SessionId(b"s" * 16), (RequestNumber(1), RequestNumber(0))
    store = Store(*numbers, (FileData(number, (), ((0, b"new"),)),), durable=True)
    stored = await forwarding.store(session, store, b"")
    assert stored == Done((two.inode(number),) if replicate is ship else ())
    truncated = await forwarding.change(session, Mutate(*numbers, SetAttributes(number, size=1)))
    assert truncated == (Done((two.inode(number),)) if replicate is ship else Refused(errno.ESTALE))


@pytest.mark.parametrize(
    ("ending", "was_sent", "expected"),
    [
        ("reconnection", True, Done()),
        ("failover", False, Refused(errno.EAGAIN)),
        ("failover", True, "may have been applied"),
        ("overload", True, "may have been applied"),
        ("none", False, "connection lost"),
    ],
)
async def test_a_change_waits_through_an_outage_but_never_runs_twice(ending, was_sent, expected, autojump_clock):
    site = create_first_region()
    two = add_region("two", [site])
    sync(site, two)
    realm = region_rows.realms(two.state)[ROOT_REALM]
    region_rows.put_region(two.state, replace(region_rows.find_region(two.state, site.region), addresses=("a", "b")))

    class Calls:
        async def request(self, *_):
            if autojump_clock.current_time() > 10 and ending == "reconnection":
                return ForwardedChangeReply(Done(), 0), b""
            if autojump_clock.current_time() > 10 and ending == "failover":
                two.do(replace(shown(realm), primary=two.region, epoch=2))
            if autojump_clock.current_time() > 10 and ending == "overload":
                raise Overloaded("too many requests")
            failure = Unreachable("connection lost")
            failure.may_have_run = was_sent
            raise failure

    change = WriteForwarder(DirectMetadata(two), Calls()).change(b"s" * 16, Mutate(1, 0, Unlink(ROOT, b"file")))
    if isinstance(expected, str):
        with pytest.raises(Unreachable, match=expected):
            await change
    else:
        assert await change == expected


@pytest.mark.parametrize("declines", [0, 1, 1000])
async def test_a_timeout_gives_erofs_only_if_the_last_attempt_was_declined(declines, autojump_clock):
    """EROFS tells the program that nothing has changed."""
    site = create_first_region()
    two = add_region("two", [site])
    sync(site, two)
    replies = [ForwardedChangeReply(Refused(errno.EROFS), 0)] * declines

    class Calls:
        async def request(self, *_):
            return (replies.pop(), b"") if replies else await trio.sleep_forever()

    change = WriteForwarder(DirectMetadata(two), Calls()).change(b"s" * 16, Mutate(1, 0, Unlink(ROOT, b"file")))
    if declines > 1:
        assert await change == Refused(errno.EROFS)
    else:
        with pytest.raises(Unreachable, match="did not confirm"):
            await change


@pytest.mark.parametrize(("replies", "expected"), [(True, Done()), (False, Refused(errno.EAGAIN))])
async def test_an_election_ends_the_wait_for_a_silent_primary(replies, expected, autojump_clock):
    site = create_first_region()
    two, number = add_region("two", [site]), site.make(b"file").number
    sync(site, two)
    realm = shown(region_rows.realms(two.state)[ROOT_REALM])

    class Calls:
        async def request(self, *_):
            return (ForwardedChangeReply(Done(), 1000), b"") if replies else await trio.sleep_forever()

    async def elect():
        await trio.sleep(10)
        elected = replace(realm, primary=two.region, epoch=2, level=GeoLevel.QUORUM, voters=(1, 2, 3))
        forwarder.applied(Command(0, elected), two.do(elected))

    forwarder = WriteForwarder(DirectMetadata(two), Calls())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(elect)
        store = Store(1, 0, (FileData(number, (), ((0, b"new"),)),), durable=True)
        assert await forwarder.store(b"s" * 16, store, b"") == expected


async def test_a_resent_change_is_not_repeated_after_a_failover_that_it_waited_for(autojump_clock):
    """This daemon never reached the primary, but the mount's previous daemon may have."""
    site = create_first_region()
    two = add_region("two", [site])
    sync(site, two)

    class Calls:
        async def request(self, *_):
            two.do(replace(shown(region_rows.realms(two.state)[ROOT_REALM]), primary=two.region, epoch=2))
            failure = Unreachable("connection refused")
            failure.may_have_run = False
            raise failure

    forwarder = WriteForwarder(DirectMetadata(two), Calls())
    forwarder.connected(b"s" * 16, 2)
    with pytest.raises(Unreachable, match="may have been applied"):
        await forwarder.change(b"s" * 16, Mutate(1, 0, Unlink(ROOT, b"file")))
