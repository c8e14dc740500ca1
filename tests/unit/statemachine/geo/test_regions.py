"""Regions and realms, one rule at a time; tests/properties/test_regions_machine.py has them all at once."""

import errno

import pytest
from msgspec.structs import replace

from dwd.geo.core import divergence, resync_target
from dwd.geo.core.resync_target import Fetch
from dwd.model.ids import ROOT, Epoch, InodeNumber, LogIndex, NodeId, inode_bucket, segment_id
from dwd.model.inode import Inode
from dwd.model.region import REGIONS_MAX, ROOT_REALM, RealmMode, RegionAdminState, RegionId, realm_id
from dwd.statemachine.geo import outbox, realms
from dwd.statemachine.geo.realms import may_change, next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import (
    FileData,
    LeaveWhiteout,
    Link,
    MakeNode,
    OpenEpoch,
    Reap,
    RemoveDirectory,
    Rename,
    SetAttributes,
    StoreData,
    Unlink,
)
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked, CreateRegionGroup, JoinRegionGroup, PutRealm, PutRegion
from tests.unit.statemachine.geo.sites import GROUP, Site, cursor, enter, found, parcel, ship, sync
from tests.unit.statemachine.volume import DIRECTORY, FILE, Volume


@pytest.fixture
def pair() -> tuple[Site, Site]:
    """The first region, and another that has all of it."""
    one = found()
    one.make(b"f")
    two = enter("two", [one])
    assert sync(one, two)
    return one, two


def realm_made(site: Site, name: bytes) -> Inode:
    """A directory that is a realm."""
    root = site.make(name, DIRECTORY)
    site.do(PutRealm(next_realm(site.state), root.number, site.region, 1))
    return site.inode(root.number)


def record(site: Site, realm: int = 0) -> RealmRecord:
    """What a region knows of a realm."""
    return region_rows.realms(site.state)[realm]  # type: ignore[index]


def take_over(site: Site) -> None:
    """Be the home of the root."""
    known = record(site)
    site.do(replace(shown(known), home=site.region, epoch=known.epoch + 1, closed=False))


def test_a_volume_without_regions_has_no_outbox(volume: Volume) -> None:
    """Nobody would ever read it."""
    volume.make(b"f")
    assert not any(key.startswith((b"F", b"R", b"H")) for key in volume.rows())
    assert may_change(volume.state, Unlink(ROOT, b"f")) is None


def test_regions_are_read_once(pair: tuple[Site, Site], monkeypatch: pytest.MonkeyPatch) -> None:
    """What is remembered of them is what their rows say."""
    one, two = pair
    one.do(Acked(two.region, one.state.index))
    with monkeypatch.context() as patched:
        patched.setattr(one.state, "store", None)
        known = list(region_rows.regions(one.state))
    one.state.reload()
    assert one.state.known_regions is None
    assert list(region_rows.regions(one.state)) == known


def test_only_what_users_see_is_shipped() -> None:
    """In the step that applies it; what is refused, or changes nothing, is not there."""
    site = found()
    file = site.make(b"f")
    site.write(file.number, 0, b"x")
    site.do(OpenEpoch(NodeId(1)))
    site.outcome(Unlink(ROOT, b"none"))
    site.do(Rename(ROOT, b"f", ROOT, b"f"))
    rows = [row.operation for _, row in outbox.shipped(site.state, LogIndex(0), 0, 1 << 20)]
    assert [type(one) for one in rows] == [MakeNode, StoreData]
    assert site.state.volume.outbox_rows == len(rows)


def test_numbers_are_of_the_region_that_made_them(pair: tuple[Site, Site]) -> None:
    """So two regions never give one."""
    one, two = pair
    take_over(two)
    made = two.make(b"new")
    assert inode_bucket(made.number) == 1
    assert inode_bucket(one.make(b"old").number) == 0


