"""A mount without a kernel: the real client and engine, and calls of them that are written into the history."""

import errno
import os
import stat
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final, cast

import trio

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber, SessionId
from dwd.model.inode import Inode
from dwd.statemachine.schema import commands
from dwd.statemachine.schema.outcomes import Done
from dwfs.cache.coherence import Coherence
from dwfs.cache.leases import Leases
from dwfs.cache.references import References
from dwfs.client.calls import Call
from dwfs.client.client import Client, NamespaceOperation
from dwfs.client.fd_poller import NOTHING, Ready
from dwfs.client.handshake import ClientOptions
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.engine.assembly import Engine
from dwfs.engine.listener import Listener
from tests.lease_simulation.history import SLOT_BYTES, SLOTS, Deed, History
from tests.lease_simulation.processes import End, Process

NAMES: Final = (b"a", b"b", b"c", b"d")
XATTR: Final = b"user.x"


class _Client(Client):
    """It notes under which number the change of a deed is sent."""

    deeds: dict[trio.lowlevel.Task, Deed]

    async def mutate(self, operation: NamespaceOperation) -> Done:
        self._note(operation, is_foreseen=False)
        return await super().mutate(operation)

    def tell(
        self, operation: NamespaceOperation, stamp: int, heard: Callable[[Call], None], *, at_once: bool = False
    ) -> None:
        self._note(operation, is_foreseen=True)
        super().tell(operation, stamp, heard, at_once=at_once)

    def _note(self, operation: NamespaceOperation, *, is_foreseen: bool) -> None:
        deed = self.deeds.get(trio.lowlevel.current_task())
        if deed is not None and type(deed.operation) is type(operation):
            deed.request, deed.is_foreseen = self._calls.next_request, is_foreseen


async def _nothing(*_: object) -> None:
    await trio.lowlevel.checkpoint()


