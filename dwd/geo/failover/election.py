"""Automatic failover: lease renewal, voting, and takeover of realms whose primary region is lost.

The decisions are made in `dwd.geo.core.leases` and `dwd.statemachine.geo.votes`. This module sends the requests and
logs the results, and replies only once a grant or vote is durable. Each node of a primary region requests its own lease
grants, because it measures them on its own clock. Only a region's leader stands for election. It holds a pre-vote
first, so that a candidate that cannot win causes no disruption.
"""

import errno
import logging
import random
from collections.abc import Sequence
from functools import partial
from typing import Final

import trio
from msgspec.structs import replace

from dwd.geo.core.leases import RENEW_S, GrantTimers, may_grant_lease, why_not
from dwd.geo.core.quorum import majority
from dwd.geo.failover.fences import FailoverFences
from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.geo.replication.missing_data import may_be_elsewhere
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.geo.resync.merkle_diff import call_region
from dwd.model.errors import BadRequest, NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.model.region import RealmId, RegionId
from dwd.ports import RegionCalls, SteadyClock
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.votes import ballot, is_known, latest
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Ballot, CastVote, EndVoting, Promise
from dwd.statemachine.schema.region_rows import is_leased
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import Attempt, run_loop
from dwd.wire.region_messages import AskVote, PrimaryLeaseReply, RenewPrimaryLease, Vote

_log = logging.getLogger("dwd.geo")
_REPLY_TIMEOUT_S: Final = 3.0
# outbox position claimed in a pre-vote, when the rest can still be fetched from witnesses
_ALL: Final = LogIndex(1 << 62)
_REVERSE_PROBE_TIMEOUT_S: Final = 2.0  # timeout for the reachability check of a requesting region


