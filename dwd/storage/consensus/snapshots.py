"""Raft snapshots for followers that lag behind the retained log: creation, transfer and installation.

A Raft message carries only the manifest. The follower fetches the content, verifies it and makes it durable before
passing the message to the Raft node. A single-node group takes no snapshots.

The WAL reaches back to the second-newest snapshot, so that startup can rebuild a damaged state store from either
snapshot. The in-memory log keeps only a margin of entries before the newest.

A follower that receives corrupt content restarts the transfer, and the sender gets no other signal. A snapshot is
therefore verified if it cannot be read, or if more transfers have started than there are followers. If it is damaged, a
new one replaces it.
"""

import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import attrs
import trio

from dwd.model.errors import CorruptStore, NothingToDo, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.invariants import invariant
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.ports import DurableStore, ReplicaCalls, SnapshotRepository
from dwd.raft.node import RaftNode
from dwd.raft.progress import ProgressState
from dwd.raft.types import InstallSnapshot, Manifest, Ready
from dwd.statemachine.schema.state import State
from dwd.storage.consensus.durability import Durability
from dwd.storage.consensus.group_status import GroupStatus
from dwd.storage.consensus.replicas import Replicas
from dwd.system.runtime.background import Attempt, run_loop
from dwd.system.runtime.disk_full import until_space
from dwd.system.runtime.waiting import Wakeup

_RETRY_S: Final = 60.0  # retry delay after a failed snapshot, such as on a full disk
_FETCHING_FACTOR: Final = 4  # multiplies the policy's thresholds while a follower is fetching a snapshot
_POLL_S: Final = 30.0
_FETCH_RETRY_S: Final = 1.0

_log = logging.getLogger("dwd.consensus")


@attrs.frozen
class ConsensusParts:
    """The objects shared by the components of consensus."""

    node: RaftNode
    store: DurableStore
    state: State
    status: GroupStatus
    durability: Durability


@attrs.frozen
class SnapshotCallbacks:
    """Callbacks from the snapshot tasks into consensus."""

    write: Callable[[Ready], Awaitable[None]]  # append the record to the log, once there is space
    installed: Callable[[Ready], None]  # finish processing this Ready
    receive: Callable[[InstallSnapshot], None]  # redeliver the message once its content is stored
    compare: Callable[[LogIndex], Awaitable[bool]]  # compare state hashes up to this index; False if diverged


