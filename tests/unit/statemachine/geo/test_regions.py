"""Regions and realms, one rule at a time; tests/properties/test_regions_machine.py checks them together."""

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
from dwd.statemachine.schema.region_commands import Acked, CreateRegionGroup, JoinRegionGroup, PutRealm, PutRegion
from tests.unit.statemachine.geo.promotion import promote, record
from tests.unit.statemachine.geo.sites import (
    GROUP,
    Site,
    add_region,
    create_first_region,
    cursor,
    next_batch,
    ship,
    sync,
)
from tests.unit.statemachine.volume import DIRECTORY, FILE, Volume


@pytest.fixture
def pair() -> tuple[Site, Site]:
    """Return the first region and a fully synced second one."""
    site = create_first_region()
    site.make(b"f")
    secondary = add_region("two", [site])
    assert sync(site, secondary)
    return site, secondary


def make_realm(site: Site, name: bytes) -> Inode:
    """Create a directory and make it a realm."""
    root = site.make(name, DIRECTORY)
    site.do(PutRealm(next_realm(site.state), root.number, site.region, 1))
    return site.inode(root.number)


def test_a_volume_without_regions_has_no_outbox(volume: Volume) -> None:
    """Nothing would ever read it."""
    volume.make(b"f")
    assert not any(key.startswith((b"F", b"R", b"H")) for key in volume.rows())
    assert may_change(volume.state, Unlink(ROOT, b"f")) is None


def test_region_records_are_cached(pair: tuple[Site, Site], monkeypatch: pytest.MonkeyPatch) -> None:
    """The cache matches the stored rows."""
    site, secondary = pair
    site.do(Acked(secondary.region, site.state.index))
    with monkeypatch.context() as patched:
        patched.setattr(site.state, "store", None)
        known = list(region_rows.regions(site.state))
    site.state.reload()
    assert site.state.known_regions is None
    assert list(region_rows.regions(site.state)) == known


def test_only_user_visible_changes_enter_the_outbox() -> None:
    """They are added as they are applied. Refused commands and no-ops are not added."""
    site = create_first_region()
    file = site.make(b"f")
    site.write(file.number, 0, b"x")
    site.do(OpenEpoch(NodeId(1)))
    site.outcome(Unlink(ROOT, b"none"))
    site.do(Rename(ROOT, b"f", ROOT, b"f"))
    rows = [row.operation for _, row in outbox.shipped(site.state, LogIndex(0), 0, 1 << 20)]
    assert [type(row) for row in rows] == [MakeNode, StoreData]
    assert site.state.volume.outbox_rows == len(rows)


def test_inode_numbers_come_from_the_creating_regions_range(pair: tuple[Site, Site]) -> None:
    """Two regions therefore never assign the same number."""
    site, secondary = pair
    promote(secondary)
    made = secondary.make(b"new")
    assert inode_bucket(made.number) == 1
    assert inode_bucket(site.make(b"old").number) == 0


def test_only_the_primary_of_an_unfrozen_realm_accepts_changes(pair: tuple[Site, Site]) -> None:
    """Elsewhere they are refused, and a check in advance returns the realm that forbids them."""
    site, secondary = pair
    file = secondary.find(b"f")
    assert file is not None
    for operation in (MakeNode(ROOT, b"g", InodeNumber(0), FILE, 0, 0), SetAttributes(file.number, 0o600)):
        assert secondary.refused(operation) == errno.EROFS
        assert may_change(secondary.state, operation) == record(secondary)
        assert may_change(site.state, operation) is None
    assert secondary.refused(StoreData(None, (FileData(file.number, (), ((0, b"x"),)),))) == errno.EROFS
    site.do(replace(shown(record(site)), is_frozen=True))
    assert site.refused(Unlink(ROOT, b"f")) == errno.EROFS


def test_realm_boundaries_behave_like_mount_points() -> None:
    """Nothing is renamed or linked across realms, and a realm's root cannot be moved or removed."""
    site = create_first_region()
    file, root = site.make(b"f"), make_realm(site, b"r")
    inner = site.make(b"d", DIRECTORY, root.number)
    assert inner.realm == root.realm == realm_id(site.region, 1)
    assert site.refused(Link(file.number, root.number, b"l")) == errno.EXDEV
    assert site.refused(Rename(ROOT, b"f", inner.number, b"f")) == errno.EXDEV
    for parent, expected in ((ROOT, errno.EXDEV), (InodeNumber(inner.number + 1000), errno.ENOENT)):  # a deleted parent
        move = Rename(parent, b"f", inner.number, b"f")
        assert realms.client_outcome(site.state, move, site.outcome(move)) == Refused(expected)
    assert site.refused(Rename(ROOT, b"r", ROOT, b"s")) == errno.EBUSY
    site.do(RemoveDirectory(root.number, b"d"))
    assert site.refused(RemoveDirectory(ROOT, b"r")) == errno.EBUSY
    assert site.refused(PutRealm(next_realm(site.state), root.number, site.region, 1)) == errno.EEXIST


