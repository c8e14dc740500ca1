"""Mounts without a kernel, one or two, over one namespace in memory: thousands of steps a second against a plain model.

A program is bytes, six a step, so that hypothesis draws it in one piece and shrinks it by cutting. The engine of dwfs
runs as it does in a mount (flusher, orphans, feeder, recalls) in virtual time; stores may hang for a while, so that
bytes are in flight while anything else happens. With two mounts what one did and closed the other sees at once.
"""

import errno
import itertools
import os
import stat
import time
from collections.abc import Awaitable, Callable
from typing import Final
from unittest.mock import patch

import attrs
import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st
from trio.testing import MockClock

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import MakeNode, Rename, SetAttributes
from dwfs.config import MountOptions
from tests.harness.sizes import size
from tests.properties.granting_client import GrantingClient, Turn
from tests.properties.mount_model import Model, Node
from tests.properties.shared_client import SharedClient
from tests.properties.shrinking import bounded, shrunk
from tests.unit.dwfs.engine.conftest import World, _introduced

_STEP_BYTES: Final = 6
_STEPS_MAX: Final = 120
PROGRAM_BYTES_MAX: Final = _STEPS_MAX * _STEP_BYTES
_NAMES: Final = (b"a", b"b", b"\xff")
_OFFSETS: Final = (0, 1, 3, 4095, 4096, 5000, 70_000, 150_000)
_LENGTHS: Final = (1, 2, 100, 4096, 5000, 65_536, 70_000)
_TURN_STEPS_MAX: Final = 12
_HANG_S: Final = 2.5  # longer than dirty bytes wait, shorter than a mount is patient


@attrs.define(eq=False)
class Mount:
    """One engine, and what is open through it."""

    world: World
    unsent: set[Node] = attrs.field(factory=set)  # what was written here and not closed
    sizes: dict[Node, int] = attrs.field(factory=dict)  # as its kernel last heard: it does not ask before it appends


@attrs.define(eq=False)
class Handle:
    """An open file."""

    mount: Mount
    fh: int
    node: Node
    append: bool


