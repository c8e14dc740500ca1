"""Durable promises and votes that decide the primary of a realm with automatic failover.

A region supports one primary per epoch and never returns to the primary of an earlier epoch. It does not vote for a
candidate that lacks anything it has itself received from the last primary, so whatever a majority had is present in the
candidate that a majority elects. A primary votes for no other region; it learns of its successor afterward. When a vote
may be cast at all depends on clocks (dwd.geo.core.leases).
"""

import errno

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.statemachine.geo import degraded_writes, witness_log
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Ballot, CastVote, EndVoting, Promise, YieldPrimary
from dwd.statemachine.schema.state import State


def latest(realm: RealmRecord) -> tuple[int, RegionId]:
    """Return the latest epoch of a realm that this region knows, and the region that it belongs to."""
    return max((realm.epoch, realm.primary), (realm.promised, realm.promised_to))


def is_deposed(state: State, primary: RegionId) -> bool:
    """Return whether this region has voted to replace `primary`, so that nothing from it may be acknowledged.

    Otherwise the old primary could commit changes that this region received only after it voted.
    """
    return any(realm.primary == primary != latest(realm)[1] for realm in region_rows.realms(state).values())


def has_conceded(state: State, realm: RealmRecord) -> bool:
    """Return whether this region has learned that it was replaced as primary of a realm or an enclosing one."""
    known = region_rows.realms(state)
    for _ in known:
        if realm.primary == state.volume.region != latest(realm)[1]:
            return True
        if realm.above == realm.id or realm.above not in known:
            break
        realm = known[realm.above]
    return False


def ballot(state: State, realm: RealmRecord, epoch: int) -> Ballot | None:
    """Return this region's ballot as a candidate.

    Return None if it is not a voter, stores no data, or is partially resynced.
    """
    me, primary = state.volume.region, region_rows.find_region(state, realm.primary)
    if me not in realm.voters or region_rows.is_witness(state):
        return None
    if primary is None or primary.partially_resynced or realm.diverged_after is not None:
        return None
    reached = state.index if realm.primary == me else primary.applied
    return Ballot(realm.id, epoch, me, (realm.epoch, realm.primary), LogIndex(reached), realm.voters)


def objection(state: State, proposal: Ballot) -> str:
    """Return the reason why this region rejects a ballot, or an empty string if it may vote for it."""
    realm = region_rows.realms(state).get(proposal.realm)
    if realm is None:
        return "it does not know the realm"
    if realm.primary == state.volume.region != proposal.region:
        return "it is the realm's primary"
    epoch, region = latest(realm)
    if proposal.epoch <= epoch:
        return f"it supports region {region} in epoch {epoch}"
    primaries = {realm.primary, region, proposal.last[1]} - {proposal.region}
    if any(degraded_writes.is_fenced(state, primary) for primary in primaries):
        return "the primary has acknowledged file data that the candidate may lack"
    if proposal.last != (realm.epoch, realm.primary):
        return "" if proposal.last > (realm.epoch, realm.primary) else "it knows of a newer primary"
    return "it has more changes from the last primary" if _has_more(state, realm, proposal) else ""


def _has_more(state: State, realm: RealmRecord, proposal: Ballot) -> bool:
    """Return whether this region has a possibly committed command that the candidate lacks.

    A command with segment data commits only where that data is, and unless it is passable, no later command commits
    before it. Whatever a witness has from that point on was therefore never acknowledged, unless a data region has it
    too.
    """
    primary = region_rows.find_region(state, realm.primary)
    if (
        primary is None
        or realm.primary in {proposal.region, state.volume.region}
        or primary.applied <= proposal.reached
    ):
        return False
    if not region_rows.is_witness(state) or proposal.voters != realm.voters:
        return True
    if proposal.reached < witness_log.begins(primary):
        return True
    return bool(witness_log.inheritable_commands(state, primary, proposal.reached))


def promise(state: State, op: Promise) -> Done:
    """Renew the promise to a region for the realms in which it is still supported. The value is their number."""
    known = region_rows.realms(state)
    supported = [
        known[number] for number, epoch in op.realms if number in known and latest(known[number]) == (epoch, op.region)
    ]
    for realm in supported:
        _record_promise(state, realm, latest(realm)[0], op.region)
    return Done(value=len(supported))


def cast_vote(state: State, op: CastVote) -> Done:
    """Record a vote for a candidate.

    Raises:
        NamespaceRefusal: ESTALE if the state has changed since the vote was decided.
    """
    realm = region_rows.realms(state).get(op.ballot.realm)
    if realm is None or realm.renewed != op.seen or objection(state, op.ballot):
        raise NamespaceRefusal(errno.ESTALE)
    _record_promise(state, realm, op.ballot.epoch, op.ballot.region)
    return Done()


def yield_primary(state: State, op: YieldPrimary) -> Done:
    """Accept the primary that has replaced this region, unless a later one is known."""
    realm = region_rows.realms(state).get(op.realm)
    if (
        realm is not None
        and realm.primary == state.volume.region != op.primary
        and (op.epoch, op.primary) > latest(realm)
    ):
        _record_promise(state, realm, op.epoch, op.primary)
    return Done()


def _record_promise(state: State, realm: RealmRecord, epoch: int, region: RegionId) -> None:
    updated = replace(realm, changed=state.index, promised=epoch, promised_to=region, renewed=state.index)
    region_rows.put_realm(state, updated)


def is_known(state: State, realm: RealmRecord) -> bool:
    """Return whether a majority of the former voters know from this primary that voting has ended."""
    voters = [region for region in region_rows.regions(state) if region.id in realm.former_voters]
    aware = sum(region.id == state.volume.region or region.acked >= realm.ended for region in voters)
    return 2 * aware > len(realm.former_voters)


def end_voting(state: State, op: EndVoting) -> Done:
    """End voting for a realm, so that its primary no longer needs a lease.

    Raises:
        NamespaceRefusal: ESTALE if the primary or epoch has changed, or the realm has voters again.
    """
    realm = region_rows.realms(state).get(op.realm)
    if realm is None or (realm.primary, realm.epoch) != (state.volume.region, op.epoch) or realm.voters:
        raise NamespaceRefusal(errno.ESTALE)
    if realm.former_voters:
        region_rows.put_realm(state, replace(realm, changed=state.index, former_voters=()))
    return Done()
