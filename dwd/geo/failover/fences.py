"""Failover fences, which keep a region from replacing a primary whose degraded writes it lacks (ADR 31).

Each node of a primary requests the fences that its writers need, and reports periodically how much is replicated.
"""

from typing import Final

import trio

from dwd.geo.core.leases import RENEW_S
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.geo.resync.merkle_diff import call_region
from dwd.model import cluster_version
from dwd.model.errors import BadRequest
from dwd.model.ids import LogIndex
from dwd.model.region import REGIONS_MAX, RealmId, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import degraded_writes
from dwd.statemachine.geo.degraded_writes import FENCES, Fence
from dwd.statemachine.geo.votes import latest
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RegionRecord
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import Attempt
from dwd.wire.region_messages import AskFailoverFence, FailoverFence, UpdateFailoverFence

_REPLY_TIMEOUT_S: Final = 3.0
_NO_FENCE: Final = Fence(LogIndex(0))


class FailoverFences:
    """The primary's and the witness's side of the protocol, on every node."""

    def __init__(self, metadata: Metadata, calls: RegionCalls, quorum: WriteQuorum) -> None:
        self._metadata = metadata
        self._calls = calls
        self._quorum = quorum
        self._stored = Documents(metadata, FENCES, Fence, REGIONS_MAX)
        self._reported: dict[RegionId, LogIndex] = {}  # each witness's fence for this region

    def is_out_of_sync(self, region: RegionRecord) -> bool:
        """Return whether a fence keeps a remote region from taking over. Only the primary and the witnesses know."""
        state = self._metadata.state
        primaries = {realm.primary for realm in region_rows.realms(state).values()} - {region.id}
        if region.witness:
            return False
        if state.volume.region in primaries:
            return any(self._reported.get(witness.id) for witness in degraded_writes.witnesses(state))
        return any(degraded_writes.is_fenced(state, primary) for primary in primaries)

    def _supported_realms(self, primary: RegionId) -> tuple[tuple[RealmId, int], ...]:
        realms = region_rows.realms(self._metadata.state).values()
        return tuple((realm.id, latest(realm)[0]) for realm in realms if latest(realm)[1] == primary)

    # ---- primary ----

    async def update_witnesses(self) -> None:
        """Wait until a writer needs a fence or a report is due, and send it."""
        state, upto = self._metadata.state, await self._quorum.next_fence(RENEW_S)
        if not self._supported_realms(state.volume.region):
            return
        request = UpdateFailoverFence(upto, degraded_writes.replicated_upto(state))
        async with trio.open_nursery() as nursery:
            for witness in degraded_writes.witnesses(state):
                if not upto or self._is_voter(witness.id):  # writers must not wait for any other
                    nursery.start_soon(self._update, witness.id, request)

    def _is_voter(self, region: RegionId) -> bool:
        return any(region in realm.voters for realm in region_rows.realms(self._metadata.state).values())

    async def _update(self, witness: RegionId, request: UpdateFailoverFence) -> None:
        with Attempt("geo-fence-request", subject=f"region {witness}"):
            reply = await call_region(self._calls, witness, request, FailoverFence, _REPLY_TIMEOUT_S)
            self._reported[witness] = reply.upto
            for realm, _ in set(reply.realms) & set(self._supported_realms(self._metadata.state.volume.region)):
                self._quorum.record_fence(realm, witness, reply.upto)

    # ---- witness ----

    async def handle_request(self, sender: RegionId, request: UpdateFailoverFence | AskFailoverFence) -> FailoverFence:
        """Return a primary's durable fence, after any update. Raises BadRequest, UpgradeBlocked or Unreachable.

        Votes are in the same log. One that precedes the fence shows in the reply, and a later one is refused.
        """
        state = self._metadata.state
        if not region_rows.is_witness(state):
            raise BadRequest("only a witness keeps failover fences")
        cluster_version.require(state.version, cluster_version.DEGRADED_WRITES, FENCES)
        await self._metadata.refresh()
        if isinstance(request, UpdateFailoverFence):
            await self._stored.update(str(sender), lambda fence: self._updated(fence or _NO_FENCE, sender, request))
        primary = request.primary if isinstance(request, AskFailoverFence) else sender
        reply = FailoverFence((self._stored.get(str(primary)) or _NO_FENCE).upto, self._supported_realms(primary))
        await self._metadata.barrier()  # a concurrent request may have raised it further
        return reply

    def _updated(self, fence: Fence, sender: RegionId, request: UpdateFailoverFence) -> Fence | None:
        upto = max(fence.upto, request.upto) if self._supported_realms(sender) else fence.upto
        return Fence(upto) if upto > request.replicated else None
