"""`dwd key status` and `dwd key rotate`, and the reports on a node's root key.

A rotation wraps the volume key again, so no data is rewritten. The identity is replaced atomically, and both key
sources are remembered while that happens, so a start after a crash finds the one that fits.
"""

import logging
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
import trio

from dwd.codec.encryption import SecretKey
from dwd.codec.wrapped_key import WrappedKey, key_id
from dwd.daemon.feature import Feature, Task
from dwd.daemon.unlocking import check_location, wrap_now
from dwd.model.errors import DwError, NothingToDo, WrongKey
from dwd.model.escaping import shown_name
from dwd.model.segment_settings import ZSTD
from dwd.monitoring.sources import MonitoringSource
from dwd.partitions.groups import Groups
from dwd.servers.admin.server import ShowProgress, bind
from dwd.storage.bricks.io.locations import BrickLocations
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.host.data_dir import DataDirectory
from dwd.system.host.key_source import KeySource, find_key, not_encrypted, remember, remembered, source_of
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health, metrics_node
from dwd.wire.admin import keys as commands
from dwd.wire.admin.group_data import GROUP_REWRAP, RewrapRequest
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.protocol import Progress
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_NODES_MAX: Final = 4096
_RETRY_S: Final = 5.0
_PUBLISH_S_MAX: Final = 5.0
_CHECKPOINTS: Final = 2  # as many as a bucket retains
_BACKUPS: Final = (
    "earlier backups still open with the previous key; the new key opens them once you take another backup"
)

_log = logging.getLogger("dwd.daemon")


class NodeKey(msgspec.Struct, frozen=True):
    """The root key of a node."""

    key_id: str
    since: int