class SnapshotManager:
    """The snapshot manager of one replica."""

    def __init__(self, parts: ConsensusParts, replicas: Replicas, callbacks: SnapshotCallbacks) -> None:
        self._parts = parts
        self._node = parts.node
        self._calls: ReplicaCalls = replicas.calls
        self._policy: SnapshotPolicy = replicas.policy
        self._repository: SnapshotRepository | None = replicas.repository
        self._callbacks = callbacks
        self._bytes = 0  # size of the commands applied since the last snapshot
        self._taken_at = 0.0
        self._duration_s = 0.0  # of the last snapshot
        self._trailing = 0  # entries before the offered snapshot that stay in the log
        self._kept = (LogIndex(0), LogIndex(0))  # indexes of the previous and newest snapshots; 0 if unknown
        self._transfers_started = 0  # transfers started for the offered snapshot
        self._suspect: Manifest | None = None  # the offered snapshot, if it needs verification
        self._take = Wakeup()
        self._fetch = Wakeup()
        self._wanted: InstallSnapshot | None = None  # the message whose content is being fetched
        self._fetched_id = b""  # id of the last snapshot fetched
        self._repository_lock = trio.Lock()  # one thread at a time: pruning must not race with adding a snapshot
        self._install = Wakeup()
        self._to_install: Ready | None = None
        self.on_replaced: list[Callable[[], None]] = []
        self.problems: list[str] = []

    @property
    def newest(self) -> LogIndex:
        """The last index covered by the newest snapshot, or 0 if there is none."""
        offered = self._node.log.offered
        return offered.index if offered is not None else LogIndex(0)

    def applied(self, size: int) -> None:
        """Record that a command of `size` bytes was applied in a multi-node group."""
        self._bytes += size

    def request_if_due(self) -> None:
        """Request a snapshot if one is due."""
        if self._is_due(trio.current_time()):
            self._take.set()

    def _is_due(self, now: float) -> bool:
        grown = self._node.log.applied - self.newest
        if self._repository is None or grown <= 0:
            return False
        if self._node.snapshot_wanted:
            return True
        factor = _FETCHING_FACTOR if self._is_fetching else 1
        duration_s = math.inf if self._is_fetching else self._duration_s
        return self._policy.is_due(grown / factor, self._bytes / factor, now - self._taken_at, duration_s)

    @property
    def _is_fetching(self) -> bool:
        """Whether a follower is fetching a snapshot and will then need the entries after it."""
        return any(progress.state is ProgressState.SNAPSHOT for progress in self._node.progress.values())

    def needed_from(self, durable: LogIndex) -> LogIndex:
        """Compact the in-memory log, and return the index from which the WAL is still needed."""
        node = self._node
        if self._parts.status.alone:
            node.compact(durable)
            return durable
        if not self._is_fetching or node.log.applied - node.log.base_index > _FETCHING_FACTOR * self._policy.entries:
            node.compact(LogIndex(max(0, min(durable, self.newest - self._trailing))))
        return LogIndex(min(durable, node.log.base_index, self._kept[0]))

    # Serving

    async def chunk(self, snapshot: bytes, offset: int) -> bytes:
        """Return a chunk of a snapshot for a follower, empty at the end. Raises NothingToDo if it is gone."""
        if self._repository is None:
            raise NothingToDo("this node has no snapshots")
        try:
            data = await trio.to_thread.run_sync(self._repository.read, snapshot, offset)
        except (NothingToDo, StoreFailed):
            self._mark_suspect(snapshot)
            raise
        if offset == 0:
            self._transfers_started += 1
            if self._transfers_started > len(self._node.progress):
                self._mark_suspect(snapshot)
        return data

    def _mark_suspect(self, snapshot: bytes) -> None:
        offered = self._node.log.offered
        if offered is not None and offered.id == snapshot:
            self._suspect, self._transfers_started = offered, 0
            self._take.set()

    def _offer(self, manifest: Manifest) -> None:
        self._transfers_started = 0
        self._node.offer_snapshot(manifest)
        self._trailing = self._node.log.count_back(manifest.index, self._policy.trailing, self._policy.trailing_bytes)

    async def _verify_suspect(self, repository: SnapshotRepository) -> None:
        suspect, self._suspect = self._suspect, None
        if suspect is None:
            return
        async with self._repository_lock:
            content = await trio.to_thread.run_sync(repository.find_verified, suspect.id)
        if content is None:
            self._kept = (self._kept[0], self._kept[0])  # the next snapshot's predecessor is the older one
            self._node.withdraw_snapshot(suspect)
        elif not await trio.to_thread.run_sync(repository.has_intact_rows, content, abandon_on_cancel=True):
            raise CorruptStore(
                "a row in this node's state store is corrupt, and other nodes reject its snapshots; stop the "
                "node, move the directory `store` out of its data directory, and start it again"
            )

    # Background tasks

    async def run(self) -> None:
        """Run the snapshot tasks. Never returns."""
        if self._repository is None:
            await trio.sleep_forever()
            return
        await self._parts.status.until(lambda: not self._parts.status.alone)
        self._taken_at = trio.current_time()
        await self._offer_newest(self._repository)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take_loop, self._repository)
            nursery.start_soon(self._fetch_loop, self._repository)
            nursery.start_soon(self._install_loop, self._repository)

    async def _offer_newest(self, repository: SnapshotRepository) -> None:
        """Offer the newest snapshot from before this start, if it is intact."""
        manifest = await trio.to_thread.run_sync(repository.newest)
        if manifest is None:
            return
        log = self._node.log
        self._kept = (LogIndex(0), manifest.index)
        if max(log.base_index, self.newest + 1) <= manifest.index <= log.applied:
            self._offer(manifest)

    async def _take_loop(self, repository: SnapshotRepository) -> None:
        await run_loop(
            "raft-snapshot",
            partial(self._take_when_due, repository),
            retry_on=(StoreFailed, CorruptStore),
            retry_s=_RETRY_S,
        )

    async def _take_when_due(self, repository: SnapshotRepository) -> None:
        await self._take.wait(_POLL_S)
        try:
            await self._verify_suspect(repository)
            if self._is_due(trio.current_time()):
                await self._take_snapshot(repository)
                self.problems = []
        except (StoreFailed, CorruptStore) as fault:
            self.problems = [f"could not take a metadata snapshot: {fault}"]
            raise

    async def _take_snapshot(self, repository: SnapshotRepository) -> None:
        self._bytes, started = 0, trio.current_time()
        await self._parts.durability.flush()
        compared = self._parts.store.durable_index
        if not await self._callbacks.compare(compared):
            return
        async with self._repository_lock:
            try:
                draft = await trio.to_thread.run_sync(repository.draft, abandon_on_cancel=True)
            except trio.Cancelled:  # shutting down: do not wait for a slow copy
                repository.stop()
                raise
        has_diverged = draft.applied > compared and not await self._callbacks.compare(draft.applied)  # a later flush
        log = self._node.log
        term = log.term(draft.applied)
        if has_diverged or term is None or draft.applied <= self.newest:  # or a received snapshot replaced the state
            async with self._repository_lock:
                await trio.to_thread.run_sync(repository.discard, draft)
            return
        manifest = Manifest(draft.applied, term, self._node.configuration_at(draft.applied), draft.id)
        async with self._repository_lock:
            await trio.to_thread.run_sync(repository.keep, manifest, draft)
        self._taken_at = trio.current_time()
        self._duration_s = self._taken_at - started
        if self.newest < manifest.index and self._to_install is None:
            self._kept = (self._kept[1], manifest.index)
            self._offer(manifest)
            await self._parts.durability.release()

    # Fetching

    def has_content(self, message: InstallSnapshot) -> bool:
        """Return whether the Raft node may see this message now. If not, fetch its content and redeliver it."""
        log, manifest = self._node.log, message.manifest
        if (
            manifest.index <= log.committed
            or log.term(manifest.index) == manifest.term
            or manifest.id == self._fetched_id
        ):
            return True
        if self._wanted is None or self._wanted.manifest.id == manifest.id:
            self._wanted = message
            self._fetch.set()
        return False

    async def _fetch_loop(self, repository: SnapshotRepository) -> None:
        await run_loop("raft-snapshot-receive", partial(self._fetch_wanted, repository))

    async def _fetch_wanted(self, repository: SnapshotRepository) -> None:
        await self._fetch.wait()
        message = self._wanted
        if message is None:
            return
        with Attempt("raft-snapshot-fetch") as attempt:
            await self._fetch_content(repository, message)
        if attempt.failure is not None:
            await trio.sleep(_FETCH_RETRY_S)
        else:
            self._fetched_id = message.manifest.id
        newest, self._wanted = self._wanted, None
        if self._fetched_id == message.manifest.id:
            self._callbacks.receive(newest or message)

    async def _fetch_content(self, repository: SnapshotRepository, message: InstallSnapshot) -> None:
        snapshot = message.manifest.id
        async with self._repository_lock:
            if await trio.to_thread.run_sync(repository.find_verified, snapshot) is not None:
                return
            offset = await trio.to_thread.run_sync(repository.received, snapshot)
        while chunk := await self._calls.snapshot_chunk(message.sender, snapshot, offset):
            async with self._repository_lock:
                await trio.to_thread.run_sync(repository.receive, snapshot, offset, chunk)
            offset += len(chunk)
        async with self._repository_lock:
            await trio.to_thread.run_sync(repository.complete, message.manifest)

    # Installing

    def install(self, ready: Ready) -> None:
        """Start replacing the state with the snapshot in `ready`. Consensus waits until that is done."""
        self._to_install = ready
        self._install.set()

    async def _install_loop(self, repository: SnapshotRepository) -> None:
        await run_loop("raft-snapshot-install", partial(self._install_ready, repository))

    async def _install_ready(self, repository: SnapshotRepository) -> None:
        await self._install.wait()
        ready, self._to_install = self._to_install, None
        if ready is not None and ready.snapshot is not None:
            await self._install_snapshot(repository, ready, ready.snapshot)

    async def _install_snapshot(self, repository: SnapshotRepository, ready: Ready, manifest: Manifest) -> None:
        stored = await trio.to_thread.run_sync(repository.as_stored, manifest)
        await self._callbacks.write(ready)
        await self._parts.durability.sync_now()
        await self._replace_state(repository, manifest)
        self._bytes = 0
        self._kept = (manifest.index, manifest.index)  # the log no longer connects to any older snapshot
        self._callbacks.installed(ready)
        self._offer(stored)
        await self._parts.durability.release()

    async def _replace_state(self, repository: SnapshotRepository, manifest: Manifest) -> None:
        """Replace the state store. The WAL record is durable, so startup completes an interrupted replacement."""
        store = self._parts.store
        async with self._parts.durability.flushing:
            path = await trio.to_thread.run_sync(repository.find, manifest.id)
            if path is None:
                raise CorruptStore(f"the snapshot at entry {manifest.index} was received but is now missing")
            await until_space(partial(trio.to_thread.run_sync, store.write_replacement, path))
            store.end_replacement()
        invariant(store.applied_index == manifest.index, "K4", (store.applied_index, manifest))
        self._parts.state.reload()
        _log.warning("this node was far behind and has been restored from the snapshot at entry %d", manifest.index)
        for replaced in self.on_replaced:
            replaced()
