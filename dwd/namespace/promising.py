"""Which region this one stands by as the home of a realm that fails over: its word and its votes, which are durable.

Rules: in one epoch a region stands by one other, and never again by who had an earlier epoch. It votes for nobody who
lacks something that it has itself of the last home: what most regions had is in whoever most of them vote for. A home
votes for nobody: it hears of the next one. When a vote may be given at all is a matter of clocks (dwd/geo/leases.py).
"""

import errno

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.namespace import region_rows, witnessing
from dwd.namespace.outcomes import Done
from dwd.namespace.records import RealmRecord
from dwd.namespace.region_commands import Ballot, CastVote, EndVoting, GiveWay, Promise
from dwd.namespace.state import State


def latest(realm: RealmRecord) -> tuple[int, RegionId]:
    """The epoch that this region knows of, and whose it is."""
    return max((realm.epoch, realm.home), (realm.promised, realm.promised_to))


def is_given_up(state: State, home: RegionId) -> bool:
    """Whether this region would have another one take its place: what comes from there now counts for nothing.

    Else a home could acknowledge what we have, and had not when we voted.
    """
    return any(one.home == home != latest(one)[1] for one in region_rows.realms(state).values())


def has_given_way(state: State, realm: RealmRecord) -> bool:
    """Whether this region was told of another home in its place: of a realm, or of one that it may be a stray in."""
    known = region_rows.realms(state)
    for _ in known:
        if realm.home == state.volume.region != latest(realm)[1]:
            return True
        if realm.above == realm.id or realm.above not in known:
            break
        realm = known[realm.above]
    return False


def ballot(state: State, realm: RealmRecord, epoch: int) -> Ballot | None:
    """What this region says when it stands; None: it cannot, for it is no voter, or has no data, or a mixture."""
    me, home = state.volume.region, region_rows.find_region(state, realm.home)
    if me not in realm.voters or region_rows.is_witness(state):
        return None
    if home is None or home.torn or realm.stray is not None:
        return None
    reached = state.index if realm.home == me else home.applied
    return Ballot(realm.id, epoch, me, (realm.epoch, realm.home), LogIndex(reached), realm.voters)


def objection(state: State, asked: Ballot) -> str:
    """Why this region does not vote so; empty: it may."""
    realm = region_rows.realms(state).get(asked.realm)
    if realm is None:
        return "it does not know that realm"
    if realm.home == state.volume.region != asked.region:
        return "it is its home"
    epoch, region = latest(realm)
    if asked.epoch <= epoch:
        return f"it stands by region {region} in epoch {epoch}"
    if asked.last != (realm.epoch, realm.home):
        return "" if asked.last > (realm.epoch, realm.home) else "it knows of a later home"
    return "it has more of the last home" if _has_more(state, realm, asked) else ""


def _has_more(state: State, realm: RealmRecord, asked: Ballot) -> bool:
    """Whether something that most regions may have confirmed is here, and not there.

    A command with bytes counted only where these are, and unless it is passable nothing behind it counted before it
    did: what a witness has from there on was never acknowledged, unless somebody with data has it, too.
    """
    home = region_rows.find_region(state, realm.home)
    if home is None or realm.home in {asked.region, state.volume.region} or home.applied <= asked.reached:
        return False
    if not region_rows.is_witness(state) or asked.voters != realm.voters:
        return True
    if asked.reached < witnessing.begins(home):
        return True
    return bool(witnessing.handed_on(state, home, asked.reached))


def promise(state: State, op: Promise) -> Done:
    """Go on standing by a region, where we do; the value counts the realms for which that is so."""
    known = region_rows.realms(state)
    ours = [
        known[number] for number, epoch in op.realms if number in known and latest(known[number]) == (epoch, op.region)
    ]
    for realm in ours:
        _stand_by(state, realm, latest(realm)[0], op.region)
    return Done(value=len(ours))


def cast_vote(state: State, op: CastVote) -> Done:
    """Stand by another region. Raises NamespaceRefusal(ESTALE): since that was decided something else came in."""
    realm = region_rows.realms(state).get(op.ballot.realm)
    if realm is None or realm.renewed != op.seen or objection(state, op.ballot):
        raise NamespaceRefusal(errno.ESTALE)
    _stand_by(state, realm, op.ballot.epoch, op.ballot.region)
    return Done()


def give_way(state: State, op: GiveWay) -> Done:
    """Stand by the home that has taken our place, unless something later is known."""
    realm = region_rows.realms(state).get(op.realm)
    if realm is not None and realm.home == state.volume.region != op.home and (op.epoch, op.home) > latest(realm):
        _stand_by(state, realm, op.epoch, op.home)
    return Done()


def _stand_by(state: State, realm: RealmRecord, epoch: int, region: RegionId) -> None:
    said = replace(realm, changed=state.index, promised=epoch, promised_to=region, renewed=state.index)
    region_rows.put_realm(state, said)


def is_known(state: State, realm: RealmRecord) -> bool:
    """Whether most of those who voted have heard from this region, the home, that they do so no more."""
    voters = [one for one in region_rows.regions(state) if one.id in realm.former_voters]
    aware = sum(one.id == state.volume.region or one.acked >= realm.ended for one in voters)
    return 2 * aware > len(realm.former_voters)


def end_voting(state: State, op: EndVoting) -> Done:
    """From now on the home needs nobody's word. Raises NamespaceRefusal(ESTALE): it is another one, or others vote."""
    realm = region_rows.realms(state).get(op.realm)
    if realm is None or (realm.home, realm.epoch) != (state.volume.region, op.epoch) or realm.voters:
        raise NamespaceRefusal(errno.ESTALE)
    if realm.former_voters:
        region_rows.put_realm(state, replace(realm, changed=state.index, former_voters=()))
    return Done()
