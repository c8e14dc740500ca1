"""Implementation of `dwd region promote`, which makes this region the primary of some realms.

If the current primary is reachable, it first freezes the realm, and this region waits until it has all changes, so
nothing is lost or diverges. Otherwise this region continues from the changes that it has, and the old primary preserves
its unreplicated changes when it returns. A dry run contacts the same regions as a real run, but logs nothing anywhere.
A planned promotion is refused instead of continuing without the primary.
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
from dwd.geo.resync.merkle_diff import call_region
from dwd.model.errors import DwError, NothingToDo, Overloaded, RegionRefused, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import degraded_writes, missing_data, partial_resync, primary_change, stable_cut
from dwd.statemachine.geo.comparison import ReplicationPosition
from dwd.statemachine.geo.realms import is_partially_resynced, shown
from dwd.statemachine.geo.reconfiguration import may_have_been_split
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.statemachine.schema.region_commands import PromotePartialResync, PutRealm
from dwd.statemachine.schema.region_rows import is_leased
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.read_views import ReadViews
from dwd.wire.region_messages import (
    AskFailoverFence,
    AskLeaves,
    AskRegions,
    CloseRealm,
    FailoverFence,
    KnownRegions,
    Leaves,
    RealmFrozen,
)

_log = logging.getLogger("dwd.geo")
_REPLY_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 0.5
_CATCH_UP_TIMEOUT_S: Final = 60.0  # refuse: too far behind to take over without a noticeable pause
_PARTIAL_RESYNC_WARNING: Final = (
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
    planned: bool
    _reachable: set[RegionId] = attrs.field(factory=set, init=False)  # those that answered when they were dialed
    _positions: dict[RegionId, ReplicationPosition | DwError] = attrs.field(factory=dict, init=False)  # cached replies

    @property
    def _state(self) -> State:
        return self.regions.metadata.state

    async def run(self, wanted: Sequence[RealmRecord]) -> str:
        """Promote this region and return warnings for the operator. Raises as `RealmSettings.promote()`."""
        partially_resynced = [realm for realm in wanted if is_partially_resynced(self._state, realm)]
        if not self.force:
            await self._check_safe(wanted, partially_resynced)
        await self._redial(wanted)
        for realm in wanted:  # refuse before any realm is taken over
            if self.planned:
                await self._check_planned(realm)
            if may_have_been_split(realm) and realm not in partially_resynced and await self._handover_obstacle(realm):
                await self._check_not_split(realm, await self._catch_up_from_witnesses(realm))
        warnings = [await self._promote_partially_resynced(partially_resynced)] if partially_resynced else []
        rest = sorted(
            (realm for realm in wanted if realm not in partially_resynced),
            key=lambda realm: realm.level < GeoLevel.QUORUM,
        )
        warnings += [await self._take_over(realm) for realm in rest]  # realms that may be refused go first
        if missing_data.files_after(self._state, InodeNumber(0), 1):
            warnings.append("some file data has not reached this region and cannot be read: `dwd fsck` lists the files")
        return "; ".join(dict.fromkeys(filter(None, warnings)))

    async def _redial(self, wanted: Sequence[RealmRecord]) -> None:
        """Dial the regions that may have changes. A link otherwise repeats its last failure until its next attempt."""

        async def dial(region: RegionId) -> None:
            if await self.regions.redial(region):
                self._reachable.add(region)

        primaries = {realm.primary for realm in wanted}
        async with trio.open_nursery() as nursery:
            for region in region_rows.peers(self._state):
                if not self._inactive_state(region.id) and (region.id in primaries or not self.planned):
                    nursery.start_soon(dial, region.id)

    async def _check_planned(self, realm: RealmRecord) -> None:
        if obstacle := await self._handover_obstacle(realm):
            raise self._no_handover(realm, obstacle)
        self._check_complete(realm)

    def _no_handover(self, realm: RealmRecord, cause: DwError) -> RegionRefused:
        return RegionRefused(
            f"primary region {self._name(realm.primary)} cannot hand over its changes: {cause}. Try again when `dwd "
            "region ls` shows it as active. If it is lost, omit --planned to take over without its latest changes"
        )

    def _check_complete(self, realm: RealmRecord) -> None:
        """Raise RegionRefused if this region lacks data of changes that it has applied."""
        state = self._state
        is_resyncing = is_partially_resynced(state, region_rows.realms(state)[realm.id])
        if is_resyncing or missing_data.files_after(state, InodeNumber(0), 1):
            raise RegionRefused(
                "some file data has not reached this region (`dwd fsck` lists the files): wait for it, or omit "
                "--planned to take over without it"
            )

    async def _check_safe(self, wanted: Sequence[RealmRecord], partially_resynced: Sequence[RealmRecord]) -> None:
        if any(realm.voters for realm in wanted):
            raise RegionRefused(
                "the realm's primary is elected by a majority of regions: turn that off with `dwd geo failover "
                "PATH off` in the primary region. If a majority is permanently lost, use --force to take over "
                "without it"
            )
        if partially_resynced:
            raise RegionRefused(
                f"the local copy of region {self._name(partially_resynced[0].primary)} is inconsistent until its full "
                "resync "
                "completes: wait, or promote another region. If the resync cannot complete, --force takes over "
                f"anyway; {_PARTIAL_RESYNC_WARNING}"
            )
        if any([await may_be_elsewhere(self._state, realm) for realm in wanted]):
            raise RegionRefused(
                "data that may have been acknowledged is missing here (`dwd fsck` lists the files): wait, or "
                "promote a region that has it. --force takes over without that data, and other regions may lose "
                "their copies"
            )

    async def _promote_partially_resynced(self, partially_resynced: Sequence[RealmRecord]) -> str:
        partial_resync.check(self._state, partially_resynced)
        primaries = {realm.primary for realm in partially_resynced if not self._inactive_state(realm.primary)}
        for realm in partially_resynced:
            remote = await self._position_of(realm.primary) if realm.primary in primaries else None
            if isinstance(remote, ReplicationPosition) and realm.id in remote.realms:
                raise RegionRefused(
                    f"primary region {self._name(realm.primary)} is reachable: wait until the full resync from it "
                    "completes. If it cannot complete, run `dwd region pause` on that region first, and `dwd "
                    "region resume` afterward"
                )
        warning = _PARTIAL_RESYNC_WARNING + "".join(
            f"; nested realm {realm} is incomplete here, so it becomes part of the enclosing realm and loses its "
            "settings"
            for realm in partial_resync.to_dissolve(self._state, partially_resynced)
        )
        if self.dry_run:
            return warning
        async with AsyncExitStack() as stack:
            for primary in primaries:  # stop resyncs from writing rows meanwhile, even if the leader changes
                stack.push_async_callback(self._resume, primary)
                await self.regions.set_admin_state(str(primary), RegionAdminState.PAUSED)
            await self.put(partial_resync.opening(partially_resynced))
            for command in await self.snapshots.request(
                lambda state, progress: partial_resync.commands(state, partially_resynced, progress)
            ):
                await self.put(command)
        _log.warning(
            "this region took over realms %s by force: %s", [realm.id for realm in partially_resynced], warning
        )
        return warning

    async def _resume(self, primary: RegionId) -> None:
        """Resume the old primary, even if cancelled. While paused, it would never learn that it was replaced."""
        with trio.move_on_after(_REPLY_TIMEOUT_S, shield=True):
            if self._inactive_state(primary) == "paused":
                await self.regions.set_admin_state(str(primary), RegionAdminState.ACTIVE)

    async def _take_over(self, realm: RealmRecord) -> str:
        try:
            upto = await self._freeze(realm)
        except Overloaded:
            raise
        except DwError as failure:
            if self.planned:
                raise self._no_handover(realm, failure) from failure
            warning = (
                f"primary region {self._name(realm.primary)} was not consulted: {failure}. When it returns, it keeps "
                "its unreplicated changes in `unshipped` in its data directory"
            )
            warning += await self._check_not_fenced(realm)
            reached = await self._catch_up_from_witnesses(realm)
            if not self.force:
                warning += await self._check_most_current(realm, reached)
            await self._check_not_split(realm, reached)
            self._check_not_frozen(realm)
        else:
            await self._wait_for_catch_up(realm.primary, upto)
            if self.planned:
                self._check_complete(realm)
            warning = ""
        if not self.dry_run:
            if warning:
                _log.warning("this region is taking over realm %d: %s", realm.id, warning)
            current = region_rows.realms(self._state)[realm.id]
            await self.put(
                replace(shown(current), primary=self.regions.me, epoch=current.epoch + 1, is_frozen=False, voters=())
            )
        return warning

    async def _check_not_fenced(self, realm: RealmRecord) -> str:
        """Return a warning if degraded writes may be lost. Without `force`, a known fence raises RegionRefused."""
        request, warnings = AskFailoverFence(realm.primary), ""
        for witness in degraded_writes.witnesses(self._state):
            try:
                fence = await call_region(self.calls, witness.id, request, FailoverFence, _REPLY_TIMEOUT_S)
            except DwError as failure:
                if degraded_writes.is_allowed(self._state, realm):
                    warnings += f"; witness {witness.name} may know of degraded writes that are missing here: {failure}"
                continue
            if fence.upto:
                problem = f"region {self._name(realm.primary)} has acknowledged file data that may exist nowhere else"
                if not self.force:
                    raise RegionRefused(f"{problem}: wait for it. --force takes over without that data")
                return f"; {problem}"
        return warnings

    def _check_not_frozen(self, before: RealmRecord) -> None:
        """Raise RegionRefused if the realm is frozen, as its primary may have reconfigured it unseen (ADR 16)."""
        if region_rows.realms(self._state)[before.id].is_frozen and not self.force:
            raise RegionRefused(
                f"primary region {self._name(before.primary)} froze the realm for a handover or reconfiguration and "
                "is unreachable: wait for it. If it is lost, --force takes over anyway"
            )

    async def _check_not_split(self, before: RealmRecord, reached: LogIndex) -> None:
        """Check that no region has or will get a split of the realm that is missing here. --force cannot skip this.

        Raises RegionRefused unless all data regions have removed the primary, and none has more of its changes.
        """
        realm = region_rows.realms(self._state)[before.id]
        primary = region_rows.find_region(self._state, realm.primary)
        if primary is None or not may_have_been_split(realm) or (self.dry_run and reached > primary.applied):
            return  # in the last case, a real run would first get later changes from a witness
        frozen = (
            f"realm {realm.id} is or was active-active, and primary region {primary.name} froze it, perhaps to split it"
        )
        if primary.is_present:
            raise RegionRefused(
                f"{frozen}: wait until that region can hand it over. If it is permanently lost, promote the other "
                f"realms with --path, run `dwd region remove --force {primary.name}`, and repeat this command with "
                "--force"
            )
        for other in stable_cut.others(self._state):
            if obstacle := await self._split_obstacle(other, primary):
                raise RegionRefused(f"{frozen}; {obstacle}")

    async def _split_obstacle(self, other: RegionRecord, primary: RegionRecord) -> str:
        """Return why another region may have or get more changes from a removed primary, or an empty string."""
        try:
            known = await call_region(self.calls, other.id, AskRegions(()), KnownRegions, _REPLY_TIMEOUT_S)
            remote = (
                await call_region(self.calls, other.id, AskLeaves((), ()), Leaves, _REPLY_TIMEOUT_S)
            ).sample.moment
        except DwError as failure:
            return (
                f"region {other.name} may have the split ({failure}): wait for it, or run `dwd region remove --force "
                f"{other.name}`"
            )
        # Its position is final only if it was read after the removal.
        if not any(
            region.id == primary.id and region.admin_state is RegionAdminState.REMOVED for region in known.regions
        ):
            return f"region {other.name} has not learned that {primary.name} was removed: try again in 15 s"
        if dict(remote.position).get(primary.id, 0) > primary.applied:
            return f"region {other.name} has more changes from {primary.name}: promote that region instead"
        return ""

    async def _freeze(self, realm: RealmRecord) -> LogIndex:
        """Have the primary freeze the realm, and return the outbox index that must be applied here.

        Raises DwError if that region is unreachable or no longer the primary.
        """
        if not (self.dry_run or self._inactive_state(realm.primary)):
            return await self._request_freeze(realm)
        if obstacle := await self._handover_obstacle(realm):
            raise obstacle
        return LogIndex(0)

    async def _handover_obstacle(self, realm: RealmRecord) -> DwError | None:
        """Return the error that a request to freeze the realm is expected to give, without sending it."""
        # its last changes would never arrive, blocking all writes
        if admin_state := self._inactive_state(realm.primary):
            return RegionRefused(f"it is {admin_state} here")
        remote = await self._position_of(realm.primary)
        if isinstance(remote, DwError):
            return None if isinstance(remote, NothingToDo) else remote  # NothingToDo: that region is being resynced
        if realm.id not in remote.realms:
            return RegionRefused(f"region {realm.primary} is not the primary of realm {realm.id}")
        return None

    async def _request_freeze(self, realm: RealmRecord) -> LogIndex:
        """Send the freeze request, retrying while the primary is busy. Recalling a mount's lease takes seconds."""
        request, deadline = CloseRealm(realm.id, realm.epoch), trio.current_time() + RECALLED_S_MAX
        while True:
            try:
                return await self._send_freeze(realm.primary, request)
            except Overloaded as refusal:
                if trio.current_time() < deadline:
                    await trio.sleep(_RETRY_S)
                elif is_leased(realm) or self.planned:
                    raise
                elif self.force:
                    raise Unreachable(f"it is still busy ({refusal})") from refusal
                else:
                    raise Overloaded(f"{refusal}. If this persists, --force takes over without it") from refusal

    async def _send_freeze(self, primary: RegionId, request: CloseRealm) -> LogIndex:
        """Send one request. If it is lost although the primary still answers, raise Overloaded, not Unreachable."""
        try:
            return (await call_region(self.calls, primary, request, RealmFrozen, _REPLY_TIMEOUT_S)).upto
        except Unreachable as failure:
            if primary in self._reachable and await self.regions.redial(primary):
                raise Overloaded(f"region {self._name(primary)} answers, but did not hand over: {failure}") from failure
            self._reachable.discard(primary)
            raise

    async def _position_of(self, region: RegionId) -> ReplicationPosition | DwError:
        """Return another region's replication position, or the error that the request gave."""
        if region not in self._positions:
            try:
                reply = await call_region(self.calls, region, AskLeaves((), ()), Leaves, _REPLY_TIMEOUT_S)
            except DwError as failure:
                self._positions[region] = failure
            else:
                self._positions[region] = reply.sample.moment
        return self._positions[region]

    async def _catch_up_from_witnesses(self, realm: RealmRecord) -> LogIndex:
        """Catch up from witnesses, and return the position reached in the primary's outbox.

        A change that was acknowledged with the help of a witness may exist nowhere else.
        """
        state = self._state
        if any(
            record.primary == realm.primary and record.level >= GeoLevel.QUORUM
            for record in region_rows.realms(state).values()
        ):
            catchup = WitnessCatchup(self.regions.metadata, self.calls, realm.primary)
            others = [region.id for region in region_rows.regions(state)]
            if self.dry_run:
                return await catchup.would_reach(others)
            await catchup.inherit(others, include_passable=True)
        return dict(primary_change.seen(state)).get(realm.primary, LogIndex(0))

    async def _check_most_current(self, realm: RealmRecord, reached: LogIndex) -> str:
        """Check that no other region is ahead of this one, and return any warnings.

        An acknowledged change is in a majority of regions, not in each; even at level Strong, a paused region lacks it.
        Other regions are queried at every level, because a change that is missing here may have raised the level.
        Active-active changes are merged whichever region has them, so only an earlier promotion matters for those.

        Raises RegionRefused if another region has already taken over, or has more of the primary's changes and the
        level is Quorum or Strong.
        """
        needs_quorum, primary_name, warnings = realm.level >= GeoLevel.QUORUM, self._name(realm.primary), ""
        excluded = {realm.primary, self.regions.me}
        for other in [
            region for region in region_rows.regions(self._state) if region.has_data and region.id not in excluded
        ]:
            remote = await self._position_of(other.id)
            if isinstance(remote, DwError):
                warning = f"; region {other.name} may have acknowledged changes that are missing here: {remote}"
                warnings += warning if needs_quorum and not realm.merges else ""
            elif realm.id in remote.realms and other.id != realm.former:
                raise RegionRefused(
                    f"region {other.name} has already taken over the realm: try again when `dwd geo ls` shows "
                    "that here. With --force, one of the two regions loses, and its changes are moved to "
                    "`unshipped`"
                )
            elif not realm.merges and dict(remote.position).get(realm.primary, 0) > reached:
                if needs_quorum:
                    raise RegionRefused(
                        f"region {other.name} has changes from {primary_name} that are missing here and may have been "
                        "acknowledged: promote that region instead. --force takes over without them"
                    )
                warnings += (
                    f"; region {other.name} has more changes from {primary_name}, and keeps the affected files in its "
                    "`unshipped`"
                )
        return warnings

    def _inactive_state(self, primary: RegionId) -> str:
        """Return the admin state that stops replication from `primary`, or an empty string if it is active."""
        record = region_rows.find_region(self._state, primary)
        return (
            "" if record is None or record.admin_state is RegionAdminState.ACTIVE else record.admin_state.name.lower()
        )

    async def _wait_for_catch_up(self, primary: RegionId, upto: LogIndex) -> None:
        with trio.move_on_after(_CATCH_UP_TIMEOUT_S):
            while True:
                record = region_rows.find_region(self._state, primary)
                if record is not None and record.applied >= upto:
                    return
                await trio.sleep(0.02)
        raise Overloaded(
            f"the changes from region {self._name(primary)} did not arrive within {_CATCH_UP_TIMEOUT_S:.0f} s: try "
            "again later"
        )

    def _name(self, region: RegionId) -> str:
        found = region_rows.find_region(self._state, region)
        return str(region) if found is None else found.name
