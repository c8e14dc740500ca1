"""Implementation of `dwd region promote`, which makes this region the primary of some realms.

If the current primary is reachable, it first freezes the realm, and this region waits until it has all changes, so
nothing is lost or diverges. Otherwise this region continues from the changes that it has, and the old primary preserves
its unreplicated changes when it returns. A dry run contacts the same regions as a real run, but logs nothing anywhere.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.geo.failover.reconfiguration import RECALLED_S_MAX
from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.geo.regions import Regions
from dwd.geo.replication.missing_data import may_be_elsewhere
from dwd.geo.resync.merkle_diff import ask
from dwd.metadata.read_views import ReadViews
from dwd.model.errors import DwError, NothingToDo, Overloaded, RegionRefused, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import missing_data, partial_resync, primary_change
from dwd.statemachine.geo.comparison import ReplicationPosition
from dwd.statemachine.geo.realms import is_mixture, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import PromotePartialResync, PutRealm
from dwd.statemachine.schema.region_rows import is_leased
from dwd.statemachine.schema.state import State
from dwd.wire.region_messages import AskLeaves, CloseRealm, Leaves, RealmFrozen

_log = logging.getLogger("dwd.geo")
_ANSWER_S_MAX: Final = 5.0
_AGAIN_S: Final = 0.5
_COMES_S_MAX: Final = 60.0  # refuse: too far behind to take over without a noticeable pause
_MIXED: Final = (
    "the tree may mix two points in time: files may be old or new, data that had not arrived is unreadable, and "
    f"files without a name appear in its top directory as `{partial_resync.NAMELESS}N`. Every other region copies all "
    "its files in that tree to `unshipped` in its data directory, and then fetches this region's versions"
)


@attrs.define(eq=False)
class Promotion:
    """One promotion. `put` logs a command durably and turns a refusal into a descriptive error."""

    regions: Regions
    calls: RegionCalls
    snapshots: ReadViews
    put: Callable[[PutRealm | PromotePartialResync], Awaitable[None]]
    force: bool
    dry_run: bool
    _moments: dict[RegionId, ReplicationPosition | DwError] = attrs.field(factory=dict, init=False)  # cached replies

    @property
    def _state(self) -> State:
        return self.regions.metadata.state

    async def run(self, wanted: Sequence[RealmRecord]) -> str:
        """Promote this region and return warnings for the operator. Raises as `RealmSettings.promote()`."""
        mixed = [one for one in wanted if is_mixture(self._state, one)]
        if not self.force:
            await self._check_safe(wanted, mixed)
        warnings = [await self._take_mixtures(mixed)] if mixed else []
        rest = sorted((one for one in wanted if one not in mixed), key=lambda one: one.level < GeoLevel.QUORUM)
        warnings += [await self._take_over(one) for one in rest]  # realms that may be refused go first
        if missing_data.files_after(self._state, InodeNumber(0), 1):
            warnings.append("some file data has not reached this region and cannot be read: `dwd fsck` lists the files")
        return "; ".join(dict.fromkeys(filter(None, warnings)))

    async def _check_safe(self, wanted: Sequence[RealmRecord], mixed: Sequence[RealmRecord]) -> None:
        if any(one.voters for one in wanted):
            raise RegionRefused(
                "the realm's primary is elected by a majority of regions: turn that off with `dwd geo failover "
                "PATH off` in the primary region. If a majority is permanently lost, use --force to take over "
                "without it"
            )
        if mixed:
            raise RegionRefused(
                f"the local copy of region {self._name(mixed[0].home)} is inconsistent until its full resync "
                "completes: wait, or promote another region. If the resync cannot complete, --force takes over "
                f"anyway; {_MIXED}"
            )
        if any([await may_be_elsewhere(self._state, one) for one in wanted]):
            raise RegionRefused(
                "data that may have been acknowledged is missing here (`dwd fsck` lists the files): wait, or "
                "promote a region that has it. --force takes over without that data, and other regions may lose "
                "their copies"
            )

    async def _take_mixtures(self, mixed: Sequence[RealmRecord]) -> str:
        partial_resync.check(self._state, mixed)
        homes = {one.home for one in mixed if not self._unfollowed(one.home)}
        for realm in mixed:
            there = await self._moment(realm.home) if realm.home in homes else None
            if isinstance(there, ReplicationPosition) and realm.id in there.realms:
                raise RegionRefused(
                    f"primary region {self._name(realm.home)} is reachable: wait until the full resync from it "
                    "completes. If it cannot complete, run `dwd region pause` on that region first, and `dwd "
                    "region resume` afterward"
                )
        if self.dry_run:
            return _MIXED
        async with AsyncExitStack() as stack:
            for home in homes:  # stop resyncs from writing rows meanwhile, even if the leader changes
                stack.push_async_callback(self._resume, home)
                await self.regions.stand(str(home), RegionAdminState.PAUSED)
            await self.put(partial_resync.opening(mixed))
            for command in await self.snapshots.ask(lambda state, beat: partial_resync.commands(state, mixed, beat)):
                await self.put(command)
        _log.warning("this region took over realms %s by force: %s", [one.id for one in mixed], _MIXED)
        return _MIXED

    async def _resume(self, home: RegionId) -> None:
        """Resume the old primary, even if cancelled. While paused, it would never learn that it was replaced."""
        with trio.move_on_after(_ANSWER_S_MAX, shield=True):
            if self._unfollowed(home) == "paused":
                await self.regions.stand(str(home), RegionAdminState.ACTIVE)

    async def _take_over(self, realm: RealmRecord) -> str:
        try:
            upto = await self._close(realm)
        except Overloaded:
            raise
        except DwError as failure:
            warning = (
                f"primary region {self._name(realm.home)} was not consulted: {failure}. When it returns, it keeps "
                "its unreplicated changes in `unshipped` in its data directory"
            )
            had = await self._inherit(realm)
            if not (self.force or realm.merges):
                warning += await self._check_foremost(realm, had)
            self._check_open(realm)
        else:
            await self._until_here(realm.home, upto)
            warning = ""
        if not self.dry_run:
            if warning:
                _log.warning("this region is taking over realm %d: %s", realm.id, warning)
            now = region_rows.realms(self._state)[realm.id]
            await self.put(replace(shown(now), home=self.regions.me, epoch=now.epoch + 1, closed=False, voters=()))
        return warning

    def _check_open(self, before: RealmRecord) -> None:
        """Raise RegionRefused if the realm is frozen, as its primary may have reconfigured it unseen (ADR 37)."""
        if region_rows.realms(self._state)[before.id].closed and not self.force:
            raise RegionRefused(
                f"primary region {self._name(before.home)} froze the realm for a handover or reconfiguration and "
                "is unreachable: wait for it. If it is lost, --force takes over anyway"
            )

    async def _close(self, realm: RealmRecord) -> LogIndex:
        """Have the primary freeze the realm, and return the outbox index that must be applied here.

        Raises DwError if that region is unreachable or no longer the primary.
        """
        if standing := self._unfollowed(realm.home):  # its last changes would never arrive, blocking all writes
            raise RegionRefused(f"it is {standing} here")
        if not self.dry_run:
            return await self._ask_to_close(realm)
        there = await self._moment(realm.home)
        if isinstance(there, ReplicationPosition) and realm.id not in there.realms:
            raise RegionRefused(f"region {realm.home} is not the primary of realm {realm.id}")
        if not isinstance(
            there, ReplicationPosition | NothingToDo
        ):  # NothingToDo: that region is itself being resynced
            raise there
        return LogIndex(0)

    async def _ask_to_close(self, realm: RealmRecord) -> LogIndex:
        """Send the freeze request, retrying while the primary is busy. Recalling a mount's lease takes seconds."""
        request, deadline = CloseRealm(realm.id, realm.epoch), trio.current_time() + RECALLED_S_MAX
        while True:
            try:
                return (await ask(self.calls, realm.home, request, RealmFrozen, _ANSWER_S_MAX)).upto
            except Overloaded as refusal:
                if trio.current_time() < deadline:
                    await trio.sleep(_AGAIN_S)
                elif is_leased(realm):
                    raise
                elif self.force:
                    raise Unreachable(f"it is still busy ({refusal})") from refusal
                else:
                    raise Overloaded(f"{refusal}. If this persists, --force takes over without it") from refusal

    async def _moment(self, region: RegionId) -> ReplicationPosition | DwError:
        """Return another region's replication position, or the error that the request gave."""
        if region not in self._moments:
            try:
                answer = await ask(self.calls, region, AskLeaves((), ()), Leaves, _ANSWER_S_MAX)
            except DwError as failure:
                self._moments[region] = failure
            else:
                self._moments[region] = answer.look.moment
        return self._moments[region]

    async def _inherit(self, realm: RealmRecord) -> LogIndex:
        """Catch up from witnesses, and return the position reached in the primary's outbox.

        A change that was acknowledged with the help of a witness may exist nowhere else.
        """
        state = self._state
        if any(one.home == realm.home and one.level >= GeoLevel.QUORUM for one in region_rows.realms(state).values()):
            heir = WitnessCatchup(self.regions.metadata, self.calls, realm.home)
            others = [one.id for one in region_rows.regions(state)]
            if self.dry_run:
                return await heir.would_reach(others)
            await heir.inherit(others, passing=True)
        return dict(primary_change.seen(state)).get(realm.home, LogIndex(0))

    async def _check_foremost(self, realm: RealmRecord, had: LogIndex) -> str:
        """Check that no other region is ahead of this one, and return any warnings.

        An acknowledged change is in a majority of regions, not in each; even at level Strong, a paused region lacks it.
        Other regions are queried at every level, because a change that is missing here may have raised the level.

        Raises RegionRefused if another region has already taken over, or has more of the primary's changes and the
        level is Quorum or Strong.
        """
        is_promised, home, told = realm.level >= GeoLevel.QUORUM, self._name(realm.home), ""
        two = {realm.home, self.regions.me}
        for other in [one for one in region_rows.regions(self._state) if one.has_data and one.id not in two]:
            there = await self._moment(other.id)
            if isinstance(there, DwError):
                unasked = f"; region {other.name} may have acknowledged changes that are missing here: {there}"
                told += unasked if is_promised else ""
            elif realm.id in there.realms and other.id != realm.former:
                raise RegionRefused(
                    f"region {other.name} has already taken over the realm: try again when `dwd geo ls` shows "
                    "that here. With --force, one of the two regions loses, and its changes are moved to "
                    "`unshipped`"
                )
            elif dict(there.position).get(realm.home, 0) > had:
                if is_promised:
                    raise RegionRefused(
                        f"region {other.name} has changes from {home} that are missing here and may have been "
                        "acknowledged: promote that region instead. --force takes over without them"
                    )
                told += (
                    f"; region {other.name} has more changes from {home}, and keeps the affected files in its "
                    "`unshipped`"
                )
        return told

    def _unfollowed(self, home: RegionId) -> str:
        """Return the admin state that stops replication from `home`, or an empty string if it is active."""
        record = region_rows.find_region(self._state, home)
        return "" if record is None or record.standing is RegionAdminState.ACTIVE else record.standing.name.lower()

    async def _until_here(self, home: RegionId, upto: LogIndex) -> None:
        with trio.move_on_after(_COMES_S_MAX):
            while True:
                record = region_rows.find_region(self._state, home)
                if record is not None and record.applied >= upto:
                    return
                await trio.sleep(0.02)
        raise Overloaded(
            f"the changes from region {self._name(home)} did not arrive within {_COMES_S_MAX:.0f} s: try again later"
        )

    def _name(self, region: RegionId) -> str:
        found = region_rows.find_region(self._state, region)
        return str(region) if found is None else found.name