class Mount(Process):
    """One session. Its calls take the locks that the kernel would hold."""

    def __init__(
        self, history: History, name: str, options: MountOptions, pace: float, connect: Callable[[], End | None]
    ) -> None:
        """`pace`: of its clock, to that of the nodes."""
        super().__init__()
        self.session = SessionId(name.encode().ljust(16, b"."))
        self.directories, self.files = [ROOT], list[InodeNumber]()  # that it has come across
        self.changes: Counter[InodeNumber] = Counter()  # of names, by their directories
        self.is_up = trio.Event()
        self._history = history
        self._connect = connect
        self._locks: Counter[InodeNumber] = Counter()  # by so many who share it; -1: by one alone
        self._unlocked = trio.Event()
        listener = Listener(Coherence(Leases(lambda: pace * trio.current_time())), References(), _nothing)
        whom = ClientOptions(Path("dwd.sock"), self.session, name, options.timeout, _nothing)
        self.client = _Client(whom, listener, cast("Any", self))
        self.client.deeds = {}
        cast("Any", self.client._connector)._try_connect = self._try_connect
        self.engine = Engine(self.client, listener, options, WaitRegistry(self.client.silence), _nothing)

    async def main(self) -> None:
        """For ever."""
        async with trio.open_nursery() as self.nursery:
            while not self.is_up.is_set():
                try:
                    await self.nursery.start(self.client.run)
                except* DwError:
                    await trio.sleep(0.5)
                else:
                    await self.engine.start(self.nursery)
                    self.is_up.set()

    @property
    def holds_back(self) -> bool:
        """Whether it has bytes that were written under a lease, and are not stored."""
        return any(file.lease and file.bytes for file in self.engine.dirty)

    def _try_connect(self) -> End | None:
        end = None if self.is_dead else self._connect()
        self.ends += [] if end is None else [end]
        return end

    # As the client's Watch

    has_several_daemons = False

    def set_daemon(self, *_: int | None) -> None:
        pass

    def look(self) -> Ready:
        return NOTHING if self.ends[-1].is_empty else Ready(kernel=False, daemon=True)

    def wait(self, _: object) -> Ready:
        return Ready(kernel=False, daemon=True) if self.ends[-1].is_readable else NOTHING

    # As the kernel

    @asynccontextmanager
    async def locked(self, *numbers: InodeNumber, shared: bool = False) -> AsyncIterator[None]:
        """All at once, so that no order is needed."""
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
    def _doing(self, what: str, *numbers: InodeNumber) -> Iterator[Deed]:
        history, task, asked = self._history, trio.lowlevel.current_task(), self.client._calls.next_correlation
        deed = self.client.deeds[task] = Deed(self.session, what, numbers, history.moment())
        deed.is_alone = self.engine.coherence.exclusive
        history.deeds.append(deed)
        try:
            yield deed
        except NamespaceRefusal as refusal:
            deed.errno = refusal.number
        except DwError:
            history.reached["calls given up"] += 1
            return
        finally:
            del self.client.deeds[task]
        if not self.is_dead:
            deed.ended = history.moment()
        if deed.seen and asked == self.client._calls.next_correlation and not self.engine.coherence.exclusive:
            history.reached["answers from cache"] += 1

    def _see(self, deed: Deed, inode: Inode) -> None:
        number, known = inode.number, self.directories if inode.is_directory else self.files
        deed.seen |= {("mode", number, 0): inode.mode, ("links", number, 0): inode.links}
        if inode.is_directory:
            deed.seen["entries", number, 0] = inode.size
        else:
            deed.seen |= {("reaches", number, slot): inode.size > slot * SLOT_BYTES for slot in range(SLOTS)}
        if inode.links and number not in known:
            known.append(number)
        elif not inode.links and number in known:
            known.remove(number)

    async def lookup(self, parent: InodeNumber, name: bytes) -> Inode | None:
        found = None
        async with self.locked(parent, shared=True):
            with self._doing("lookup", parent) as deed:
                found = await self.engine.namespace.lookup(parent, name)
                deed.seen["entry", parent, name] = 0 if found is None else found.number
                if found is not None:
                    self._see(deed, found)
        return found

    async def stat(self, number: InodeNumber) -> Inode | None:
        found = None
        with self._doing("stat", number) as deed:
            found = await self.engine.namespace.attributes(number)
            self._see(deed, found)
        return found

    async def listing(self, number: InodeNumber) -> None:
        directories, found = self.engine.directories, dict[bytes, Inode]()

        def take(name: bytes, inode: Inode, _: int) -> bool:
            found[name] = inode
            return True

        async with self.locked(number, shared=True):
            with self._doing("listing", number) as deed:
                fh = directories.open(number)
                try:
                    await directories.feed(fh, 0, take)
                finally:
                    self.engine.orphans.closed(directories.close(fh))
                for name in NAMES:
                    deed.seen["entry", number, name] = found[name].number if name in found else 0
                    if name in found:
                        self._see(deed, found[name])

    async def xattr(self, number: InodeNumber) -> None:
        with self._doing("getxattr", number) as deed:
            try:
                deed.seen["xattr", number, XATTR] = await self.engine.namespace.xattr(number, XATTR)
            except NamespaceRefusal as refusal:
                if refusal.number != errno.ENODATA:
                    raise
                deed.seen["xattr", number, XATTR] = 0

    async def read(self, number: InodeNumber) -> None:
        with self._doing("read", number) as deed:
            async with self._opened(number, os.O_RDONLY) as fh:
                data = bytes(await self.engine.files.read(fh, 0, SLOTS * SLOT_BYTES))
            for slot in range(SLOTS):
                deed.seen["slot", number, slot] = int.from_bytes(data[slot * SLOT_BYTES :][:SLOT_BYTES])

    async def write(self, number: InodeNumber, slot: int, open_s: float, *, sync: bool) -> None:
        """Open, write, wait for so long, and close."""
        files = self.engine.files
        with self._doing("write", number) as deed:
            deed.slot, deed.is_sync = slot, sync
            async with self._opened(number, os.O_WRONLY) as fh:
                async with self.locked(number):
                    await files.write(fh, slot * SLOT_BYTES, deed.began.to_bytes(SLOT_BYTES))
                if open_s:
                    await trio.sleep(open_s)
                if sync:
                    async with self.locked(number):
                        await files.fsync(fh)
                    deed.is_synced = True
                await files.flush(fh)
            dirty = self.engine.dirty.get(number)
            deed.is_held_back = dirty is not None and dirty.bytes > 0

    async def sync(self, number: InodeNumber, *, is_directory: bool) -> None:
        directories = self.engine.directories
        async with self.locked(number):
            with self._doing("fsync", number) as deed:
                deed.is_sync = True
                if is_directory:
                    fh = directories.open(number)
                    try:
                        await directories.sync(fh)
                    finally:
                        self.engine.orphans.closed(directories.close(fh))
                else:
                    async with self._opened(number, os.O_RDONLY) as fh:
                        await self.engine.files.fsync(fh)
                deed.is_synced = True

    @asynccontextmanager
    async def _opened(self, number: InodeNumber, flags: int) -> AsyncIterator[int]:
        fh = await self.engine.files.open(number, flags, privileged=True)
        try:
            yield fh
        finally:
            self.engine.files.release(fh)

    async def change(self, operation: commands.Operation, *numbers: InodeNumber) -> Inode | None:
        """The caller has locked these inodes. Returns what was made."""
        shown = None
        with self._doing("change", *numbers) as deed:
            deed.operation = operation
            shown = await self._change(operation)
            if shown is not None:
                self._see(deed, shown)
                deed.numbers += (shown.number,)
        self.changes.update(numbers)
        return shown if shown is not None and stat.S_ISREG(shown.mode) else None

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
