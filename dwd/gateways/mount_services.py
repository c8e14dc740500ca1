"""The services used by mount connections."""

from collections.abc import Callable

import attrs
import trio

from dwd.services.files.mounts import Mounts
from dwd.services.files.orphans import Orphanage
from dwd.services.files.reading import FileReader
from dwd.services.files.space import SpaceKeeper
from dwd.services.files.storing import FileWriter
from dwd.services.metadata.freshness import Freshness
from dwd.services.metadata.metadata import Metadata
from dwd.services.regions.recent_reads import RecentReads
from dwd.services.regions.region_forwarding import Forwarding
from dwd.services.regions.region_levels import Levels
from dwd.services.regions.strong_reads import StrongReads
from dwd.services.watch.tracing import Tracing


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
