"""The return of a group's last region to a standalone volume."""

import errno

import pytest
from msgspec.structs import replace

from dwd.geo.core.abandoned_uploads import IDLE_NS_MAX, find_abandoned
from dwd.geo.regions import admin_state_command
from dwd.model.cluster_version import LEAVING_REGIONS
from dwd.model.ids import ROOT, InodeNumber, LogIndex, inode_bucket
from dwd.model.partition_ids import partition_of
from dwd.model.region import ROOT_REALM, RealmMode, RegionAdminState
from dwd.statemachine.geo import dissolution
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.namespace.queries import lookup
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command, Link, RaiseVersion, Reap, Unlink, decode_command, encode_command
from dwd.statemachine.schema.partition_commands import EnablePartitions
from dwd.statemachine.schema.protection_commands import CreateSnapshot
from dwd.statemachine.schema.region_commands import CreateRegionGroup, DissolveRegionGroup, PurgeRegionRows, PutRealm
from dwd.statemachine.schema.store_snapshot import snapshot_state
from tests.unit.statemachine.geo.sites import GROUP, Site, add_region, create_first_region, ship, sync
from tests.unit.statemachine.schema.examples import pinned
from tests.unit.statemachine.volume import DIRECTORY

TEMPORARY = b".dwfs-upload-" + b"0" * 32


@pytest.fixture
def pair() -> tuple[Site, Site]:
    """A primary region with one file, and its replica."""
    east = create_first_region("east")
    east.write(east.make(b"file").number, 0, b"from east")
    west = add_region("west", [east])
    assert sync(east, west)
    for site in (east, west):
        site.do(RaiseVersion(LEAVING_REGIONS))
    return east, west


def remove_peers(site: Site) -> None:
    for region in region_rows.peers(site.state):
        site.do(admin_state_command(region, RegionAdminState.REMOVED))


def purge(site: Site, after: int = 0) -> None:
    while site.state.volume.is_leaving_group:
        after = site.do(PurgeRegionRows(GROUP, InodeNumber(after))).value


def leave(site: Site) -> None:
    remove_peers(site)
    site.do(DissolveRegionGroup(GROUP))
    purge(site)


def configure_root(site: Site, **settings: object) -> None:
    site.do(replace(shown(region_rows.realms(site.state)[ROOT_REALM]), **settings))


def promote(site: Site) -> None:
    configure_root(site, primary=site.region, epoch=region_rows.realms(site.state)[ROOT_REALM].epoch + 1)


def test_the_commands_keep_their_encoding() -> None:
    golden = pinned("commands_v7_regions.txt")
    for operation in (DissolveRegionGroup(GROUP), PurgeRegionRows(GROUP, InodeNumber(5))):
        command, raw = Command(1, operation), golden[type(operation).__name__]
        assert (encode_command(command), decode_command(raw)) == (raw, command)


def test_a_group_with_another_region_is_not_dissolved(pair: tuple[Site, Site]) -> None:
    east, _ = pair
    assert east.refused(DissolveRegionGroup(GROUP)) == errno.EBUSY
    assert east.refused(PurgeRegionRows(GROUP, InodeNumber(0))) == errno.ENOENT
    remove_peers(east)
    assert east.refused(DissolveRegionGroup(b"x" * 16)) == errno.ENOENT


@pytest.mark.parametrize(("is_witness", "reason"), [(True, "witness"), (False, "promote --force")])
def test_a_region_without_a_complete_copy_stays_a_region(*, is_witness: bool, reason: str) -> None:
    site = add_region("west", [create_first_region()], witness=is_witness)
    remove_peers(site)
    assert reason in dissolution.obstacle(site.state)
    assert site.refused(DissolveRegionGroup(GROUP)) == errno.EBUSY


def test_a_group_that_never_had_a_second_region_leaves_no_row() -> None:
    site = create_first_region()
    site.make(b"file")
    leave(site)
    assert {key[:1] for key in site.rows()} == {b"D", b"I", b"V"}
    assert (site.state.volume.group, site.state.volume.outbox_rows) == (b"", 0)


