"""Sparse files: punching holes, growing files and finding data. Nothing is reserved for a hole."""

import errno
from typing import Final

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode, without_privileges
from dwd.model.limits import EXTENTS_EDITED_MAX, FILE_BYTES_MAX
from dwd.statemachine.namespace import retention
from dwd.statemachine.namespace.files import ExtentEdit
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.file_commands import Allocate
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State

_CAPABILITIES: Final = b"security.capability"
_SCAN_EXTENTS: Final = 1024  # per query


def allocate(state: State, op: Allocate) -> Done:
    """Apply an Allocate command."""
    inode = regular_file(state, op.number)
    retention.check_unsealed(inode)
    end = op.offset + op.length
    if end > FILE_BYTES_MAX:
        raise NamespaceRefusal(errno.EFBIG)
    size, allocated = max(inode.size, end) if op.extend else inode.size, inode.allocated
    if op.punch:
        end = end if state.origin else bounded_end(state, op.number, op.offset, end)
        edit = ExtentEdit(state)
        allocated -= edit.cut(op.number, op.offset, end, sizes=(inode.size, allocated))
        edit.finish()
    return Done((modified(state, inode, size, allocated, privileged=op.privileged),), value=end - op.offset)


def regular_file(state: State, number: InodeNumber) -> Inode:
    """Return a regular file. Raises NamespaceRefusal (ENOENT, EISDIR or EINVAL) otherwise."""
    inode = state.inode(number)
    if not inode.is_regular:
        raise NamespaceRefusal(errno.EISDIR if inode.is_directory else errno.EINVAL)
    return inode


def bounded_end(state: State, number: InodeNumber, start: int, end: int) -> int:
    """Return the end of the longest prefix of [start, end) in which one command may remove the extents."""
    end = searchable_end(state, number, start, end)
    rows = list(state.extents(number, start + 1, end, EXTENTS_EDITED_MAX))
    return rows[-1][0] if len(rows) == EXTENTS_EDITED_MAX else end


def searchable_end(state: State, number: InodeNumber, start: int, end: int) -> int:
    """Return the end of the longest prefix of [start, end) in which one command may skip the tombstones."""
    return min(end, state.tombstones_end(number, start, EXTENTS_EDITED_MAX) or end)


def modified(state: State, inode: Inode, size: int, allocated: int, *, privileged: bool) -> Inode:
    """Store a file whose contents changed. As a write does, this updates its times and removes its privileges."""
    xattr_bytes = inode.xattr_bytes
    capabilities = state.find_xattr(inode.number, _CAPABILITIES) if xattr_bytes else None
    if capabilities is not None:
        state.delete(keys.xattr(inode.number, _CAPABILITIES))
        xattr_bytes -= len(_CAPABILITIES) + len(capabilities)
    mode, now = inode.mode if privileged else without_privileges(inode.mode), state.time
    inode = replace(inode, size=size, allocated=allocated, content=state.content_version)
    return state.change(inode, mode=mode, xattr_bytes=xattr_bytes, mtime=now, ctime=now)


def find_data(state: State, inode: Inode, offset: int, until: int = 0) -> tuple[int, int, bool]:
    """Return the first run of data at or after `offset` as (start, end, complete).

    Without further data, start and end are the file size. An incomplete run may continue at its end. Data that is
    missing in this region has extents, so it is not a hole. If `until` is given, the run ends at the first extent that
    changed after that log index.
    """
    start = end = inode.size
    for count, (position, extent) in enumerate(extents_within(state, inode.number, offset, inode.size)):
        if not count:
            start = end = position
        elif position != end:
            break
        elif count == _SCAN_EXTENTS:
            return start, end, False
        if 0 < until < extent.changed:
            break
        end = position + extent.length
    return start, end, True
