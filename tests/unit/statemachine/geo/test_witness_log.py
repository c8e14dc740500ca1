"""A region that votes and has no data: it keeps commands of others as long as somebody may need them."""

import errno

from msgspec.structs import replace

from dwd.model.ids import ROOT, LogIndex
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode
from dwd.statemachine.geo import outbox, witness_log
from dwd.statemachine.geo.realms import may_change, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Replicate, Unlink
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import Acked
from tests.unit.statemachine.geo.sites import Site, cursor, enter, found, parcel, ship, sync


def as_known(site: Site, origin: Site) -> RegionRecord:
    """What a region has of another."""
    record = region_rows.find_region(site.state, origin.region)
    assert record is not None
    return record


def watch(home: Site, name: str) -> Site:
    """A witness joins: it begins where the home's outbox does."""
    witness = enter(name, [home], witness=True)
    begins = home.state.volume.outbox_after
    assert witness.do(Replicate(home.region, LogIndex(0), (), begins, everywhere=begins)).value == begins
    return witness


def test_it_keeps_what_others_lack() -> None:
    """In order and without a gap, applied by nobody; what all regions with data have goes."""
    home = found()
    other, witness = enter("two", [home]), watch(home, "three")
    assert not as_known(witness, home).torn  # no whole sync comes to it
    sync(home, other)
    before = cursor(witness, home)
    for name in (b"a", b"b", b"c"):
        home.make(name)
    sent = parcel(home, witness, 2)
    assert witness.do(sent).value == sent.upto
    assert witness.do(sent).value == sent.upto  # sent again, it is void
    assert witness.state.volume.inodes == 1
    assert tuple(witness_log.kept(witness.state, as_known(witness, home), before, 9, 1 << 20)) == sent.entries
    assert [
        one.index for one in witness_log.kept(witness.state, as_known(witness, home), sent.entries[0].index, 9, 1 << 20)
    ] == [sent.entries[1].index]
    rest = replace(parcel(home, witness, 9), everywhere=sent.entries[0].index)
    witness.do(rest)
    kept = tuple(witness_log.kept(witness.state, as_known(witness, home), sent.entries[0].index, 9, 1 << 20))
    assert kept == (sent.entries[1], *rest.entries)
    assert not list(
        witness_log.kept(witness.state, as_known(witness, home), before, 9, 1 << 20)
    )  # there would be a gap
    backwards = Replicate(home.region, rest.upto, (rest.entries[0],), LogIndex(rest.upto + 9))
    assert witness.refused(backwards) == errno.EINVAL


def test_it_hears_who_is_home() -> None:
    """And lets nobody change anything, though every region may."""
    home = found()
    witness = watch(home, "two")
    realm = shown(region_rows.realms(home.state)[ROOT_REALM])
    home.do(replace(realm, mode=RealmMode.ACTIVE_ACTIVE, level=GeoLevel.QUORUM))
    ship(home, witness)
    known = region_rows.realms(witness.state)[ROOT_REALM]
    assert (known.mode, known.level, known.home) == (RealmMode.ACTIVE_ACTIVE, GeoLevel.QUORUM, home.region)
    assert may_change(witness.state, Unlink(ROOT, b"f")) is not None


def test_it_is_waited_for_while_there_is_room() -> None:
    """What the others have, and it has not, stays in the outbox."""
    home = found()
    other, witness = enter("two", [home]), watch(home, "three")
    home.make(b"a")
    last = home.state.index
    home.do(Acked(other.region, last))
    assert outbox.reaches_back(home.state, cursor(witness, home))
    home.do(Acked(witness.region, last))
    assert not outbox.reaches_back(home.state, cursor(witness, home))
