"""A change that was sent to a home which is replaced before it has come back."""

from typing import cast

import pytest
from msgspec.structs import replace

from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT, InodeNumber, RequestNumber, SessionId
from dwd.model.region import ROOT_REALM, RegionId
from dwd.namespace import region_rows
from dwd.namespace.commands import MakeNode
from dwd.namespace.realms import shown
from dwd.ports import RegionCalls
from dwd.services.metadata.metadata import Metadata
from dwd.services.regions.region_forwarding import Forwarding
from dwd.wire.messages import Mutate
from dwd.wire.region_messages import ChangedThere, ChangeThere
from tests.unit.namespace.sites import enter, found, ship, sync
from tests.unit.namespace.volume import DIRECTORY
from tests.unit.services.stand_ins import DirectMetadata


async def test_what_was_made_and_is_not_here_is_not_answered_with_its_directory() -> None:
    """The old home's word counts no more when it comes."""
    one = found()
    two = enter("two", [one])
    sync(one, two)

    class Calls:
        async def ask(self, _: RegionId, request: ChangeThere, __: float) -> tuple[ChangedThere, bytes]:
            """It is done there, and taken over here."""
            outcome = one.outcome(request.operation)
            two.do(replace(shown(region_rows.realms(two.state)[ROOT_REALM]), home=two.region, epoch=2))
            return ChangedThere(outcome, ship(one, two)), b""

    forwarding = Forwarding(cast("Metadata", DirectMetadata(two)), cast("RegionCalls", Calls()))
    request = Mutate(RequestNumber(1), RequestNumber(0), MakeNode(ROOT, b"d", InodeNumber(0), DIRECTORY, 0, 0))
    with pytest.raises(Unreachable, match="is gone"):
        await forwarding.change(SessionId(b"s" * 16), request)
