"""The six verbs that replication between regions began with, as a program calls them and as the command line does."""

from typing import cast

import msgspec
import pytest

from dwd.files.reader import FileReader
from dwd.gateways.admin.geo import RegionHandlers, led_regions
from dwd.geo.api import GeoReplication
from dwd.geo.conflicts.operations import ConflictOperations, Keep
from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.lag_report import RegionLag
from dwd.geo.regions import Regions
from dwd.geo.resync.anti_entropy import AntiEntropy
from dwd.geo.supervisor import ReplicationSupervisor
from dwd.metadata.metadata import Metadata
from dwd.model.errors import NamespaceRefusal, Refusal, UnknownConflict
from dwd.statemachine.schema.commands import Operation
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.wire.admin.conflicts import CONFLICT_RESOLVE, ConflictResolveRequest
from tests.unit.statemachine.geo.merging_sites import Site, exchange, make, sites, write

NOON = 1_797_606_240 * 1_000_000_000  # 2026-12-18 15.04
BESIDE = b"/new (conflict, eu, 2026-12-18 15.04)"


class SiteMetadata:
    """Metadata of a region in memory."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.state = site.state

    async def perform(self, operation: Operation) -> Done:
        """Log it."""
        outcome = self._site.outcome(operation, NOON + 10)
        if isinstance(outcome, Refused):
            raise NamespaceRefusal(outcome.number)
        return outcome

    async def barrier(self) -> None:
        """It is durable."""


@pytest.fixture
def parted() -> list[Site]:
    """Two regions that each made a file of one name, and have met; there is a third file."""
    eu, us = both = sites(2)
    for site, now, content in ((eu, NOON, b"of eu"), (us, NOON + 1, b"of us")):
        site.do(write(make(site, b"new", now), 0, content), now)
    eu.do(write(make(eu, b"merged", NOON + 2), 0, b"of both"), NOON + 2)
    exchange(both, NOON + 3)
    assert eu.contents() == {b"/": b"", b"/merged": b"of both", b"/new": b"of us", BESIDE: b"of eu"}
    return both


def verbs(site: Site) -> RegionHandlers:
    """What answers in a region, as far as it is about conflicts."""
    others = (
        cast("Regions", None),
        cast("RegionLag", None),
        cast("ReplicationSupervisor", None),
        cast("AntiEntropy", None),
        cast("RealmSettings", None),
    )
    return RegionHandlers(*others, ConflictOperations(cast("Metadata", SiteMetadata(site)), cast("FileReader", None)))


@pytest.mark.parametrize(
    ("keep", "take", "left"),
    [
        ("winner", "", {b"/new": b"of us", b"/merged": b"of both"}),
        ("loser", "", {b"/new": b"of eu", b"/merged": b"of both"}),
        ("both", "", {b"/new": b"of us", BESIDE: b"of eu", b"/merged": b"of both"}),
        (None, "/merged", {b"/new": b"of both"}),
    ],
)
@pytest.mark.parametrize("by_verb", [False, True])
async def test_a_conflict_is_resolved(
    parted: list[Site], keep: Keep | None, take: str, left: dict[bytes, bytes], by_verb: bool
) -> None:
    """In all regions, and once."""
    services = verbs(parted[1])
    geo: GeoReplication = services
    (conflict,) = (row.id for row in services.conflicts.list("").conflicts)
    with pytest.raises(Refusal, match="--keep"):
        await geo.resolve_conflict(conflict, None)
    if by_verb:
        perform = next(one.perform for one in led_regions(services) if one.verb is CONFLICT_RESOLVE)
        request = ConflictResolveRequest(conflict=conflict, keep=keep, take=take)
        await perform(msgspec.Raw(msgspec.msgpack.encode(request)))
    else:
        assert (await geo.resolve_conflict(conflict, keep, take)).path == "/new"
    exchange(parted, NOON + 20)
    for site in parted:
        assert site.contents() == {b"/": b""} | left
        with pytest.raises(UnknownConflict):
            await verbs(site).resolve_conflict(conflict, "both")
