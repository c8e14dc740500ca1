"""Epochs, which identify each start of a daemon and the segments written during it.

An epoch is issued only once. A segment can be committed only while its epoch is the latest of the node that opened it,
and that node has not been removed. Shards left on bricks by an earlier start or by a removed node may be swept, so a
late command must not refer to them.
"""

import errno

from dwd.model.cluster import FIRST_NODE
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import Epoch, NodeId
from dwd.model.partition_ids import epoch_of
from dwd.model.segment import Segment
from dwd.statemachine.schema.commands import OpenEpoch
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State


def open_epoch(state: State, op: OpenEpoch) -> Done:
    """Issue the next epoch to a node."""
    epoch = Epoch(state.volume.epoch + 1)
    state.volume.epoch = epoch
    if op.node:
        if _opener(state, epoch) != op.node:
            state.put_epoch(epoch, op.node)
        state.put_newest_epoch(op.node, epoch)
    return Done(value=epoch)


def _opener(state: State, epoch: Epoch) -> NodeId:
    row = state.epoch_row(epoch)
    return NodeId(0) if row is None else row.node


def epoch_opener(state: State, epoch: Epoch) -> NodeId:
    """Return the node that opened an epoch. Epochs from before multi-node support belong to the first node."""
    return _opener(state, epoch) or FIRST_NODE


def check_epoch(state: State, segment: Segment | None) -> None:
    """Check that a segment's epoch is still current.

    Raises:
        NamespaceRefusal: ESTALE if the daemon that wrote it has since restarted or been removed.
    """
    if segment is None:
        return
    if is_over(state, epoch_of(segment.id)):
        raise NamespaceRefusal(errno.ESTALE)


def is_over(state: State, epoch: Epoch) -> bool:
    """Return whether an epoch's node has opened a newer one or was removed, so its segments cannot commit."""
    node = state.find_node(epoch_opener(state, epoch))
    if node is not None and not node.is_present:
        return True
    if epoch == state.volume.epoch:
        return False  # the latest epoch overall, which is always the case on a single node
    newest = state.newest_epoch(_opener(state, epoch))
    return newest is not None and newest != epoch
