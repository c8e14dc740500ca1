"""The services used by mount connections."""

from collections.abc import Callable

import attrs
import trio

from dwd.files.api import FileApi
from dwd.files.mounts import Mounts
from dwd.files.orphans import OrphanTracker
from dwd.files.partition_access import PartitionAccess
from dwd.files.reader import FileReader
from dwd.files.space import SpaceTracker
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.strong_reads import StrongReads
from dwd.metadata.metadata import Metadata
from dwd.metadata.read_consistency import ReadConsistency
from dwd.runtime.tracing import Tracing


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
    partitions: PartitionAccess = attrs.field(factory=PartitionAccess)
