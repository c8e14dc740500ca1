"""Which changes of a journal can still be applied, after a lease was lost or data could not be stored (ADR 64). Pure.

A change *conflicts* if another mount has changed what it was based on. It is then left out, together with the later
changes that concern the same inode. A file gets all of its changes and data or none. After an omission, no file is
deleted that the omitted one may have been meant to replace.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, TypeAlias

import attrs

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import Link, MakeNode, RemoveDirectory, Rename, SetAttributes, Unlink
from dwfs.cache.changes import Change

Name: TypeAlias = tuple[InodeNumber, bytes]
ABSENT: Final = InodeNumber(0)


@attrs.frozen
class Found:
    """The current state of what a journal is based on."""

    inodes: Mapping[InodeNumber, Inode]  # without those that are gone or cannot be leased
    names: Mapping[Name, InodeNumber]
    horizon: int  # later log indexes belong to changes by other mounts


@attrs.define
class Plan:
    """What is left out."""

    changes: set[int] = attrs.field(factory=set)  # by sequence number
    files: set[InodeNumber] = attrs.field(factory=set)  # whose data


def expected_names(change: Change) -> list[tuple[Name, InodeNumber, InodeNumber]]:
    """Return each name that a change uses, with the inode that it refers to before and afterward."""
    operation, inodes = change.operation, change.done.inodes
    subject = inodes[0].number
    match operation:
        case MakeNode(parent=parent, name=name) | Link(parent=parent, name=name):
            return [((parent, name), ABSENT, subject)]
        case Unlink(parent=parent, name=name) | RemoveDirectory(parent=parent, name=name):
            return [((parent, name), subject, ABSENT)]
        case Rename(parent=parent, name=name, new_parent=new_parent, new_name=new_name):
            second = inodes[min(1, len(inodes) - 1)].number  # if both names refer to one file, it is the only inode
            other = ABSENT if second in {parent, new_parent} else second
            left = other if operation.exchange or other == subject else ABSENT
            return [((parent, name), subject, left), ((new_parent, new_name), other, subject)]
        case _:
            return []


def created_by(changes: Iterable[Change]) -> set[InodeNumber]:
    """Return the inodes that these changes create."""
    return {change.operation.number for change in changes if type(change.operation) is MakeNode}


def plan_replay(
    changes: Sequence[Change], files: Collection[InodeNumber], found: Found, forbidden: Collection[InodeNumber] = ()
) -> Plan:
    """Leave out what conflicts with `found`, and the data of the `forbidden` files. `files` are those with data."""
    created = created_by(changes)
    changed = {number for number in files if number not in created and _is_rewritten(found, number)}
    unlinked = {number for change in changes for number in change.done.orphans}
    removed = {number for number in files if number in found.inodes and not found.inodes[number].links} - unlinked
    fenced = set(forbidden).intersection(files)
    # A program whose lock was lost may have removed the rollback journal of the data that is left out.
    return _plan(changes, files, _Omissions(changed | removed | fenced, keeps_removed=bool(fenced)), found)


def plan_without_data(changes: Sequence[Change], lost: Collection[InodeNumber], still_open: set[InodeNumber]) -> Plan:
    """Leave out the data of the `lost` files and what depends on it.

    A file that is `still_open` is created all the same, because its writer will get an error.
    """
    return _plan(changes, lost, _Omissions(set(lost), still_open))


def plan_without_changes(changes: Sequence[Change], files: Collection[InodeNumber], refused: set[int]) -> Plan:
    """Leave out the changes with the `refused` sequence numbers and what depends on them."""
    return _plan(changes, files, _Omissions(set(), refused=refused))


@attrs.frozen
class _Omissions:
    """What must be left out whatever the other mounts have done."""

    lost: set[InodeNumber]  # the files whose data is left out
    still_open: set[InodeNumber] = attrs.field(factory=set)
    refused: set[int] = attrs.field(factory=set)
    keeps_removed: bool = True  # after an omission, even empty files stay and no file is replaced


def _plan(
    changes: Sequence[Change], files: Collection[InodeNumber], omissions: _Omissions, found: Found | None = None
) -> Plan:
    created = created_by(changes)
    new_files = {change.done.inodes[0].number for change in changes if change.done.inodes[0].is_regular} & created
    written = {*files, *(number for change in changes for number in change.unsent)}
    lost = set(omissions.lost)
    while True:
        uncreated = (lost & created) - omissions.still_open
        # the position of data among the changes is unknown, so that of an existing file counts as the first omission
        has_omitted = not lost.intersection(files) <= created
        simulation = _Simulation(found, omissions, created, uncreated, blocked=set(lost), has_omitted=has_omitted)
        omitted = {change.sequence for change in changes if not simulation.apply(change)}
        affected = (simulation.blocked & (new_files | written)) - omissions.still_open
        if affected <= lost:
            return Plan(omitted, set(files) & (lost | simulation.missing))
        lost |= affected


@attrs.define
class _Simulation:
    """One pass over the changes. Without `found`, no other mount has changed anything."""

    found: Found | None
    omissions: _Omissions
    created: set[InodeNumber]
    uncreated: set[InodeNumber]
    blocked: set[InodeNumber]  # the inodes whose further changes are left out
    has_omitted: bool
    missing: set[InodeNumber] = attrs.field(factory=set)  # whose creation has been left out
    _names: dict[Name, InodeNumber] = attrs.field(factory=dict)
    _checked: set[InodeNumber] = attrs.field(factory=set)  # whose attributes have been compared

    def apply(self, change: Change) -> bool:
        """Apply a change to the simulated names; return False if it must be left out."""
        names, subject = expected_names(change), change.done.inodes[0].number
        for name, before, _ in names:
            if name not in self._names:
                self._names[name] = before if self.found is None else self.found.names.get(name, ABSENT)
        subjects = {subject, *(before for _, before, _ in names)} - {ABSENT}
        if self._is_possible(change, subjects) and all(self._names[name] == before for name, before, _ in names):
            self._names.update((name, after) for name, _, after in names)
            return True
        self.has_omitted = True
        if type(change.operation) is MakeNode:
            self.missing.add(subject)
        if names or not change.done.inodes[0].is_directory:
            self.blocked |= subjects
        return False

    def _is_possible(self, change: Change, subjects: set[InodeNumber]) -> bool:
        operation, numbers = change.operation, {inode.number for inode in change.done.inodes}
        if type(operation) is MakeNode:
            if operation.number in self.uncreated:
                return False
        elif not subjects.isdisjoint(self.blocked):
            return False
        if change.sequence in self.omissions.refused or not numbers.isdisjoint(self.missing) or self._is_unsafe(change):
            return False
        return self.found is None or self._is_conflict_free(self.found, change, numbers - self.created)

    def _is_unsafe(self, change: Change) -> bool:
        """Return whether a change removes a file that is still needed because of an earlier omission."""
        if not (self.has_omitted and change.done.orphans):
            return False
        subject = change.done.inodes[0]
        may_be_original = (
            isinstance(change.operation, Unlink) and subject.size > 0 and subject.number not in self.created
        )
        return self.omissions.keeps_removed or may_be_original

    def _links_deleted_file(self, found: Found, change: Change) -> bool:
        """Return whether a change adds a name to a file whose last name another mount has removed."""
        linked = change.done.inodes[0]
        had_name = type(change.operation) is Link and linked.links > 1  # an O_TMPFILE file has none at first
        return had_name and not found.inodes[linked.number].links and linked.number not in self._names.values()

    def _is_conflict_free(self, found: Found, change: Change, existing: set[InodeNumber]) -> bool:
        """Return whether no other mount has changed the existing inodes in a way that the change would undo."""
        operation, subject = change.operation, change.done.inodes[0].number
        inodes = [found.inodes.get(number) for number in existing]
        is_gone = any(inode is None or (inode.is_directory and not inode.links) for inode in inodes)
        is_gone = is_gone or (subject in existing and self._links_deleted_file(found, change))
        if is_gone or any(_is_rewritten(found, number) for number in existing.intersection(change.done.orphans)):
            return False
        if subject not in existing or expected_names(change):
            return True
        current, before = found.inodes[subject], change.before
        if type(operation) is not SetAttributes or before is None:
            return current.changed <= found.horizon
        if (operation.size, operation.mtime) != (None, None) and _is_rewritten(found, subject):
            return False
        if subject not in self._checked and (operation.mode, operation.uid, operation.gid) != (None, None, None):
            self._checked.add(subject)
            return (current.mode, current.uid, current.gid) == (before.mode, before.uid, before.gid)
        return True


def _is_rewritten(found: Found, number: InodeNumber) -> bool:
    return number not in found.inodes or found.inodes[number].content > found.horizon
