"""The gateway's sessions with the daemon: one for the volume, and one per request that reads a snapshot.

A gateway acknowledges only durable changes, so it can abandon a session without loss. If its session stays
disconnected, as it does once the daemon has expired it, the gateway opens a new one.
"""

import logging
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final

import attrs
import trio

from dwd.model import cluster_version
from dwd.model.errors import DwError, NotFound, Overloaded, Unreachable, first_error
from dwd.model.ids import InodeNumber, SessionId
from dwd.system.runtime.background import run_loop
from dwd.wire.messages import Goodbye
from dwd.wire.metrics_mount import GATEWAY_OPERATIONS
from dwfs.cache.coherence import Coherence
from dwfs.cache.leases import Leases
from dwfs.cache.references import References
from dwfs.cache.spin_policy import SpinPolicy
from dwfs.client.autostart import EmbeddedDaemon
from dwfs.client.fd_poller import NOTHING, FdPoller, Ready
from dwfs.client.handshake import ClientOptions
from dwfs.client.replies import DaemonFault
from dwfs.client.routing import RoutingClient
from dwfs.client.waits import WaitRegistry
from dwfs.config import SOCKET_NAME, MountOptions, VolumeOptions
from dwfs.engine.assembly import Engine
from dwfs.engine.leases import boot_clock
from dwfs.engine.listener import Listener
from dwfs.engine.metrics import Meter
from dwfs.engine.metrics_push import Reporter
from dwfs.gateway.core.read_budget import ReadBudget
from dwfs.gateway.filesystem import FileSystem
from dwfs.gateway.options import GatewayOptions
from dwfs.gateway.range_reader import RangeReader
from dwfs.gateway.snapshot_files import SnapshotFileSystem

SNAPSHOT_READERS_MAX: Final = 64
_SESSION_BYTES: Final = 16
_POLL_S: Final = 0.5
_DISCONNECTED_S_MAX: Final = 5.0
_GOODBYE_S: Final = 5.0

log = logging.getLogger("dwfs.gateway")


class _NeverWaits(FdPoller):
    """A poller that lets every call park at once, because other requests share the event loop."""

    def wait(self, policy: SpinPolicy) -> Ready:  # noqa: ARG002
        return NOTHING


async def _no_kernel(*_: InodeNumber | int | bytes | memoryview | Sequence[InodeNumber]) -> None:
    """Ignore a notification for the kernel's caches."""


@attrs.define(eq=False)
class _Session:
    files: FileSystem
    requests: int = 0
    retired: trio.Event = attrs.field(factory=trio.Event)
    meters: dict[str, Meter] = attrs.field(factory=lambda: {name: Meter(name) for name in GATEWAY_OPERATIONS})


