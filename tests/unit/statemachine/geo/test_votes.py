"""Who decides which region is the home, and what each of them has promised: rules of the log, without clocks."""

import errno

import pytest
from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber, LogIndex, RequestNumber, SessionId
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionId
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.votes import ballot, is_given_up, is_known, latest, objection
from dwd.statemachine.namespace.sessions import find_outcome
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import MakeNode, OpenSession
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Ballot, CastVote, EndVoting, Promise, PutRealm
from dwd.statemachine.schema.region_rows import is_leased
from tests.unit.statemachine.geo.sites import Site, enter, found, ship, sync
from tests.unit.statemachine.volume import FILE

ONE, TWO, THREE = (RegionId(number) for number in (1, 2, 3))


def realm(site: Site) -> RealmRecord:
    """Of all."""
    return region_rows.realms(site.state)[ROOT_REALM]


def voting(site: Site, *voters: RegionId) -> PutRealm:
    """With these as voters."""
    return replace(shown(realm(site)), level=GeoLevel.QUORUM, voters=voters)


@pytest.fixture
def three() -> tuple[Site, Site, Site]:
    """All of them vote; the first is the home."""
    one = found()
    two = enter("two", [one])
    last = enter("three", [one, two])
    one.do(voting(one, ONE, TWO, THREE))
    for site in (two, last):
        sync(one, site)
        ship(one, site)
    return one, two, last


def asked(site: Site) -> Ballot:
    """As a region stands."""
    said = ballot(site.state, realm(site), latest(realm(site))[0] + 1)
    assert said is not None
    return said


def test_only_where_nothing_acknowledged_can_go() -> None:
    """At a level that most regions have, at a home, and among three."""
    one = found()
    wanted = voting(one, ONE, TWO, THREE)
    assert one.refused(replace(wanted, level=GeoLevel.LOCAL)) == errno.EINVAL
    assert one.refused(replace(wanted, mode=RealmMode.ACTIVE_ACTIVE)) == errno.EINVAL
    assert one.refused(replace(wanted, voters=(ONE, TWO))) == errno.EINVAL
    one.do(wanted)
    assert one.refused(replace(wanted, level=GeoLevel.LOCAL)) == errno.EINVAL


def test_others_vote_when_most_know_that_these_do_not(three: tuple[Site, Site, Site]) -> None:
    """Until then two majorities could decide."""
    one, two, _ = three
    assert one.refused(voting(one, ONE, TWO, THREE, RegionId(4))) == errno.EAGAIN
    one.do(voting(one))
    assert is_leased(realm(one))
    assert not is_known(one.state, realm(one))
    assert one.refused(voting(one, ONE, TWO, THREE, RegionId(4))) == errno.EAGAIN
    ship(one, two)
    assert is_known(one.state, realm(one))
    assert two.refused(EndVoting(ROOT_REALM, 1)) == errno.ESTALE
    one.do(EndVoting(ROOT_REALM, 1))
    assert not is_leased(realm(one))
    one.do(voting(one, ONE, TWO, THREE, RegionId(4)))


def test_nobody_votes_for_who_has_less(three: tuple[Site, Site, Site]) -> None:
    """Also if that comes between the question and the vote."""
    one, two, last = three
    said = asked(last)
    assert not objection(two.state, said)
    one.make(b"f")
    ship(one, two)
    assert "more" in objection(two.state, said)
    assert two.refused(CastVote(said, realm(two).renewed)) == errno.ESTALE
    last.do(CastVote(asked(two), realm(last).renewed))


def test_a_vote_is_given_once_in_an_epoch(three: tuple[Site, Site, Site]) -> None:
    """And whoever gave it confirms nothing to the old home, until one of both is the home."""
    one, last, two = three  # what `two` has reaches as far as the other's
    assert last.do(Promise(ONE, ((ROOT_REALM, 1),))).value == 1
    seen = realm(last).renewed
    assert last.refused(CastVote(asked(two), LogIndex(seen - 1))) == errno.ESTALE
    assert not is_given_up(last.state, ONE)
    last.do(CastVote(asked(two), seen))
    assert last.do(Promise(ONE, ((ROOT_REALM, 1),))).value == 0
    assert is_given_up(last.state, ONE)
    again = asked(two)
    assert last.refused(CastVote(again, realm(last).renewed)) == errno.ESTALE
    assert "primary" in objection(one.state, replace(again, epoch=9))
    one.do(replace(shown(realm(one)), epoch=3))  # others had given it up too early
    ship(one, last)
    assert not is_given_up(last.state, ONE)
    assert latest(realm(last)) == (3, ONE)


def test_what_was_undone_is_done_again(three: tuple[Site, Site, Site]) -> None:
    """A request that another home never had is not answered by what it came to here."""
    one, two, _ = three
    session = SessionId(b"s" * 16)
    one.do(OpenSession(session, "/mnt"))
    one.outcome(MakeNode(ROOT, b"shipped", InodeNumber(0), FILE, 0, 0), session, 1)
    ship(one, two)
    one.outcome(MakeNode(ROOT, b"undone", InodeNumber(0), FILE, 0, 0), session, 2)
    two.do(replace(shown(realm(two)), home=TWO, epoch=2))
    assert find_outcome(one.state, session, RequestNumber(2)) is not None
    sync(two, one)
    assert find_outcome(one.state, session, RequestNumber(1)) is not None
    assert find_outcome(one.state, session, RequestNumber(2)) is None
