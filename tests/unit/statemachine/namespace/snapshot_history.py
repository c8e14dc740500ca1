"""A volume that records the contents of its snapshots."""

import random

from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.apply import apply
from dwd.statemachine.namespace import queries
from dwd.statemachine.namespace.queries import Move
from dwd.statemachine.namespace.snapshots import is_unused, pending_deletion
from dwd.statemachine.schema import commands as c
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.file_commands import Allocate, CloneRange
from dwd.statemachine.schema.protection_commands import DropSavedRows
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore

MODE = Protection(1, 0)
NAMES = (b"a", b"ab", b"b", b"\xff")


class History:
    """A volume whose segments are in a dictionary."""

    def __init__(self, seed=0):
        self.rng, self.state, self.index, self.data = random.Random(seed), State(MemoryStore()), 0, {}
        for operation in (c.MakeVolume(7, 0o755, 0, 0), c.OpenEpoch(), c.RaiseVersion(2)):
            self.do(operation)

    def do(self, operation):
        self.index += 1
        return apply(self.state, self.index, c.Command(self.index, operation))

    def segment(self, data):
        number = len(self.data) + 1
        self.data[number] = data
        return Segment(0, number, MODE, len(data), 0, (1,), b"")

    def bytes_of(self, extent):
        if extent.inline:
            return extent.data
        assert self.state.find_segment(extent.segment) is not None
        return self.data[extent.segment][extent.at :][: extent.length]

    def read(self, state, inode, start=0):
        data = bytearray(inode.size)
        for offset, extent in queries.extents_within(state, inode.number, start, inode.size):
            data[offset : offset + extent.length] = self.bytes_of(extent)
        return bytes(data[start:])

    def tree(self, state, number=1):
        found = {}
        for entry in queries.list_directory(state, number, 0, 99)[0]:
            inode = queries.lookup(state, number, entry.name)
            xattrs = {name: state.find_xattr(inode.number, name) for name in queries.list_xattrs(state, inode.number)}
            reads = inode.is_regular and [self.read(state, inode, at) for at in (0, 7, 19) if at <= inode.size]
            found[entry.name] = (inode, xattrs, self.tree(state, inode.number) if inode.is_directory else reads)
        return found

    def relocation(self, moves):
        offsets = [sum(move.extent.length for move in moves[:index]) for index in range(len(moves))]
        segment = self.segment(b"".join(self.bytes_of(move.extent) for move in moves))
        return c.Relocate(segment, tuple(map(Move.relocation, moves, offsets)))

    def change(self):
        rng, state = self.rng, self.state
        number, other, parent, second = (rng.randrange(1, state.volume.next_number) for _ in range(4))
        parent, name, new = rng.choice([1, parent]), rng.choice(NAMES), rng.choice(NAMES)
        offset, data = rng.randrange(20), rng.randbytes(rng.randint(1, 20))
        self.do(rng.choice([
            lambda: c.MakeNode(parent, name, state.volume.next_number, rng.choice([0o100644] * 3 + [0o40755]), 0, 0),
            lambda: c.Link(number, parent, name),
            lambda: rng.choice([c.Unlink, c.RemoveDirectory])(parent, name),
            lambda: c.Rename(parent, name, rng.choice([1, second]), new),
            lambda: c.SetXattr(number, b"user." + name, data),
            lambda: c.RemoveXattr(number, b"user." + name),
            lambda: c.SetAttributes(number, size=offset),
            lambda: c.Reap(tuple(state.orphans())),
            lambda: Allocate(number, offset, 5, True, False),
            lambda: CloneRange(number, offset, 30, other, 0, default=MODE),
            *[lambda: c.StoreData(None, (c.FileData(number, inline=((offset, data),)),))] * 2,
            *[lambda: c.StoreData(self.segment(data), (c.FileData(number, ((offset, len(data), 0),)),))] * 5,
        ])())  # fmt: skip

    def reclaim(self):
        rows = list(self.state.store.range(*keys.table(b"o")))
        self.do(DropSavedRows(tuple(key for key, _ in rows), pending_deletion(self.state)))
        assert not any(is_unused(self.state, *row) for row in self.state.store.range(*keys.table(b"o")))
