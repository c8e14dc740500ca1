"""The client of a data connection, as its certificate names it."""

import attrs

from dwd.model.ids import NodeId


@attrs.frozen
class DataPeer:
    """A node, the mounts and gateways on a node, or the client-only mounts of a credential."""

    node: NodeId | None = None  # None for client-only mounts
    access_key: str | None = None  # only for client-only mounts
    is_node: bool = False  # otherwise it may send no brick request
