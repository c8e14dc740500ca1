"""What an operator may say of fail-over, and what is refused with it."""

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
from tests.unit.geo.groups import THREE, TWO, group, regions_of, settings_of
from tests.unit.geo.region_world import TrioClock
from tests.unit.statemachine.volume import DIRECTORY, Volume

if TYPE_CHECKING:
    from dwd.geo.supervisor import ReplicationSupervisor


class Others:
    """Regions that know what they are told, but for one that never hears of the third."""

    def __init__(self, deaf: RegionId | None = None) -> None:
        self._deaf = deaf

    async def ask(self, region: RegionId, request: AskRegions | AskLeaves, _: float) -> tuple[KnownRegions, bytes]:
        """Answer who is one, and nothing else."""
        if isinstance(request, AskLeaves):
            raise Unreachable("it is away")
        return KnownRegions(tuple(one for one in request.regions if (region, one.id) != (self._deaf, THREE))), b""


def settings(volume: Volume, others: Others | None = None) -> RealmSettings:
    """Of the first region."""
    return settings_of(volume, cast("RegionCalls", others or Others()))


async def test_fail_over_is_asked_for() -> None:
    """By a directory that is at a level for it; one in it may have another level, and then has a home by hand."""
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


async def test_those_who_decide_know_each_other(autojump_clock: MockClock) -> None:
    """One that does not know another would not let it in, and the two could not agree on a home."""
    volume = group(TWO, THREE)
    realms = settings(volume, Others(deaf=TWO))
    await realms.set("/", level="quorum")
    with pytest.raises(Overloaded, match="r2 does not know r3"):
        await realms.set("/", fails_over=True)
    assert not region_rows.realms(volume.state)[ROOT_REALM].voters


async def test_a_home_is_not_given_away_while_others_may_elect_one() -> None:
    """Those who voted may not have heard that they do so no more."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    await realms.set("/", level="quorum")
    await realms.set("/", fails_over=True)
    assert not (await realms.set("/", fails_over=False)).realm.fails_over
    with pytest.raises(Overloaded):
        await realms.close(TWO, CloseRealm(ROOT_REALM, region_rows.realms(volume.state)[ROOT_REALM].epoch))
    with pytest.raises(Overloaded):
        await realms.set("/", fails_over=True)


async def test_a_home_may_be_replaced_by_hand_only_if_most_are_lost() -> None:
    """Else two would be right."""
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


async def test_a_path_that_is_no_realm() -> None:
    """It is said what is wrong with it; and of one that is, which it was."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    volume.make(b"file")
    top = volume.make(b"d", DIRECTORY).number
    with pytest.raises(RegionRefused, match="not a directory"):
        await realms.set("/file", level="quorum")
    with pytest.raises(RegionRefused, match="is not the root of a realm"):
        await realms.promote("", "/d", force=False, dry_run=True)
    await realms.set("/d", "home")
    region_rows.put_realm(volume.state, replace(region_rows.realms(volume.state)[volume.inode(top).realm], home=TWO))
    assert [one.path for one in (await realms.promote("", "/d", force=False, dry_run=True)).realms] == ["/d"]


@pytest.mark.parametrize("standing", [RegionAdminState.PAUSED, RegionAdminState.REMOVED])
async def test_a_home_that_is_not_followed_is_passed_over(standing: RegionAdminState) -> None:
    """Asked, it would close for a region that takes nothing from it."""
    volume = group(TWO, THREE)
    region_rows.put_realm(volume.state, replace(region_rows.realms(volume.state)[ROOT_REALM], home=TWO))
    home = region_rows.find_region(volume.state, TWO)
    assert home is not None
    region_rows.put_region(volume.state, replace(home, standing=standing))
    ask = AsyncMock(side_effect=Unreachable("it is away"))
    report = await settings_of(volume, Mock(ask=ask)).promote("", "", force=False, dry_run=False)
    assert [call.args[0] for call in ask.call_args_list] == [THREE]
    assert report.realms[0].home == "r1"
    assert f"{standing.name.lower()} here" in report.warning


async def test_who_takes_over_waits_only_for_what_is_shipped() -> None:
    """The record of a realm changes also when the one above it gets another home: no cursor comes to that index."""
    volume = group(TWO, THREE)
    realms, request = settings(volume), CloseRealm(ROOT_REALM, region_rows.realms(volume.state)[ROOT_REALM].epoch)
    closing = (await realms.close(TWO, request)).upto
    assert closing == outbox.last(volume.state)
    realm = region_rows.realms(volume.state)[ROOT_REALM]
    region_rows.put_realm(volume.state, replace(realm, changed=LogIndex(closing + 1)))
    assert (await realms.close(TWO, request)).upto == closing
    outbox.drop(volume.state, closing, 100)
    assert (await realms.close(TWO, request)).upto == closing


async def test_a_realm_that_was_dissolved_has_no_home() -> None:
    """It was taken over as "inode 0", and until then its home could not be removed."""
    volume = group(TWO, THREE)
    realms = settings(volume)
    top = volume.make(b"d", DIRECTORY).number
    await realms.set("/d", "home")
    made = region_rows.realms(volume.state)[volume.inode(top).realm]
    region_rows.put_realm(volume.state, replace(made, home=TWO, root=InodeNumber(0), closed=True))
    with pytest.raises(NothingToDo):
        await realms.promote("", "", force=False, dry_run=True)
    for region in region_rows.regions(volume.state):
        region_rows.put_region(volume.state, replace(region, acked=volume.state.index))
    replicating = cast("ReplicationSupervisor", SimpleNamespace(progress={}))
    RegionLag(regions_of(volume), replicating, TrioClock(), lambda: True, tuple, {}, LagTarget()).check_removable("r2")


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        (None, "keep-both"),
        (b"manual", "manual"),
        (b"manaul\n", "keep-both, because `manaul\\x0a` is not a valid policy"),
    ],
)
async def test_it_is_shown_what_becomes_of_conflicts(value: bytes | None, shown: str) -> None:
    """A slip of the pen in that attribute is taken like any value, and went unnoticed."""
    volume = group(TWO, THREE)
    realms, top = settings(volume), volume.make(b"d", DIRECTORY).number
    if value is not None:
        volume.do(SetXattr(top, POLICY, value))
    assert (await realms.set("/d", "home")).realm.conflicts == ""
    assert (await realms.set("/d", "active-active")).realm.conflicts == shown


async def test_what_to_do_with_a_directory_that_is_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """The refusal says it."""
    monkeypatch.setattr("dwd.statemachine.geo.realms.REALM_INODES_MAX", 1)
    volume = group(TWO, THREE)
    volume.make(b"f", parent=volume.make(b"d", DIRECTORY).number)
    with pytest.raises(RegionRefused, match=r"more than 10000 files.*apply the setting to a new, empty directory"):
        await settings(volume).set("/d", "home")


async def test_a_directory_that_gets_a_level_goes_on_forwarding() -> None:
    """It became read-only in all other regions, which nobody had asked for."""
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
