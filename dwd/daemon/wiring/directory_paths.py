"""Wiring of the search for a mounted directory."""

from dwd.daemon.feature import Feature
from dwd.partitions.directory_paths import DirectoryPaths
from dwd.partitions.groups import Groups
from dwd.servers.admin.server import bind
from dwd.storage.files.mounts import Mounts
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.directory_paths import DIRECTORY_PATH


def connect(metadata: Metadata, mounts: Mounts, groups: Groups) -> Feature:
    """Return the feature's command."""
    paths = DirectoryPaths(metadata, mounts, groups)
    return Feature(commands=(bind(DIRECTORY_PATH, lambda request, _: paths.find(request)),))
