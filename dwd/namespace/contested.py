"""Versions of a file that people are to choose from: where the policy is `manual`, neither goes before they have.

Rules: it is the region whose user would remove one that refuses, for there it is known that somebody must choose. What
another region did before it knew is a change like any other, and removes nothing that it had not seen. Writing to a
version goes on: a program that has it open knows nothing of regions.
"""

import errno
from typing import Final

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.namespace import merge_rows, region_rows
from dwd.namespace.change_effects import POLICY
from dwd.namespace.changes import NOBODY
from dwd.namespace.commands import Rename, Shippable, Unlink
from dwd.namespace.merge_rows import ConflictRecord
from dwd.namespace.state import State

MANUAL: Final = b"manual"
_LOOKED_AT_MAX: Final = 1 << 20  # conflicts; of more the first are safe


def is_manual(state: State, number: InodeNumber) -> bool:
    """Whether people choose between the versions of a file."""
    realm = region_rows.realms(state).get(region_rows.realm_of(state, number))
    return state.find_xattr(ROOT if realm is None else realm.root, POLICY) == MANUAL


def check_not_contested(state: State, operation: Shippable, but: InodeNumber = NOBODY) -> None:
    """Raises NamespaceRefusal(EBUSY): a version would lose its last name, and nobody has chosen yet.

    `but`: a conflict that is about to be settled.
    """
    match operation:
        case Unlink(parent=parent, name=name) | Rename(new_parent=parent, new_name=name, exchange=False):
            there = state.find_entry(parent, name)
        case _:
            return
    if there is None or not is_manual(state, there.number) or state.inode(there.number).links != 1:
        return
    conflicts = merge_rows.conflicts(state, NOBODY, _LOOKED_AT_MAX)
    if any(kept != but and _is_open(state, there.number, kept, record) for kept, record in conflicts):
        raise NamespaceRefusal(errno.EBUSY)


def _is_open(state: State, number: InodeNumber, kept: InodeNumber, record: ConflictRecord) -> bool:
    """Whether a file is a version in a conflict that nobody has ended."""
    if record.is_settled or number not in {kept, record.other}:
        return False
    both = [state.find_inode(one) for one in (kept, record.other) if one]
    return all(one is not None and one.links for one in both)
