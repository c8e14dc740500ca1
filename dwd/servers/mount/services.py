"""The services used by mount connections."""

import socket
from collections.abc import Callable

import attrs
import trio

from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.strong_reads import StrongReads
from dwd.model.identity import Identity
from dwd.model.mount_audit import Principal
from dwd.model.scope import Scope
from dwd.security.audit.mount_access import MountAuditing
from dwd.servers.mount.link_finder import LinkFinder
from dwd.storage.files.api import FileApi
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.partition_access import PartitionAccess
from dwd.storage.files.read_maps import ReadMapper
from dwd.storage.files.reader import FileReader
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_consistency import ReadConsistency
from dwd.system.runtime.tracing import Tracing
from dwd.wire.messages import DataCertificate


@attrs.frozen
class MountServices:
    """The services that a mount connection calls."""

    metadata: Metadata
    mounts: Mounts
    orphans: OrphanTracker
    reader: FileReader
    files: FileApi
    space: SpaceTracker
    freshness: ReadConsistency
    pid_of: Callable[[trio.SocketStream], int]
    tracing: Tracing
    strong: StrongReads
    recent: BoundedStaleness
    partitions: PartitionAccess
    auditing: MountAuditing
    maps: ReadMapper
    data_certificate: Callable[[], DataCertificate]  # issues one
    links: LinkFinder = attrs.field(factory=LinkFinder)


@attrs.frozen
class Origin:
    """The source of a mount connection."""

    host: str = ""  # of the standby that relays it
    pid: int = 0  # on that host, or on this one
    user: Identity | None = None  # of a client-only mount
    scope: Scope | None = None  # of that user
    address: str = ""  # of that mount

    @property
    def principal(self) -> Principal:
        """The owner of the connection, as audit records name it."""
        if self.user is None:
            return Principal(self.host or socket.gethostname())
        return Principal(self.address, self.user.name, self.scope is not None and self.scope.squash)

    @property
    def is_remote(self) -> bool:
        """Whether the mount is on another host."""
        return bool(self.host) or self.user is not None