def test_changes_are_taken_at_home(pair: tuple[Site, Site]) -> None:
    """Elsewhere they are refused, and whoever asks first is told by which realm."""
    one, two = pair
    file = two.find(b"f")
    assert file is not None
    for operation in (MakeNode(ROOT, b"g", InodeNumber(0), FILE, 0, 0), SetAttributes(file.number, 0o600)):
        assert two.refused(operation) == errno.EROFS
        assert may_change(two.state, operation) == record(two)
        assert may_change(one.state, operation) is None
    assert two.refused(StoreData(None, (FileData(file.number, (), ((0, b"x"),)),))) == errno.EROFS
    one.do(replace(shown(record(one)), closed=True))
    assert one.refused(Unlink(ROOT, b"f")) == errno.EROFS


def test_realms_are_as_file_systems() -> None:
    """Nothing is renamed or linked from one to the other, and a realm's root stays where it is."""
    site = found()
    file, root = site.make(b"f"), realm_made(site, b"r")
    inner = site.make(b"d", DIRECTORY, root.number)
    assert inner.realm == root.realm == realm_id(site.region, 1)
    assert site.refused(Link(file.number, root.number, b"l")) == errno.EXDEV
    assert site.refused(Rename(ROOT, b"f", inner.number, b"f")) == errno.EXDEV
    for parent, told in ((ROOT, errno.EXDEV), (InodeNumber(inner.number + 1000), errno.ENOENT)):  # as one that has gone
        move = Rename(parent, b"f", inner.number, b"f")
        assert realms.as_told(site.state, move, site.outcome(move)) == Refused(told)
    assert site.refused(Rename(ROOT, b"r", ROOT, b"s")) == errno.EBUSY
    site.do(RemoveDirectory(root.number, b"d"))
    assert site.refused(RemoveDirectory(ROOT, b"r")) == errno.EBUSY
    assert site.refused(PutRealm(next_realm(site.state), root.number, site.region, 1)) == errno.EEXIST


def test_no_whiteout_is_left_where_there_are_regions() -> None:
    """Others would have to be told of the move and of it in one."""
    site = found()
    site.make(b"f")
    number = InodeNumber(site.state.volume.next_number)
    assert site.refused(LeaveWhiteout(ROOT, b"f", ROOT, b"g", True, number, 0, 0)) == errno.EINVAL


def test_a_realm_takes_what_is_in_its_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    """All of it in one step; but for a file that has a name outside, and if it is not too much."""
    site = found()
    top = site.make(b"t", DIRECTORY)
    below = site.make(b"d", DIRECTORY, top.number)
    nested = site.make(b"n", DIRECTORY, below.number)
    site.do(PutRealm(next_realm(site.state), nested.number, site.region, 1))
    file = site.make(b"f", parent=below.number)
    site.do(Link(file.number, ROOT, b"outside"))
    make = PutRealm(next_realm(site.state), top.number, site.region, 1)
    assert site.refused(make) == errno.EXDEV
    site.do(Unlink(ROOT, b"outside"))
    with monkeypatch.context() as patched:
        patched.setattr(realms, "REALM_INODES_MAX", 2)
        assert site.refused(make) == errno.ENOTEMPTY
    site.do(make)
    assert {site.inode(one.number).realm for one in (top, below, file)} == {make.id}
    assert record(site, site.inode(nested.number).realm).above == make.id


def test_bytes_of_several_realms_come_together(pair: tuple[Site, Site]) -> None:
    """Those whose home is elsewhere are passed over, and counted: the others are not lost with them."""
    one, two = pair
    root = realm_made(one, b"r")
    ship(one, two)
    known = record(two, root.realm)
    two.do(replace(shown(known), home=two.region, epoch=2))
    file, far = two.make(b"mine", parent=root.number), two.find(b"f")
    assert far is not None
    done = two.do(StoreData(None, tuple(FileData(n, (), ((0, b"x"),)) for n in (far.number, file.number))))
    assert [inode.number for inode in done.inodes] == [file.number]
    assert done.value == 1
    (*_, (_, last)) = outbox.shipped(two.state, LogIndex(0), 0, 1 << 20)
    assert last.operation == StoreData(None, (FileData(file.number, (), ((0, b"x"),)),))


