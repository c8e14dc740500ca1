"""A node with scripted symptoms."""

from pathlib import Path

from dwd.daemon.operator_files import mute_file
from dwd.monitoring.health import Health
from dwd.wire.health import Symptom


class FakeNode:
    """A node whose symptoms and clock the test controls."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.now = 10**18
        self.symptoms: list[Symptom] = []
        self.health = self.restart()

    def now_ns(self) -> int:
        """Return the simulated time."""
        return self.now

    def restart(self) -> Health:
        """Simulate a restart of the node's daemon."""
        self.health = Health(lambda: self.symptoms, mute_file(self.directory), self)
        return self.health

    def counting(self) -> list[str]:
        """Return the codes that are not muted."""
        return [state.code.name for state in self.health.active_codes() if state.counts]
