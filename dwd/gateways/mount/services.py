"""The services used by mount connections."""

from collections.abc import Callable

import attrs
import trio

from dwd.files.mounts import Mounts
from dwd.files.orphans import Orphanage
from dwd.files.reader import FileReader
from dwd.files.space import SpaceKeeper
from dwd.files.writer import FileWriter
from dwd.geo.replication.bounded_staleness import RecentReads
from dwd.geo.replication.strong_reads import StrongReads
from dwd.geo.replication.write_forwarding import Forwarding
from dwd.geo.replication.write_quorum import Levels
from dwd.metadata.metadata import Metadata
from dwd.metadata.read_consistency import Freshness
from dwd.runtime.tracing import Tracing


@attrs.frozen
class MountServices:
    """The services that a mount connection calls."""

    metadata: Metadata
    mounts: Mounts
    orphans: Orphanage
    reader: FileReader
    writer: FileWriter
    space: SpaceKeeper
    freshness: Freshness
    pid_of: Callable[[trio.SocketStream], int]
    tracing: Tracing
    forwarding: Forwarding
    levels: Levels
    strong: StrongReads
    recent: RecentReads