def test_the_outbox_is_dropped_when_all_have_it(pair: tuple[Site, Site]) -> None:
    """Or when there is too much of it: then whoever lacks rows needs a whole sync."""
    one, two = pair
    three = enter("three", [one, two])
    one.make(b"g")
    rows = one.state.volume.outbox_rows
    ship(one, two)
    assert one.state.volume.outbox_rows == rows
    one.do(Acked(three.region, one.state.volume.changed))
    assert (one.state.volume.outbox_rows, one.state.volume.outbox_bytes) == (0, 0)
    assert not outbox.reaches_back(one.state, cursor(three, one))
    assert outbox.reaches_back(one.state, cursor(two, one))


def test_the_outbox_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest rows go."""
    monkeypatch.setattr(outbox, "OUTBOX_ROWS_MAX", 3)
    site = found()
    for number in range(9):
        site.make(b"%d" % number)
    assert site.state.volume.outbox_rows in {2, 3}
    assert not outbox.reaches_back(site.state, LogIndex(5))


def test_what_came_is_applied_once(pair: tuple[Site, Site]) -> None:
    """With the times and numbers of its home."""
    one, two = pair
    made = one.make(b"g")
    sent = parcel(one, two, 100)
    first = two.do(sent)
    assert replace(two.inode(made.number), changed=made.changed) == made
    rows = two.rows()
    assert two.do(sent) == Done(value=first.value)
    assert two.rows() == rows


def test_what_cannot_be_applied_is_refused_whole(pair: tuple[Site, Site]) -> None:
    """A segment that is too late or twice, a number of another region, an order that is none."""
    one, two = pair
    one.write(one.make(b"g").number, 0, b"bytes")
    sent = parcel(one, two, 100)
    made, stored = sent.entries[-2:]
    assert isinstance(made.operation, MakeNode)
    assert isinstance(stored.operation, StoreData)
    assert stored.operation.segment is not None
    twice = replace(stored, index=LogIndex(stored.index + 1))
    wrong = replace(made, operation=replace(made.operation, number=InodeNumber(1 << 50)))
    for entries, why in (
        ((made, stored, twice), errno.EEXIST),
        ((stored, made), errno.EINVAL),
        ((wrong,), errno.EINVAL),
    ):
        assert two.refused(replace(sent, entries=entries, upto=twice.index)) == why
    epochs = [two.do(OpenEpoch(NodeId(1))).value for _ in range(2)]
    late = replace(stored.operation.segment, id=segment_id(Epoch(epochs[0]), 7))
    entry = replace(stored, operation=replace(stored.operation, segment=late))
    assert two.refused(replace(sent, entries=(made, entry))) == errno.ESTALE


def test_two_that_differ_do_not_go_on_in_silence(pair: tuple[Site, Site]) -> None:
    """What failed here and not at its home shows that a row is wrong: all of them come anew."""
    one, two = pair
    file = two.find(b"f")
    assert file is not None
    two.state.delete_entry(ROOT, b"f")
    one.do(Unlink(ROOT, b"f"))
    one.make(b"g")
    ship(one, two)
    assert [region.torn for region in region_rows.regions(two.state)] == [True, False]
    assert two.find(b"g") is None
    assert sync(one, two)
    assert one.view() == two.view()
    two.check()


def test_a_sync_that_was_broken_off_goes_on(pair: tuple[Site, Site]) -> None:
    """Bytes that came are not fetched again, though the home has gone on since."""
    one, two = pair
    files = [one.make(b"%d" % number) for number in range(6)]
    for file in files:
        one.write(file.number, 0, b"bytes of %d" % file.number)
    one.do(Acked(two.region, one.state.volume.changed))
    assert not outbox.reaches_back(one.state, cursor(two, one))
    first: list[object] = []
    assert not sync(one, two, 7, first)
    assert [len(step.pieces) for step in first if isinstance(step, Fetch)] == [len(files)]
    one.write(files[0].number, 0, b"B")
    then: list[object] = []
    assert sync(one, two, told=then)
    (again,) = (step for step in then if isinstance(step, Fetch))
    assert [number for number, _, _ in again.pieces] == [files[0].number]
    assert one.view() == two.view()


def test_a_sync_keeps_the_files_that_it_has_whole(pair: tuple[Site, Site], monkeypatch: pytest.MonkeyPatch) -> None:
    """Also of one answer, whose bytes may take hours; here it is broken off within the third file."""
    one, two = pair
    monkeypatch.setattr(resync_target, "SEGMENT_BYTES_MAX", 4)
    files = [one.make(b"%d" % number).number for number in range(4)]
    for number in files:
        one.write(number, 0, b"in parts")
    one.do(Acked(two.region, one.state.volume.changed))
    assert not sync(one, two, 3 + 2 * 5)
    assert two.read(files[2]) == b"in p????"
    then: list[object] = []
    assert sync(one, two, told=then)
    assert {step.pieces[0][0] for step in then if isinstance(step, Fetch)} == set(files[2:])
    assert one.view() == two.view()


def test_what_is_left_of_an_extent_is_not_sent_again(pair: tuple[Site, Site]) -> None:
    """Its row is new, and its bytes are not."""
    one, two = pair
    number = one.make(b"large").number
    one.write(number, 0, b"before, and behind")
    ship(one, two)
    one.write(number, 8, b"AND")
    one.do(SetAttributes(number, size=15))
    one.do(Acked(two.region, one.state.volume.changed))
    told: list[object] = []
    assert sync(one, two, told=told)
    assert [step.pieces for step in told if isinstance(step, Fetch)] == [((number, 8, 3),)]
    assert one.view() == two.view()


def test_an_orphan_that_was_reaped_here_is_written_to_there(pair: tuple[Site, Site]) -> None:
    """Each region reaps for itself; what comes for it later is passed over."""
    one, two = pair
    file = one.find(b"f")
    assert file is not None
    one.do(Unlink(ROOT, b"f"))
    ship(one, two)
    two.do(Reap((file.number,)))
    one.write(file.number, 0, b"held open")
    one.do(SetAttributes(file.number, 0o600))
    one.make(b"after")
    ship(one, two)
    assert two.view() == one.view()
    two.check()


def test_a_home_that_was_away_hears_that_it_is_none(pair: tuple[Site, Site]) -> None:
    """What it had not shipped is named; a whole sync puts the new home's in its place."""
    one, two = pair
    shipped = one.make(b"shipped")
    ship(one, two)
    lost, touched = one.make(b"lost"), one.write(shipped.number, 0, b"mine").inodes[0]
    one.do(Unlink(ROOT, b"f"))
    take_over(two)
    two.write(shipped.number, 0, b"yours")
    ship(two, one)
    realm = record(one)
    assert (realm.home, realm.epoch) == (two.region, 2)
    assert one.refused(Unlink(ROOT, b"lost")) == errno.EROFS
    assert [type(row.operation) for _, row in divergence.unshipped(one.state, realm)] == [MakeNode, StoreData, Unlink]
    assert divergence.to_keep(one.state, realm) == {lost.number, touched.number}
    assert one.read(shipped.number) == b"mine"
    assert sync(two, one)
    assert one.read(shipped.number) == b"yours"
    assert one.view() == two.view()
    assert divergence.to_keep(one.state, record(one)) == set()
    ship(one, two)
    assert one.view() == two.view()


