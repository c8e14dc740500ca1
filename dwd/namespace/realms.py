"""Realms: subtrees that one region is the home of. Only there are changes of users taken (ADR 14).

Rules: every inode names its realm, which is its directory's when it is made. A change touches one realm: what would
touch two is refused (EXDEV), as between file systems, and a realm's root stays where it is (EBUSY), as a mount point.
Each new home raises the epoch of its realm; of two the one of the higher epoch is right in every region, and of two
that took over at once the higher region. A home that was given up too early goes on in a later epoch: of what is said
without the votes of others none begins one. What else is said of a realm comes in the order of its home.
"""

import errno
from collections import Counter
from collections.abc import Iterable

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import REALM_INODES_MAX, REALMS_MAX
from dwd.model.region import NO_REGION, ROOT_REALM, VOTERS_MIN, GeoLevel, RealmId, RealmMode, realm_id, realm_maker
from dwd.namespace import keys, merge_rows, outbox, records, region_rows
from dwd.namespace.commands import (
    Link,
    MakeNode,
    Operation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    Shippable,
    StoreData,
    Unlink,
)
from dwd.namespace.outcomes import Done, Outcome, Refused
from dwd.namespace.records import RealmRecord, RegionRecord
from dwd.namespace.region_commands import Confirm, PutRealm, SettleConflict
from dwd.namespace.sessions import WITH_CUTS, WITH_MIXTURES, all_apply_as
from dwd.namespace.state import State

_ACROSS = Refused(errno.EXDEV)


def touched(operation: Shippable) -> tuple[InodeNumber, ...]:  # noqa: PLR0911 - one line a command
    """The inodes whose realm a change falls under."""
    match operation:
        case MakeNode(parent=parent) | Unlink(parent=parent) | RemoveDirectory(parent=parent):
            return (parent,)
        case Link(number=number, parent=parent):
            return (number, parent)
        case Rename(parent=parent, new_parent=new_parent):
            return (parent, new_parent)
        case (
            SetAttributes(number=number)
            | SetXattr(number=number)
            | RemoveXattr(number=number)
            | SettleConflict(number=number)
        ):
            return (number,)
        case StoreData(files=files):
            return tuple(file.number for file in files)
        case PutRealm(root=root):
            return (root,)
        case Confirm():
            return ()


def may_change(state: State, operation: Shippable) -> RealmRecord | None:
    """The realm that refuses this change here: send it to that realm's home, or say EROFS. None: it is taken here."""
    if not state.volume.region:
        return None
    for number in touched(operation):
        realm = region_rows.realms(state).get(region_rows.realm_of(state, number))
        if realm is not None and not is_taken_here(state, realm):
            return realm
    return None


def is_taken_here(state: State, realm: RealmRecord) -> bool:
    """Whether users of this region may change what is in it; not while a whole sync puts other rows in their place."""
    if realm.closed or (realm.merges and pledged_to(state)):
        return False
    if realm.home == state.volume.region:
        return True
    if realm.mode is not RealmMode.ACTIVE_ACTIVE:
        return False
    return not (region_rows.is_copied(state, realm) or region_rows.is_witness(state))


def pledged_to(state: State) -> list[RegionRecord]:
    """The regions of which we lack what we have said that our next active-active change has seen (cuts.py)."""
    said = dict(merge_rows.heard(state, state.volume.region).seen)
    lacking = [one for one in region_rows.regions(state) if one.has_data and one.applied < said.get(one.id, 0)]
    return lacking if lacking and all_apply_as(state, WITH_CUTS) else []


def is_read_only(state: State, inode: Inode) -> bool:
    """Whether its home is elsewhere, and changes of it are neither taken here nor sent there."""
    realm = region_rows.realms(state).get(inode.realm) if state.volume.region else None
    return realm is not None and not (realm.forwards or is_changed_here(state, realm))


def is_changed_here(state: State, realm: RealmRecord) -> bool:
    """Whether what users of this region change in it goes through our own outbox."""
    return realm.home == state.volume.region or realm.mode is RealmMode.ACTIVE_ACTIVE


def check_one_realm(state: State, operation: Shippable) -> RealmId:
    """The realm of a change. Raises NamespaceRefusal(EXDEV, EBUSY): it would touch two, or move a realm's root."""
    first, *others = touched(operation)
    realm = region_rows.realm_of(state, first)
    if any(region_rows.realm_of(state, number) != realm for number in others):
        raise NamespaceRefusal(errno.EXDEV)
    if len(region_rows.realms(state)) > 1:
        _check_no_root(state, operation)
    return realm


