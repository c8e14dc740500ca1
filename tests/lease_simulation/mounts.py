"""Simulated mounts whose engine a test calls directly, and the recording of those calls in a history."""

import errno
import os
import stat
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.schema import commands
from dwd.statemachine.schema.outcomes import Done
from dwfs import app
from dwfs.cache.changes import Change
from dwfs.client.client import NamespaceOperation
from tests.lease_simulation.history import SLOT_BYTES, SLOTS, History, RecordedCall
from tests.system_simulation import inspection, mounts
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.scheduler import current_process
from tests.system_simulation.machine.sockets import endpoint_of
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.fixtures.replicas import Cluster, Replica

NAMES: Final = (b"a", b"b", b"c", b"d")
XATTR: Final = b"user.x"
_MOUNTS: dict[str, "EngineMount"] = {}


def _build(mountpoint, volume, options, term, build=app.build) -> app.MountComponents:
    mount = _MOUNTS[mountpoint.name]
    mount.prepare(term)
    mount.components = components = build(mountpoint, volume, options, term)
    mount.engine, mount.client, mount.session = components.engine, components.client, components.client_options.session
    mount.token = trio.lowlevel.current_trio_token()
    inspection._DAEMONS[current_process()] = components, mount.token
    return components


class EngineMount(mounts.Mount):
    """A mount on a node, or with `node=None` a client-only one. `options` replace fields of `MountOptions`."""

    def __init__(self, cluster: Cluster, node: Replica | None, token: str = "", **options: object) -> None:
        super().__init__(f"mount{len(_MOUNTS) + 1}", cluster, node, token=token)
        self.options = attrs.evolve(self.options, **options)
        _MOUNTS[self.name], app.build = self, _build

    def prepare(self, term) -> None:
        """Called in the new process, before it builds its components."""

    def call(self, function: Callable, *arguments: object):
        """Call a function, which may be asynchronous, in the mount's event loop, and return its result."""
        return inspection.inside(self.process, lambda _: function(*arguments))

    def spawn(self, function: Callable, *arguments: object) -> None:
        """Start a task in the mount's event loop. This does not block."""
        self.token.run_sync_soon(trio.lowlevel.spawn_system_task, function, *arguments)  # noqa: TID251 - no nursery

    def cut(self) -> None:
        """Break the connection to the daemon, and drop the data in flight."""
        for descriptor in self.client._poller.daemons:
            for end in (endpoint_of(descriptor), endpoint_of(descriptor).peer):
                end.received.clear()
                end.fail(errno.ECONNRESET)


