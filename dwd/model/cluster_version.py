"""Cluster versions. A volume uses only the log commands and rows of its version, which never decreases."""

from typing import Final

BASELINE: Final = 1  # a volume without a version row
SHARED_FILES: Final = 2  # cluster-wide locks, atomic appends, fallocate, clones and unnamed files
NEWEST: Final = SHARED_FILES
