"""Wiring of snapshots."""

from dwd.daemon.feature import Feature, FeatureContext


def connect(_: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    return Feature()
