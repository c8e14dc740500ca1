"""Drivers: advisory sources, the local store, pip-audit and cyclonedx-py."""