class Mount(EngineMount):
    """One mount session without a local journal. Its calls take the locks that the kernel would hold."""

    def __init__(self, history: History, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, journal=False, **options)
        self.directories, self.files = [ROOT], list[InodeNumber]()  # the inodes that it has seen
        self.changes: Counter[InodeNumber] = Counter()  # the number of namespace changes in each directory
        self._history = history
        self._recorded: dict[trio.lowlevel.Task, RecordedCall] = {}
        self._locks: Counter[InodeNumber] = Counter()  # the number of shared holders, or -1 if held exclusively
        self._unlocked = trio.Event()

    def record(self) -> None:
        """From now on, note the request number or the stamp under which each call's change is sent."""
        client, journal = self.client, self.engine.journal
        mutate, commit, add_change = client.mutate, client.commit, journal.add_change

        async def note_request(operation: NamespaceOperation) -> Done:
            if (call := self._call_of(operation)) is not None:
                call.request = client._calls.next_request
            return await mutate(operation)

        def note_stamp(change: Change, revision: int, now: float) -> None:
            if (call := self._call_of(change.operation)) is not None:
                call.stamp, call.is_speculative = change.stamp, True
                call.is_in_shared_directory = change.done.inodes[-1].number in self.engine.coherence.leases.shared
            add_change(change, revision, now)

        def note_combined(*arguments: object):
            steps = (step for stream in journal.streams.values() for batch in stream.sealed for step in batch.commands)
            self._history.combined |= {step.operation: step.changes for step in steps if len(step.changes) > 1}
            return commit(*arguments)

        client.mutate, client.commit, journal.add_change = note_request, note_combined, note_stamp
        self.engine.lost_and_found._store = proceed  # the model has no such directory

    def _call_of(self, operation: NamespaceOperation) -> RecordedCall | None:
        call = self._recorded.get(trio.lowlevel.current_task())
        return call if call is not None and type(call.operation) is type(operation) else None

    @property
    def has_buffered_data(self) -> bool:
        """Whether it has unstored data that was written under a lease."""
        return any(file.lease and file.bytes for file in self.engine.dirty)

    # The kernel's side

    @asynccontextmanager
    async def locked(self, *numbers: InodeNumber, shared: bool = False) -> AsyncIterator[None]:
        """Take all the locks at once, so that no lock order is needed."""
        while any(self._locks[number] < 0 if shared else self._locks[number] for number in numbers):
            await self._unlocked.wait()
        taken = dict.fromkeys(numbers, 1 if shared else -1)
        self._locks.update(taken)
        try:
            yield
        finally:
            self._locks.subtract(taken)
            unlocked, self._unlocked = self._unlocked, trio.Event()
            unlocked.set()

    @contextmanager
    def _recording(self, kind: str, *numbers: InodeNumber) -> Iterator[RecordedCall]:
        history, task, first_correlation = (
            self._history,
            trio.lowlevel.current_task(),
            self.client._calls.next_correlation,
        )
        call = self._recorded[task] = RecordedCall(self.session, kind, numbers, history.moment())
        call.is_alone = self.engine.coherence.exclusive
        history.calls.append(call)
        HISTORY.note(f"{call.began}: {kind} {numbers} begins", is_detail=True)
        try:
            yield call
        except NamespaceRefusal as refusal:
            call.errno = refusal.number
        except DwError:
            history.reached["calls given up"] += 1
            return
        finally:
            del self._recorded[task]
        call.ended = history.moment()
        HISTORY.note(f"{call} {call.seen}", is_detail=True)
        if (
            call.seen
            and first_correlation == self.client._calls.next_correlation
            and not self.engine.coherence.exclusive
        ):
            history.reached["answers from cache"] += 1

    def _observe(self, call: RecordedCall, inode: Inode) -> None:
        number, known = inode.number, self.directories if inode.is_directory else self.files
        call.seen |= {("mode", number, 0): inode.mode, ("links", number, 0): inode.links}
        if inode.is_directory:
            call.seen["entries", number, 0] = inode.size
        else:
            call.seen |= {("reaches", number, slot): inode.size > slot * SLOT_BYTES for slot in range(SLOTS)}
        if inode.links and number not in known:
            known.append(number)
        elif not inode.links and number in known:
            known.remove(number)

    async def lookup(self, parent: InodeNumber, name: bytes) -> Inode | None:
        found = None
        async with self.locked(parent, shared=True):
            with self._recording("lookup", parent) as call:
                found = await self.engine.namespace.lookup(parent, name)
                call.seen["entry", parent, name] = 0 if found is None else found.number
                if found is not None:
                    self._observe(call, found)
        return found

    async def stat(self, number: InodeNumber) -> Inode | None:
        found = None
        with self._recording("stat", number) as call:
            found = await self.engine.namespace.attributes(number)
            self._observe(call, found)
        return found

    async def listing(self, number: InodeNumber) -> None:
        directories, found = self.engine.directories, dict[bytes, Inode]()

        def take(name: bytes, inode: Inode, _: int) -> bool:
            found[name] = inode
            return True

        async with self.locked(number, shared=True):
            with self._recording("listing", number) as call:
                fh = directories.open(number)
                try:
                    await directories.feed(fh, 0, take)
                finally:
                    self.engine.orphans.closed(directories.close(fh))
                for name in NAMES:
                    call.seen["entry", number, name] = found[name].number if name in found else 0
                    if name in found:
                        self._observe(call, found[name])

    async def xattr(self, number: InodeNumber) -> None:
        with self._recording("getxattr", number) as call:
            try:
                call.seen["xattr", number, XATTR] = await self.engine.namespace.xattr(number, XATTR)
            except NamespaceRefusal as refusal:
                if refusal.number != errno.ENODATA:
                    raise
                call.seen["xattr", number, XATTR] = 0

    async def read(self, number: InodeNumber) -> None:
        with self._recording("read", number) as call:
            async with self._opened(number, os.O_RDONLY) as fh:
                data = bytes(await self.engine.files.read(fh, 0, SLOTS * SLOT_BYTES))
            for slot in range(SLOTS):
                call.seen["slot", number, slot] = int.from_bytes(data[slot * SLOT_BYTES :][:SLOT_BYTES])

    async def write(self, number: InodeNumber, slot: int, open_s: float, *, sync: bool) -> None:
        """Open the file, write one slot, wait `open_s` seconds, and close it."""
        files = self.engine.files
        with self._recording("write", number) as call:
            call.slot, call.is_sync = slot, sync
            async with self._opened(number, os.O_WRONLY) as fh:
                async with self.locked(number):
                    await files.write(fh, slot * SLOT_BYTES, call.began.to_bytes(SLOT_BYTES))
                if open_s:
                    await trio.sleep(open_s)
                if sync:
                    async with self.locked(number):
                        await files.fsync(fh)
                    call.is_synced = True
                await files.flush(fh)
            dirty = self.engine.dirty.get(number)
            call.is_held_back = dirty is not None and dirty.bytes > 0

    async def sync(self, number: InodeNumber, *, is_directory: bool) -> None:
        directories = self.engine.directories
        async with self.locked(number):
            with self._recording("fsync", number) as call:
                call.is_sync = True
                if is_directory:
                    fh = directories.open(number)
                    try:
                        await directories.sync(fh)
                    finally:
                        self.engine.orphans.closed(directories.close(fh))
                else:
                    async with self._opened(number, os.O_RDONLY) as fh:
                        await self.engine.files.fsync(fh)
                call.is_synced = True

    @asynccontextmanager
    async def _opened(self, number: InodeNumber, flags: int) -> AsyncIterator[int]:
        fh = await self.engine.files.open(number, flags, privileged=True)
        try:
            yield fh
        finally:
            self.engine.files.release(fh)

    async def change(self, operation: commands.Operation, *numbers: InodeNumber) -> Inode | None:
        """Apply a change, and return the regular file that it yields, if any. The caller has locked the inodes."""
        inode = None
        with self._recording("change", *numbers) as call:
            call.operation = operation
            inode = await self._change(operation)
            if inode is not None:
                self._observe(call, inode)
                call.numbers += (inode.number,)
        self.changes.update(numbers)
        return inode if inode is not None and stat.S_ISREG(inode.mode) else None

    async def _change(self, operation: commands.Operation) -> Inode | None:
        namespace = self.engine.namespace
        match operation:
            case commands.MakeNode():
                return await namespace.make(operation)
            case commands.SetAttributes():
                return await namespace.set_attributes(operation)
            case commands.Link(number=number, parent=parent, name=name):
                return await namespace.link(number, parent, name)
            case commands.Unlink(parent=parent, name=name):
                await namespace.unlink(parent, name)
            case commands.RemoveDirectory(parent=parent, name=name):
                await namespace.remove_directory(parent, name)
            case commands.Rename():
                await namespace.rename(operation)
            case commands.SetXattr(number=number, name=name, value=value):
                await namespace.set_xattr(number, name, value)
            case commands.RemoveXattr(number=number, name=name):
                await namespace.remove_xattr(number, name)
            case _:
                raise AssertionError(operation)
        return None
