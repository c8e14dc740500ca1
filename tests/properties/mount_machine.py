"""Runs generated programs on mount engines and compares the results with a model."""

import errno
import itertools
import os
import stat
import time
from collections.abc import Awaitable, Callable
from typing import Final
from unittest.mock import patch

import attrs
import trio
from trio.testing import MockClock

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import MakeNode, Rename, SetAttributes
from dwfs.config import MountOptions
from tests.properties.granting_client import ExclusiveGrant, GrantingClient
from tests.properties.mount_model import Model, Node
from tests.properties.shared_client import SharedClient
from tests.properties.shrinking import bounded
from tests.unit.dwfs.engine.conftest import World, _start_world

STEP_BYTES: Final = 6
STEPS_MAX: Final = 120
PROGRAM_BYTES_MAX: Final = STEPS_MAX * STEP_BYTES
_NAMES: Final = (b"a", b"b", b"\xff")
_OFFSETS: Final = (0, 1, 3, 4095, 4096, 5000, 70_000, 150_000)
_LENGTHS: Final = (1, 2, 100, 4096, 5000, 65_536, 70_000)
_EXCLUSIVE_STEPS_MAX: Final = 12
_HANG_S: Final = 2.5  # longer than the write-back delay, shorter than the mount's timeout


@attrs.define(eq=False)
class Mount:
    """One engine, and the state of the files opened through it."""

    world: World
    unsent: set[Node] = attrs.field(factory=set)  # files written through this mount and not yet closed
    # the sizes that its kernel last saw; it does not refresh them before appending
    sizes: dict[Node, int] = attrs.field(factory=dict)


@attrs.define(eq=False)
class Handle:
    """An open file."""

    mount: Mount
    fh: int
    node: Node
    append: bool