class Machine:
    """One program, performed."""

    def __init__(self, mounts: list[Mount], nursery: trio.Nursery) -> None:
        takes_turns = isinstance(mounts[0].world.client, GrantingClient)
        self.choices = _STEPS + (Machine.grant,) * 3 if takes_turns else _STEPS
        self.mounts = mounts
        self.nursery = nursery
        self.model = Model()
        self.handles: list[Handle] = []
        self.worker: Mount | None = None  # the others rest
        self.turn_ends = 0  # after so many steps
        self.steps = 0

    async def run(self, program: bytes) -> None:
        """All steps, then everything is compared, closed, sent and compared again."""
        for at in range(0, len(program) - _STEP_BYTES + 1, _STEP_BYTES):
            what, which, *rest = program[at : at + _STEP_BYTES]
            self.steps += 1
            mount = self.mounts[which % len(self.mounts)] if self.worker is None else self.worker
            await self.choices[what % len(self.choices)](self, mount, *rest)
            self.turn_ends -= 1
            if not self.turn_ends:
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
            mount.world.orphans.forgotten(known.items())  # the kernel drops what it knows
        await trio.sleep(10)
        for mount in self.mounts:
            mount.world.client.catch_up()
        await self.compare_all()

    def handle(self, one: int) -> Handle | None:
        """One of those that are open, at a mount that works."""
        handles = [handle for handle in self.handles if self.worker in {None, handle.mount}]
        return handles[one % len(handles)] if handles else None

    # -- Compared ---------------------------------------------------------------------------------------------------

    async def errno_of(self, action: Awaitable[object]) -> int:
        """0, or why not."""
        try:
            await action
        except NamespaceRefusal as refusal:
            return refusal.number
        return 0

    async def found(self, mount: Mount, parent: Node, name: bytes) -> Node | None:
        """What the kernel looks up before it asks for anything; as the model has it."""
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
        """Attributes."""
        assert (inode.mode, inode.links) == (node.mode, node.links)
        assert inode.size == len(node.content) or not node.is_file

    async def compare_bytes(self, handle: Handle) -> None:
        """All of a file, through a handle."""
        await self.settle(handle.mount, handle.node)
        found = await handle.mount.world.read(handle.fh, 0, len(handle.node.content) + 10)
        assert found == bytes(handle.node.content)
        self.compare(await handle.mount.world.namespace.attributes(handle.node.number), handle.node)

    async def compare_all(self) -> None:
        """The volume itself: sound, no orphan is left, and every file's bytes are there."""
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
        """All names, in small pages."""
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
        """What another mount wrote and did not close is nobody's to see: let it be closed."""
        for other in self.mounts:
            if other is not mount and node in other.unsent:
                await other.world.flusher.flush_file(node.number, durable=False)
                other.unsent.discard(node)

    # -- Steps: each takes four bytes -------------------------------------------------------------------------------

    def place(self, one: int, two: int) -> tuple[Node, bytes]:
        """A directory that is there, and a name."""
        return self.model.directories[one % len(self.model.directories)], _NAMES[two % len(_NAMES)]

    async def make(self, mount: Mount, one: int, two: int, three: int, _: int) -> None:
        """A file, a directory, a link."""
        parent, name = self.place(one, two)
        mode = (stat.S_IFREG | 0o644, stat.S_IFREG | 0o4755, stat.S_IFDIR | 0o755, stat.S_IFLNK | 0o777)[three % 4]
        there = await self.found(mount, parent, name)
        target = b"t" if stat.S_ISLNK(mode) else b""
        made = MakeNode(parent.number, name, InodeNumber(0), mode, 1000, 1000, 0, target)
        if there is not None:
            assert await self.errno_of(mount.world.namespace.make(made)) == errno.EEXIST
            return
        inode = await mount.world.namespace.make(made)
        self.model.make(parent, name, Node(inode.number, mode, content=bytearray(target)))

    async def open(self, mount: Mount, one: int, two: int, three: int, _: int) -> None:
        """A handle, if there is a file; O_TRUNC and O_APPEND now and then."""
        parent, name = self.place(one, two)
        node = await self.found(mount, parent, name)
        if node is None or not node.is_file or len(self.handles) > 8:
            return
        flags = os.O_RDWR | (os.O_TRUNC if three % 4 == 0 else 0) | (os.O_APPEND if three % 3 == 0 else 0)
        before = await mount.world.namespace.attributes(node.number)
        fh = await mount.world.files.open(node.number, flags, privileged=True)
        self.handles.append(Handle(mount, fh, node, append=bool(flags & os.O_APPEND)))
        if flags & os.O_TRUNC:
            self.model.truncate(node, 0)
            after = await mount.world.namespace.attributes(node.number)
            assert after.mtime != before.mtime, "O_TRUNC moves mtime"
            mount.sizes[node] = 0
            mount.unsent.add(node)

    async def close(self, _: Mount, one: int, __: int, ___: int, ____: int) -> None:
        """A handle less."""
        handle = self.handle(one)
        if handle is not None:
            self.handles.remove(handle)
            await handle.mount.world.files.flush(handle.fh)
            handle.mount.world.files.release(handle.fh)
            if len(self.mounts) > 1:
                handle.mount.unsent.discard(handle.node)

    async def write(self, _: Mount, one: int, two: int, three: int, four: int) -> None:
        """Bytes, at an offset or at the end."""
        handle = self.handle(one)
        if handle is None:
            return
        node, world = handle.node, handle.mount.world
        await self.settle(handle.mount, node)
        offset = len(node.content) if handle.append else _OFFSETS[two % len(_OFFSETS)]
        data = bytes([1 + four % 255]) * _LENGTHS[three % len(_LENGTHS)]
        sizes = handle.mount.sizes
        asked = sizes[node] if handle.append else offset
        sizes[node] = max(sizes[node], asked + len(data))
        assert await world.files.write(handle.fh, asked, data) == len(data)
        self.model.write(node, offset, data)
        handle.mount.unsent.add(node)

    async def read(self, _: Mount, one: int, two: int, three: int, __: int) -> None:
        """Some bytes."""
        handle = self.handle(one)
        if handle is None:
            return
        await self.settle(handle.mount, handle.node)
        offset, length = _OFFSETS[two % len(_OFFSETS)], _LENGTHS[three % len(_LENGTHS)]
        found = await handle.mount.world.read(handle.fh, offset, length)
        assert found == bytes(handle.node.content[offset : offset + length])

    async def fsync(self, _: Mount, one: int, __: int, ___: int, ____: int) -> None:
        """What it returned for, the daemon has."""
        handle = self.handle(one)
        if handle is None:
            return
        await self.settle(handle.mount, handle.node)
        await handle.mount.world.files.fsync(handle.fh)
        handle.mount.unsent.discard(handle.node)
        assert handle.mount.world.stored(handle.node.number) == bytes(handle.node.content)

    async def truncate(self, mount: Mount, one: int, two: int, _: int, __: int) -> None:
        """A file that is open, by number: its name may be gone."""
        handle = self.handle(one)
        if handle is None:
            return
        node, size = handle.node, _OFFSETS[two % len(_OFFSETS)]
        await self.settle(mount, node)
        before = await mount.world.namespace.attributes(node.number)
        after = await mount.world.namespace.set_attributes(SetAttributes(node.number, size=size, privileged=True))
        self.model.truncate(node, size)
        mount.sizes[node] = size
        self.compare(after, node)
        assert after.mtime != before.mtime, "a truncation moves mtime"

    async def chmod(self, mount: Mount, one: int, two: int, three: int, _: int) -> None:
        """Another mode."""
        parent, name = self.place(one, two)
        node = await self.found(mount, parent, name)
        if node is not None and not stat.S_ISLNK(node.mode):
            mode = (0o600, 0o4755, 0o2711)[three % 3]
            await mount.world.namespace.set_attributes(SetAttributes(node.number, mode=mode))
            node.mode = stat.S_IFMT(node.mode) | mode

    async def remove(self, mount: Mount, one: int, two: int, three: int, _: int) -> None:
        """A name less, perhaps the last of what is open."""
        parent, name = self.place(one, two)
        await self.found(mount, parent, name)
        directory = three % 3 == 0
        wanted = self.model.removal(parent, name, directory=directory)
        names = mount.world.namespace
        remove = names.remove_directory if directory else names.unlink
        assert await self.errno_of(remove(parent.number, name)) == wanted
        if not wanted:
            self.model.remove(parent, name)

    async def rename(self, mount: Mount, one: int, two: int, three: int, four: int) -> None:
        """A name moves, perhaps over another."""
        (parent, name), (into, new) = self.place(one, two), self.place(three, four)
        for place in ((parent, name), (into, new)):
            await self.found(mount, *place)
        wanted = self.model.renaming(parent, name, into, new)
        move = Rename(parent.number, name, into.number, new)
        assert await self.errno_of(mount.world.namespace.rename(move)) == wanted
        if not wanted:
            self.model.rename(parent, name, into, new)

    async def link(self, mount: Mount, one: int, two: int, three: int, four: int) -> None:
        """Another name."""
        (parent, name), (into, new) = self.place(one, two), self.place(three, four)
        node, there = await self.found(mount, parent, name), await self.found(mount, into, new)
        if node is None or node.is_directory:
            return
        wanted = 0 if there is None else errno.EEXIST
        assert await self.errno_of(mount.world.namespace.link(node.number, into.number, new)) == wanted
        if not wanted:
            node.names += 1
            self.model.make(into, new, node)

    async def xattr(self, mount: Mount, one: int, two: int, three: int, four: int) -> None:
        """An extended attribute, set or removed, and read."""
        parent, name = self.place(one, two)
        node = await self.found(mount, parent, name)
        if node is None:
            return
        attribute, names = (b"user.a", b"user.b")[three % 2], mount.world.namespace
        if four % 3:
            await names.set_xattr(node.number, attribute, bytes([four]))
            node.xattrs[attribute] = bytes([four])
        else:
            wanted = 0 if node.xattrs.pop(attribute, None) is not None else errno.ENODATA
            assert await self.errno_of(names.remove_xattr(node.number, attribute)) == wanted
        assert sorted(await names.xattrs(node.number, privileged=True)) == sorted(node.xattrs)
        for key, value in node.xattrs.items():
            assert await names.xattr(node.number, key) == value

    async def list(self, mount: Mount, one: int, _: int, __: int, ___: int) -> None:
        """All names of a directory."""
        directory = self.model.directories[one % len(self.model.directories)]
        assert await self.listed(mount, directory) == sorted(directory.entries)

    async def wait(self, _: Mount, one: int, __: int, ___: int, ____: int) -> None:
        """Time passes: the flusher works, and the daemon does what it was told."""
        await trio.sleep((0, 0.01, 0.6, 3)[one % 4])
        for mount in self.mounts:
            mount.world.client.catch_up()

    async def hang(self, mount: Mount, _: int, __: int, ___: int, ____: int) -> None:
        """Stores take long from now on, for a while."""
        client = mount.world.client
        if client.open.is_set():
            client.open = opening = trio.Event()

            async def go_on() -> None:
                await trio.sleep(_HANG_S)
                opening.set()

            self.nursery.start_soon(go_on)

    async def grant(self, mount: Mount, one: int, _: int, __: int, ___: int) -> None:
        """The others have gone for some steps: this one gets the volume alone, and what it asks for it may keep."""
        client = mount.world.client
        assert isinstance(client, GrantingClient)
        for handle in [handle for handle in self.handles if handle.mount is not mount]:
            self.worker = handle.mount
            await self.close(mount, 0, 0, 0, 0)
        client.grant()
        self.worker, self.turn_ends = mount, 1 + one % _TURN_STEPS_MAX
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
    turn = Turn()
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            client = GrantingClient(worlds, turn) if takes_turns else SharedClient(worlds)
            world = await _introduced(client, MountOptions(timeout=30.0), nursery)
            client.cache = world.inodes.cache
            worlds.append(world)
            mounts.append(Mount(world))
            world.welcome(exclusive=count == 1)
        machine = Machine(mounts, nursery)
        await machine.run(program)
        nursery.cancel_scope.cancel()
    return machine.steps


