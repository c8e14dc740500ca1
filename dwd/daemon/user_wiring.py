"""Wiring of users."""

from dwd.daemon.feature import Feature, FeatureContext


def connect(context: FeatureContext) -> Feature:
    """Return the feature's commands, tasks and reports."""
    return Feature()