class Failover:
    """The failover service, which runs on every node."""

    def __init__(self, metadata: Metadata, calls: RegionCalls, clock: SteadyClock, quorum: WriteQuorum) -> None:
        """Initialize the service. `quorum` acknowledges writes and is notified of lease grants."""
        self._metadata = metadata
        self._calls = calls
        self._clock = clock
        self._quorum = quorum
        self.fences = FailoverFences(metadata, calls, quorum)
        self._grant_timers = GrantTimers()
        self._reported_epochs: dict[RealmId, int] = {}  # the latest epoch reported by another region
        self._reporters: dict[RealmId, RegionId] = {}  # the region that last reported it
        self._changed = trio.Event()

    @property
    def _me(self) -> RegionId:
        return self._metadata.state.volume.region

    @property
    def _realms(self) -> dict[RealmId, RealmRecord]:
        return region_rows.realms(self._metadata.state)

    def applied(self, command: Command, _: Outcome) -> None:
        """Restart the grant timers if the command was a lease grant or a vote."""
        if type(command.operation) is Promise or type(command.operation) is CastVote:
            for realm in self._realms.values():
                self._grant_timers.see(realm, self._clock.now_ns())

    def changed(self) -> None:
        """Signal that this cluster may have become a region."""
        self._changed.set()

    # ---- primary ----

    def _other_voters(self, realm: RealmRecord) -> Sequence[RegionId]:
        return [region for region in realm.voters or realm.former_voters if region != self._me]

    async def run(self) -> None:
        """Maintain the leases and fences of all realms for which this region is the primary, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_loop, "geo-fence", self._update_fences)
            await run_loop("geo-lease", partial(self._renew_leases, nursery))

    async def _update_fences(self) -> None:
        if not self._me:
            await self._changed.wait()
        await self.fences.update_witnesses()

    async def _renew_leases(self, nursery: trio.Nursery) -> None:
        if not self._me:
            await self._changed.wait()
        local_realms = [realm for realm in self._realms.values() if realm.primary == self._me and is_leased(realm)]
        for region in {other for realm in local_realms for other in self._other_voters(realm)}:
            nursery.start_soon(self._request_grant, region, local_realms)
        await next_tick(RENEW_S)

    async def _request_grant(self, region: RegionId, local_realms: Sequence[RealmRecord]) -> None:
        requested_ns, request = (
            self._clock.now_ns(),
            RenewPrimaryLease(tuple((realm.id, realm.epoch) for realm in local_realms)),
        )
        with Attempt("geo-lease-request", subject=f"region {region}"):
            reply, _ = await self._calls.request(region, request, _REPLY_TIMEOUT_S)
            if not isinstance(reply, PrimaryLeaseReply):
                raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
            for realm, epoch, primary in reply.realms:
                self._record_epoch(region, realm, epoch)
                if primary == self._me:
                    self._quorum.record_grant(realm, region, epoch, requested_ns)

    def _record_epoch(self, region: RegionId, realm: RealmId, epoch: int) -> None:
        if epoch >= self._reported_epochs.get(realm, 0):
            self._reported_epochs[realm], self._reporters[realm] = epoch, region

    # ---- voter ----

    async def grant_lease(self, sender: RegionId, request: RenewPrimaryLease) -> PrimaryLeaseReply:
        """Handle a primary's lease request. The reply confirms only the grants that were actually renewed.

        Raises DwError if this region cannot reach the primary. Its changes could not be replicated here, so it gets no
        grant.
        """
        if request.realms:
            await self._calls.request(sender, RenewPrimaryLease(()), _REVERSE_PROBE_TIMEOUT_S)
        before = {number: self._realms[number] for number, _ in request.realms if number in self._realms}
        now_ns = self._clock.now_ns()
        free = {
            number for number, realm in before.items() if may_grant_lease(self._grant_timers, realm, sender, now_ns)
        }
        wanted = tuple((number, epoch) for number, epoch in request.realms if number in free)
        if any(latest(before[number]) == (epoch, sender) for number, epoch in wanted):
            await self._metadata.perform(Promise(sender, wanted))
            await self._metadata.barrier()
        current = [self._realms[number] for number in before]
        reported = [
            realm for realm in current if latest(realm)[1] != sender or realm.renewed != before[realm.id].renewed
        ]
        return PrimaryLeaseReply(tuple((realm.id, *latest(realm)) for realm in reported))

    async def vote(self, sender: RegionId, request: AskVote) -> Vote:
        """Handle a candidate's vote request. Raises BadRequest if the ballot names another region."""
        if request.ballot.region != sender:
            raise BadRequest(f"region {sender} requested a vote on behalf of region {request.ballot.region}")
        objection = self._objection(request.ballot) if request.trial else await self._cast(request.ballot)
        realm = self._realms.get(request.ballot.realm)
        return Vote(objection, 0 if realm is None else latest(realm)[0])

    def _objection(self, proposal: Ballot) -> str:
        return why_not(self._metadata.state, self._grant_timers, proposal, self._clock.now_ns())

    async def _cast(self, proposal: Ballot) -> str:
        """Cast a vote durably. Return the objection, or an empty string on success."""
        objection = self._objection(proposal)
        if objection:
            return objection
        try:
            await self._metadata.perform(CastVote(proposal, self._realms[proposal.realm].renewed))
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ESTALE:
                raise
            return "its record of the realm changed in the meantime"
        await self._metadata.barrier()
        return ""

    # ---- candidate ----

    async def run_leading(self) -> None:
        """Take over realms whose primary region is lost, for as long as this node is the leader."""
        await run_loop("geo-failover", self._take_over_lost_realms)

    async def _take_over_lost_realms(self) -> None:
        if not self._me:
            await self._changed.wait()
        await next_tick(RENEW_S)
        for realm in [realm for realm in self._realms.values() if self._can_end_voting(realm)]:
            with Attempt("geo-end-voting"):
                await self._metadata.perform(EndVoting(realm.id, realm.epoch))
        lost = [realm.id for realm in self._realms.values() if self._is_lost(realm)]
        if lost:
            await trio.sleep(random.uniform(0.0, RENEW_S))  # noqa: S311  # jitter avoids split votes
        for number in lost:
            with Attempt("geo-election"):
                await self._campaign(self._realms[number])

    def _can_end_voting(self, realm: RealmRecord) -> bool:
        """Return whether voting can end for a local realm, because no candidate can win a majority any more."""
        is_ending = realm.primary == self._me and realm.former_voters and not realm.voters
        return bool(is_ending) and is_known(self._metadata.state, realm) and self._quorum.holds(realm)

    def _is_lost(self, realm: RealmRecord) -> bool:
        """Return whether this region should stand for election.

        That is the case if the primary appears lost, or if this region is the primary but other regions have moved to a
        later epoch. A candidate that lost acknowledges nothing until the primary has been elected again.
        """
        if self._me not in realm.voters or region_rows.is_witness(self._metadata.state):
            return False
        if realm.primary == self._me:
            return self._reported_epochs.get(realm.id, 0) > realm.epoch
        return self._grant_timers.is_free(realm, self._clock.now_ns())

    async def _campaign(self, realm: RealmRecord) -> None:
        catchup, witnesses = WitnessCatchup(self._metadata, self._calls, realm.primary), self._other_voters(realm)
        has_more = realm.primary != self._me and await catchup.inherit(witnesses, include_passable=False)
        if await may_be_elsewhere(self._metadata.state, realm):
            return
        realm = self._realms[realm.id]
        epoch = max(latest(realm)[0], self._reported_epochs.get(realm.id, 0)) + 1
        proposal = ballot(self._metadata.state, realm, epoch)
        if proposal is None or self._objection(proposal) or await self._may_override_promotion(realm, proposal):
            return
        pre_vote = replace(proposal, reached=_ALL) if has_more else proposal
        if not await self._request_votes(realm, AskVote(pre_vote, trial=True)) or await self._cast(proposal):
            return
        if has_more:  # only after voting: the old primary must not conclude that this region has the data
            await catchup.inherit(witnesses, include_passable=True)
            proposal = ballot(self._metadata.state, self._realms[realm.id], epoch)
        if proposal is None or not await self._request_votes(realm, AskVote(proposal, trial=False)):
            return
        if await may_be_elsewhere(self._metadata.state, realm):
            return  # more changes arrived from the primary meanwhile
        taken = replace(shown(self._realms[realm.id]), primary=self._me, epoch=epoch, is_frozen=False)
        await self._metadata.perform(taken)
        _log.warning("this region was elected primary of realm %d, replacing region %d", realm.id, realm.primary)

    async def _may_override_promotion(self, realm: RealmRecord, proposal: Ballot) -> bool:
        """For a primary with a lease, return whether the later epoch may be a forced promotion, not a lost election."""
        if realm.primary != self._me or not self._quorum.holds(realm):
            return False
        reporter, request = self._reporters.get(realm.id), AskVote(proposal, trial=True)
        if reporter is None:
            return True
        return bool((await call_region(self._calls, reporter, request, Vote, _REPLY_TIMEOUT_S)).objection)

    async def _request_votes(self, realm: RealmRecord, request: AskVote) -> bool:
        """Request votes, and return whether a majority of voters, including this region, granted them."""
        votes = [self._me]

        async def request_vote(region: RegionId) -> None:
            with Attempt("geo-vote-request", subject=f"region {region}"):
                reply, _ = await self._calls.request(region, request, _REPLY_TIMEOUT_S)
                if not isinstance(reply, Vote):
                    raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
                self._record_epoch(region, realm.id, reply.epoch)
                if not reply.objection:
                    votes.append(region)
                if len(votes) >= majority(len(realm.voters)):
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for region in self._other_voters(realm):
                nursery.start_soon(request_vote, region)
        return len(votes) >= majority(len(realm.voters))
