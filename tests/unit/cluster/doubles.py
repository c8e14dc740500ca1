"""Test doubles for the services of a cluster."""

from dwd.codec.node_settings import NodeSettings
from dwd.model.errors import NamespaceRefusal
from dwd.statemachine.schema.commands import Operation, UseToken
from dwd.statemachine.schema.outcomes import Done, Refused
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume

SETTINGS = NodeSettings("a", "0.0.0.0:1", "a:1", "eu", "z", "r1", witness=False)


class RefusingMetadata(DirectMetadata):
    """Metadata that records operations and raises on refusal, like the real one."""

    def __init__(self, volume: Volume) -> None:
        super().__init__(volume)
        self.performed: list[Operation] = []
        self.before_use: list[Operation] = []  # concurrent operations, applied just before a token is used
        self.coming: list[Operation] = []  # committed on the leader, but not yet applied on this node

    async def perform(self, operation: Operation, then: object = None) -> Done:
        self.performed.append(operation)
        while self.before_use and isinstance(operation, UseToken):
            self._volume.do(self.before_use.pop(0))
        outcome = self._volume.outcome(operation)
        if isinstance(outcome, Refused):
            raise NamespaceRefusal(outcome.number)
        return outcome

    async def barrier(self) -> None:
        """Return at once: everything is durable."""

    async def refresh(self) -> None:
        """Apply the operations that the leader has committed."""
        while self.coming:
            self._volume.do(self.coming.pop(0))


class Clock:
    """A clock that follows the timestamps of the volume's log."""

    def __init__(self, volume: Volume) -> None:
        self._volume = volume

    def now_ns(self) -> int:
        return self._volume.now