def test_a_file_that_was_only_read_is_no_stray(pair: tuple[Site, Site]) -> None:
    """Its access time goes behind, with nothing of its bytes: who came back kept a copy of all that had been read."""
    one, two = pair
    read, written = one.make(b"read"), one.make(b"written")
    ship(one, two)
    one.do(StoreData(None, (FileData(read.number, atime=9), FileData(written.number, (), ((0, b"new"),)))))
    take_over(two)
    ship(two, one)
    assert divergence.to_keep(one.state, record(one)) == {written.number}


def test_a_stray_is_kept_when_its_directory_was_set_apart_behind_it(pair: tuple[Site, Site]) -> None:
    """Its rows in the outbox name one realm, its inode another: neither kept it."""
    one, two = pair
    folder = one.make(b"d", DIRECTORY)
    ship(one, two)
    file = one.make(b"lost", parent=folder.number)
    one.write(file.number, 0, b"mine")
    one.do(PutRealm(next_realm(one.state), folder.number, one.region, 1))
    take_over(two)
    ship(two, one)
    assert divergence.to_keep(one.state, record(one)) == set()
    assert divergence.to_keep(one.state, record(one, one.inode(file.number).realm)) == {file.number}


def test_others_get_the_rest_from_the_new_home(pair: tuple[Site, Site]) -> None:
    """The old one is gone for good: only what is lacking is sent."""
    one, two = pair
    three = enter("three", [one, two])
    first = one.make(b"first")
    one.write(first.number, 0, b"everywhere")
    ship(one, two)
    assert sync(one, three)
    second = one.make(b"second")
    one.write(second.number, 0, b"not with all")
    ship(one, two)
    take_over(two)
    third = two.make(b"third")
    two.write(third.number, 0, b"new")
    ship(two, three)
    assert [region.torn for region in region_rows.regions(three.state)] == [False, True, False]
    told: list[object] = []
    assert sync(two, three, told=told)
    pieces = {number for step in told if isinstance(step, Fetch) for number, _, _ in step.pieces}
    assert pieces == {second.number, third.number}
    assert three.view() == two.view()
    ship(two, three)
    three.check()


