"""Wiring of the search for a mounted directory."""

from dwd.daemon.feature import Feature, FeatureContext
from dwd.partitions.directory_paths import DirectoryPaths
from dwd.servers.admin.server import bind
from dwd.wire.admin.directory_paths import DIRECTORY_PATH


def connect(context: FeatureContext) -> Feature:
    """Return the feature's command."""
    paths = DirectoryPaths(context.metadata, context.files.mounts, context.groups)
    return Feature(commands=(bind(DIRECTORY_PATH, lambda request, _: paths.find(request)),))
