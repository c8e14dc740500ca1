"""Realm settings for failover and promotion, and the requests that they refuse."""

from types import SimpleNamespace
from typing import TYPE_CHECKING, cast
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.lag_report import RegionLag
from dwd.model.errors import NothingToDo, Overloaded, RegionRefused, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import ROOT_REALM, LagTarget, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.change_effects import POLICY
from dwd.statemachine.geo.conflict_names import has_portable_names
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import RaiseVersion, SetXattr
from dwd.wire.region_messages import AskLeaves, AskRegions, CloseRealm, KnownRegions
from tests.unit.fixtures.storage_node import TrioClock
from tests.unit.geo.groups import THREE, TWO, group, regions_of, settings_of
from tests.unit.statemachine.volume import DIRECTORY, Volume

if TYPE_CHECKING:
    from dwd.geo.supervisor import ReplicationSupervisor


class Others:
    """Remote regions that know every region in a request, except that `uninformed` never learns of the third."""

    def __init__(self, uninformed: RegionId | None = None) -> None:
        self._uninformed = uninformed

    async def request(self, region: RegionId, request: AskRegions | AskLeaves, _: float) -> tuple[KnownRegions, bytes]:
        """Reply to a request for the list of regions, and fail any other request."""
        if isinstance(request, AskLeaves):
            raise Unreachable("it is away")
        return KnownRegions(
            tuple(record for record in request.regions if (region, record.id) != (self._uninformed, THREE))
        ), b""


def settings(volume: Volume, others: Others | None = None) -> RealmSettings:
    """Return the realm settings of the first region."""
    return settings_of(volume, cast("RegionCalls", others or Others()))


async def test_failover_is_opt_in_and_inherited_only_at_level_quorum_or_strong() -> None:
    """A subdirectory with a lower level keeps a manually assigned primary."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    for name in (b"near", b"far"):
        volume.make(name, DIRECTORY)
    await realms.set("/", level="quorum")
    assert (await realms.set("/", fails_over=True)).realm.fails_over
    with pytest.raises(NothingToDo):
        await realms.set("/", fails_over=True)
    assert not (await realms.set("/near", level="local")).realm.fails_over
    assert (await realms.set("/far", level="strong")).realm.fails_over


async def test_failover_is_refused_until_all_voters_know_each_other(autojump_clock: MockClock) -> None:
    """A voter would reject a region that it does not know, and the two could not agree on a primary."""
    volume = group(TWO, THREE)
    realms = settings(volume, Others(uninformed=TWO))
    await realms.set("/", level="quorum")
    with pytest.raises(Overloaded, match="r2 does not know r3"):
        await realms.set("/", fails_over=True)
    assert not region_rows.realms(volume.state)[ROOT_REALM].voters


async def test_handover_is_refused_just_after_failover_is_disabled() -> None:
    """The former voters may not have learned of the change yet, and could still elect a primary."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    await realms.set("/", level="quorum")
    await realms.set("/", fails_over=True)
    assert not (await realms.set("/", fails_over=False)).realm.fails_over
    with pytest.raises(Overloaded):
        await realms.close(TWO, CloseRealm(ROOT_REALM, region_rows.realms(volume.state)[ROOT_REALM].epoch))
    with pytest.raises(Overloaded):
        await realms.set("/", fails_over=True)


async def test_manual_promotion_of_a_failover_realm_requires_force() -> None:
    """It is safe only if a majority is lost. Otherwise there could be two primaries."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    await realms.set("/", level="quorum")
    await realms.set("/", fails_over=True)
    realm = region_rows.realms(volume.state)[ROOT_REALM]
    volume.state.volume.region = TWO
    with pytest.raises(RegionRefused, match="--force"):
        await realms.promote("", "", force=False, dry_run=True)
    assert (await realms.promote("", "", force=True, dry_run=True)).realms[0].home == "r1"
    assert region_rows.realms(volume.state)[ROOT_REALM] == realm


async def test_a_path_that_is_not_a_realm_root_is_refused_with_the_reason() -> None:
    """For a realm root, the report shows the path."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    volume.make(b"file")
    top = volume.make(b"d", DIRECTORY).number
    with pytest.raises(RegionRefused, match="not a directory"):
        await realms.set("/file", level="quorum")
    with pytest.raises(RegionRefused, match="is not the root of a realm"):
        await realms.promote("", "/d", force=False, dry_run=True)
    await realms.set("/d", "home")
    region_rows.put_realm(volume.state, replace(region_rows.realms(volume.state)[volume.inode(top).realm], primary=TWO))
    assert [row.path for row in (await realms.promote("", "/d", force=False, dry_run=True)).realms] == ["/d"]


