"""Primitives for brick operations, which keep the brick records and the live brick set consistent.

Operations run one at a time and complete even if the caller is cancelled. A record is made durable before it takes
effect.
"""

import errno
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, Protocol

import attrs
import trio
from msgspec.structs import replace

from dwd.codec.volume_identity import BrickLocation, VolumeIdentity
from dwd.model.buckets import is_bucket
from dwd.model.errors import BadConfig, NamespaceRefusal, Overloaded, UnknownBrick
from dwd.model.escaping import shown_name
from dwd.model.ids import BrickId, brick_range
from dwd.model.topology import BrickAdminState, Level, parse_domain
from dwd.ports import Brick
from dwd.statemachine.cluster.holdings import file_bytes
from dwd.statemachine.schema.records import BrickRecord
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.bricks.conditions import Condition
from dwd.storage.maintenance.indexing import count_holdings
from dwd.storage.maintenance.loss_impact import ShardUsage
from dwd.storage.maintenance.other_groups import Holdings, OtherGroups
from dwd.storage.metadata.cas_retry import put
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.shield import finishing
from dwd.wire.admin.bricks import BrickAdminStateName, ConditionName

_POLL_S: Final = 0.05
_REPLY_TIMEOUT_S: Final = 5.0  # timeout for resolving a path
_ADMIN_STATE_NAMES: Final[dict[BrickAdminState, BrickAdminStateName]] = {
    BrickAdminState.ACTIVE: "active",
    BrickAdminState.DRAINING: "draining",
    BrickAdminState.EJECTED: "ejected",
    BrickAdminState.REMOVED: "removed",
}
_CONDITIONS: Final[dict[Condition, ConditionName]] = {
    Condition.ONLINE: "online",
    Condition.SUSPECTED: "suspected",
    Condition.MISSING: "missing",
    Condition.FAULTED: "faulted",
    Condition.FOREIGN: "other-volume",
}


class BrickDirectories(Protocol):
    """The directories of this node's bricks (see `dwd.storage.bricks.io.locations`). Changes block."""

    @property
    def identity(self) -> VolumeIdentity:
        """The current volume identity."""

    def path(self, id_: BrickId) -> Path:
        """Return a brick's directory. Raises BadConfig if this node has no such brick."""

    def check_addition(self, path: Path) -> None:
        """Run the checks of `add_place` without changing anything."""

    def add_place(self, path: Path, id_: BrickId) -> BrickLocation:
        """Initialize a nonexistent or empty directory as a brick."""

    def check_replacement(self, id_: BrickId, path: Path) -> None:
        """Run the checks of `replace_place` without changing anything."""

    def replace_place(self, id_: BrickId, path: Path) -> BrickLocation:
        """Assign a brick to another directory, which must be nonexistent or empty."""

    def drop_place(self, id_: BrickId) -> None:
        """Remove a brick from the list."""


class BucketPrefixes(Protocol):
    """The preparation of new bucket bricks. The methods block, and raise VolumeMismatch or a Fault."""

    def check(self, url: str, brick: BrickId) -> None:
        """Run the checks of `initialize` without changing anything."""

    def initialize(self, url: str, brick: BrickId) -> bytes:
        """Make an empty prefix this brick, unless it already is, and return its UUID."""

    def missing_protection(self, url: str) -> str:
        """Return the protection that the server of an initialized prefix lacks, or an empty string."""