def as_told(state: State, operation: Operation, outcome: Outcome) -> Outcome:
    """An outcome as a program is to hear it: what has gone is in no other realm, though check_one_realm() says so.

    That is not mended in apply(), for replicas of an older version must come to the same outcomes.
    """
    if outcome != _ACROSS or not isinstance(operation, Rename | Link):
        return outcome
    return Refused(errno.ENOENT) if None in map(state.find_inode, touched(operation)) else outcome


def _check_no_root(state: State, operation: Shippable) -> None:
    match operation:
        case RemoveDirectory(parent=parent, name=name):
            names = [(parent, name)]
        case Rename(parent=parent, name=name, new_parent=new_parent, new_name=new_name):
            names = [(parent, name), (new_parent, new_name)]
        case _:
            return
    entries = [state.find_entry(*one) for one in names]
    numbers = {entry.number for entry in entries if entry is not None}
    if any(realm.root in numbers for realm in region_rows.realms(state).values()):
        raise NamespaceRefusal(errno.EBUSY)


def next_realm(state: State) -> RealmId:
    """The id for the next realm that is made in this region."""
    me = state.volume.region
    mine = [realm for realm in region_rows.realms(state) if realm != ROOT_REALM and realm_maker(realm) == me]
    return max(mine, default=realm_id(me, 0)) + realm_id(me, 1) - realm_id(me, 0)  # type: ignore[return-value]


def put_realm(state: State, op: PutRealm) -> Done:
    """Make a realm here, take one over, or say something else of one that is at home here; the value is its epoch."""
    if op.home != state.volume.region or op.home == 0:
        raise NamespaceRefusal(errno.EROFS)
    known = region_rows.realms(state).get(op.id)
    if known is None:
        made = _made(state, op)
    elif op.epoch < known.epoch + (op.home != known.home) or op.root != known.root:
        raise NamespaceRefusal(errno.ESTALE)
    else:
        _check_voters(op, known)
        made = with_settings(state, op, known) if op.home == known.home else _taken_over(state, op, known)
    region_rows.put_realm(state, made)
    kept = region_rows.realms(state)[made.id] if all_apply_as(state, WITH_CUTS) else made  # only that says `merges`
    outbox.append(state, shown(kept), made.id)
    return Done(value=made.epoch)


def shown(realm: RealmRecord) -> PutRealm:
    """What other regions are told of a realm."""
    what = (realm.mode, realm.level, realm.forwards, realm.closed, realm.above, realm.former, realm.forked)
    return PutRealm(realm.id, realm.root, realm.home, realm.epoch, *what, realm.voters, not realm.merges)


def recorded(state: State, op: PutRealm) -> RealmRecord:
    """A realm as a command says it."""
    what = (op.mode, op.level, op.forwards, op.closed, op.above, op.former, op.forked)
    return RealmRecord(state.index, op.id, op.root, op.home, op.epoch, *what, made=state.index, voters=op.voters)


def with_settings(state: State, op: PutRealm, known: RealmRecord) -> RealmRecord:
    """The same realm with another mode or level, or a later epoch of the same home."""
    if op.voters:
        known = replace(known, former_voters=())
    elif known.voters:
        known = replace(known, former_voters=known.voters, ended=state.index)
    known = replace(known, changed=state.index, epoch=op.epoch, voters=op.voters)
    return replace(known, mode=op.mode, level=op.level, forwards=op.forwards, closed=op.closed)


def may_fail_over(op: PutRealm) -> bool:
    """Whether all that is acknowledged is in most regions."""
    return op.mode is RealmMode.HOME and op.level >= GeoLevel.QUORUM


def _check_voters(op: PutRealm, known: RealmRecord) -> None:
    """Whether these may decide who is the home.

    Raises NamespaceRefusal: what is acknowledged could go with a home (EINVAL), or others may decide it, too (EAGAIN).
    """
    if not op.voters:
        return
    if not may_fail_over(op) or len(op.voters) < VOTERS_MIN:
        raise NamespaceRefusal(errno.EINVAL)
    if op.voters != known.voters and is_leased(known):
        raise NamespaceRefusal(errno.EAGAIN)