class Machine:
    """The execution of one program."""

    def __init__(self, mounts: list[Mount], nursery: trio.Nursery) -> None:
        takes_turns = isinstance(mounts[0].world.client, GrantingClient)
        self.choices = _STEPS + (Machine.grant,) * 3 if takes_turns else _STEPS
        self.mounts = mounts
        self.nursery = nursery
        self.model = Model()
        self.handles: list[Handle] = []
        self.worker: Mount | None = None  # the only active mount, if one has exclusive access
        self.exclusive_steps_left = 0  # steps until exclusive access ends
        self.steps = 0

    async def run(self, program: bytes) -> None:
        """Run all steps. Then compare everything, close and flush all files, and compare again."""
        for at in range(0, len(program) - STEP_BYTES + 1, STEP_BYTES):
            opcode, mount_index, *operands = program[at : at + STEP_BYTES]
            self.steps += 1
            mount = self.mounts[mount_index % len(self.mounts)] if self.worker is None else self.worker
            await self.choices[opcode % len(self.choices)](self, mount, *operands)
            self.exclusive_steps_left -= 1
            if not self.exclusive_steps_left:
                self.worker = None
        self.worker = None
        for handle in self.handles:
            await self.compare_bytes(handle)
        while self.handles:
            await self.close(self.mounts[0], 0, 0, 0, 0)
        for mount in self.mounts:
            await mount.world.flusher.drain()
            mount.unsent.clear()
            known = dict(mount.world.references._lookups)
            mount.world.orphans.forgotten(known.items())  # the kernel drops its references
        await trio.sleep(10)
        for mount in self.mounts:
            mount.world.client.catch_up()
        await self.compare_all()

    def handle(self, selector: int) -> Handle | None:
        """Select an open handle of an active mount."""
        handles = [handle for handle in self.handles if self.worker in {None, handle.mount}]
        return handles[selector % len(handles)] if handles else None

    # -- Comparisons ------------------------------------------------------------------------------------------------

    async def errno_of(self, action: Awaitable[object]) -> int:
        """Return the errno with which the action fails, or 0."""
        try:
            await action
        except NamespaceRefusal as refusal:
            return refusal.number
        return 0

    async def found(self, mount: Mount, parent: Node, name: bytes) -> Node | None:
        """Look up a name as the kernel does before any request, and compare the result with the model."""
        node = parent.entries.get(name)
        if node is not None:
            await self.settle(mount, node)
        inode = await mount.world.namespace.lookup(parent.number, name)
        assert (None if inode is None else inode.number) == (None if node is None else node.number)
        if inode is not None and node is not None:
            self.compare(inode, node)
            mount.sizes[node] = inode.size
        return node

    def compare(self, inode: Inode, node: Node) -> None:
        """Compare the attributes of an inode with the model."""
        assert (inode.mode, inode.links) == (node.mode, node.links)
        assert inode.size == len(node.content) or not node.is_file

    async def compare_bytes(self, handle: Handle) -> None:
        """Compare the whole content of a file, read through a handle."""
        await self.settle(handle.mount, handle.node)
        found = await handle.mount.world.read(handle.fh, 0, len(handle.node.content) + 10)
        assert found == bytes(handle.node.content)
        self.compare(await handle.mount.world.namespace.attributes(handle.node.number), handle.node)

    async def compare_all(self) -> None:
        """Check that the volume is intact, has no orphans left, and has the content of every file."""
        volume = self.mounts[0].world.client.volume
        volume.check()
        nodes = {node.number: node for _, _, node in self.model.all()}
        assert volume.state.volume.inodes == 1 + len(nodes)
        for node in nodes.values():
            inode = volume.inode(node.number)
            self.compare(inode, node)
            if node.is_file:
                assert volume.read(node.number) == bytes(node.content)
        for mount in self.mounts:
            for directory in self.model.directories:
                assert await self.listed(mount, directory) == sorted(directory.entries)

    async def listed(self, mount: Mount, directory: Node) -> list[bytes]:
        """List a directory, compare it with the model, and return the sorted names."""
        world, names = mount.world, []

        def take(name: bytes, inode: Inode, _: int) -> bool:
            names.append((name, inode.number))
            return True

        fh = world.namespace._directories.open(directory.number)
        await world.namespace._directories.feed(fh, 0, take)
        world.orphans.closed(world.namespace._directories.close(fh))
        real = [(name, number) for name, number in names if name not in {b".", b".."}]
        assert dict(real) == {n: node.number for n, node in directory.entries.items()}
        return sorted(name for name, _ in real)

    async def settle(self, mount: Mount, node: Node) -> None:
        """Flush other mounts' unclosed writes to the file, which this mount is not guaranteed to see."""
        for other in self.mounts:
            if other is not mount and node in other.unsent:
                await other.world.files.flush_all(node.number)
                other.unsent.discard(node)

    # -- Steps: each takes four operand bytes -----------------------------------------------------------------------

    def place(self, directory_index: int, name_index: int) -> tuple[Node, bytes]:
        """Select an existing directory and a name."""
        return self.model.directories[directory_index % len(self.model.directories)], _NAMES[name_index % len(_NAMES)]

    async def make(self, mount: Mount, directory_index: int, name_index: int, mode_index: int, _: int) -> None:
        """Create a file, directory or symbolic link."""
        parent, name = self.place(directory_index, name_index)
        mode = (stat.S_IFREG | 0o644, stat.S_IFREG | 0o4755, stat.S_IFDIR | 0o755, stat.S_IFLNK | 0o777)[mode_index % 4]
        existing = await self.found(mount, parent, name)
        target = b"t" if stat.S_ISLNK(mode) else b""
        made = MakeNode(parent.number, name, InodeNumber(0), mode, 1000, 1000, 0, target)
        if existing is not None:
            assert await self.errno_of(mount.world.namespace.make(made)) == errno.EEXIST
            return
        inode = await mount.world.namespace.make(made)
        self.model.make(parent, name, Node(inode.number, mode, content=bytearray(target)))

    async def open(self, mount: Mount, directory_index: int, name_index: int, flag_selector: int, _: int) -> None:
        """Open a file if there is one, sometimes with O_TRUNC or O_APPEND."""
        parent, name = self.place(directory_index, name_index)
        node = await self.found(mount, parent, name)
        if node is None or not node.is_file or len(self.handles) > 8:
            return
        flags = (
            os.O_RDWR | (os.O_TRUNC if flag_selector % 4 == 0 else 0) | (os.O_APPEND if flag_selector % 3 == 0 else 0)
        )
        before = await mount.world.namespace.attributes(node.number)
        fh = await mount.world.files.open(node.number, flags, privileged=True)
        self.handles.append(Handle(mount, fh, node, append=bool(flags & os.O_APPEND)))
        if flags & os.O_TRUNC:
            self.model.truncate(node, 0)
            after = await mount.world.namespace.attributes(node.number)
            assert after.mtime != before.mtime, "O_TRUNC moves mtime"
            mount.sizes[node] = 0
            mount.unsent.add(node)

    async def close(self, _: Mount, handle_index: int, __: int, ___: int, ____: int) -> None:
        """Close a handle."""
        handle = self.handle(handle_index)
        if handle is not None:
            self.handles.remove(handle)
            await handle.mount.world.files.flush(handle.fh)
            handle.mount.world.files.release(handle.fh)
            if len(self.mounts) > 1:
                handle.mount.unsent.discard(handle.node)

    async def write(self, _: Mount, handle_index: int, offset_index: int, length_index: int, fill_byte: int) -> None:
        """Write at an offset, or append."""
        handle = self.handle(handle_index)
        if handle is None:
            return
        node, world = handle.node, handle.mount.world
        await self.settle(handle.mount, node)
        offset = len(node.content) if handle.append else _OFFSETS[offset_index % len(_OFFSETS)]
        data = bytes([1 + fill_byte % 255]) * _LENGTHS[length_index % len(_LENGTHS)]
        sizes = handle.mount.sizes
        kernel_offset = sizes[node] if handle.append else offset
        sizes[node] = max(sizes[node], kernel_offset + len(data))
        assert await world.files.write(handle.fh, kernel_offset, data) == len(data)
        self.model.write(node, offset, data)
        handle.mount.unsent.add(node)

    async def read(self, _: Mount, handle_index: int, offset_index: int, length_index: int, __: int) -> None:
        """Read a range, and compare it with the model."""
        handle = self.handle(handle_index)
        if handle is None:
            return
        await self.settle(handle.mount, handle.node)
        offset, length = _OFFSETS[offset_index % len(_OFFSETS)], _LENGTHS[length_index % len(_LENGTHS)]
        found = await handle.mount.world.read(handle.fh, offset, length)
        assert found == bytes(handle.node.content[offset : offset + length])

    async def fsync(self, _: Mount, handle_index: int, __: int, ___: int, ____: int) -> None:
        """Sync a file, and check that the daemon then has all of its content."""
        handle = self.handle(handle_index)
        if handle is None:
            return
        await self.settle(handle.mount, handle.node)
        await handle.mount.world.files.fsync(handle.fh)
        handle.mount.unsent.discard(handle.node)
        assert handle.mount.world.stored(handle.node.number) == bytes(handle.node.content)

    async def truncate(self, mount: Mount, handle_index: int, size_index: int, _: int, __: int) -> None:
        """Truncate an open file by inode number, because its name may be gone."""
        handle = self.handle(handle_index)
        if handle is None:
            return
        node, size = handle.node, _OFFSETS[size_index % len(_OFFSETS)]
        await self.settle(mount, node)
        before = await mount.world.namespace.attributes(node.number)
        after = await mount.world.namespace.set_attributes(SetAttributes(node.number, size=size, privileged=True))
        self.model.truncate(node, size)
        mount.sizes[node] = size
        self.compare(after, node)
        assert after.mtime != before.mtime, "a truncation moves mtime"

    async def chmod(self, mount: Mount, directory_index: int, name_index: int, mode_index: int, _: int) -> None:
        """Change a mode."""
        parent, name = self.place(directory_index, name_index)
        node = await self.found(mount, parent, name)
        if node is not None and not stat.S_ISLNK(node.mode):
            mode = (0o600, 0o4755, 0o2711)[mode_index % 3]
            await mount.world.namespace.set_attributes(SetAttributes(node.number, mode=mode))
            node.mode = stat.S_IFMT(node.mode) | mode

    async def remove(self, mount: Mount, directory_index: int, name_index: int, kind_selector: int, _: int) -> None:
        """Remove a name, which may be the last name of an open file."""
        parent, name = self.place(directory_index, name_index)
        await self.found(mount, parent, name)
        directory = kind_selector % 3 == 0
        wanted = self.model.removal(parent, name, directory=directory)
        names = mount.world.namespace
        remove = names.remove_directory if directory else names.unlink
        assert await self.errno_of(remove(parent.number, name)) == wanted
        if not wanted:
            self.model.remove(parent, name)

    async def rename(
        self, mount: Mount, source_directory: int, source_name: int, target_directory: int, target_name: int
    ) -> None:
        """Rename an entry, possibly over another."""
        (parent, name), (into, new) = (
            self.place(source_directory, source_name),
            self.place(target_directory, target_name),
        )
        for location in ((parent, name), (into, new)):
            await self.found(mount, *location)
        wanted = self.model.renaming(parent, name, into, new)
        move = Rename(parent.number, name, into.number, new)
        assert await self.errno_of(mount.world.namespace.rename(move)) == wanted
        if not wanted:
            self.model.rename(parent, name, into, new)

    async def link(
        self, mount: Mount, source_directory: int, source_name: int, target_directory: int, target_name: int
    ) -> None:
        """Create a hard link."""
        (parent, name), (into, new) = (
            self.place(source_directory, source_name),
            self.place(target_directory, target_name),
        )
        node, existing = await self.found(mount, parent, name), await self.found(mount, into, new)
        if node is None or node.is_directory:
            return
        wanted = 0 if existing is None else errno.EEXIST
        assert await self.errno_of(mount.world.namespace.link(node.number, into.number, new)) == wanted
        if not wanted:
            node.names += 1
            self.model.make(into, new, node)

    async def xattr(
        self, mount: Mount, directory_index: int, name_index: int, attribute_index: int, value_byte: int
    ) -> None:
        """Set or remove an extended attribute, and read all of them back."""
        parent, name = self.place(directory_index, name_index)
        node = await self.found(mount, parent, name)
        if node is None:
            return
        attribute, names = (b"user.a", b"user.b")[attribute_index % 2], mount.world.namespace
        if value_byte % 3:
            await names.set_xattr(node.number, attribute, bytes([value_byte]))
            node.xattrs[attribute] = bytes([value_byte])
        else:
            wanted = 0 if node.xattrs.pop(attribute, None) is not None else errno.ENODATA
            assert await self.errno_of(names.remove_xattr(node.number, attribute)) == wanted
        assert sorted(await names.xattrs(node.number, privileged=True)) == sorted(node.xattrs)
        for key, value in node.xattrs.items():
            assert await names.xattr(node.number, key) == value

    async def list(self, mount: Mount, directory_index: int, _: int, __: int, ___: int) -> None:
        """List a directory."""
        directory = self.model.directories[directory_index % len(self.model.directories)]
        assert await self.listed(mount, directory) == sorted(directory.entries)

    async def wait(self, _: Mount, duration_index: int, __: int, ___: int, ____: int) -> None:
        """Let time pass, so that the flusher runs and the daemon applies pending requests."""
        await trio.sleep((0, 0.01, 0.6, 3)[duration_index % 4])
        for mount in self.mounts:
            mount.world.client.catch_up()

    async def hang(self, mount: Mount, _: int, __: int, ___: int, ____: int) -> None:
        """Stall this mount's stores for a while."""
        client = mount.world.client
        if client.open.is_set():
            client.open = opening = trio.Event()

            async def resume() -> None:
                await trio.sleep(_HANG_S)
                opening.set()

            self.nursery.start_soon(resume)

    async def grant(self, mount: Mount, duration: int, _: int, __: int, ___: int) -> None:
        """Idle the other mounts for some steps, and give this one exclusive access, so that it may cache replies."""
        client = mount.world.client
        assert isinstance(client, GrantingClient)
        for handle in [handle for handle in self.handles if handle.mount is not mount]:
            self.worker = handle.mount
            await self.close(mount, 0, 0, 0, 0)
        client.grant()
        self.worker, self.exclusive_steps_left = mount, 1 + duration % _EXCLUSIVE_STEPS_MAX
        await trio.sleep(0.2)


