"""Snapshots of the state for followers whose log ends before ours begins: taken, given away, fetched, installed.

Only the manifest travels in a Raft message. A follower fetches the content first, verifies it and makes it durable, and
only then lets the core know of the message. In a group of one nothing of this happens.

The log in the file reaches back to the snapshot before the newest: a start that finds the state store damaged goes on
from either. The log in memory has only a margin before the newest.

A follower that finds a content damaged begins again; nothing else tells the giver. So one that is begun more often than
there are followers, or cannot be read, is checked; if it is damaged, a new one takes its place.
"""

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import attrs
import trio

from dwd.model.checks import invariant
from dwd.model.errors import CorruptStore, DwError, NothingToDo, StoreFailed
from dwd.model.ids import LogIndex
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.namespace.state import State
from dwd.ports import DurableStore, ReplicaCalls, SnapshotShelf
from dwd.raft.node import RaftNode
from dwd.raft.progress import ProgressState
from dwd.raft.types import InstallSnapshot, Manifest, Ready
from dwd.services.consensus.durability import Durability
from dwd.services.consensus.replicas import Replicas
from dwd.services.consensus.standing import Standing

_RETRY_S: Final = 60.0  # after a disk had no room for one
_PATIENCE: Final = 4  # times the policy's amounts, while a follower is in the midst of fetching the last one
_LOOK_S: Final = 30.0
_FETCH_RETRY_S: Final = 1.0

_log = logging.getLogger(__name__)


@attrs.frozen
class Shell:
    """What the parts of consensus share."""

    node: RaftNode
    store: DurableStore
    state: State
    standing: Standing
    durability: Durability


@attrs.frozen
class Steps:
    """What the task of snapshots asks consensus to do."""

    write: Callable[[Ready], None]  # put the record into the log
    installed: Callable[[Ready], None]  # go on with what is left of this Ready
    receive: Callable[[InstallSnapshot], None]  # its content is here now
    compare: Callable[[LogIndex], Awaitable[None]]  # what replicas made of the log up to here