def is_leased(realm: RealmRecord) -> bool:
    """Whether its home acknowledges under a lease only: others decide who that is, or may think so still."""
    return bool(realm.voters or realm.former_voters)


def is_promised(realm: RealmRecord) -> bool:
    """Whether what is acknowledged in it outlives its home."""
    return realm.level >= GeoLevel.QUORUM or is_leased(realm)


def goes_on(op: PutRealm, known: RealmRecord) -> bool:
    """Whether a home speaks of what it was the home of before, though in a later epoch: nothing has parted."""
    is_same = (op.home, op.former, op.forked) == (known.home, known.former, known.forked)
    return op.home == known.home and (op.epoch == known.epoch or (is_same and op.epoch > known.epoch))


def _made(state: State, op: PutRealm) -> RealmRecord:
    """A realm of a directory with all that is in it."""
    root = state.directory(op.root)
    above = region_rows.realms(state).get(root.realm)
    if above is None or above.home != op.home:
        raise NamespaceRefusal(errno.EROFS)
    if op.id != next_realm(state) or op.epoch != 1:
        raise NamespaceRefusal(errno.ESTALE)
    if above.root == root.number:
        raise NamespaceRefusal(errno.EEXIST)
    _check_voters(op, above)
    if len(region_rows.realms(state)) >= REALMS_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)
    settle(state, inhabitants(state, root), op.id)
    found = {"above": above.id, "former": NO_REGION, "forked": LogIndex(0), "reached": state.index}
    return replace(recorded(state, op), **found)


def is_mixture(state: State, realm: RealmRecord) -> bool:
    """Whether what we have of a realm is no moment of its home. An older node takes an active-active one for that."""
    home = region_rows.find_region(state, realm.home)
    if realm.stray is not None or region_rows.is_copied(state, realm):
        return True
    return home is not None and home.torn and not all_apply_as(state, WITH_MIXTURES)


def _taken_over(state: State, op: PutRealm, known: RealmRecord) -> RealmRecord:
    """We are its home now, with what we have of the one before."""
    before, me = region_rows.find_region(state, known.home), region_rows.find_region(state, op.home)
    if before is None or is_mixture(state, known):
        raise NamespaceRefusal(errno.EBUSY)
    if me is None or me.witness:
        raise NamespaceRefusal(errno.EINVAL)
    former = known.former_voters if op.voters == known.voters else ()  # else an operator says that they are lost
    ours = {
        "former": before.id,
        "forked": before.applied,
        "reached": state.index,
        "made": known.made,
        "above": known.above,
        "former_voters": former,
        "ended": state.index,
    }
    return replace(recorded(state, op), **ours)


def inhabitants(state: State, root: Inode) -> tuple[Inode, ...]:
    """A directory and all below it, but for realms that are there already: what a realm is made of.

    Raises NamespaceRefusal: it is too much for one command (ENOTEMPTY), or a file has a name outside, too (EXDEV).
    """
    found = {root.number: root}
    names: Counter[InodeNumber] = Counter()
    waiting = [root]
    while waiting:
        rows = keys.rows_of(b"D", waiting.pop().number)
        for _, raw in state.store.range(*rows, REALM_INODES_MAX + 1):
            inode = state.inode(records.ENTRY.decode(raw).number)
            if inode.realm != root.realm:
                continue
            if inode.is_directory and inode.number in found:
                raise NamespaceRefusal(errno.EXDEV)  # in a mixture it may have two names, or lie in itself
            names[inode.number] += 1
            found[inode.number] = inode
            if len(found) > REALM_INODES_MAX:
                raise NamespaceRefusal(errno.ENOTEMPTY)
            if inode.is_directory:
                waiting.append(inode)
    if any(not inode.is_directory and inode.links != names[inode.number] for inode in found.values()):
        raise NamespaceRefusal(errno.EXDEV)
    return tuple(found.values())


def settle(state: State, inodes: Iterable[Inode], realm: RealmId) -> None:
    """These are in a new realm now, and the realms that are in there are in it."""
    moved = {state.change(inode, realm=realm).number for inode in inodes}
    for one in list(region_rows.realms(state).values()):
        root = state.find_inode(one.root)
        if root is not None and one.id != realm and root.number not in moved and root.parent in moved:
            region_rows.put_realm(state, replace(one, changed=state.index, above=realm))