class RootKeys:
    """The root key of this node, and those that its peers have reported."""

    def __init__(
        self,
        data_dir: DataDirectory,
        locations: BrickLocations,
        volume_key: SecretKey | None,
        metadata: Metadata,
        segments: Segments,
        groups: Groups,
        standbys: list[str],
        take_checkpoints: Task,
    ) -> None:
        self._data_dir = data_dir
        self._locations = locations
        self._volume_key = volume_key
        self._metadata = metadata
        self._segments = segments
        self._groups = groups
        self._standbys = standbys
        self._take_checkpoints = take_checkpoints
        self._reported = Documents(metadata, "root keys", NodeKey, _NODES_MAX)
        self._rotating = trio.Lock()
        self._changed = Wakeup()

    @property
    def _wrapped(self) -> WrappedKey | None:
        return self._locations.identity.key

    async def status(self) -> commands.KeyStatusReport:
        """Describe the volume's encryption."""
        wrapped, compression = self._wrapped, ZSTD if self._locations.identity.compresses else "none"
        if wrapped is None:
            return commands.KeyStatusReport(encrypted=False, compression=compression)
        sources = await trio.to_thread.run_sync(remembered, self._data_dir.path)
        return commands.KeyStatusReport(
            encrypted=True,
            compression=compression,
            key_id=wrapped.key_id,
            since=wrapped.since,
            source=", ".join(shown_name(os.fsencode(source.file)) or "a command" for source in sources),
            nodes=tuple(self._nodes()),
        )

    async def rotate(self, request: commands.KeyRotateRequest, show: ShowProgress) -> commands.KeyRotateReport:
        """Replace the root key, or finish an interrupted rotation. Raises Refusal, StoreFailed."""
        async with self._rotating:
            key, before = self._volume_key, self._wrapped
            if key is None or before is None:
                raise not_encrypted(self._data_dir.path)
            current = await trio.to_thread.run_sync(self._rewrap, key, before, source_of(request))
            self._changed.set()
            show(Progress(0, 0, "", "replacing the checkpoints"))
            problems = (*await self._replace_checkpoints(), *await self._rewrap_groups(current))
            with trio.move_on_after(_PUBLISH_S_MAX):
                await self._publish()
        other_nodes = tuple(row.name for row in self._differing())
        remaining = [f"run the same command on the other nodes: {', '.join(other_nodes)}"] if other_nodes else []
        if standbys := ", ".join(sorted(self._standbys)):
            remaining.append(f"replace the key file on these standbys, or restart them with the new key: {standbys}")
        return commands.KeyRotateReport(
            key_id=current.key_id,
            previous_key_id=before.key_id,
            changed=current != before,
            other_nodes=other_nodes,
            problems=problems,
            warnings=(*remaining, _BACKUPS),
        )

    def _rewrap(self, key: SecretKey, before: WrappedKey, given: KeySource | None) -> WrappedKey:
        data, locations = self._data_dir.path, self._locations
        earlier = remembered(data)
        if given is None and len(earlier) > 1:  # an interrupted rotation decides which one counts
            earlier = [find_key(f"the volume in {data}", earlier, [before])[1]]
        source = given or next(iter(earlier), None)
        if source is None:
            raise WrongKey("give the new key with --key-file or --key-command")
        bricks: list[Path] = [locations.path(location.id) for location in locations.identity.bricks]
        check_location(source, [data, *bricks])
        root = source.read()
        if key_id(source.read()) != key_id(root):
            raise WrongKey(f"{source.name} differs each time it is read, so it could not open the volume again")
        is_new = key_id(root) != before.key_id
        if not is_new and given is None:
            raise NothingToDo(f"{source.name} still holds key {before.key_id}; give a new key with --key-file")
        wrapped = wrap_now(key, root) if is_new else before
        remember(data, source, *earlier)
        locations.set_key(wrapped)
        remember(data, source)
        _log.info("the root key is now %s", wrapped.key_id)
        return wrapped

    async def _replace_checkpoints(self) -> tuple[str, ...]:
        try:
            for _ in range(_CHECKPOINTS):
                await self._take_checkpoints()
        except DwError as failure:
            return (f"`dwd recover` may still need the previous key: {failure}. Run this command again",)
        return ()

    async def _rewrap_groups(self, wrapped: WrappedKey) -> list[str]:
        """Give the key to this node's replicas of the other groups, and return the problems."""
        groups, request, problems = self._groups, RewrapRequest(key=msgspec.json.encode(wrapped).decode()), []
        for group in [group for group, placement in groups.placements().items() if groups.node in placement.running]:
            try:
                await groups.run_command(group, GROUP_REWRAP, request, node=groups.node)
            except DwError as failure:
                problems.append(f"the previous key may still open group {group}: {failure}. Run this command again")
        return problems

    async def run(self) -> None:
        """Keep this node's report current, until canceled."""
        if self._wrapped is not None:
            await run_loop("key-report", self._publish_and_wait)

    async def _publish_and_wait(self) -> None:
        if await self._publish():
            await self._changed.wait()
        else:
            await trio.sleep(_RETRY_S)

    async def _publish(self) -> bool:
        def current(_: NodeKey | None) -> NodeKey | None:
            return None if self._wrapped is None else NodeKey(self._wrapped.key_id, self._wrapped.since)

        try:
            await self._reported.update(str(self._locations.identity.node), current)
        except DwError as failure:
            _log.debug("cannot report the root key yet: %s", failure)
            return False
        return True

    def _nodes(self) -> Iterator[commands.NodeKeyRow]:
        for node in self._metadata.state.nodes():
            if node.is_present and (found := self._reported.get(str(node.id))) is not None:
                yield commands.NodeKeyRow(node=node.id, name=node.name, key_id=found.key_id, since=found.since)

    def _differing(self) -> list[commands.NodeKeyRow]:
        if (wrapped := self._wrapped) is None:
            return []
        own = self._locations.identity.node
        return [row for row in self._nodes() if row.node != own and row.key_id != wrapped.key_id]

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding for each node whose root key differs from this node's."""
        for row in self._differing():
            yield Symptom(health.KEYS_DIFFER, f"node {row.node}", f"node {row.name} has another root key: {row.key_id}")

    def readings(self) -> Iterator[Reading]:
        """Yield the metrics."""
        wrapped = self._wrapped
        yield Reading(metrics_node.ENCRYPTED, {(): int(wrapped is not None)})
        yield Reading(metrics_node.KEY_ROTATED, {} if wrapped is None else {(): wrapped.since})
        yield Reading(metrics_node.SEGMENT_DATA_BYTES, {(): self._segments.counters.data_written})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard row of an encrypted volume."""
        if (wrapped := self._wrapped) is not None:
            differing = len(self._differing())
            detail = f"root key {wrapped.key_id}" + (f"; {differing} nodes have another" if differing else "")
            yield ProtectionRow(subject="encryption", ok=not differing, last_success=wrapped.since, detail=detail)


def connect(
    data_dir: DataDirectory,
    locations: BrickLocations,
    volume_key: SecretKey | None,
    metadata: Metadata,
    segments: Segments,
    groups: Groups,
    standbys: list[str],
    take_checkpoints: Task,
) -> Feature:
    """Return the feature's commands, tasks and reports."""
    keys = RootKeys(data_dir, locations, volume_key, metadata, segments, groups, standbys, take_checkpoints)
    return Feature(
        commands=(bind(commands.KEY_STATUS, lambda _, __: keys.status()), bind(commands.KEY_ROTATE, keys.rotate)),
        monitoring=MonitoringSource(keys.symptoms, keys.readings, keys.rows),
        tasks=(keys.run,),
    )