class Snapshotting:
    """The snapshots of one replica."""

    def __init__(self, shell: Shell, replicas: Replicas, steps: Steps) -> None:
        self._shell = shell
        self._node = shell.node
        self._calls: ReplicaCalls = replicas.calls
        self._policy: SnapshotPolicy = replicas.policy
        self._shelf: SnapshotShelf | None = replicas.shelf
        self._steps = steps
        self._bytes = 0  # of commands applied since the last one
        self._taken_at = 0.0
        self._kept = (LogIndex(0), LogIndex(0))  # the entries that the older and the newest reach to; 0: not known
        self._begun = 0  # fetches of the offered one
        self._doubted: Manifest | None = None  # is offered, and is to be checked
        self._take = trio.Event()  # replaced when it was heeded
        self._fetch = trio.Event()
        self._wanted: InstallSnapshot | None = None  # whose content is being fetched
        self._here = b""  # whose content was fetched last
        self._shelving = trio.Lock()  # a shelf is for one thread: one that prunes must not meet one that names
        self._install = trio.Event()
        self._to_install: Ready | None = None
        self.on_replaced: list[Callable[[], None]] = []
        self.problems: list[str] = []

    @property
    def newest(self) -> LogIndex:
        """The entry that the newest one reaches to; 0: there is none."""
        offered = self._node.log.offered
        return offered.index if offered is not None else LogIndex(0)

    def applied(self, size: int) -> None:
        """A command of this size was applied, in a group of several."""
        self._bytes += size

    def look(self) -> None:
        """Take one soon, if it is time."""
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
        """Whether a follower is in the midst of fetching one, and will then ask for the log behind it."""
        return any(progress.state is ProgressState.SNAPSHOT for progress in self._node.progress.values())

    def needed_from(self, durable: LogIndex) -> LogIndex:
        """Let the core forget what nobody is expected to ask for; the log in the file is needed from here on."""
        node = self._node
        if self._shell.standing.alone:
            node.compact(durable)
            return durable
        if not self._is_fetching or node.log.applied - node.log.base_index > _PATIENCE * self._policy.entries:
            node.compact(LogIndex(max(0, min(durable, self.newest - self._policy.trailing))))
        return LogIndex(min(durable, node.log.base_index, self._kept[0]))

    # Giving away

    async def chunk(self, snapshot: bytes, offset: int) -> bytes:
        """Some of a snapshot's content, for a follower; none at its end. Raises NothingToDo: it has gone."""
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

    async def _check_doubted(self, shelf: SnapshotShelf) -> None:
        doubted, self._doubted = self._doubted, None
        if doubted is None:
            return
        async with self._shelving:
            content = await trio.to_thread.run_sync(shelf.find_whole, doubted.id)
        if content is None:
            self._kept = (self._kept[0], self._kept[0])  # the next one has the older one before it
            self._node.withdraw_snapshot(doubted)
        elif not await trio.to_thread.run_sync(shelf.has_sound_rows, content, abandon_on_cancel=True):
            raise CorruptStore(
                "a row of this node's state store has rotted, and others refuse its snapshots; "
                "stop it, move the folder `store` out of its data folder, and start it"
            )

    # The tasks

    async def run(self) -> None:
        """Never returns."""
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

    async def _offer_newest(self, shelf: SnapshotShelf) -> None:
        """One of before this start, if it is whole."""
        manifest = await trio.to_thread.run_sync(shelf.newest)
        if manifest is None:
            return
        log = self._node.log
        self._kept = (LogIndex(0), manifest.index)
        if max(log.base_index, self.newest + 1) <= manifest.index <= log.applied:
            self._offer(manifest)

    async def _take_loop(self, shelf: SnapshotShelf) -> None:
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
                self.problems = [f"no snapshot of the metadata could be taken: {fault}"]
                _log.error("%s", self.problems[0])
                await trio.sleep(_RETRY_S)

    async def _take_one(self, shelf: SnapshotShelf) -> None:
        self._bytes = 0
        await self._shell.durability.flush()
        compared = self._shell.store.durable_index
        await self._steps.compare(compared)  # a state that is wrong is not handed on
        async with self._shelving:
            try:
                draft = await trio.to_thread.run_sync(shelf.draft, abandon_on_cancel=True)
            except trio.Cancelled:  # this node stops: it does not wait for a copy that takes its time
                shelf.stop()
                raise
        if draft.applied > compared:  # another flush came between
            await self._steps.compare(draft.applied)
        log = self._node.log
        term = log.term(draft.applied)
        if term is None or draft.applied <= self.newest:  # another's snapshot took the place of the state meanwhile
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
        """Whether the core may know of this message now; if not, its content is fetched, and then it comes again."""
        log, manifest = self._node.log, message.manifest
        if manifest.index <= log.committed or log.term(manifest.index) == manifest.term or manifest.id == self._here:
            return True
        if self._wanted is None or self._wanted.manifest.id == manifest.id:
            self._wanted = message
            self._fetch.set()
        return False

    async def _fetch_loop(self, shelf: SnapshotShelf) -> None:
        while True:
            await self._fetch.wait()
            self._fetch = trio.Event()
            message = self._wanted
            if message is None:
                continue
            try:
                await self._fetch_content(shelf, message)
            except DwError as failure:
                _log.warning("the snapshot of entry %d could not be fetched: %s", message.manifest.index, failure)
                await trio.sleep(_FETCH_RETRY_S)
            else:
                self._here = message.manifest.id
            newest, self._wanted = self._wanted, None
            if self._here == message.manifest.id:
                self._steps.receive(newest or message)

    async def _fetch_content(self, shelf: SnapshotShelf, message: InstallSnapshot) -> None:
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
        """Let the snapshot of a Ready take the place of the state; consensus waits."""
        self._to_install = ready
        self._install.set()

    async def _install_loop(self, shelf: SnapshotShelf) -> None:
        while True:
            await self._install.wait()
            self._install = trio.Event()
            ready, self._to_install = self._to_install, None
            if ready is not None and ready.snapshot is not None:
                await self._install_one(shelf, ready, ready.snapshot)

    async def _install_one(self, shelf: SnapshotShelf, ready: Ready, manifest: Manifest) -> None:
        self._steps.write(ready)
        await self._shell.durability.sync_now()
        await self._replace_state(shelf, manifest)
        self._bytes = 0
        self._kept = (manifest.index, manifest.index)  # the log goes on from no older one
        self._steps.installed(ready)
        self._offer(manifest)
        await self._shell.durability.release()

    async def _replace_state(self, shelf: SnapshotShelf, manifest: Manifest) -> None:
        """The record is durable: what is begun here is finished at the next start, if it must be."""
        store = self._shell.store
        async with self._shell.durability.flushing:
            path = await trio.to_thread.run_sync(shelf.find, manifest.id)
            if path is None:
                raise CorruptStore(f"the snapshot of entry {manifest.index} was here, and has gone")
            await trio.to_thread.run_sync(store.write_replacement, path)
            store.end_replacement()
        invariant(store.applied_index == manifest.index, "K4", (store.applied_index, manifest))
        self._shell.state.reload()
        _log.warning("this node was far behind: it goes on from a snapshot of the state after entry %d", manifest.index)
        for replaced in self.on_replaced:
            replaced()
