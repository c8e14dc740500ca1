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
from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio

from dwd.consensus.durability import Durability
from dwd.consensus.group_status import GroupStatus
from dwd.consensus.replicas import Replicas
from dwd.model.errors import CorruptStore, DwError, NothingToDo, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.invariants import invariant
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.ports import DurableStore, ReplicaCalls, SnapshotRepository
from dwd.raft.node import RaftNode
from dwd.raft.progress import ProgressState
from dwd.raft.types import InstallSnapshot, Manifest, Ready
from dwd.statemachine.schema.state import State

_RETRY_S: Final = 60.0  # retry delay after a failed snapshot, such as on a full disk
_PATIENCE: Final = 4  # multiplies the policy's thresholds while a follower is fetching a snapshot
_LOOK_S: Final = 30.0
_FETCH_RETRY_S: Final = 1.0

_log = logging.getLogger("dwd.consensus")


@attrs.frozen
class ConsensusParts:
    """The objects shared by the components of consensus."""

    node: RaftNode
    store: DurableStore
    state: State
    standing: GroupStatus
    durability: Durability


@attrs.frozen
class SnapshotCallbacks:
    """Callbacks from the snapshot tasks into consensus."""

    write: Callable[[Ready], None]  # append the record to the log
    installed: Callable[[Ready], None]  # finish processing this Ready
    receive: Callable[[InstallSnapshot], None]  # redeliver the message once its content is stored
    compare: Callable[[LogIndex], Awaitable[None]]  # compare the replicas' state hashes up to this index


