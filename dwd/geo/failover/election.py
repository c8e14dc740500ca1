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
from contextlib import suppress
from typing import Final

import trio
from msgspec.structs import replace

from dwd.geo.core.leases import RENEW_S, GrantTimers, may_stand_by, why_not
from dwd.geo.core.quorum import majority
from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.geo.replication.missing_data import may_be_elsewhere
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.metadata.metadata import Metadata
from dwd.model.errors import BadRequest, DwError, NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.model.region import RealmId, RegionId
from dwd.ports import RegionCalls, SteadyClock
from dwd.runtime.aligned_ticks import next_beat
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.votes import ballot, is_known, latest
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Ballot, CastVote, EndVoting, Promise
from dwd.statemachine.schema.region_rows import is_leased
from dwd.wire.region_messages import AskVote, AskWord, PrimaryLeaseReply, Vote

_log = logging.getLogger("dwd.geo")
_ANSWER_S_MAX: Final = 3.0
# outbox position claimed in a pre-vote, when the rest can still be fetched from witnesses
_ALL: Final = LogIndex(1 << 62)
_BACK_S_MAX: Final = 2.0  # timeout for the reachability check of a requesting region


class Failover:
    """The failover service, which runs on every node."""

    def __init__(self, metadata: Metadata, calls: RegionCalls, clock: SteadyClock, levels: WriteQuorum) -> None:
        """Initialize the service. `levels` acknowledges writes and is notified of lease grants."""
        self._metadata = metadata
        self._calls = calls
        self._clock = clock
        self._levels = levels
        self._words = GrantTimers()
        self._later: dict[RealmId, int] = {}  # the latest epoch reported by another region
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
                self._words.see(realm, self._clock.now_ns())

    def changed(self) -> None:
        """Signal that this cluster may have become a region."""
        self._changed.set()

    # ---- primary ----

    def _others(self, realm: RealmRecord) -> Sequence[RegionId]:
        return [one for one in realm.voters or realm.former_voters if one != self._me]

    async def run(self) -> None:
        """Renew the leases of all realms for which this region is the primary, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                if not self._me:
                    await self._changed.wait()
                mine = [one for one in self._realms.values() if one.home == self._me and is_leased(one)]
                for region in {other for one in mine for other in self._others(one)}:
                    nursery.start_soon(self._ask_word, region, mine)
                await next_beat(RENEW_S)

    async def _ask_word(self, region: RegionId, mine: Sequence[RealmRecord]) -> None:
        asked, request = self._clock.now_ns(), AskWord(tuple((one.id, one.epoch) for one in mine))
        with suppress(DwError):  # the replication client reports link errors
            reply, _ = await self._calls.ask(region, request, _ANSWER_S_MAX)
            if not isinstance(reply, PrimaryLeaseReply):
                raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
            for realm, epoch, home in reply.realms:
                self._hear(realm, epoch)
                if home == self._me:
                    self._levels.stood_by(realm, region, epoch, asked)

    def _hear(self, realm: RealmId, epoch: int) -> None:
        self._later[realm] = max(epoch, self._later.get(realm, 0))

    # ---- voter ----

    async def word(self, sender: RegionId, request: AskWord) -> PrimaryLeaseReply:
        """Handle a primary's lease request. The reply confirms only the grants that were actually renewed.

        Raises DwError if this region cannot reach the primary. Its changes could not be replicated here, so it gets no
        grant.
        """
        if request.realms:
            await self._calls.ask(sender, AskWord(()), _BACK_S_MAX)
        before = {number: self._realms[number] for number, _ in request.realms if number in self._realms}
        now_ns = self._clock.now_ns()
        free = {number for number, one in before.items() if may_stand_by(self._words, one, sender, now_ns)}
        wanted = tuple((number, epoch) for number, epoch in request.realms if number in free)
        if any(latest(before[number]) == (epoch, sender) for number, epoch in wanted):
            await self._metadata.perform(Promise(sender, wanted))
            await self._metadata.barrier()
        now = [self._realms[number] for number in before]
        told = [one for one in now if latest(one)[1] != sender or one.renewed != before[one.id].renewed]
        return PrimaryLeaseReply(tuple((one.id, *latest(one)) for one in told))

    async def vote(self, sender: RegionId, request: AskVote) -> Vote:
        """Handle a candidate's vote request. Raises BadRequest if the ballot names another region."""
        if request.ballot.region != sender:
            raise BadRequest(f"region {sender} requested a vote on behalf of region {request.ballot.region}")
        objection = self._why_not(request.ballot) if request.trial else await self._cast(request.ballot)
        realm = self._realms.get(request.ballot.realm)
        return Vote(objection, 0 if realm is None else latest(realm)[0])

    def _why_not(self, asked: Ballot) -> str:
        return why_not(self._metadata.state, self._words, asked, self._clock.now_ns())

    async def _cast(self, asked: Ballot) -> str:
        """Cast a vote durably. Return the objection, or an empty string on success."""
        objection = self._why_not(asked)
        if objection:
            return objection
        try:
            await self._metadata.perform(CastVote(asked, self._realms[asked.realm].renewed))
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ESTALE:
                raise
            return "its record of the realm changed in the meantime"
        await self._metadata.barrier()
        return ""

    # ---- candidate ----

    async def run_leading(self) -> None:
        """Take over realms whose primary region is lost, for as long as this node is the leader."""
        while True:
            if not self._me:
                await self._changed.wait()
            await next_beat(RENEW_S)
            for realm in [one for one in self._realms.values() if self._is_over(one)]:
                with suppress(DwError):
                    await self._metadata.perform(EndVoting(realm.id, realm.epoch))
            lost = [one.id for one in self._realms.values() if self._is_lost(one)]
            if lost:
                await trio.sleep(random.uniform(0.0, RENEW_S))  # noqa: S311  # jitter avoids split votes
            for number in lost:
                with suppress(DwError):
                    await self._stand(self._realms[number])

    def _is_over(self, realm: RealmRecord) -> bool:
        """Return whether voting can end for a local realm, because no candidate can win a majority any more."""
        is_ending = realm.home == self._me and realm.former_voters and not realm.voters
        return bool(is_ending) and is_known(self._metadata.state, realm) and self._levels.holds(realm)

    def _is_lost(self, realm: RealmRecord) -> bool:
        """Return whether this region should stand for election.

        That is the case if the primary appears lost, or if this region is the primary but other regions have moved to a
        later epoch.
        """
        if self._me not in realm.voters or region_rows.is_witness(self._metadata.state):
            return False
        if realm.home == self._me:
            return self._later.get(realm.id, 0) > realm.epoch and not self._levels.holds(realm)
        return self._words.is_free(realm, self._clock.now_ns())

    async def _stand(self, realm: RealmRecord) -> None:
        heir, witnesses = WitnessCatchup(self._metadata, self._calls, realm.home), self._others(realm)
        has_rest = realm.home != self._me and await heir.inherit(witnesses, passing=False)
        if await may_be_elsewhere(self._metadata.state, realm):
            return
        realm = self._realms[realm.id]
        epoch = max(latest(realm)[0], self._later.get(realm.id, 0)) + 1
        asked = ballot(self._metadata.state, realm, epoch)
        if asked is None or self._why_not(asked):
            return
        hoped = replace(asked, reached=_ALL) if has_rest else asked
        if not await self._has_most(realm, AskVote(hoped, trial=True)) or await self._cast(asked):
            return
        if has_rest:  # only after voting: the old primary must not conclude that this region has the data
            await heir.inherit(witnesses, passing=True)
            asked = ballot(self._metadata.state, self._realms[realm.id], epoch)
        if asked is None or not await self._has_most(realm, AskVote(asked, trial=False)):
            return
        if await may_be_elsewhere(self._metadata.state, realm):
            return  # more changes arrived from the primary meanwhile
        taken = replace(shown(self._realms[realm.id]), home=self._me, epoch=epoch, closed=False)
        await self._metadata.perform(taken)
        _log.warning("this region was elected primary of realm %d, replacing region %d", realm.id, realm.home)

    async def _has_most(self, realm: RealmRecord, request: AskVote) -> bool:
        """Request votes, and return whether a majority of voters, including this region, granted them."""
        votes = [self._me]

        async def ask(region: RegionId) -> None:
            with suppress(DwError):
                reply, _ = await self._calls.ask(region, request, _ANSWER_S_MAX)
                if not isinstance(reply, Vote):
                    raise BadRequest(f"unexpected reply {type(reply).__name__} from region {region}")
                self._hear(realm.id, reply.epoch)
                if not reply.objection:
                    votes.append(region)
                if len(votes) >= majority(len(realm.voters)):
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for region in self._others(realm):
                nursery.start_soon(ask, region)
        return len(votes) >= majority(len(realm.voters))