@attrs.define(eq=False)
class BrickRegistry:
    """The registry shared by all operations that change bricks."""

    metadata: Metadata
    segments: Segments
    places: BrickDirectories
    open_brick: Callable[[BrickId], Brick]  # opens the brick now in that directory; blocks
    buckets: Buckets | None = None
    prefixes: BucketPrefixes | None = None
    _other_groups: Callable[[], OtherGroups] = attrs.field(kw_only=True)
    _changing: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    @property
    def others(self) -> OtherGroups:
        """The other groups, whose data the safety checks must also cover."""
        return self._other_groups()

    @property
    def bricks(self) -> Bricks:
        """The live brick set."""
        return self.segments.brick_set

    @asynccontextmanager
    async def changing(self) -> AsyncIterator[None]:
        """Hold the brick change lock, and shield the change from cancellation."""
        async with self._changing, finishing():
            yield

    # ---- records ----

    def record(self, brick_id: BrickId) -> BrickRecord:
        """Return the record of a brick that has not been removed. Raises UnknownBrick."""
        found = self.metadata.state.find_brick(brick_id)
        if found is None or found.admin_state is BrickAdminState.REMOVED:
            known = ", ".join(str(record.id) for record in self.present())
            raise UnknownBrick(f"there is no brick {brick_id}; known bricks: {known or 'none'}")
        return found

    def present(self) -> list[BrickRecord]:
        """Return the records of all bricks that have not been removed."""
        return [record for record in self.metadata.state.bricks() if record.admin_state is not BrickAdminState.REMOVED]

    def domains(self, level: Level) -> int:
        """Count the failure domains at `level` that have in-service disks, including offline ones."""
        serving = (record for record in self.present() if record.admin_state.takes_new and not is_bucket(record.id))
        return len({parse_domain(record.domain).at(level, record.id) for record in serving})

    def absent(self) -> set[BrickId]:
        """Return the bricks that are currently unreadable."""
        online = self.bricks.online()
        return {record.id for record in self.metadata.state.bricks() if record.id not in online}

    def next_id(self) -> BrickId:
        """Return a never-used brick id from this node's range. Raises Overloaded if the range is exhausted."""
        own = brick_range(self.places.identity.node)
        recorded = (record.id for record in self.metadata.state.bricks())
        placed = (location.id for location in self.places.identity.bricks)
        brick_id = max((brick for brick in (*recorded, *placed) if brick in own), default=own.start - 1) + 1
        if brick_id not in own:
            raise Overloaded(f"this node has used all of its {len(own)} brick ids, and ids are never reused")
        return BrickId(brick_id)

    async def put(self, record: BrickRecord) -> BrickRecord:
        """Make a record durable and apply it to the brick set. Raises Overloaded on a concurrent change."""
        try:
            await self.metadata.perform(put(record))
        except NamespaceRefusal as refusal:
            if refusal.number == errno.ESTALE:
                raise Overloaded(f"another node has changed the record of brick {record.id}: try again") from refusal
            raise
        await self.metadata.barrier()
        known = next(found for found in self.metadata.state.bricks() if found.id == record.id)
        if known.id in self.bricks.records():
            self.bricks.update(known)
        return known

    async def take_in(self, record: BrickRecord) -> None:
        """Open the brick now in the directory, and put it into service under this record."""
        brick = await trio.to_thread.run_sync(self.open_brick, record.id)
        try:
            known = await self.put(replace(record, uuid=brick.uuid))
        except BaseException:
            brick.close()
            raise
        if known.id in self.bricks.records():
            self.bricks.detach(known.id)
        self.bricks.attach(brick, known, lambda: self.open_brick(known.id))
        await self.bricks.measure()

    async def forget(self, brick_id: BrickId) -> None:
        """Detach a removed brick and unlist it from the data directory. Safe to repeat after a crash."""
        if brick_id in self.bricks.records():
            self.bricks.detach(brick_id)
        if any(location.id == brick_id for location in self.places.identity.bricks):
            await trio.to_thread.run_sync(self.places.drop_place, brick_id)

    async def is_at(self, brick_id: BrickId, directory: Path) -> bool:
        """Return whether a brick's path resolves to this directory; False if its disk hangs."""
        path = self.places.path(brick_id)
        with trio.move_on_after(_REPLY_TIMEOUT_S):
            return await trio.to_thread.run_sync(lambda: path.resolve() == directory.resolve(), abandon_on_cancel=True)
        return False

    # ---- brick contents ----

    async def held(self, brick_id: BrickId) -> ShardUsage:
        """Count the shards and bytes that the segment records place on a brick."""
        record = (await count_holdings(self.metadata.state)).on(brick_id)
        return ShardUsage(record.segments, file_bytes(record))

    async def held_in_volume(self, brick_id: BrickId) -> tuple[ShardUsage, str]:
        """Return what all groups have on a brick, and why that is incomplete, if it is."""

        async def own() -> Holdings:
            return {brick_id: await self.held(brick_id)}

        held, gap = await self.others.held(own)
        return held[brick_id], gap

    async def writes_ended(self, seconds: float) -> bool:
        """Wait until the writes now in flight are committed or abandoned; return False on timeout."""
        begun = set(self.segments.in_flight)
        for _ in range(round(seconds / _POLL_S)):
            if not begun & self.segments.in_flight:
                break
            await trio.sleep(_POLL_S)
        return not begun & self.segments.in_flight

    # ---- display ----

    def shown_path(self, brick_id: BrickId) -> str:
        """Return a local brick's directory or a remote brick's node; empty if it is no longer listed."""
        record = self.metadata.state.find_brick(brick_id)
        if record is not None and self.buckets is not None and is_bucket(brick_id):
            return self.buckets.url(brick_id)
        if record is not None and record.node != self.places.identity.node:
            node = self.metadata.state.find_node(record.node)
            return f"node {record.node if node is None else node.name}"
        try:
            return shown_name(os.fsencode(self.places.path(brick_id)))
        except BadConfig:
            return ""

    def admin_state(self, brick_id: BrickId) -> BrickAdminStateName:
        """Return a brick's admin state."""
        record = self.metadata.state.find_brick(brick_id)
        return "removed" if record is None else _ADMIN_STATE_NAMES[record.admin_state]

    def weight(self, brick_id: BrickId) -> float:
        """Return a brick's placement weight."""
        record = self.metadata.state.find_brick(brick_id)
        return 0.0 if record is None else record.weight

    def state(self, brick_id: BrickId) -> ConditionName:
        """Return a brick's current condition."""
        return _CONDITIONS[self.bricks.condition(brick_id).condition]

    def evidence(self, brick_id: BrickId) -> str:
        """Return why a brick is not online or not active."""
        condition = self.bricks.condition(brick_id)
        record = self.metadata.state.find_brick(brick_id)
        note = "" if record is None or record.admin_state is BrickAdminState.ACTIVE else record.note
        return "; ".join(filter(None, (condition.evidence, note)))


def working(bricks: Bricks, brick_id: BrickId) -> bool:
    """Return whether a brick is online and neither suspected nor ejected."""
    return bricks.find(brick_id) is not None and not bricks.is_suspect(brick_id)