def run_program(program: bytes, count: int, takes_turns: bool = False) -> int:
    """Perform one with so many mounts; says how many steps that were. Raises a group with what is wrong."""
    ticks = itertools.count(time.time_ns())  # each change another time, which a mount's own clock does not promise
    with patch("dwfs.engine.files.stamp", ticks.__next__), bounded():
        return trio.run(_perform, program, count, takes_turns, clock=MockClock(autojump_threshold=0))


def _fails(program: bytes, count: int, takes_turns: bool) -> bool:
    try:
        run_program(program, count, takes_turns)
    except (BaseExceptionGroup, TimeoutError):
        return True
    return False


KINDS: Final = ((1, False), (2, False), (2, True))  # how many mounts, and whether one has the volume alone at times
_of_each_kind = pytest.mark.parametrize(("mounts", "takes_turns"), KINDS)


@_of_each_kind
@settings(max_examples=size(30, 150))
@given(program=st.binary(max_size=PROGRAM_BYTES_MAX))
def test_mounts_do_what_a_file_system_does(mounts: int, takes_turns: bool, program: bytes) -> None:
    """Names, bytes, attributes and errnos at each step, and the volume itself at the end."""
    run_program(program, mounts, takes_turns)


@pytest.mark.slow
@_of_each_kind
def test_new_programs_for_a_while(mounts: int, takes_turns: bool) -> None:
    """Other programs in each run, for DWFS_TEST_MACHINE_S; the one that fails is cut down and printed."""
    seconds, began, steps = size(0.5, 3.0, "DWFS_TEST_MACHINE_S"), time.monotonic(), 0
    while time.monotonic() - began < seconds:
        program = os.urandom(PROGRAM_BYTES_MAX)
        if _fails(program, mounts, takes_turns):
            program = shrunk(program, _STEP_BYTES, lambda shorter: _fails(shorter, mounts, takes_turns))
            print(f"run_program(bytes.fromhex({program.hex()!r}), {mounts}, {takes_turns})")  # noqa: T201
            run_program(program, mounts, takes_turns)
        steps += _STEPS_MAX
    print(f"{mounts} mounts: {steps / (time.monotonic() - began):.0f} steps a second")  # noqa: T201