def test_whiteouts_are_refused_in_a_volume_with_regions() -> None:
    """The rename and the whiteout would have to be replicated atomically."""
    site = create_first_region()
    site.make(b"f")
    number = InodeNumber(site.state.volume.next_number)
    assert site.refused(LeaveWhiteout(ROOT, b"f", ROOT, b"g", True, number, 0, 0)) == errno.EINVAL


def test_a_new_realm_atomically_takes_its_whole_subtree(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is refused if a file also has a link outside it, or if the subtree is too large."""
    site = create_first_region()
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
    assert {site.inode(inode.number).realm for inode in (top, below, file)} == {make.id}
    assert record(site, site.inode(nested.number).realm).above == make.id


def test_a_write_skips_only_the_files_of_another_primary(pair: tuple[Site, Site]) -> None:
    """They are counted, and the other files of the command are written."""
    site, secondary = pair
    root = make_realm(site, b"r")
    ship(site, secondary)
    known = record(secondary, root.realm)
    secondary.do(replace(shown(known), primary=secondary.region, epoch=2))
    file, remote_file = secondary.make(b"mine", parent=root.number), secondary.find(b"f")
    assert remote_file is not None
    done = secondary.do(
        StoreData(None, tuple(FileData(n, (), ((0, b"x"),)) for n in (remote_file.number, file.number)))
    )
    assert [inode.number for inode in done.inodes] == [file.number]
    assert done.value == 1
    (*_, (_, last)) = outbox.shipped(secondary.state, LogIndex(0), 0, 1 << 20)
    assert last.operation == StoreData(None, (FileData(file.number, (), ((0, b"x"),)),))


def test_outbox_rows_are_dropped_once_all_regions_have_them(pair: tuple[Site, Site]) -> None:
    """A region whose cursor is before the dropped rows needs a full resync."""
    site, secondary = pair
    three = add_region("three", [site, secondary])
    site.make(b"g")
    rows = site.state.volume.outbox_rows
    ship(site, secondary)
    assert site.state.volume.outbox_rows == rows
    site.do(Acked(three.region, site.state.volume.changed))
    assert (site.state.volume.outbox_rows, site.state.volume.outbox_bytes) == (0, 0)
    assert not outbox.reaches_back(site.state, cursor(three, site))
    assert outbox.reaches_back(site.state, cursor(secondary, site))


def test_the_outbox_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest rows are dropped."""
    monkeypatch.setattr(outbox, "OUTBOX_ROWS_MAX", 3)
    site = create_first_region()
    for number in range(9):
        site.make(b"%d" % number)
    assert site.state.volume.outbox_rows in {2, 3}
    assert not outbox.reaches_back(site.state, LogIndex(5))


def test_a_replicated_batch_is_applied_once(pair: tuple[Site, Site]) -> None:
    """It keeps the primary's timestamps and inode numbers."""
    site, secondary = pair
    made = site.make(b"g")
    sent = next_batch(site, secondary, 100)
    first = secondary.do(sent)
    assert replace(secondary.inode(made.number), changed=made.changed) == made
    rows = secondary.rows()
    assert secondary.do(sent) == Done(value=first.value)
    assert secondary.rows() == rows


def test_an_invalid_batch_is_refused_atomically(pair: tuple[Site, Site]) -> None:
    """Covers a stale or duplicate segment, another region's inode number and entries out of order."""
    site, secondary = pair
    site.write(site.make(b"g").number, 0, b"bytes")
    sent = next_batch(site, secondary, 100)
    made, stored = sent.entries[-2:]
    assert isinstance(made.operation, MakeNode)
    assert isinstance(stored.operation, StoreData)
    assert stored.operation.segment is not None
    twice = replace(stored, index=LogIndex(stored.index + 1))
    wrong = replace(made, operation=replace(made.operation, number=InodeNumber(1 << 50)))
    for entries, expected in (
        ((made, stored, twice), errno.EEXIST),
        ((stored, made), errno.EINVAL),
        ((wrong,), errno.EINVAL),
    ):
        assert secondary.refused(replace(sent, entries=entries, upto=twice.index)) == expected
    epochs = [secondary.do(OpenEpoch(NodeId(1))).value for _ in range(2)]
    stale = replace(stored.operation.segment, id=segment_id(Epoch(epochs[0]), 7))
    entry = replace(stored, operation=replace(stored.operation, segment=stale))
    assert secondary.refused(replace(sent, entries=(made, entry))) == errno.ESTALE


def test_a_change_that_fails_only_on_the_replica_forces_a_resync(pair: tuple[Site, Site]) -> None:
    """The failure shows that some row has diverged, so all rows are transferred again."""
    site, secondary = pair
    file = secondary.find(b"f")
    assert file is not None
    secondary.state.delete_entry(ROOT, b"f")
    site.do(Unlink(ROOT, b"f"))
    site.make(b"g")
    ship(site, secondary)
    assert [region.partially_resynced for region in region_rows.regions(secondary.state)] == [True, False]
    assert secondary.find(b"g") is None
    assert sync(site, secondary)
    assert site.view() == secondary.view()
    secondary.check()


def test_an_interrupted_resync_resumes(pair: tuple[Site, Site]) -> None:
    """Data that has arrived is not fetched again, even though the primary has changed since."""
    site, secondary = pair
    files = [site.make(b"%d" % number) for number in range(6)]
    for file in files:
        site.write(file.number, 0, b"bytes of %d" % file.number)
    site.do(Acked(secondary.region, site.state.volume.changed))
    assert not outbox.reaches_back(site.state, cursor(secondary, site))
    first: list[object] = []
    assert not sync(site, secondary, 7, first)
    assert [len(step.pieces) for step in first if isinstance(step, Fetch)] == [len(files)]
    site.write(files[0].number, 0, b"B")
    resumed: list[object] = []
    assert sync(site, secondary, executed=resumed)
    (again,) = (step for step in resumed if isinstance(step, Fetch))
    assert [number for number, _, _ in again.pieces] == [files[0].number]
    assert site.view() == secondary.view()


def test_an_interrupted_resync_keeps_its_complete_files(
    pair: tuple[Site, Site], monkeypatch: pytest.MonkeyPatch
) -> None:
    """This holds within one reply, whose data may take hours. Here it is interrupted in the third file."""
    site, secondary = pair
    monkeypatch.setattr(resync_target, "SEGMENT_BYTES_MAX", 4)
    files = [site.make(b"%d" % number).number for number in range(4)]
    for number in files:
        site.write(number, 0, b"in parts")
    site.do(Acked(secondary.region, site.state.volume.changed))
    assert not sync(site, secondary, 3 + 2 * 5)
    assert secondary.read(files[2]) == b"in p????"
    resumed: list[object] = []
    assert sync(site, secondary, executed=resumed)
    assert {step.pieces[0][0] for step in resumed if isinstance(step, Fetch)} == set(files[2:])
    assert site.view() == secondary.view()


def test_the_unchanged_remainder_of_an_extent_is_not_resent(pair: tuple[Site, Site]) -> None:
    """Its row is new, but its data is not."""
    site, secondary = pair
    number = site.make(b"large").number
    site.write(number, 0, b"before, and behind")
    ship(site, secondary)
    site.write(number, 8, b"AND")
    site.do(SetAttributes(number, size=15))
    site.do(Acked(secondary.region, site.state.volume.changed))
    executed: list[object] = []
    assert sync(site, secondary, executed=executed)
    assert [step.pieces for step in executed if isinstance(step, Fetch)] == [((number, 8, 3),)]
    assert site.view() == secondary.view()


def test_changes_to_a_locally_reaped_orphan_are_skipped(pair: tuple[Site, Site]) -> None:
    """Each region reaps orphans independently."""
    site, secondary = pair
    file = site.find(b"f")
    assert file is not None
    site.do(Unlink(ROOT, b"f"))
    ship(site, secondary)
    secondary.do(Reap((file.number,)))
    site.write(file.number, 0, b"held open")
    site.do(SetAttributes(file.number, 0o600))
    site.make(b"after")
    ship(site, secondary)
    assert secondary.view() == site.view()
    secondary.check()


def test_a_returning_primary_learns_that_it_was_deposed(pair: tuple[Site, Site]) -> None:
    """Its unreplicated changes are identified, and a full resync replaces them with the new primary's."""
    site, secondary = pair
    shipped = site.make(b"shipped")
    ship(site, secondary)
    lost, touched = site.make(b"lost"), site.write(shipped.number, 0, b"mine").inodes[0]
    site.do(Unlink(ROOT, b"f"))
    promote(secondary)
    secondary.write(shipped.number, 0, b"yours")
    ship(secondary, site)
    realm = record(site)
    assert (realm.primary, realm.epoch) == (secondary.region, 2)
    assert site.refused(Unlink(ROOT, b"lost")) == errno.EROFS
    assert [type(row.operation) for _, row in divergence.unshipped(site.state, realm)] == [MakeNode, StoreData, Unlink]
    assert divergence.to_keep(site.state, realm) == {lost.number, touched.number}
    assert site.read(shipped.number) == b"mine"
    assert sync(secondary, site)
    assert site.read(shipped.number) == b"yours"
    assert site.view() == secondary.view()
    assert divergence.to_keep(site.state, record(site)) == set()
    ship(site, secondary)
    assert site.view() == secondary.view()


def test_a_file_that_was_only_read_is_not_divergent(pair: tuple[Site, Site]) -> None:
    """An atime update carries no data. A returning region used to keep a copy of every file that was read."""
    site, secondary = pair
    read, written = site.make(b"read"), site.make(b"written")
    ship(site, secondary)
    site.do(StoreData(None, (FileData(read.number, atime=9), FileData(written.number, (), ((0, b"new"),)))))
    promote(secondary)
    ship(secondary, site)
    assert divergence.to_keep(site.state, record(site)) == {written.number}


def test_a_divergent_file_is_kept_when_its_directory_later_became_a_realm(pair: tuple[Site, Site]) -> None:
    """Its outbox rows name one realm and its inode another, and neither realm used to keep it."""
    site, secondary = pair
    directory = site.make(b"d", DIRECTORY)
    ship(site, secondary)
    file = site.make(b"lost", parent=directory.number)
    site.write(file.number, 0, b"mine")
    site.do(PutRealm(next_realm(site.state), directory.number, site.region, 1))
    promote(secondary)
    ship(secondary, site)
    assert divergence.to_keep(site.state, record(site)) == set()
    assert divergence.to_keep(site.state, record(site, site.inode(file.number).realm)) == {file.number}


def test_other_regions_fetch_only_missing_data_from_the_new_primary(pair: tuple[Site, Site]) -> None:
    """The old primary is permanently gone."""
    site, secondary = pair
    three = add_region("three", [site, secondary])
    first = site.make(b"first")
    site.write(first.number, 0, b"everywhere")
    ship(site, secondary)
    assert sync(site, three)
    second = site.make(b"second")
    site.write(second.number, 0, b"not with all")
    ship(site, secondary)
    promote(secondary)
    third = secondary.make(b"third")
    secondary.write(third.number, 0, b"new")
    ship(secondary, three)
    assert [region.partially_resynced for region in region_rows.regions(three.state)] == [False, True, False]
    executed: list[object] = []
    assert sync(secondary, three, executed=executed)
    pieces = {number for step in executed if isinstance(step, Fetch) for number, _, _ in step.pieces}
    assert pieces == {second.number, third.number}
    assert three.view() == secondary.view()
    ship(secondary, three)
    three.check()


def test_a_planned_handover_loses_nothing(pair: tuple[Site, Site]) -> None:
    """The old primary freezes the realm, and the new one takes over once it has every change."""
    site, secondary = pair
    site.make(b"last")
    site.do(replace(shown(record(site)), is_frozen=True))
    ship(site, secondary)
    assert record(secondary).is_frozen
    promote(secondary)
    secondary.make(b"next")
    ship(secondary, site)
    assert site.view() == secondary.view()
    assert record(site).diverged_after is None


def test_a_joining_region_must_be_empty() -> None:
    """It also needs the root realm, a valid group id and a region id within the limit."""
    first = create_first_region()
    second_state = add_region("two", [first]).state
    known = tuple(realms.shown(realm) for realm in region_rows.realms(second_state).values())
    site = Site("three")
    site.make(b"f")
    put = next(row for row in region_rows.regions(first.state) if row.id == 2)
    put_region = PutRegion(RegionId(3), "three", (), put.volume, b"", RegionAdminState.ACTIVE)
    join = JoinRegionGroup(GROUP, RegionId(3), 7, (put_region,), known)
    assert site.refused(join) == errno.ENOTEMPTY
    empty = Site("four")
    for wrong in ({"region": RegionId(REGIONS_MAX + 1)}, {"region": RegionId(2)}, {"realms": ()}, {"group": b"g"}):
        assert empty.refused(replace(join, **wrong)) == errno.EINVAL
    empty.do(join)
    assert empty.refused(CreateRegionGroup(GROUP, "x")) == errno.EEXIST


def test_every_region_may_change_an_active_active_realm(pair: tuple[Site, Site]) -> None:
    site, secondary = pair
    site.do(replace(shown(record(site)), mode=RealmMode.ACTIVE_ACTIVE))
    ship(site, secondary)
    assert record(secondary, ROOT_REALM).mode is RealmMode.ACTIVE_ACTIVE
    assert may_change(secondary.state, Unlink(ROOT, b"f")) is None


@pytest.mark.parametrize("operation", [Unlink(ROOT, b"none"), StoreData(None, ())])
def test_a_command_that_writes_nothing_does_not_advance_the_clock(operation: Unlink | StoreData) -> None:
    """A restarted replica has only the stored clock, and must write the same rows as the others."""
    site = create_first_region()
    site.outcome(operation)
    running = site.state.volume
    site.restart()
    assert site.state.volume == running
