"""Read consistency levels: the volume default, or a level that new inodes copy from their directory.

A file that moves to another directory takes that directory's level. A directory that moves keeps its own.
"""

import errno

from dwd.model.cluster import ReadLevel
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.limits import READ_LEVELS_AT_ONCE_MAX
from dwd.statemachine.schema.commands import SetReadLevel, SetVolumeReadLevel
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State


def set_read_level(state: State, op: SetReadLevel) -> Done:
    """Set the read level of some inodes. The outcome's value is the number that changed."""
    if len(op.numbers) > READ_LEVELS_AT_ONCE_MAX:
        raise NamespaceRefusal(errno.EINVAL)
    changed = 0
    for number in op.numbers:
        inode = state.find_inode(number)
        if inode is not None and inode.read_level != op.level:
            state.change(inode, read_level=op.level)
            changed += 1
    if changed and op.level is not None:
        state.volume.has_read_levels = True
    return Done(value=changed)


def set_volume_read_level(state: State, op: SetVolumeReadLevel) -> Done:
    """Set the read level for inodes that have none of their own."""
    state.volume.read_level = op.level
    return Done()


def effective(state: State, number: InodeNumber) -> ReadLevel:
    """Return the read level of an inode, or the volume default if it has none or does not exist."""
    default = state.volume.read_level
    if not state.volume.has_read_levels:
        return default
    inode = state.find_inode(number)
    return default if inode is None or inode.read_level is None else inode.read_level