def test_the_purge_frees_data_kept_for_rollback(pair: tuple[Site, Site]) -> None:
    east, west = pair
    configure_root(east, mode=RealmMode.ACTIVE_ACTIVE)
    ship(east, west)
    number = west.make(b"rewritten").number
    for content in (b"first", b"other"):
        west.write(number, 0, content)
    assert west.state.volume.stored_bytes > len(b"from east" + b"other")
    leave(west)
    assert west.state.volume.stored_bytes == len(b"from east" + b"other")
    assert not {key[0] for key in west.rows()} & set(b"FHLWahnx")
    assert west.read(number) == b"other"
    west.check()


def test_no_inode_keeps_its_realm_even_if_created_during_the_purge(
    pair: tuple[Site, Site], monkeypatch: pytest.MonkeyPatch
) -> None:
    east, west = pair
    monkeypatch.setattr(dissolution, "_SCANNED_INODES_MAX", 2)
    directory = east.make(b"realm", DIRECTORY).number
    east.do(PutRealm(next_realm(east.state), directory, east.region, 1))
    files = [east.make(b"%d" % index, parent=directory).number for index in range(5)]
    ship(east, west)
    remove_peers(west)
    west.do(DissolveRegionGroup(GROUP))
    assert west.make(b"new", parent=directory).realm == ROOT_REALM
    west.do(Link(files[0], ROOT, b"link"))
    assert west.refused(CreateRegionGroup(GROUP, "west")) == errno.EBUSY
    assert west.refused(EnablePartitions(ROOT)) == errno.EOPNOTSUPP
    west.restart()
    purge(west)
    assert {west.inode(number).realm for number in (directory, *files)} == {ROOT_REALM}
    west.check()


def test_a_former_region_founds_a_group_without_reusing_an_id(pair: tuple[Site, Site]) -> None:
    _, west = pair
    leave(west)
    created = west.make(b"created").number
    assert west.do(CreateRegionGroup(GROUP, "west")).value == 2
    north = add_region("north", [west])
    assert north.region == 3
    assert sync(west, north)
    assert inode_bucket(west.make(b"later").number) == inode_bucket(created) == 1
    ship(west, north)
    assert north.view() == west.view()


def test_a_former_replica_numbers_the_inodes_of_partitions(pair: tuple[Site, Site]) -> None:
    _, west = pair
    leave(west)
    west.do(EnablePartitions(ROOT))
    directory = west.make(b"partition", DIRECTORY).number
    assert partition_of(directory) == partition_of(west.make(b"file", parent=directory).number) == 16
    west.check()


def test_a_snapshot_keeps_a_file_that_a_later_region_created(pair: tuple[Site, Site]) -> None:
    east, west = pair
    promote(west)
    number = west.make(b"remote").number
    west.write(number, 0, b"from west")
    ship(west, east)
    leave(east)
    assert east.state.has_inodes_above_counter
    before = east.inode(number)
    snapshot = snapshot_state(east.state, LogIndex(east.do(CreateSnapshot("before")).value))
    east.do(Unlink(ROOT, b"remote"))
    east.do(Reap((number,)))
    assert east.state.find_inode(number) is None
    assert lookup(snapshot, ROOT, b"remote") == before
    assert [extent.length for _, extent in snapshot.extents(number, 0, 100)] == [len(b"from west")]
    east.check()


def abandoned(site: Site, now_ns: int = 0) -> list[bytes]:
    return [name for _, name in find_abandoned(site.state, lambda time: now_ns - time, lambda _: None)]


def test_an_upload_is_abandoned_when_its_region_can_no_longer_write(pair: tuple[Site, Site]) -> None:
    east, west = pair
    east.make(TEMPORARY)
    east.make(TEMPORARY + b".txt")
    ship(east, west)
    assert abandoned(east) == abandoned(west) == []
    promote(west)
    assert abandoned(west) == [TEMPORARY]
    configure_root(west, forwards=True)
    assert abandoned(west) == []
    leave(west)
    assert abandoned(west) == [TEMPORARY]


def test_only_the_primary_removes_an_idle_upload(pair: tuple[Site, Site]) -> None:
    east, west = pair
    created = east.make(TEMPORARY).ctime
    ship(east, west)
    assert abandoned(east, created + IDLE_NS_MAX) == []
    assert abandoned(east, created + IDLE_NS_MAX + 1) == [TEMPORARY]
    assert abandoned(west, created + IDLE_NS_MAX + 1) == []
