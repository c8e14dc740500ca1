"""Linearizable reads across regions, for realms at level Strong (ADR 32).

A read sees every acknowledged write, and shows nothing that a later read could miss. Before a read, each region that
accepts writes to the realm is queried. It replies once all active regions have all its changes to the realm and the
data regions have confirmed that it is still the primary. If the local state has advanced beyond that point when the
read completes, another round runs before the result is returned. Waiting reads share the next round.
"""

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from itertools import count
from typing import Final

import attrs
import trio

from dwd.geo.replication.missing_data import lacks_sealed_data
from dwd.geo.replication.write_quorum import WAIT_S_MAX, WriteQuorum
from dwd.model.errors import BadRequest, DataMissing, DwError, Overloaded, ProtocolMismatch, Unreachable
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RealmId, RealmMode, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import outbox
from dwd.statemachine.geo.realms import is_changed_here
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.delays import DELAYS
from dwd.wire.region_messages import ConfirmRead, ConfirmSeals, ReadConfirmed

_RETRY_S: Final = 0.2  # retry delay after a timeout or a disagreement about the primary


@attrs.frozen
class _ReadConfirmation:
    """The changes to a realm that all active regions are confirmed to have."""

    question: ConfirmRead
    upto: Mapping[RegionId, LogIndex]  # outbox index of each region that accepts writes


@attrs.define(eq=False)
class _Rounds:
    """The confirmation rounds of one realm. Only one runs at a time."""

    lock: trio.Lock = attrs.field(factory=trio.Lock)
    started_at: int = 0  # logical start time of the last successful round
    confirmed: _ReadConfirmation | None = None
    problem: str = ""  # why the last round failed