class SnapshotManager:
    """The snapshot manager of one replica."""

    def __init__(self, shell: ConsensusParts, replicas: Replicas, steps: SnapshotCallbacks) -> None:
        self._shell = shell
        self._node = shell.node
        self._calls: ReplicaCalls = replicas.calls
        self._policy: SnapshotPolicy = replicas.policy
        self._shelf: SnapshotRepository | None = replicas.shelf
        self._steps = steps
        self._bytes = 0  # size of the commands applied since the last snapshot
        self._taken_at = 0.0
        self._kept = (LogIndex(0), LogIndex(0))  # indexes of the previous and newest snapshots; 0 if unknown
        self._begun = 0  # transfers started for the offered snapshot
        self._doubted: Manifest | None = None  # the offered snapshot, if it needs verification
        self._take = trio.Event()  # replaced after each wakeup
        self._fetch = trio.Event()
        self._wanted: InstallSnapshot | None = None  # the message whose content is being fetched
        self._here = b""  # id of the last snapshot fetched
        self._shelving = trio.Lock()  # one thread at a time: pruning must not race with adding a snapshot
        self._install = trio.Event()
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

    def look(self) -> None:
        """Request a snapshot if one is due."""
        if self._is_due(trio.current_time()):
            self._take.set()

    def _is_due(self, now: float) -> bool:
        policy = self._policy
        grown = self._node.log.applied - self.newest
        if self._shelf is None or grown <= 0:
            return False
        if self._node.snapshot_wanted:
            return True
        patience = _PATIENCE if self._is_fetching else 1
        old = now - self._taken_at >= policy.age_s
        return grown >= patience * policy.entries or self._bytes >= patience * policy.bytes or old

    @property
    def _is_fetching(self) -> bool:
        """Whether a follower is fetching a snapshot and will then need the entries after it."""
        return any(progress.state is ProgressState.SNAPSHOT for progress in self._node.progress.values())

    def needed_from(self, durable: LogIndex) -> LogIndex:
        """Compact the in-memory log, and return the index from which the WAL is still needed."""
        node = self._node
        if self._shell.standing.alone:
            node.compact(durable)
            return durable
        if not self._is_fetching or node.log.applied - node.log.base_index > _PATIENCE * self._policy.entries:
            node.compact(LogIndex(max(0, min(durable, self.newest - self._policy.trailing))))
        return LogIndex(min(durable, node.log.base_index, self._kept[0]))

    # Serving

    async def chunk(self, snapshot: bytes, offset: int) -> bytes:
        """Return a chunk of a snapshot for a follower, empty at the end. Raises NothingToDo if it is gone."""
        if self._shelf is None:
            raise NothingToDo("this node has no snapshots")
        try:
            data = await trio.to_thread.run_sync(self._shelf.read, snapshot, offset)
        except (NothingToDo, StoreFailed):
            self._doubt(snapshot)
            raise
        if offset == 0:
            self._begun += 1
            if self._begun > len(self._node.progress):
                self._doubt(snapshot)
        return data

    def _doubt(self, snapshot: bytes) -> None:
        offered = self._node.log.offered
        if offered is not None and offered.id == snapshot:
            self._doubted, self._begun = offered, 0
            self._take.set()

    def _offer(self, manifest: Manifest) -> None:
        self._begun = 0
        self._node.offer_snapshot(manifest)

    async def _check_doubted(self, shelf: SnapshotRepository) -> None:
        doubted, self._doubted = self._doubted, None
        if doubted is None:
            return
        async with self._shelving:
            content = await trio.to_thread.run_sync(shelf.find_whole, doubted.id)
        if content is None:
            self._kept = (self._kept[0], self._kept[0])  # the next snapshot's predecessor is the older one
            self._node.withdraw_snapshot(doubted)
        elif not await trio.to_thread.run_sync(shelf.has_sound_rows, content, abandon_on_cancel=True):
            raise CorruptStore(
                "a row in this node's state store is corrupt, and other nodes reject its snapshots; stop the "
                "node, move the directory `store` out of its data directory, and start it again"
            )

    # Background tasks

    async def run(self) -> None:
        """Run the snapshot tasks. Never returns."""
        if self._shelf is None:
            await trio.sleep_forever()
            return
        await self._shell.standing.until(lambda: not self._shell.standing.alone)
        self._taken_at = trio.current_time()
        await self._offer_newest(self._shelf)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._take_loop, self._shelf)
            nursery.start_soon(self._fetch_loop, self._shelf)
            nursery.start_soon(self._install_loop, self._shelf)

    async def _offer_newest(self, shelf: SnapshotRepository) -> None:
        """Offer the newest snapshot from before this start, if it is intact."""
        manifest = await trio.to_thread.run_sync(shelf.newest)
        if manifest is None:
            return
        log = self._node.log
        self._kept = (LogIndex(0), manifest.index)
        if max(log.base_index, self.newest + 1) <= manifest.index <= log.applied:
            self._offer(manifest)

    async def _take_loop(self, shelf: SnapshotRepository) -> None:
        while True:
            with trio.move_on_after(_LOOK_S):
                await self._take.wait()
            self._take = trio.Event()
            try:
                await self._check_doubted(shelf)
                if self._is_due(trio.current_time()):
                    await self._take_one(shelf)
                    self.problems = []
            except (StoreFailed, CorruptStore) as fault:
                self.problems = [f"could not take a metadata snapshot: {fault}"]
                _log.error("%s", self.problems[0])
                await trio.sleep(_RETRY_S)

    async def _take_one(self, shelf: SnapshotRepository) -> None:
        self._bytes = 0
        await self._shell.durability.flush()
        compared = self._shell.store.durable_index
        await self._steps.compare(compared)  # avoid propagating a diverged state
        async with self._shelving:
            try:
                draft = await trio.to_thread.run_sync(shelf.draft, abandon_on_cancel=True)
            except trio.Cancelled:  # shutting down: do not wait for a slow copy
                shelf.stop()
                raise
        if draft.applied > compared:  # another flush happened in between
            await self._steps.compare(draft.applied)
        log = self._node.log
        term = log.term(draft.applied)
        if term is None or draft.applied <= self.newest:  # a received snapshot replaced the state meanwhile
            async with self._shelving:
                await trio.to_thread.run_sync(shelf.discard, draft)
            return
        manifest = Manifest(draft.applied, term, self._node.configuration_at(draft.applied), draft.id)
        async with self._shelving:
            await trio.to_thread.run_sync(shelf.keep, manifest, draft)
        self._taken_at = trio.current_time()
        if self.newest < manifest.index and self._to_install is None:
            self._kept = (self._kept[1], manifest.index)
            self._offer(manifest)
            await self._shell.durability.release()

    # Fetching

    def has_content(self, message: InstallSnapshot) -> bool:
        """Return whether the Raft node may see this message now. If not, fetch its content and redeliver it."""
        log, manifest = self._node.log, message.manifest
        if manifest.index <= log.committed or log.term(manifest.index) == manifest.term or manifest.id == self._here:
            return True
        if self._wanted is None or self._wanted.manifest.id == manifest.id:
            self._wanted = message
            self._fetch.set()
        return False

    async def _fetch_loop(self, shelf: SnapshotRepository) -> None:
        while True:
            await self._fetch.wait()
            self._fetch = trio.Event()
            message = self._wanted
            if message is None:
                continue
            try:
                await self._fetch_content(shelf, message)
            except DwError as failure:
                _log.warning("could not fetch the snapshot at entry %d: %s", message.manifest.index, failure)
                await trio.sleep(_FETCH_RETRY_S)
            else:
                self._here = message.manifest.id
            newest, self._wanted = self._wanted, None
            if self._here == message.manifest.id:
                self._steps.receive(newest or message)

    async def _fetch_content(self, shelf: SnapshotRepository, message: InstallSnapshot) -> None:
        snapshot = message.manifest.id
        async with self._shelving:
            if await trio.to_thread.run_sync(shelf.find_whole, snapshot) is not None:
                return
            offset = await trio.to_thread.run_sync(shelf.received, snapshot)
        while chunk := await self._calls.snapshot_chunk(message.sender, snapshot, offset):
            async with self._shelving:
                await trio.to_thread.run_sync(shelf.receive, snapshot, offset, chunk)
            offset += len(chunk)
        async with self._shelving:
            await trio.to_thread.run_sync(shelf.complete, message.manifest)

    # Installing

    def install(self, ready: Ready) -> None:
        """Start replacing the state with the snapshot in `ready`. Consensus waits until that is done."""
        self._to_install = ready
        self._install.set()

    async def _install_loop(self, shelf: SnapshotRepository) -> None:
        while True:
            await self._install.wait()
            self._install = trio.Event()
            ready, self._to_install = self._to_install, None
            if ready is not None and ready.snapshot is not None:
                await self._install_one(shelf, ready, ready.snapshot)

    async def _install_one(self, shelf: SnapshotRepository, ready: Ready, manifest: Manifest) -> None:
        self._steps.write(ready)
        await self._shell.durability.sync_now()
        await self._replace_state(shelf, manifest)
        self._bytes = 0
        self._kept = (manifest.index, manifest.index)  # the log no longer connects to any older snapshot
        self._steps.installed(ready)
        self._offer(manifest)
        await self._shell.durability.release()

    async def _replace_state(self, shelf: SnapshotRepository, manifest: Manifest) -> None:
        """Replace the state store. The WAL record is durable, so startup completes an interrupted replacement."""
        store = self._shell.store
        async with self._shell.durability.flushing:
            path = await trio.to_thread.run_sync(shelf.find, manifest.id)
            if path is None:
                raise CorruptStore(f"the snapshot at entry {manifest.index} was received but is now missing")
            await trio.to_thread.run_sync(store.write_replacement, path)
            store.end_replacement()
        invariant(store.applied_index == manifest.index, "K4", (store.applied_index, manifest))
        self._shell.state.reload()
        _log.warning("this node was far behind and has been restored from the snapshot at entry %d", manifest.index)
        for replaced in self.on_replaced:
            replaced()
