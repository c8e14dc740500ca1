"""The replication of users, credentials, grants and revocations between the data regions that have enabled it.

Each region sends all that it has whenever its own users or the receiver's have changed. This is independent of the
feed, so it needs no primary and is unaffected by a promotion or a resync. See dwd.model.user_merge.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Final

import attrs
import msgspec
import trio

from dwd.cluster.user_store import UserStore
from dwd.codec.access_token import user_key
from dwd.geo.profiles import ProfileGate
from dwd.model import user_merge
from dwd.model.cluster_version import COMBINED_FEATURES, require
from dwd.model.errors import BadRequest, DwError, Refusal, RegionRefused
from dwd.model.region import RegionId
from dwd.model.user import User
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.users import ReplicationReport, ReplicationRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading
from dwd.wire.region_messages import MergeUsers, UserCopy, UsersMerged

_PERIOD_S: Final = 5.0
_RETRY_S: Final = 1.0
_COMMAND_S_MAX: Final = 5.0  # a command waits this long for the other regions
_PROBE_S_MAX: Final = 4.0
_BATCH_S_MAX: Final = 60.0
_BATCH_USERS: Final = 32
_REVOCATION_S: Final = 86_400  # a revocation is kept at least this long, to outlast any message in flight
_PROBLEMS_MAX: Final = 5  # per region; the next ones appear when these are solved


@attrs.frozen
class _Delivery:
    """What was last sent to a region."""

    sent: bytes  # a digest of the copies
    reply: UsersMerged  # with the problems of all batches


@attrs.define(eq=False)
class UserReplicator:
    """The service on each node. The leader sends in the background, and any node does so for a command."""

    _metadata: Metadata
    _store: UserStore
    _profiles: ProfileGate
    _audit: Callable[[RegionId, User | None, User | None], None]  # the sender, and the user before and after
    changed: Wakeup = attrs.Factory(Wakeup)
    _deliveries: dict[RegionId, _Delivery] = attrs.Factory(dict)
    _rows: Sequence[ReplicationRow] = ()  # of the leader's latest round

    @property
    def peers(self) -> list[RegionRecord]:
        """The regions that may hold copies of these users."""
        peers = region_rows.peers(self._metadata.state) if self._store.was_replicated else ()
        return [region for region in peers if not region.witness]

    # ---- admin commands ----

    async def set_enabled(self, *, enabled: bool) -> ReplicationReport:
        """Start or stop exchanging users, and wait briefly for the first exchange. Raises Refusal."""
        await self._metadata.refresh()
        state = self._metadata.state
        require(state.version, COMBINED_FEATURES, "replicated users")
        if enabled:
            group_version.require(state, "replicated users")
            if region_rows.is_witness(state):
                raise RegionRefused("this region is a witness, which stores neither files nor replicated users")
        await self._store.set_replicated(enabled=enabled)
        report = await self.status()
        with trio.move_on_after(_COMMAND_S_MAX):
            while any(row.state == "syncing" for row in report.regions):
                await trio.sleep(_RETRY_S / 2)
                report = await self.status()
        return report

    async def status(self) -> ReplicationReport:
        """Send any changes, and report on each region. Raises Unreachable without a leader."""
        await self._metadata.refresh()
        return ReplicationReport(enabled=self._store.is_replicated, regions=await self._send_all(_COMMAND_S_MAX))

    async def unconfirmed(self) -> tuple[str, ...]:
        """Send any changes, and return the regions that may lack them."""
        return tuple(row.region for row in await self._send_all(_COMMAND_S_MAX) if row.problem)

    # ---- sending ----

    async def run(self) -> None:
        """Keep the other regions current for as long as this node is the leader."""
        try:
            await run_loop("geo-users", self._round, retry_on=DwError, retry_s=_RETRY_S)
        finally:
            self._rows = ()

    async def _round(self) -> None:
        if not self._store.was_replicated:
            await self.changed.wait()
            return
        revocations = self._store.revocations()
        for key in revocations.keys() & self._store.all().keys():
            await self._merge(key, None)  # completes a revocation that was interrupted
        self._rows = await self._send_all(math.inf)
        if all(row.state != "unreachable" for row in self._rows):
            await self._forget(revocations)
        await self.changed.wait(_RETRY_S if any(row.problem for row in self._rows) else _PERIOD_S)

    async def _forget(self, delivered: Mapping[str, Mapping[str, int]]) -> None:
        for key, times in delivered.items():
            for part in [part for part, time in times.items() if time < self._store.now() - _REVOCATION_S]:
                await self._store.forget(key, part)

    async def _send_all(self, timeout_s: float) -> tuple[ReplicationRow, ...]:
        rows: dict[RegionId, ReplicationRow] = {}

        async def send(region: RegionRecord) -> None:
            with trio.move_on_after(timeout_s), Attempt("geo-users-send", subject=f"region {region.id}") as attempt:
                rows[region.id] = self._row(region, await self._send(region.id))
            problem = str(attempt.failure or "it did not reply in time")
            rows.setdefault(region.id, ReplicationRow(region=region.name, state="unreachable", problem=problem))

        async with trio.open_nursery() as nursery:
            for region in self.peers:
                nursery.start_soon(send, region)
        return tuple(rows[region] for region in sorted(rows))

    async def _send(self, region: RegionId) -> UsersMerged:
        reply = await self._call(region, (), _PROBE_S_MAX)
        shares = reply.accepts and self._store.is_replicated and not self._profiles.mismatch(region)
        users, revocations = self._store.all() if shares else {}, self._store.revocations()
        copies = tuple(
            UserCopy(key, users.get(key), tuple(revocations.get(key, {}).items()))
            for key in sorted(users.keys() | revocations.keys())
        )
        sent, last = sha256(msgspec.msgpack.encode(copies)).digest(), self._deliveries.get(region)
        if last and (last.sent, last.reply.accepts, last.reply.digest) == (sent, reply.accepts, reply.digest):
            return last.reply
        problems: list[str] = []
        for start in range(0, len(copies), _BATCH_USERS):
            reply = await self._call(region, copies[start : start + _BATCH_USERS], _BATCH_S_MAX)
            problems += reply.problems
        reply = msgspec.structs.replace(reply, problems=tuple(problems[:_PROBLEMS_MAX]))
        if problems or not shares or reply.digest == self._digest():
            self._deliveries[region] = _Delivery(sent, reply)
        return reply

    async def _call(self, region: RegionId, copies: tuple[UserCopy, ...], timeout_s: float) -> UsersMerged:
        reply, _ = await self._profiles.request(region, MergeUsers(copies), timeout_s)
        if not isinstance(reply, UsersMerged):
            raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
        return reply

    def _row(self, region: RegionRecord, reply: UsersMerged) -> ReplicationRow:
        if not self._store.is_replicated:
            return ReplicationRow(region=region.name, state="disabled")
        if problem := self._profiles.mismatch(region.id) or "; ".join(reply.problems):
            return ReplicationRow(region=region.name, state="refused", problem=problem)
        if not reply.accepts:
            return ReplicationRow(
                region=region.name, state="disabled", problem="run `dwd user replication enable` there"
            )
        return ReplicationRow(region=region.name, state="current" if reply.digest == self._digest() else "syncing")

    def _digest(self) -> bytes:
        parts = [sorted(user_merge.part_ids(user, self._store.now())) for user in self._store.all().values()]
        return sha256(msgspec.msgpack.encode(parts)).digest()

    # ---- receiving ----

    async def receive(self, sender: RegionId, request: MergeUsers) -> UsersMerged:
        """Durably apply another region's revocations and, if this region accepts them, its users. Raises DwError."""
        await self._metadata.refresh()
        if all(region.id != sender for region in self.peers):
            return UsersMerged(accepts=False)
        accepts, problems = self._store.is_replicated and not self._profiles.mismatch(sender), []
        for copy in request.copies:
            if copy.user is not None and copy.key != user_key(copy.user.identity.name):
                raise BadRequest("a replicated user does not match its key")
            before = self._store.get(copy.key)
            problems.append(await self._apply(copy, copy.user if accepts else None))
            if (after := self._store.get(copy.key)) != before:
                self._audit(sender, before, after)
        return UsersMerged(accepts, self._digest(), tuple(filter(None, problems)))

    async def _apply(self, copy: UserCopy, remote: User | None) -> str:
        """Apply one user's changes, and return why that was not possible, if so."""
        store, key, now = self._store, copy.key, self._store.now()
        held = user_merge.part_ids(store.get(key), 0)
        # An old revocation that changes nothing is dropped, or the regions would return it to each other forever.
        times = {part: now if part in held else min(time, now) for part, time in copy.revoked}
        await store.revoke(key, {part: time for part, time in times.items() if time >= now - _REVOCATION_S})
        try:
            await self._merge(key, remote)
        except Refusal as refusal:
            if type(refusal) is not Refusal:  # only a limit is permanent
                raise
            await self._merge(key, None)
            return str(refusal)
        if remote is not None and user_merge.is_conflict(store.get(key), remote, store.revoked_parts(key, remote)):
            return f"user {remote.identity.name} was added separately in both regions; remove it in one of them"
        return ""

    async def _merge(self, key: str, remote: User | None) -> None:
        def merged(local: User | None) -> User | None:
            return user_merge.merge(local, remote, self._store.revoked_parts(key, local, remote), self._store.now())

        if merged(before := self._store.get(key)) != before:
            await self._store.update(key, merged)

    # ---- monitoring, on the leader ----

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each region that may lack a change."""
        for row in self._rows:
            if row.problem:
                text = f"users are not replicated to region {row.region}: {row.problem}"
                yield Symptom(health.USERS_NOT_REPLICATED, f"region {row.region}", text)

    def readings(self) -> Iterator[Reading]:
        """Yield the metric."""
        yield Reading(metrics_node.REGIONS_WITHOUT_USERS, {(): sum(bool(row.problem) for row in self._rows)})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield a dashboard row for each region."""
        for row in self._rows:
            subject, detail = f"users in region {row.region}", row.problem or row.state
            yield ProtectionRow(subject=subject, ok=not row.problem, last_success=None, detail=detail)