@pytest.mark.parametrize("admin_state", [RegionAdminState.PAUSED, RegionAdminState.REMOVED])
async def test_promotion_does_not_contact_a_paused_or_removed_primary(admin_state: RegionAdminState) -> None:
    """That primary would freeze the realm for a region that does not replicate from it."""
    volume = group(TWO, THREE)
    region_rows.put_realm(volume.state, replace(region_rows.realms(volume.state)[ROOT_REALM], primary=TWO))
    primary = region_rows.find_region(volume.state, TWO)
    assert primary is not None
    region_rows.put_region(volume.state, replace(primary, admin_state=admin_state))
    request = AsyncMock(side_effect=Unreachable("it is away"))
    report = await settings_of(volume, Mock(request=request)).promote("", "", force=False, dry_run=False)
    assert [call.args[0] for call in request.call_args_list] == [THREE]
    assert report.realms[0].home == "r1"
    assert f"{admin_state.name.lower()} here" in report.warning


async def test_handover_waits_only_for_indexes_in_the_outbox() -> None:
    """A realm's record also changes when its parent realm gets a new primary. No cursor ever reaches that index."""
    volume = group(TWO, THREE)
    realms, request = settings(volume), CloseRealm(ROOT_REALM, region_rows.realms(volume.state)[ROOT_REALM].epoch)
    freeze_index = (await realms.close(TWO, request)).upto
    assert freeze_index == outbox.last(volume.state)
    realm = region_rows.realms(volume.state)[ROOT_REALM]
    region_rows.put_realm(volume.state, replace(realm, changed=LogIndex(freeze_index + 1)))
    assert (await realms.close(TWO, request)).upto == freeze_index
    outbox.drop(volume.state, freeze_index, 100)
    assert (await realms.close(TWO, request)).upto == freeze_index


async def test_a_dissolved_realm_has_no_primary() -> None:
    """Regression: it was promoted as "inode 0", and its primary could not be removed until then."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    top = volume.make(b"d", DIRECTORY).number
    await realms.set("/d", "home")
    made = region_rows.realms(volume.state)[volume.inode(top).realm]
    region_rows.put_realm(volume.state, replace(made, primary=TWO, root=InodeNumber(0), is_frozen=True))
    with pytest.raises(NothingToDo):
        await realms.promote("", "", force=False, dry_run=True)
    for region in region_rows.regions(volume.state):
        region_rows.put_region(volume.state, replace(region, acked=volume.state.index))
    replication_supervisor = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    RegionLag(
        regions_of(volume),
        replication_supervisor,
        TrioClock(),
        lambda: True,
        tuple,
        {},
        LagTarget(),
        is_out_of_sync=lambda _: False,
    ).check_removable("r2")


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (None, "keep-both"),
        (b"manual", "manual"),
        (b"manaul\n", "keep-both, because `manaul\\x0a` is not a valid policy"),
    ],
)
async def test_the_report_shows_the_effective_conflict_policy(value: bytes | None, shown: str) -> None:
    """The attribute accepts any value, so a typo used to go unnoticed."""
    volume = group(TWO, THREE)
    realms, top = settings(volume), volume.make(b"d", DIRECTORY).number
    if value is not None:
        volume.do(SetXattr(top, POLICY, value))
    assert (await realms.set("/d", "home")).realm.conflicts == ""
    assert (await realms.set("/d", "active-active")).realm.conflicts == shown


async def test_refusing_an_oversized_directory_suggests_a_workaround(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dwd.statemachine.geo.realms.REALM_INODES_MAX", 1)
    volume = group(TWO, THREE)
    volume.make(b"f", parent=volume.make(b"d", DIRECTORY).number)
    with pytest.raises(RegionRefused, match=r"more than 10000 files.*apply the setting to a new, empty directory"):
        await settings(volume).set("/d", "home")


async def test_setting_a_level_on_a_directory_preserves_write_forwarding() -> None:
    """Regression: the directory unexpectedly became read-only in all other regions."""
    volume = group(TWO, THREE)
    volume.make(b"safe", DIRECTORY)
    await settings(volume).set("/", forwards=True)
    assert (await settings(volume).set("/safe", level="quorum")).realm.forwards


async def test_portable_conflict_names_wait_for_every_region():
    volume = group(TWO, THREE)
    volume.do(RaiseVersion(2))
    report = await settings(volume).set("/", mode="active-active")
    assert "region r2 has not finalized" in report.warnings[-1]
    assert not has_portable_names(volume.state, ROOT_REALM)