def test_a_realm_moves_without_loss(pair: tuple[Site, Site]) -> None:
    """Closed at the old home, it is taken over when all has come."""
    one, two = pair
    one.make(b"last")
    one.do(replace(shown(record(one)), closed=True))
    ship(one, two)
    assert record(two).closed
    take_over(two)
    two.make(b"next")
    ship(two, one)
    assert one.view() == two.view()
    assert record(one).stray is None


def test_who_joins_must_be_empty() -> None:
    """And knows the root's realm; there is room for so many."""
    one = found()
    about = enter("two", [one]).state
    known = tuple(realms.shown(realm) for realm in region_rows.realms(about).values())
    site = Site("three")
    site.make(b"f")
    put = next(row for row in region_rows.regions(one.state) if row.id == 2)
    told = PutRegion(RegionId(3), "three", (), put.volume, b"", RegionAdminState.ACTIVE)
    entering = JoinRegionGroup(GROUP, RegionId(3), 7, (told,), known)
    assert site.refused(entering) == errno.ENOTEMPTY
    empty = Site("four")
    for wrong in ({"region": RegionId(REGIONS_MAX + 1)}, {"region": RegionId(2)}, {"realms": ()}, {"group": b"g"}):
        assert empty.refused(replace(entering, **wrong)) == errno.EINVAL
    empty.do(entering)
    assert empty.refused(CreateRegionGroup(GROUP, "x")) == errno.EEXIST


def test_everybody_may_change_an_active_active_realm(pair: tuple[Site, Site]) -> None:
    """As the state tells it to whoever asks."""
    one, two = pair
    one.do(replace(shown(record(one)), mode=RealmMode.ACTIVE_ACTIVE))
    ship(one, two)
    assert record(two, ROOT_REALM).mode is RealmMode.ACTIVE_ACTIVE
    assert may_change(two.state, Unlink(ROOT, b"f")) is None


@pytest.mark.parametrize("operation", [Unlink(ROOT, b"none"), StoreData(None, ())])
def test_what_writes_nothing_leaves_the_clock(operation: Unlink | StoreData) -> None:
    """Refused or void: a replica that starts anew has what the store has, and must write the same rows."""
    site = found()
    site.outcome(operation)
    running = site.state.volume
    site.restart()
    assert site.state.volume == running
