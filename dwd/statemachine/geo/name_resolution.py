"""Resolution of directory entries that two regions created, moved or removed concurrently."""

import errno
import stat

from msgspec.structs import replace

from dwd.model.cluster_version import DATA_PROTECTION
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.region import ConflictKind, RegionId
from dwd.model.upload_names import TEMPORARY_NAME
from dwd.statemachine.geo import hybrid_clock
from dwd.statemachine.geo.change_effects import ChangeEffects, EntryLocation
from dwd.statemachine.geo.changes import NOBODY, maker
from dwd.statemachine.geo.conflict_names import conflict_names, has_portable_names, portable_conflict_names
from dwd.statemachine.namespace import policies, tree
from dwd.statemachine.schema import keys, merge_rows, region_rows
from dwd.statemachine.schema.commands import Link, MakeNode, RemoveDirectory, Rename, Unlink
from dwd.statemachine.schema.merge_rows import Touch, touches


class NameResolver(ChangeEffects):
    """Name conflict resolution: a change never removes anything that its region had not seen."""

    def _live_directory(self, number: InodeNumber) -> InodeNumber:
        """Return the live directory for a number, restoring it and its ancestors if they were concurrently removed."""
        state = self._state
        removed: dict[InodeNumber, tuple[Inode, bytes]] = {}
        directory = state.inode(merge_rows.directory_of(state, number))
        while not directory.links:
            if directory.number in removed:
                raise NamespaceRefusal(errno.ELOOP)
            parent, name = self._removed_from(directory)
            removed[directory.number] = directory, name
            directory = state.inode(merge_rows.directory_of(state, parent))
        living = directory.number
        for directory, name in reversed(removed.values()):
            living = self._revive(directory, living, name)
        return living

    def _revive(self, directory: Inode, parent: InodeNumber, name: bytes) -> InodeNumber:
        """Relink a removed directory, or merge it into the directory that now has its name."""
        state, number = self._state, directory.number
        existing = state.find_entry(parent, name)
        if existing is not None and stat.S_ISDIR(existing.kind):
            merge_rows.put_merged(state, number, existing.number)
            self._touch(existing.number, Touch.FILLED)
            return existing.number
        self._attach(directory, parent, name)
        return number

    def _last_location(self, inode: Inode) -> EntryLocation:
        """Return the directory and name that an unlinked inode last had."""
        parent, name = self._removed_from(inode)
        return self._live_directory(parent), name

    def _removed_from(self, inode: Inode) -> EntryLocation:
        for _, touch in reversed(touches(self._state, inode.number)):
            if touch.effects & Touch.REMOVED:
                return touch.parent, touch.name
        raise NamespaceRefusal(errno.ENOENT)

    def _attach(self, inode: Inode, parent: InodeNumber, wanted: bytes) -> None:
        """Add a link to an existing inode, which may be an orphan."""
        state = self._state
        name = self._claim_name(parent, wanted, inode.number, is_directory=inode.is_directory)
        if not inode.links:
            state.forget_orphan(inode.number)
        links = 2 if inode.is_directory else inode.links + 1
        new_parent = parent if inode.is_directory else NOBODY
        attached = state.change(state.inode(inode.number), links=links, parent=new_parent, ctime=state.time)
        state.put_entry(parent, name, attached)
        directory = tree.change_directory(state, state.inode(parent), 1, links=1 if inode.is_directory else 0)
        self.inodes.update({inode.number: attached, parent: directory})
        self._touch(parent, Touch.FILLED)
        self._record_name_conflict(inode.number, parent, name, wanted)

    def _claim_name(self, parent: InodeNumber, name: bytes, number: InodeNumber, *, is_directory: bool) -> bytes:
        """Make `name` available to an inode if possible, and return the name that the inode gets.

        An existing directory keeps the name. Otherwise the later change wins it, and the existing file is renamed to a
        conflict name.
        """
        existing = self._state.find_entry(parent, name)
        if existing is None:
            return name
        if stat.S_ISDIR(existing.kind):
            return self._free_name(parent, name, maker(number), is_directory=is_directory)
        self._displace(parent, name, number)
        return name

    def _free_name(self, parent: InodeNumber, name: bytes, loser: RegionId, *, is_directory: bool) -> bytes:
        region = region_rows.find_region(self._state, loser)
        region_name = f"region {loser}" if region is None else region.name
        if self._state.version >= DATA_PROTECTION:
            self._touch(NOBODY, Touch.OTHER)  # order this change with the one that sets PORTABLE_NAMES
        is_portable = has_portable_names(self._state, self._state.inode(parent).realm)
        candidates = (portable_conflict_names if is_portable else conflict_names)(
            name, region_name, hybrid_clock.time_of(self._state, self._change.stamp.time), is_directory=is_directory
        )
        return next(candidate for candidate in candidates if self._state.find_entry(parent, candidate) is None)

    def _record_name_conflict(self, number: InodeNumber, parent: InodeNumber, name: bytes, wanted: bytes) -> None:
        """Record a name conflict if an inode did not get its intended name."""
        if name != wanted:
            merge_rows.put_name(self._state, number, parent, name, wanted)
            existing = self._state.entry(parent, wanted)
            self._conflict(ConflictKind.NAME, number, maker(number), existing.number)

    def _displace(self, parent: InodeNumber, name: bytes, winner: InodeNumber) -> None:
        """Free a name that is held by a file that this change's region had not seen there."""
        state = self._state
        existing = state.inode(state.entry(parent, name).number)
        if not self._keeps_losers(existing):
            merge_rows.count_lost(state)
            self._do(Unlink(parent, name))
            return
        other = self._free_name(parent, name, maker(existing.number), is_directory=False)
        state.delete_entry(parent, name)
        state.put_entry(parent, other, existing)
        merge_rows.put_name(state, existing.number, parent, other, name)
        self._touch(existing.number, Touch.OTHER)
        self._conflict(ConflictKind.NAME, existing.number, maker(existing.number), winner)

    def _locate(self, parent: InodeNumber, name: bytes, number: InodeNumber) -> EntryLocation | None:
        """Return the current location of the entry that linked `name` to this inode, or None if it is gone."""
        existing = self._state.find_entry(parent, name)
        if existing is not None and existing.number == number:
            return parent, name
        inode = self._state.find_inode(number)
        known = [] if inode is None else merge_rows.names(self._state, inode)
        return next(
            ((parent, shown) for link_parent, shown, wanted in known if (link_parent, wanted) == (parent, name)), None
        )

    def _make(self, op: MakeNode) -> None:
        state = self._state
        parent = self._live_directory(op.parent)
        existing = state.find_entry(parent, op.name)
        if existing is not None and stat.S_ISDIR(existing.kind) and stat.S_ISDIR(op.mode):
            merge_rows.put_merged(state, op.number, existing.number)
            self._touch(existing.number, Touch.FILLED)
            return
        name = self._claim_name(parent, op.name, op.number, is_directory=stat.S_ISDIR(op.mode))
        self._do(replace(op, parent=parent, name=name))
        self._record_name_conflict(op.number, parent, name, op.name)

    def _link(self, op: Link) -> None:
        inode, parent = self._state.inode(op.number), self._live_directory(op.parent)
        existing = self._state.find_entry(parent, op.name)
        if existing is None or existing.number != op.number:
            self._attach(inode, parent, op.name)

    def _remove(self, op: Unlink | RemoveDirectory) -> None:
        number = merge_rows.directory_of(self._state, self._change.meant[0])
        location = self._locate(merge_rows.directory_of(self._state, op.parent), op.name, number)
        if location is not None:
            self._remove_at(location, self._state.inode(number))

    def _remove_at(self, location: EntryLocation, inode: Inode) -> None:
        """Remove an entry, unless its inode has changes that this change's region had not seen."""
        if self._has_unseen_changes(inode):
            if inode.is_regular:
                self._conflict(ConflictKind.REMOVAL, inode.number, maker(inode.number), NOBODY)
            return
        self._do((RemoveDirectory if inode.is_directory else Unlink)(*location))

    def _has_unseen_changes(self, inode: Inode) -> bool:
        if inode.is_directory:
            numbers = (inode.number, keys.share_of(inode.number))
            return inode.size > 0 or any(self._unseen(number, Touch.FILLED) for number in numbers)
        # if another link is gone, this one was not meant to be the last
        conflicting_touches = Touch.CONTENT | Touch.UNNAMED
        had_others = self._change.meant.count(inode.number) > 1  # two of its links may have been merged
        if inode.links > 1 or not (had_others or self._unseen(inode.number, conflicting_touches)):
            return False
        if not self._keeps_losers(inode):
            merge_rows.count_lost(self._state)
            return False
        return True

    def _rename(self, op: Rename) -> None:
        state = self._state
        number, victim = (merge_rows.directory_of(state, inode) for inode in self._change.meant[:2])
        moved, target = state.inode(number), self._live_directory(op.new_parent)
        self._moved(moved)
        tree.check_no_cycle(state, moved, target)
        parent = merge_rows.directory_of(state, op.parent)
        source = self._locate(parent, op.name, number)
        if op.exchange:
            if source == (parent, op.name) and self._locate(target, op.new_name, victim) == (target, op.new_name):
                self._do(replace(op, parent=parent, new_parent=target))
            return
        existing = state.find_entry(target, op.new_name)
        if existing is not None and existing.number == number:
            return
        if existing is not None and TEMPORARY_NAME.fullmatch(op.name):
            policies.on_upload(state, state.inode(number), state.inode(existing.number), target)
        self._replace(victim, target, op.new_name)
        source = source or self._only_location(state.inode(number))
        if source is None:
            self._attach(state.inode(number), target, op.new_name)
            return
        name = self._claim_name(target, op.new_name, number, is_directory=moved.is_directory)
        self._do(Rename(*source, target, name))
        self._record_name_conflict(number, target, name, op.new_name)

    def _replace(self, victim: InodeNumber, parent: InodeNumber, name: bytes) -> None:
        """Remove the inode that this change's region saw at the target of a rename."""
        location = self._locate(parent, name, victim) if victim else None
        if location is not None:
            inode = self._state.inode(victim)
            if not self._has_unseen_changes(inode):
                self._do((RemoveDirectory if inode.is_directory else Unlink)(*location))

    def _only_location(self, inode: Inode) -> EntryLocation | None:
        """Return the only link of a concurrently moved inode, or None, in which case the caller adds a link."""
        places = [(parent, name) for parent, name, _ in merge_rows.names(self._state, inode)]
        return places[0] if len(places) == 1 else None
