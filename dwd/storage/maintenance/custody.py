"""Which node scrubs and sweeps a brick, and the position that it has reached."""

from collections.abc import Callable
from typing import Final, Generic, TypeVar

import attrs
import msgspec

from dwd.model.buckets import is_bucket
from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.ids import BrickId, NodeId
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.consensus.role import NodeRole
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata

LEADER: Final = NodeId(0)  # whichever node that is
_POSITIONS_MAX: Final = 1 << 16

_Position = TypeVar("_Position", bound=msgspec.Struct)


@attrs.frozen
class Custody:
    """A brick is in the care of its own node. The leader takes buckets, and the disks of nodes without a replica."""

    role: NodeRole
    _state: State
    _bricks: Bricks
    _is_replica: Callable[[NodeId], bool]

    @property
    def is_divided(self) -> bool:
        """Whether there are other nodes, and all of them take their part."""
        return self._state.version >= BRICK_INDEX and not self.role.is_alone()

    def custodian(self, brick: BrickId) -> NodeId:
        """Return the node that cares for a known brick, or LEADER."""
        node = self._bricks.node_of(brick)
        return node if self.is_divided and not is_bucket(brick) and self._is_replica(node) else LEADER

    def has(self, brick: BrickId) -> bool:
        """Return whether this node cares for a known brick."""
        custodian = self.custodian(brick)
        return self.role.leads() if custodian == LEADER else custodian == self.role.node


class Positions(Generic[_Position]):
    """The progress of one task on each brick. Before cluster version 8, it exists only in this process."""

    def __init__(self, metadata: Metadata, kind: str, schema: type[_Position]) -> None:
        self._state = metadata.state
        self._documents = Documents(metadata, kind, schema, _POSITIONS_MAX)
        self._unlogged: dict[BrickId, _Position] = {}

    def get(self, brick: BrickId) -> _Position | None:
        """Return the position on a brick."""
        return self._documents.get(str(brick)) or self._unlogged.get(brick)

    def all(self) -> dict[BrickId, _Position]:
        """Return the position on every brick that has one."""
        return self._unlogged | {BrickId(int(name)): position for name, position in self._documents.all().items()}

    async def save(self, brick: BrickId, position: _Position | None) -> None:
        """Store or remove a position. Raises Unreachable, Overloaded."""
        self._unlogged.pop(brick, None)
        if self._state.version < BRICK_INDEX:
            self._unlogged |= {} if position is None else {brick: position}
        elif position != self.get(brick):
            await self._documents.update(str(brick), lambda _: position)
