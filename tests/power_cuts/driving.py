"""Do operations through a daemon's mount socket; say what was issued, what is vouched for, and what is expected."""

import random
import stat
from collections.abc import Callable, Sequence
from typing import Final

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.schema.commands import Link, MakeNode, RemoveDirectory, Rename, SetAttributes, SetXattr, Unlink
from dwd.wire.messages import Changed, Mutate, Mutation, Stored
from tests.integration.mount_client import MountClient
from tests.power_cuts.operations import Expected, Operation

_MODES: Final = {"create": stat.S_IFREG | 0o644, "mkdir": stat.S_IFDIR | 0o755, "symlink": stat.S_IFLNK | 0o777}


class Driver:
    """One mount that does one thing after the other."""

    def __init__(
        self, client: MountClient, mark: Callable[[str, int], None], seed: int, expected: Expected | None = None
    ) -> None:
        """`mark` takes "issued" or "durable", and the number of an operation."""
        self.client = client
        self.expected = expected or Expected()
        self._mark = mark
        self._draw = random.Random(seed)

    def perform(self, operations: Sequence[Operation]) -> None:
        """Do them in their order; each is answered before the next."""
        for operation in operations:
            data = self._draw.randbytes(operation.length)
            send = self._prepared(operation, data)
            self.expected.perform(operation, data)
            self._mark("issued", len(self.expected.history) - 1)
            send()
            if operation.sync:
                self._mark("durable", len(self.expected.history) - 1)

    def repeat(self, operations: Sequence[Operation]) -> None:
        """Do what was done elsewhere, with a cut at every moment of it: here there is none."""
        self._mark("known", 1)
        self.perform(operations)
        self._mark("known", 0)

    def barrier(self) -> None:
        """Make sure of everything."""
        self.client.barrier()
        self._mark("durable", len(self.expected.history) - 1)

    def _prepared(self, operation: Operation, data: bytes) -> Callable[[], None]:
        """What sends it, with the inode numbers as they are before it."""
        if operation.kind in {"write", "inline"}:
            thing = self.expected.things[operation.path]
            offset = len(thing.content) if operation.offset < 0 else operation.offset
            store = self.client.store if operation.kind == "write" else self.client.store_inline
            return lambda: _drop(store(InodeNumber(thing.number), offset, data, durable=operation.sync))
        mutation = self._mutation(operation)
        return lambda: self._mutate(operation, mutation)

    def _mutate(self, operation: Operation, mutation: Mutation) -> None:
        number = self.client.number()
        reply = self.client.call(Mutate(number, self.client.answered(), mutation)).reply
        assert isinstance(reply, Changed), reply
        if isinstance(mutation, MakeNode):
            self.expected.things[operation.path].number = reply.done.inodes[0].number
        if operation.sync:
            self.client.barrier()

    def _mutation(self, operation: Operation) -> Mutation:
        parent, name = self._place(operation.path)
        match operation.kind:
            case "create" | "mkdir" | "symlink":
                return MakeNode(parent, name, InodeNumber(0), _MODES[operation.kind], 0, 0, 0, operation.other)
            case "rename":
                return Rename(parent, name, *self._place(operation.other))
            case "unlink":
                return Unlink(parent, name)
            case "rmdir":
                return RemoveDirectory(parent, name)
            case _:
                return self._mutation_of_an_inode(operation)

    def _mutation_of_an_inode(self, operation: Operation) -> Mutation:
        number = self._number(operation.path)
        match operation.kind:
            case "link":
                return Link(number, *self._place(operation.other))
            case "setxattr":
                return SetXattr(number, b"user.x", operation.other)
            case _:
                assert operation.kind == "truncate"
                return SetAttributes(number, size=operation.offset)

    def _number(self, path: bytes) -> InodeNumber:
        return InodeNumber(self.expected.things[path].number) if path else ROOT

    def _place(self, path: bytes) -> tuple[InodeNumber, bytes]:
        above, _, name = path.rpartition(b"/")
        return self._number(above), name


def _drop(_: Stored) -> None:
    """It says nothing that is not known."""
