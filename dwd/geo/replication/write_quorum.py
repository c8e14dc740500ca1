"""Write quorum: delays an acknowledgment until as many regions as the realm's level requires have it.

By then the change is applied locally and is being replicated, so a caller that stops waiting does not undo it. Paused
and removed regions are not counted. An offline region is counted, and the wait may time out. The caller is then told
that the result is unknown and may retry; the change is still applied only once.

Witnesses count for commands, but file data counts only in regions that store it. For a realm with automatic failover,
its voters are counted regardless of their admin state, and a majority of them must have granted this region a lease. If
lag is bounded, a change at any level waits while some change older than the limit exists in no other region.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final, TypeGuard

import attrs
import trio

from dwd.geo.core.leases import PrimaryLease
from dwd.geo.core.quorum import is_kept
from dwd.geo.replication.deferred_acks import DeferredAcks
from dwd.model.errors import Unreachable
from dwd.model.ids import LogIndex
from dwd.model.region import GeoLevel, LagTarget, RealmId, RegionAdminState, RegionId
from dwd.model.units import NS_PER_S
from dwd.ports import SteadyClock
from dwd.runtime.delays import DELAYS
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.outbox import OUTBOX
from dwd.statemachine.geo.realms import is_changed_here, is_taken_here
from dwd.statemachine.geo.votes import has_given_way
from dwd.statemachine.geo.witness_quorum import holds_up, names_bytes
from dwd.statemachine.schema import keys, region_rows
from dwd.statemachine.schema.commands import Command, FileData
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.statemachine.schema.region_commands import Acked, PutRegion
from dwd.statemachine.schema.region_rows import is_leased, is_promised
from dwd.statemachine.schema.state import State

WAIT_S_MAX: Final = 25.0  # shorter than a mount's reply timeout
_REPLACED: Final = "another region has become the primary: the change made here may be lost"
_NO_ROW: Final = LogIndex(0)
_LOOKED_AT_MAX: Final = 1000  # outbox rows scanned once, which takes some 10 ms


@attrs.define(eq=False)
class WriteQuorum:
    """The write quorum tracker, which each node runs for its mounts."""

    state: State
    clock: SteadyClock
    target: LagTarget = attrs.field(factory=LagTarget)
    is_alone: Callable[[], bool] = lambda: True  # whether this is the region's only node
    words: DeferredAcks = attrs.field(init=False)
    _heard: trio.Event = attrs.field(factory=trio.Event, init=False)
    _with_bytes: LogIndex = attrs.field(default=LogIndex(0), init=False)  # last write that blocks later ones
    _followed: LogIndex = attrs.field(default=LogIndex(0), init=False)  # last command seen by applied()
    _missed: LogIndex = attrs.field(default=LogIndex(0), init=False)  # commands up to here may be unseen
    _changed: dict[RealmId, LogIndex] = attrs.field(factory=dict, init=False)  # last change seen per realm
    _leases: dict[RealmId, PrimaryLease] = attrs.field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self.words = DeferredAcks(self.is_alone, self._look)

    def applied(self, command: Command, outcome: Outcome) -> None:
        """Track an applied command, and wake waiters if it is an acknowledgment or a region update."""
        if self.state.volume.region:
            self._follow(outcome)
        operation = command.operation
        if type(operation) is Acked or type(operation) is PutRegion:
            self._look()
        elif names_bytes(operation) and self._holds_up():
            self._with_bytes = self.state.index

    def _holds_up(self) -> bool:
        """Return whether later commands cannot be acknowledged until the current command's data is replicated."""
        row = outbox.find(self.state, self.state.index) if self.state.volume.region else None
        return row is not None and holds_up(row)

    def _follow(self, outcome: Outcome) -> None:
        """Record the realms that a command changed, and detect gaps caused by log replay or a snapshot."""
        index = self.state.index
        if index != self._followed + 1:
            self._missed = LogIndex(index - 1)
            self._look_back()
        self._followed = index
        for inode in outcome.inodes if isinstance(outcome, Done) else ():
            self._changed[inode.realm] = index

    def last_of(self, realm: RealmRecord) -> LogIndex:
        """Return an outbox index after which no entry changes the realm."""
        last = outbox.last(self.state)
        if last > self._followed:
            return last
        changed = max(self._missed, self._changed.get(realm.id, realm.changed), realm.changed)
        return max(outbox.last(self.state, changed), self.state.volume.outbox_after)  # its row may have been dropped

    def stood_by(self, realm: RealmId, region: RegionId, epoch: int, asked: int) -> None:
        """Record a lease grant from `region` in reply to a request sent at time `asked`."""
        self._leases.setdefault(realm, PrimaryLease()).given(region, epoch, asked)
        self._look()

    def _look(self) -> None:
        """Wake all waiters."""
        heard, self._heard = self._heard, trio.Event()
        heard.set()

    def is_far(self, outcome: Outcome) -> TypeGuard[Done]:
        """Return whether the outcome must wait for remote regions before it is acknowledged."""
        if not self.state.volume.region or isinstance(outcome, Refused):
            return False
        return bool(self._realms(outcome)) or self._lags()

    def is_eventual(self, files: Iterable[FileData]) -> bool:
        """Return whether these writes need only the leader's disk, and are not expected to be refused or wait."""
        if not self.state.volume.region:
            return False
        for file in files:
            inode = self.state.find_inode(file.number)
            realm = None if inode is None else region_rows.realms(self.state).get(inode.realm)
            if realm is None or realm.level is not GeoLevel.EVENTUAL:
                return False
            if is_leased(realm) or not is_taken_here(self.state, realm):
                return False
        return not self._lags()

    def _lags(self) -> bool:
        """Return whether losing this region now would lose more than the lag limit allows."""
        if not self.target.is_bound:
            return False
        copies = [one.acked for one in self._others() if one.standing is RegionAdminState.ACTIVE and not one.witness]
        oldest = outbox.shipped(self.state, max(copies, default=self.state.index), 1, 1)
        return any(self.state.logged - row.time > self.target.seconds * NS_PER_S for _, row in oldest)

    async def _within_bound(self) -> None:
        with trio.move_on_after(WAIT_S_MAX), DELAYS.during("region", self._last()):
            while self._lags():
                await self._heard.wait()
            return
        raise Unreachable(f"the change was applied here, but other regions lag by more than {self.target.seconds:g} s")

    def _realms(self, outcome: Done) -> list[RealmRecord]:
        """Return the change's realms that require remote copies. One write may cover files in several realms."""
        found = map(region_rows.realms(self.state).get, {inode.realm for inode in outcome.inodes})
        promised = (one for one in found if one is not None and is_promised(one))
        return [one for one in promised if is_changed_here(self.state, one) or not one.merges]

    async def reached(self, outcome: Done) -> None:
        """Wait until enough regions have the change.

        Raises Unreachable if that is not confirmed in time, or can no longer be confirmed.
        """
        realms = self._realms(outcome)
        if not realms:
            await self._within_bound()
            return
        index = max(inode.changed for inode in outcome.inodes)
        row = outbox.find(self.state, index)
        own = index if row is not None and names_bytes(row.operation) else _NO_ROW
        if not all(is_changed_here(self.state, one) for one in realms):  # a retry, or the primary just changed
            raise Unreachable(_REPLACED)
        await self._kept(realms, outbox.last(self.state), own)

    async def kept(self, realm: RealmRecord, index: LogIndex) -> None:
        """Wait until the outbox up to `index` is in as many regions as the realm requires. Raises Unreachable."""
        await self._kept((realm,), index, _NO_ROW)

    async def _kept(self, realms: Collection[RealmRecord], index: LogIndex, own: LogIndex) -> None:
        """Wait for the quorum. `own` is the row with the write's own data, which a later epoch may have skipped."""
        if index > self._followed:
            self._look_back()
        with_bytes = max(own, min(index, self._with_bytes))
        with trio.move_on_after(WAIT_S_MAX), DELAYS.during("region", self._last()):
            while True:
                heard, now = self._heard, [self._still(one, own) for one in realms]
                if all(self.holds(one) and self._is_kept(one, index, with_bytes) for one in now if is_promised(one)):
                    return
                await heard.wait()
        raise Unreachable(
            "the change was applied here, but is not confirmed in as many regions as `dwd geo level` requires"
        )

    def _still(self, before: RealmRecord, own: LogIndex) -> RealmRecord:
        """Return the realm's current record. Raises Unreachable if the change can no longer be acknowledged."""
        now = region_rows.realms(self.state)[before.id]
        if not now.merges and self._is_replaced(before, now):
            raise Unreachable(_REPLACED)
        if own and not now.merges and now.epoch != before.epoch:
            raise Unreachable(
                "the primary region was re-elected in the meantime: it is unknown which regions have this data"
            )
        return now

    def _is_replaced(self, before: RealmRecord, now: RealmRecord) -> bool:
        """Return whether this region was replaced as primary. Others then acknowledge its changes but skip them."""
        is_told = is_promised(now) and has_given_way(self.state, now)
        return is_told or (now.home, now.reached) != (before.home, before.reached)

    def _look_back(self) -> None:
        """Find the last blocking write among the outbox rows that `applied()` has not seen.

        If there are too many rows, the last one scanned is assumed to be blocking. A region that has just taken over
        has no such rows, and must not wait for the lost primary to receive data.
        """
        start, end = keys.outbox(LogIndex(self._followed + 1)), keys.table(b"F")[1]
        for _ in range(_LOOKED_AT_MAX):
            row = self.state.store.last(start, end)
            if row is None:
                return
            end = row[0]
            if holds_up(OUTBOX.decode(row[1])):
                break
        self._with_bytes = LogIndex(keys.number_of(end))

    def _last(self) -> str:
        """Return the name of the active region that lags the most."""
        active = [one for one in self._others() if one.standing is RegionAdminState.ACTIVE]
        last = min(active, key=lambda one: one.acked, default=None)
        return "" if last is None else last.name

    def _others(self) -> list[RegionRecord]:
        return [one for one in region_rows.regions(self.state) if one.id != self.state.volume.region]

    def holds(self, realm: RealmRecord) -> bool:
        """Return whether this region, as the primary, may acknowledge changes to the realm."""
        if not is_leased(realm):
            return True
        lease, voters = self._leases.get(realm.id), realm.voters or realm.former_voters
        others = [one for one in voters if one != self.state.volume.region]
        return lease is not None and lease.holds(realm.epoch, others, self.clock.now_ns())

    def _is_kept(self, realm: RealmRecord, index: LogIndex, with_bytes: LogIndex) -> bool:
        others = self._others()
        is_strong = realm.level is GeoLevel.STRONG
        if is_leased(realm):
            voters = [one for one in others if one.id in (realm.voters or realm.former_voters)]
            if not self._have(voters, index, with_bytes, strong=False):
                return False
            if not is_strong:
                return True
        active = [one for one in others if one.standing is RegionAdminState.ACTIVE]
        return self._have(active, index, with_bytes, strong=is_strong)

    def _have(self, others: Collection[RegionRecord], index: LogIndex, with_bytes: LogIndex, *, strong: bool) -> bool:
        """Return whether enough of these regions have the change."""
        data, witnesses = ([self.words.reach(one) for one in others if one.witness is kind] for kind in (False, True))
        return is_kept(index, with_bytes, data, witnesses, strong=strong)