_Step = Callable[[Machine, Mount, int, int, int, int], Awaitable[None]]
_STEPS: Final[tuple[_Step, ...]] = (
    Machine.make, Machine.make, Machine.open, Machine.open, Machine.close, Machine.write, Machine.write, Machine.write,
    Machine.read, Machine.fsync, Machine.truncate, Machine.chmod, Machine.remove, Machine.rename, Machine.link,
    Machine.xattr, Machine.list, Machine.wait, Machine.hang,
)  # fmt: skip


async def _perform(program: bytes, count: int, takes_turns: bool) -> int:
    mounts: list[Mount] = []
    worlds: list[World] = []
    exclusive_grant = ExclusiveGrant()
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            client = GrantingClient(worlds, exclusive_grant) if takes_turns else SharedClient(worlds)
            world = await _start_world(client, MountOptions(timeout=30.0), nursery)
            client.cache = world.inodes.cache
            worlds.append(world)
            mounts.append(Mount(world))
            world.welcome(exclusive=count == 1)
        machine = Machine(mounts, nursery)
        await machine.run(program)
        nursery.cancel_scope.cancel()
    return machine.steps


def run_program(program: bytes, count: int, takes_turns: bool = False) -> int:
    """Run a program with `count` mounts and return the number of steps. Raises an exception group on failure."""
    # gives each change a distinct time, which a mount's own clock does not guarantee
    ticks = itertools.count(time.time_ns())
    with patch("dwfs.engine.files.stamp", ticks.__next__), bounded():
        return trio.run(_perform, program, count, takes_turns, clock=MockClock(autojump_threshold=0))


KINDS: Final = (
    (1, False),
    (2, False),
    (2, True),
)  # the number of mounts, and whether one has exclusive access at times