class Sessions:
    """The source of a FileSystem for each request."""

    def __init__(self, options: GatewayOptions, label: str) -> None:
        self._data = options.data
        self._label = label
        self._private_buckets = options.private_buckets
        # With `sync`, no change is speculative, so each request sees its own refusal.
        self._options = MountOptions(
            sync=True, atime=False, cache_memory=0, autostart=options.autostart, require_fips=options.require_fips
        )
        self.daemon = EmbeddedDaemon(VolumeOptions(options.data), self._options)
        self._nursery: trio.Nursery | None = None
        self._current: _Session | None = None
        self._snapshot_readers = 0
        self._read_budget = ReadBudget()
        self._stopping = trio.CancelScope()

    @property
    def is_connected(self) -> bool:
        """Whether the session for the volume is connected to the daemon."""
        return self._current is not None and self._current.files.client.is_connected

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Maintain a session until `stop` is called. Raises DwError if the first one cannot be opened."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._current = current = await self._open(None)
            try:
                version = current.files.engine.coherence.version
                cluster_version.require(version, cluster_version.NETWORK_ACCESS, "gateways")
            except DwError:
                with trio.move_on_after(_GOODBYE_S):
                    await current.files.client.call(Goodbye())
                raise
            task_status.started()
            with self._stopping:
                await run_loop("session-replacement", self._replace_when_lost, retry_on=DwError)
            self._current.retired.set()

    def count_request(self, operation: str, seconds: float, *, has_failed: bool) -> None:
        """Count a request for the service level objectives, which the daemon tracks."""
        if self._current is not None:
            meter = self._current.meters[operation]
            meter.record(0, seconds)
            meter.failed += has_failed

    def stop(self) -> None:
        """Close the session once its requests have ended."""
        self._stopping.cancel()

    @asynccontextmanager
    async def use(self, snapshot: str | None = None) -> AsyncIterator[FileSystem]:
        """Yield the files of the volume or of a snapshot. Raises NotFound for an unknown snapshot."""
        if snapshot is not None:
            async with self.use() as volume, self._use_snapshot(snapshot) as files:
                yield SnapshotFileSystem(files, volume)
            return
        if (session := self._current) is None:
            raise Unreachable("the gateway is starting")
        session.requests += 1
        try:
            yield session.files
        finally:
            session.requests -= 1

    @asynccontextmanager
    async def _use_snapshot(self, name: str) -> AsyncIterator[FileSystem]:
        if self._snapshot_readers >= SNAPSHOT_READERS_MAX:
            raise Overloaded(f"{SNAPSHOT_READERS_MAX} requests are reading snapshots; try again later")
        self._snapshot_readers += 1
        session = None
        try:
            session = await self._open(name)
            yield session.files
        finally:
            self._snapshot_readers -= 1
            if session is not None:
                session.retired.set()

    async def _replace_when_lost(self) -> None:
        connected_at = trio.current_time()
        while trio.current_time() - connected_at <= _DISCONNECTED_S_MAX:
            await trio.sleep(_POLL_S)
            if self.is_connected:
                connected_at = trio.current_time()
        lost, self._current = self._current, await self._open(None)
        if lost is not None:
            lost.retired.set()

    async def _open(self, snapshot: str | None) -> _Session:
        assert self._nursery is not None
        try:
            session: _Session = await self._nursery.start(self._run_session, snapshot)
        except ExceptionGroup as group:
            error = first_error(group)
            if isinstance(error, DaemonFault) and error.reported == NotFound.code:
                raise NotFound(f"there is no snapshot named {snapshot!r}") from None
            raise error from None
        return session

    async def _run_session(self, snapshot: str | None, task_status: trio.TaskStatus[_Session]) -> None:
        async with trio.open_nursery() as nursery:
            session = _Session(self._assemble(snapshot, nursery))
            client, engine, ranges = session.files.client, session.files.engine, session.files.reader.ranges
            await nursery.start(client.run)
            await engine.start(nursery)
            reporter = Reporter(
                client, engine.dirty, session.files.traffic, engine.lost_and_found, session.meters, ranges=ranges
            )
            if snapshot is None:
                nursery.start_soon(reporter.run)
                nursery.start_soon(ranges.run)
            task_status.started(session)
            await session.retired.wait()
            while session.requests:  # noqa: ASYNC110  only after a session was replaced
                await trio.sleep(_POLL_S)
            if snapshot is None and client.is_connected:
                with trio.move_on_after(_GOODBYE_S):
                    await reporter.push_metrics()
                    try:
                        await client.call(Goodbye())
                    except DwError as error:
                        log.warning("the session could not be closed and will expire: %s", error)
            nursery.cancel_scope.cancel()

    def _assemble(self, snapshot: str | None, nursery: trio.Nursery) -> FileSystem:
        listener = Listener(Coherence(Leases(boot_clock)), References(), _no_kernel, _no_kernel)
        options = ClientOptions(
            path=self._data / SOCKET_NAME,
            session=SessionId(os.urandom(_SESSION_BYTES)),
            label=self._label,
            timeout=self._options.timeout,
            start_daemon=self.daemon.start,
            welcomed=self.daemon.welcomed,
            snapshot=snapshot,
        )
        client = RoutingClient(options, listener, _NeverWaits())
        mount_options = self._options if snapshot is None else attrs.evolve(self._options, read_only=True)
        engine = Engine(client, listener, mount_options, WaitRegistry(client.silence), _no_kernel)
        reader = RangeReader(client, engine.native.ranges, self._read_budget, nursery)
        return FileSystem(client, engine, reader, private_buckets=self._private_buckets)
