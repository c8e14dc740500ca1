"""The services used by mount connections."""

from collections.abc import Callable

import attrs
import trio

from dwd.files.mounts import Mounts
from dwd.files.orphans import OrphanTracker
from dwd.files.reader import FileReader
from dwd.files.space import SpaceTracker
from dwd.files.writer import FileWriter
from dwd.geo.replication.bounded_staleness import BoundedStaleness
from dwd.geo.replication.strong_reads import StrongReads
from dwd.geo.replication.write_forwarding import WriteForwarder
from dwd.geo.replication.write_quorum import WriteQuorum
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
    writer: FileWriter
    space: SpaceTracker
    freshness: ReadConsistency
    pid_of: Callable[[trio.SocketStream], int]
    tracing: Tracing
    forwarding: WriteForwarder
    levels: WriteQuorum
    strong: StrongReads
    recent: BoundedStaleness