class StrongReads:
    """The Strong read service, which each node runs for its mounts and for remote regions."""

    def __init__(self, metadata: Metadata, calls: RegionCalls, quorum: WriteQuorum) -> None:
        self._metadata = metadata
        self._calls = calls
        self._quorum = quorum
        self._rounds: defaultdict[RealmId, _Rounds] = defaultdict(_Rounds)
        self._ticks = count(1)

    @property
    def _realms(self) -> Mapping[RealmId, RealmRecord]:
        return region_rows.realms(self._metadata.state)

    def realm_of(self, number: InodeNumber) -> RealmId | None:
        """Return the inode's realm if it is at level Strong, otherwise None. Called for each query."""
        state = self._metadata.state
        if not state.volume.region or all(realm.level is not GeoLevel.STRONG for realm in self._realms.values()):
            return None
        realm = self._realms.get(region_rows.realm_of(state, number))
        return realm.id if realm is not None and self._is_strong(realm.id) else None

    def _is_strong(self, realm: RealmId) -> bool:
        is_strong = realm in self._realms and self._realms[realm].level is GeoLevel.STRONG
        return is_strong and not region_rows.is_witness(self._metadata.state)

    @asynccontextmanager
    async def reading(self, realm: RealmId) -> AsyncIterator[None]:
        """Guard a read, whose result may be returned after the block exits. Raises Unreachable if unconfirmed."""
        deadline = trio.current_time() + WAIT_S_MAX
        before = await self._confirmed(realm, deadline)
        yield
        if before is None or self._is_fully_confirmed(before):
            return
        after = await self._confirmed(realm, deadline)
        if after is not None and after.question != before.question:
            raise Unreachable("the primary region changed during the read: read again")

    def _is_fully_confirmed(self, confirmed: _ReadConfirmation) -> bool:
        """Return whether the local state has no changes to the realm beyond the confirmed ones."""
        realm = self._realms.get(confirmed.question.realm)
        if realm is None:
            return False
        is_within = all(self._position(region) <= confirmed.upto.get(region, -1) for region in self._writers(realm))
        return is_within and self._is_still_valid(confirmed)

    def _is_still_valid(self, confirmed: _ReadConfirmation | None) -> bool:
        """Return whether the local state is still a consistent copy of the primary that confirmed the read."""
        if confirmed is None or confirmed.question.realm not in self._realms:
            return False
        realm = self._realms[confirmed.question.realm]
        return _confirm_request(realm) == confirmed.question and not self._is_partially_resynced(realm)

    def _position(self, region: RegionId) -> LogIndex:
        state = self._metadata.state
        record = region_rows.find_region(state, region)
        return outbox.last(state) if record is None or region == state.volume.region else record.applied

    def _is_partially_resynced(self, realm: RealmRecord) -> bool:
        return realm.diverged_after is not None or region_rows.is_copied(self._metadata.state, realm)

    def _writers(self, realm: RealmRecord) -> list[RegionId]:
        """Return the regions that accept writes to the realm."""
        return [realm.primary] if realm.mode is RealmMode.HOME else self._data_regions()

    def _data_regions(self) -> list[RegionId]:
        """Return the active data regions. Witnesses never become primary and may not know the realm."""
        regions = region_rows.regions(self._metadata.state)
        return [region.id for region in regions if region.admin_state is RegionAdminState.ACTIVE and not region.witness]

    async def _confirmed(self, realm: RealmId, deadline: float) -> _ReadConfirmation | None:
        """Wait for a round that starts after this call. Return None if the level was lowered. Raises Unreachable."""
        if realm not in self._realms:
            return None
        rounds, arrived_at = self._rounds[realm], next(self._ticks)
        with trio.move_on_at(deadline), DELAYS.during("region", self._name(self._realms[realm].primary)):
            async with rounds.lock:
                while rounds.started_at < arrived_at or not self._is_still_valid(rounds.confirmed):
                    if not self._is_strong(realm):
                        return None
                    await self._try_round(realm, rounds)
                return rounds.confirmed
        raise Unreachable(
            f"at level strong a read needs every region ({rounds.problem or 'one is not responding'}); in the "
            "primary region, `dwd region ls` shows which one is offline, and `dwd region pause` lets the others "
            "continue"
        )

    async def _try_round(self, realm: RealmId, rounds: _Rounds) -> None:
        started_at = next(self._ticks)
        try:
            rounds.confirmed = await self._round(self._realms[realm])
        except ProtocolMismatch as mismatch:  # retrying would not help
            raise Unreachable(
                f"at level strong a read needs every region, and one is too old ({mismatch}); until it is "
                "upgraded, lower `dwd geo level` to allow reads"
            ) from mismatch
        except DwError as failure:
            rounds.problem = str(failure)
            await trio.sleep(_RETRY_S)
        else:
            rounds.started_at, rounds.problem = started_at, ""

    async def _round(self, realm: RealmRecord) -> _ReadConfirmation:
        """Run one round, after which the local state includes everything confirmed. Raises DwError."""
        request, me = _confirm_request(realm), self._metadata.state.volume.region

        async def query(region: RegionId) -> ReadConfirmed:
            return await (self.confirm(me, request) if region == me else self._request_confirmation(request, region))

        upto = await _query_all(self._writers(realm), query)
        await self._metadata.refresh()
        if self._is_partially_resynced(self._agreed(request)):
            raise Overloaded("the realm is being resynced in this region")
        return _ReadConfirmation(request, upto)

    async def _request_confirmation(self, request: ConfirmRead, region: RegionId) -> ReadConfirmed:
        reply, _ = await self._calls.request(region, request, WAIT_S_MAX)
        if not isinstance(reply, ReadConfirmed):
            raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
        return reply

    async def confirm(self, sender: RegionId, request: ConfirmRead) -> ReadConfirmed:
        """Confirm a read. A region that accepts no writes to the realm only confirms its primary.

        Raises Overloaded if this region knows a different primary, or Unreachable if an active region is offline.
        """
        await self._metadata.refresh()
        realm, state = self._agreed(request), self._metadata.state
        if isinstance(request, ConfirmSeals) and await lacks_sealed_data(state, realm):
            raise DataMissing("it lacks data of a sealed file, which `dwd fsck` lists there")
        if not is_changed_here(state, realm):
            return ReadConfirmed(LogIndex(0))
        upto, last = LogIndex(state.volume.changed), self._quorum.last_of(realm)
        if realm.mode is RealmMode.HOME:  # any region but the sender may have taken over
            await _query_all(
                set(self._data_regions()) - {sender, realm.primary}, partial(self._request_confirmation, request)
            )
        await self._quorum.kept(realm, last)
        return ReadConfirmed(upto)

    def _agreed(self, request: ConfirmRead) -> RealmRecord:
        """Return the realm in question. Raises Overloaded if the two regions disagree about its primary."""
        realm = self._realms.get(request.realm)
        if realm is None or (realm.epoch, realm.primary) != (request.epoch, request.primary):
            raise Overloaded("the regions do not yet agree on the realm's primary")
        return realm

    def _name(self, region: RegionId) -> str:
        record = region_rows.find_region(self._metadata.state, region)
        return str(region) if record is None else record.name


def _confirm_request(realm: RealmRecord) -> ConfirmRead:
    return ConfirmRead(realm.id, realm.epoch, realm.primary)


async def _query_all(
    regions: Iterable[RegionId], query: Callable[[RegionId], Awaitable[ReadConfirmed]]
) -> dict[RegionId, LogIndex]:
    """Query all regions concurrently. Raises the first DwError."""
    indexes: dict[RegionId, LogIndex] = {}
    failures: list[DwError] = []

    async def query_region(region: RegionId) -> None:
        try:
            indexes[region] = (await query(region)).upto
        except DwError as failure:
            failures.append(failure)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for region in regions:
            nursery.start_soon(query_region, region)
    if failures:
        raise failures[0]
    return indexes
