"""Replicated node membership: names, locations, admin states and join tokens.

Node ids are never reused, because the record of a removed node is kept. A name belongs to at most one current node. A
token admits one key, once. A node that authenticates with that key may retry and gets the same reply, so a join can
continue after a lost reply. No node may join during a CA rotation (dwd.statemachine.cluster.ca).
"""

import errno

from msgspec.structs import replace

from dwd.model.cluster import NodeAdminState
from dwd.model.cluster_version import LARGE_CLUSTERS
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import NodeId
from dwd.model.limits import NODES_MAX, TOKENS_MAX
from dwd.statemachine.cluster.ca import is_rotating
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import PutNode, PutToken, UseToken
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import NodeRecord, TokenRecord
from dwd.statemachine.schema.region_commands import SpendToken
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.version_check import check_seen


def node_named(state: State, name: str) -> NodeRecord | None:
    """Return the current node with this name, or None."""
    return next((node for node in state.nodes() if node.is_present and node.name == name), None)


def perform(state: State, op: PutNode | PutToken | UseToken) -> Done:
    """Apply a membership command."""
    match op:
        case PutNode():
            return put_node(state, op)
        case PutToken():
            return put_token(state, op)
        case UseToken():
            return use_token(state, op)


def put_node(state: State, op: PutNode) -> Done:
    """Register the next node or update a record. The first node of a volume registers itself this way."""
    if op.id < 1:
        raise NamespaceRefusal(errno.EINVAL)
    known = state.find_node(op.id)
    if known is None and op.id != _next_id(state):
        raise NamespaceRefusal(errno.ENOENT)
    if known is not None and not known.is_present:
        raise NamespaceRefusal(errno.EEXIST)
    check_seen(op.seen, known)
    if known is not None and known.admin_state is NodeAdminState.LEAVING and op.admin_state < NodeAdminState.LEAVING:
        raise NamespaceRefusal(errno.EBUSY)  # an update based on an earlier read must not bring the node back
    _check_name(state, op.name, op.id)
    joined = state.time if known is None else known.joined
    since = known.since if known is not None and known.admin_state is op.admin_state else state.time
    location = (op.name, op.address, op.region, op.zone, op.rack)
    state.put_node(NodeRecord(state.index, op.id, *location, op.admin_state, op.witness, joined, since))
    return Done(value=op.id)


def _next_id(state: State) -> NodeId:
    row = state.store.last(*keys.table(b"N"))
    return NodeId(1 if row is None else keys.number_of(row[0]) + 1)


def _check_name(state: State, name: str, node: NodeId) -> None:
    taken = node_named(state, name)
    if not name or (taken is not None and taken.id != node):
        raise NamespaceRefusal(errno.EEXIST if name else errno.EINVAL)


def put_token(state: State, op: PutToken) -> Done:
    """Add a join token and delete expired ones. Adding the same token twice has no further effect."""
    if is_rotating(state):
        raise NamespaceRefusal(errno.EKEYREJECTED)
    tokens = list(state.tokens())
    past = [key for key, token in tokens if token.expires < state.time]
    if len(tokens) - len(past) >= TOKENS_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)
    for key in past:
        state.delete(key)
    if state.find_token(op.hash) is None:
        state.put_token(op.hash, TokenRecord(state.index, op.expires))
    return Done()


def nodes_max(version: int) -> int:
    """Return the number of nodes that a cluster may have at a cluster version."""
    return NODES_MAX if version >= LARGE_CLUSTERS else 64


def use_token(state: State, op: UseToken) -> Done:
    """Admit a node. The outcome's value is its id."""
    token = state.find_token(op.hash)
    if is_rotating(state):
        raise NamespaceRefusal(errno.EKEYREJECTED)  # it would be ambiguous which CA signs its certificate
    if token is None:
        raise NamespaceRefusal(errno.ENOENT)
    if token.node:
        return _joined_before(state, token, op)
    if token.expires < state.time:
        raise NamespaceRefusal(errno.ETIME)
    _check_name(state, op.name, NodeId(0))
    if sum(node.is_present for node in state.nodes()) >= nodes_max(state.version):
        raise NamespaceRefusal(errno.EOVERFLOW)
    number = _next_id(state)
    location = (op.name, op.address, op.region, op.zone, op.rack)
    active = NodeAdminState.ACTIVE
    state.put_node(NodeRecord(state.index, number, *location, active, op.witness, state.time, state.time))
    state.put_token(op.hash, TokenRecord(state.index, token.expires, number, op.key))
    return Done(value=number)


def spend_token(state: State, op: SpendToken) -> Done:
    """Bind a region's join token to one user."""
    token = state.find_token(op.hash)
    if token is None:
        raise NamespaceRefusal(errno.ENOENT)
    if token.key == op.user:
        return Done()
    if token.key:
        raise NamespaceRefusal(errno.EALREADY)
    if token.expires < state.time:
        raise NamespaceRefusal(errno.ETIME)
    state.put_token(op.hash, replace(token, changed=state.index, key=op.user))
    return Done()


def _joined_before(state: State, token: TokenRecord, op: UseToken) -> Done:
    """Answer a retry from the same key after a lost reply. Expiry is ignored, as nothing new is granted."""
    node = state.find_node(token.node)
    if node is None or not node.is_present or (token.key, node.name) != (op.key, op.name):
        raise NamespaceRefusal(errno.EALREADY)
    return Done(value=token.node)
