"""The creation of many inodes, with their final names and attributes, by one command (ADR 64)."""

import errno

from dwd.model.cluster_version import COMBINED_CHANGES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import sequence_of
from dwd.statemachine.namespace import attributes, scopes, tree
from dwd.statemachine.schema.commands import MakeNode, MakeNodes
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State


def make_nodes(state: State, op: MakeNodes) -> Done:
    """Apply each part that can be applied, as separate commands would."""
    if state.version < COMBINED_CHANGES or not state.session or any(new.size is not None for new, _ in op.attributes):
        raise NamespaceRefusal(errno.EINVAL)
    latest: dict[InodeNumber, Inode] = {}
    first_error, scope = 0, scopes.of_session(state)
    for part, time in op.parts:
        state.time = time
        try:
            if scope is not None:
                scopes.confine(state, scope, part)
            done = _make_reserved(state, part) if isinstance(part, MakeNode) else attributes.set_attributes(state, part)
        except NamespaceRefusal as refusal:
            first_error = first_error or refusal.number
        else:
            for inode in done.inodes:
                latest[inode.number] = inode
    return Done(tuple(latest.values()), value=first_error)


def _make_reserved(state: State, node: MakeNode) -> Done:
    if (sequence_of(node.number) if state.partitions.in_use else node.number) >= state.volume.next_number:
        raise NamespaceRefusal(errno.ESTALE)
    return tree.make_node(state, node)
