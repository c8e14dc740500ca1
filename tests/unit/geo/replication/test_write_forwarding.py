"""A change that was sent to its home, and does not come back as it was made."""

import errno
from collections.abc import Callable
from typing import cast

import pytest
from msgspec.structs import replace

from dwd.geo.replication.write_forwarding import WriteForwarder
from dwd.metadata.metadata import Metadata
from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT, InodeNumber, RequestNumber, SessionId
from dwd.model.region import ROOT_REALM, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, MakeNode, SetAttributes, StoreData, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.wire.messages import Mutate, Store
from dwd.wire.region_messages import ChangeThere, ForwardedChangeReply, StoreThere
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.geo.sites import Site, enter, found, ship, sync
from tests.unit.statemachine.volume import DIRECTORY


async def test_what_was_made_and_is_not_here_is_not_answered_with_its_directory() -> None:
    """The old home's word counts no more when it comes."""
    one = found()
    two = enter("two", [one])
    sync(one, two)

    class Calls:
        async def ask(self, _: RegionId, request: ChangeThere, __: float) -> tuple[ForwardedChangeReply, bytes]:
            """It is done there, and taken over here."""
            outcome = one.outcome(request.operation)
            two.do(replace(shown(region_rows.realms(two.state)[ROOT_REALM]), home=two.region, epoch=2))
            return ForwardedChangeReply(outcome, ship(one, two)), b""

    forwarding = WriteForwarder(cast("Metadata", DirectMetadata(two)), cast("RegionCalls", Calls()))
    request = Mutate(RequestNumber(1), RequestNumber(0), MakeNode(ROOT, b"d", InodeNumber(0), DIRECTORY, 0, 0))
    with pytest.raises(Unreachable, match="no longer exists"):
        await forwarding.change(SessionId(b"s" * 16), request)


@pytest.mark.parametrize("bring", [ship, sync])
async def test_a_whole_sync_does_not_bring_changes_of_a_file_without_a_name(
    bring: Callable[[Site, Site], object],
) -> None:
    """Who made them must not read the old bytes as if all were well."""
    one = found()
    two, number = enter("two", [one]), one.make(b"file").number
    sync(one, two)
    one.do(Unlink(ROOT, b"file"))
    ship(one, two)

    class Calls:
        async def ask(
            self, _: RegionId, request: ChangeThere | StoreThere, __: float
        ) -> tuple[ForwardedChangeReply, bytes]:
            """It is done there, and brought here."""
            done = one.do(request.operation if isinstance(request, ChangeThere) else StoreData(None, request.files))
            bring(one, two)
            return ForwardedChangeReply(done, done.inodes[0].changed), b""

    forwarding = WriteForwarder(cast("Metadata", DirectMetadata(two)), cast("RegionCalls", Calls()))
    session, numbers = SessionId(b"s" * 16), (RequestNumber(1), RequestNumber(0))
    store = Store(*numbers, (FileData(number, (), ((0, b"new"),)),), durable=True)
    stored = await forwarding.store(session, store, b"")
    assert stored == Done((two.inode(number),) if bring is ship else ())
    cut = await forwarding.change(session, Mutate(*numbers, SetAttributes(number, size=1)))
    assert cut == (Done((two.inode(number),)) if bring is ship else Refused(errno.ESTALE))
