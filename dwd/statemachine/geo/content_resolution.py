"""Resolution of concurrent writes to a file. Each version is kept intact and never mixed with another."""

from collections.abc import Iterable
from itertools import takewhile

from msgspec.structs import replace

from dwd.model.ids import InodeNumber, SegmentId
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.region import ConflictKind, Stamp
from dwd.model.segment import PackedRange
from dwd.statemachine.geo.changes import NOBODY, is_kept, kept_number, maker
from dwd.statemachine.geo.name_resolution import NameResolver
from dwd.statemachine.namespace import files, tree
from dwd.statemachine.schema import keys, merge_rows, records
from dwd.statemachine.schema.commands import FileData, SetAttributes, StoreData
from dwd.statemachine.schema.merge_rows import Touch, touches
from dwd.statemachine.schema.outcomes import Done


class ContentResolver(NameResolver):
    """Content conflict resolution: a file is restored to what the writer saw before its write is applied."""

    def _store(self, op: StoreData) -> None:
        for at, file in enumerate(op.files):
            if file.ranges or file.inline:
                self._restore_origin_view(file.number, at)
        if self._change.pieces is None:
            self._do(op)
        else:
            self._note(op, self._rewrite_extents(op, self._change.pieces))

    def _rewrite_extents(self, op: StoreData, pieces: Iterable[files.Pieces]) -> Done:
        """Write data back into files after a rollback removed it."""
        state, written = self._state, []
        edit = files.ExtentEdit(state)
        for file, file_pieces in zip(op.files, pieces, strict=True):
            inode = state.find_inode(file.number)
            if inode is not None and inode.is_regular and file != FileData(file.number):
                written.append(files.lay(state, edit, inode, file, file_pieces))
                for _, extent in file_pieces:
                    edit.add_reference(extent)
        edit.finish()
        return Done(tuple(written))

    def _set_attributes(self, op: SetAttributes) -> None:
        number = merge_rows.directory_of(self._state, op.number)
        if op.size is not None:
            self._restore_origin_view(number, 0)
        self._do(replace(op, number=number))

    def _restore_origin_view(self, number: InodeNumber, at: int) -> None:
        """Restore a file to what this change's region saw, moving concurrent writes to a conflict copy.

        The last write that the region had seen determines the restored content.
        """
        state = self._state
        if is_kept(number) and state.find_inode(number) is None:
            self._recreate_conflict_copy(number, at)
        inode = state.inode(number)
        if not inode.is_regular:
            return
        if not inode.links:
            had_name = any(self._change.meant[at : at + 1])  # a removal that it saw may have had no effect there
            if not (had_name or self._unseen(number, Touch.REMOVED)):
                return
            self._attach(inode, *self._last_location(inode))
            self._conflict(ConflictKind.REMOVAL, number, self._change.stamp.region, NOBODY)
        written = (
            touch for touch in merge_rows.touches_newest_first(state, number) if touch[1].effects & Touch.CONTENT
        )
        unseen = list(takewhile(lambda touch: not self._saw(touch[0]), written))[::-1]
        if not unseen:
            return
        stamp, last = unseen[-1]
        kept = self._create_conflict_copy(state.inode(number), kept_number(stamp, last.position))
        self._discard(unseen[0][1].conflict_copy)
        self._undo_writes(number, [stamp for stamp, _ in reversed(unseen)])
        self._touch(number, Touch.CONTENT, at)
        self.touches[number] = replace(self.touches[number], position=at, conflict_copy=kept)

    def _create_conflict_copy(self, inode: Inode, number: InodeNumber) -> InodeNumber:
        """Create a conflict copy of a file and return its number, or 0 if the file is empty or copies are disabled."""
        if not inode.size:
            return NOBODY
        if not self._keeps_losers(inode):
            merge_rows.count_lost(self._state)
            return NOBODY
        if self._state.may_have_tombstones(inode.number):  # its allocation may be only an upper bound
            extents = self._state.extents(inode.number, 0, FILE_BYTES_MAX)
            inode = replace(inode, allocated=sum(extent.length for _, extent in extents))
        self._create_copy_inode(inode, inode, number)
        self._share(inode.number, number)
        return number

    def _create_copy_inode(self, inode: Inode, like: Inode, number: InodeNumber) -> None:
        """Create the inode and directory entry of a conflict copy next to `inode`."""
        state = self._state
        names = merge_rows.names(state, inode)
        parent, wanted = names[0][:2] if names else self._last_location(inode)
        name = self._free_name(parent, wanted, maker(number), is_directory=False)
        made = state.put_inode(replace(like, changed=state.index, number=number, links=1))
        state.volume.inodes += 1
        state.put_entry(parent, name, made)
        directory = tree.change_directory(state, state.inode(parent), 1)
        for key, raw in list(state.store.range(*keys.rows_of(b"X", inode.number))):
            state.put_xattr(number, keys.xattr_name(key), records.XATTR.decode(raw).value)
        self.inodes.update({number: made, parent: directory})
        self._touch(number, Touch.OTHER)
        self._touch(parent, Touch.FILLED)
        self._conflict(ConflictKind.CONTENT, number, maker(number), inode.number)

    def _recreate_conflict_copy(self, number: InodeNumber, at: int) -> None:
        """Create a conflict copy that the writer's region had and this region lacks, so that it can be written."""
        original = self._state.inode(self._change.meant[at])
        self._create_copy_inode(original, replace(original, size=0, allocated=0), number)

    def _share(self, source: InodeNumber, number: InodeNumber) -> None:
        """Make a conflict copy refer to the same segment data as its source, until that data is compacted."""
        state = self._state
        edit = files.ExtentEdit(state)
        placed: dict[SegmentId, list[PackedRange]] = {}
        for offset, extent in list(state.extents(source, 0, FILE_BYTES_MAX)):
            edit.share(number, offset, extent)
            if not extent.inline:
                placed.setdefault(extent.segment, []).append(PackedRange(number, offset, extent.length, extent.at))
        edit.finish()
        for segment, more in placed.items():
            known = state.contents(segment)
            state.put_contents(segment, (*known, *(packed_range for packed_range in more if packed_range not in known)))

    def _discard(self, number: InodeNumber) -> None:
        """Delete a conflict copy whose content is returning to the original, unless the copy has been touched since."""
        state = self._state
        if not number:
            return
        self._touch(number, Touch.OTHER)  # even if it is kept: later changes must not affect this decision
        if len(touches(state, number)) != 1:
            return
        inode = state.find_inode(number)
        location = None if inode is None else self._only_location(inode)
        if location is None:
            return
        state.delete_entry(*location)
        self.inodes[location[0]] = tree.change_directory(state, state.inode(location[0]), -1)
        edit = files.ExtentEdit(state)
        edit.cut(number, 0, FILE_BYTES_MAX)
        edit.finish()
        for key, _ in list(state.store.range(*keys.rows_of(b"X", number))):
            state.delete(key)
        state.delete(keys.inode(number))
        state.delete(keys.conflict(number))
        state.volume.inodes -= 1

    def _undo_writes(self, number: InodeNumber, stamps: Iterable[Stamp]) -> None:
        """Undo these changes' writes to one file, newest first, leaving the change records in place."""
        state = self._state
        edit = files.ExtentEdit(state)
        before: Inode | None = None
        for stamp in stamps:
            raw = state.store.get(keys.change(stamp))
            rows = () if raw is None else merge_rows.CHANGE.decode(raw).before
            for key, old in rows:
                if key[:1] in b"E57" and keys.number_of(key) == number:
                    edit.restore(key, old)
                elif key == keys.inode(number) and old is not None:
                    before = records.INODE.decode(old)
                elif key == keys.inode(number) and merge_rows.is_by_name(state):
                    # The file was created for that write. Older versions keep its size, and all nodes must behave
                    # alike.
                    before = replace(state.inode(number), size=0, allocated=0)
            edit.finish_rollback()
        edit.finish()
        if before is not None:
            inode = state.inode(number)
            state.change(inode, size=before.size, allocated=before.allocated, content=state.content_version)
