"""The settings and replies with which a node joins a cluster."""

import time

from dwd.codec.node_settings import NodeSettings
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.wire.peer_messages import JoinAccepted

VOLUME = VolumeId(b"v" * 16)
ONE, TWO = NodeId(1), NodeId(2)
SETTINGS = NodeSettings("a", "0.0.0.0:7420", "10.0.0.1:7420", "default", "default", "default", witness=False)


class Clock:
    """The system clock, optionally shifted into the future."""

    def __init__(self, days: int = 0) -> None:
        self._offset_ns = days * 86_400 * 1_000_000_000

    def now_ns(self) -> int:
        return time.time_ns() + self._offset_ns


def accepted(first: ClusterDirectory, csr: bytes, *, witness: bool = False) -> JoinAccepted:
    """Return the reply that a joining node receives."""
    issuer = first.issuer(VOLUME, Clock())
    addresses = ((ONE, "10.0.0.1:7420"), (TWO, "10.0.0.2:7420"))
    key = b"" if witness else issuer.ca_key
    return JoinAccepted(TWO, VOLUME, 7, Protection(4, 2), issuer.issue(TWO, csr), issuer.ca, key, addresses)
