"""Metadata write-back: namespace changes that return before the daemon has applied them.

Write-back requires exclusive access or write leases. The result comes from running `apply` on the mount's caches
(dwfs.cache.speculative_apply). The change is then sent asynchronously and in order, with the timestamp already shown to
the application and an inode number lent by the daemon. It precedes all later requests, so fsync makes it durable and
listings include it.

A change is sent synchronously if it depends on uncached state or would be refused, or if the daemon is slow, offline or
nearly full. The caller then receives the real result.

If the daemon refuses a speculative change, all caches are invalidated and the error is reported once: to the file's
open handles, or on the next change to an affected inode. Removals never fail for this reason.

At most UNANSWERED_MAX changes are outstanding; further callers wait. Write-back is suspended while any change has been
outstanding for LATE_S.
"""

import errno
import logging
from functools import partial
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from dwd.model.errors import DwError, NamespaceRefusal, NoSpace
from dwd.model.ids import InodeNumber
from dwd.statemachine.schema.commands import (
    Command,
    LeaveWhiteout,
    Link,
    MakeNode,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    TakeNumbers,
    Unlink,
)
from dwd.statemachine.schema.file_commands import ReplaceEntry
from dwd.statemachine.schema.outcomes import Done
from dwd.wire.messages import Changed, Mutate
from dwfs.cache.coherence import Coherence
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.pages import DirectoryPage
from dwfs.cache.speculative_apply import SpeculativeState
from dwfs.client.calls import Call
from dwfs.client.client import Client, NamespaceOperation
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.engine.flusher import Flusher
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.timestamps import stamp

UNANSWERED_MAX: Final = 1024
LATE_S: Final = 1.0
_WARY_S: Final = 10.0  # changes are synchronous for this long after a refusal
_NUMBERS: Final = 1 << 14  # inode numbers lent at a time
_FAILURES_MAX: Final = 1024  # unreported errors; the oldest is dropped, but has been logged

log = logging.getLogger("dwfs.engine")


class _SpeculativeChange(msgspec.Struct, frozen=True, gc=False):
    operation: NamespaceOperation
    done: Done
    since: float
    unsent: tuple[InodeNumber, ...]  # removed files whose current or future dirty data is discarded as a result


class MetadataWriteback:
    """Speculative namespace changes that the daemon has not yet acknowledged."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        options: MountOptions,
        coherence: Coherence,
        inodes: Inodes,
        foresight: SpeculativeState,
        dirty: WriteBuffer,
        flusher: Flusher,
        handles: Handles,
        patience: WaitRegistry,
    ) -> None:
        self._client = client
        self._is_sync = options.sync
        self._coherence = coherence
        self._inodes = inodes
        self._foresight = foresight
        self._dirty = dirty
        self._flusher = flusher
        self._handles = handles
        self._patience = patience
        self._unanswered: dict[int, _SpeculativeChange] = {}  # by change number
        self._answered: trio.Event | None = None  # present while a task waits for the next reply
        self._taking = trio.Lock()
        self._next_number = self._numbers_end = 0
        self._wary_until = 0.0
        self._fault = 0  # errno of the last change that failed with a fault
        self._fault_until = 0.0  # until then, refusals of later changes are attributed to that fault
        self._failures: dict[InodeNumber, int] = {}  # errno by affected inode
        self.lends = False  # whether the daemon supports metadata write-back
        self._seed: int | None = None  # of name hashes

    def __len__(self) -> int:
        """Return the number of unacknowledged changes."""
        return len(self._unanswered)

    def welcomed(self, *, lends: bool, seed: int | None) -> None:
        """Handle a new connection, discarding any unused inode numbers lent earlier."""
        self.lends = lends
        self._seed = seed
        self._next_number = self._numbers_end = 0

    async def perform(self, operation: NamespaceOperation) -> Done | None:
        """Apply a change speculatively; return None if the caller must send it synchronously.

        Raises:
            NamespaceRefusal: an earlier change to the same inode was refused and has not been reported yet.
            Unreachable: too many changes are outstanding, and waiting for them timed out.
            Interrupted: the requesting process has a pending signal.
        """
        if self._failures and not isinstance(operation, Unlink | RemoveDirectory):  # removals help on a full volume
            self.tell_failure(*_concerned(operation))
        if isinstance(operation, LeaveWhiteout | ReplaceEntry) or not self._may_go():
            return None  # no number is lent for a whiteout, and unnamed files are known only to the daemon
        is_new = isinstance(operation, MakeNode) and self._coherence.exclusive
        is_full = len(self._unanswered) >= UNANSWERED_MAX
        if is_full or (is_new and self._next_number == self._numbers_end):
            if is_full:
                with self._patience.bounded(
                    "timed out waiting for the daemon to acknowledge metadata changes", Mutate.__name__
                ):
                    await self._wait_until_fewer(UNANSWERED_MAX // 2)
            if is_new:
                await self._take_numbers()
            if not self._may_go():
                return None
        return self._foresee_alone(operation) if self._coherence.exclusive else self._foresee_leased(operation)

    def listing(self, number: InodeNumber, cookie: int) -> DirectoryPage | None:
        """Return the entries after a cookie from the caches, or None if the daemon must be asked."""
        if self._seed is None or not (self._coherence.exclusive or self._coherence.leases.trusts_all(number)):
            return None
        return self._foresight.listing(number, cookie, self._seed)

    async def settle(self) -> None:
        """Wait, with no timeout, until the daemon has answered every outstanding change."""
        await self._wait_until_fewer(1)

    def forget(self) -> None:
        """Invalidate all cached metadata."""
        self._inodes.forget_all()
        self._foresight.forget()

    def tell_failure(self, *numbers: InodeNumber) -> None:
        """Raise the unreported error of an earlier change to one of these inodes. Each is raised once."""
        for number in numbers:
            failure = self._failures.pop(number, 0)
            if failure:
                raise NamespaceRefusal(failure, f"an earlier change to inode {number} was refused")

    def _may_go(self) -> bool:
        if not ((self._coherence.exclusive or self._coherence.leases) and self.lends and self._client.is_connected):
            return False
        if self._is_sync or self._flusher.is_tight():
            return False
        now = trio.current_time()
        first = next(iter(self._unanswered.values()), None)
        return now >= self._wary_until and (first is None or now - first.since < LATE_S)

    def _foresee_alone(self, operation: NamespaceOperation) -> Done | None:
        if not isinstance(operation, MakeNode):
            return self._foresee(operation)
        if self._next_number == self._numbers_end:
            return None
        done = self._foresee(replace(operation, number=InodeNumber(self._next_number)))
        self._next_number += done is not None
        return done

    def _foresee_leased(self, operation: NamespaceOperation) -> Done | None:
        leases = self._coherence.leases
        if leases.may_be_fenced:
            return None
        if not isinstance(operation, MakeNode):
            touched = self._foresight.touched(operation)
            return self._foresee(operation) if touched and all(map(leases.to_write, touched)) else None
        lease = leases.to_write(operation.parent)
        if lease is None or lease.next_number == lease.numbers_end:
            return None
        done = self._foresee(replace(operation, number=lease.next_number))
        if done is not None:
            leases.made(lease)
        return done

    def _foresee(self, operation: NamespaceOperation) -> Done | None:
        time = stamp()
        done = self._foresight.foresee(Command(time, operation))
        if done is None:
            return None
        change = self._inodes.cache.changes
        unsent = tuple(filter(self._may_have_unsent, done.orphans))
        self._unanswered[change] = _SpeculativeChange(operation, done, trio.current_time(), unsent)
        self._client.tell(operation, time, partial(self._heard, change))
        return done

    def _may_have_unsent(self, number: InodeNumber) -> bool:
        file = self._dirty.get(number)
        return (file is not None and file.bytes > 0) or self._handles.is_open_for_writing(number)

    async def _take_numbers(self) -> None:
        async with self._taking:
            if self._next_number == self._numbers_end:
                lent = await self._client.mutate(TakeNumbers(InodeNumber(0), _NUMBERS))
                self._next_number, self._numbers_end = lent.value, lent.value + _NUMBERS

    async def _wait_until_fewer(self, count: int) -> None:
        while len(self._unanswered) >= count:
            self._client.send_told()
            if self._answered is None:
                self._answered = trio.Event()
            await self._answered.wait()

    def _heard(self, change: int, call: Call) -> None:
        """Handle the daemon's reply to a speculative change."""
        foreseen = self._unanswered.pop(change)
        expected = foreseen.done.inodes
        reply = call.reply
        if isinstance(reply, Changed) and [i.number for i in reply.done.inodes] == [i.number for i in expected]:
            self._inodes.confirm(reply.done.inodes, change)
        else:
            self._inodes.cache.void(expected, change)
            self._declined(foreseen, call.failure)
        if self._answered is not None:
            self._answered.set()
            self._answered = None

    def _declined(self, foreseen: _SpeculativeChange, failure: DwError | None) -> None:
        number, now = _errno_of(failure), trio.current_time()
        if not isinstance(failure, NamespaceRefusal):
            self._fault, self._fault_until = number, now + _WARY_S
        elif now < self._fault_until:
            number = self._fault
        level = logging.WARNING if now < self._fault_until else logging.ERROR  # ERROR: the speculation itself was wrong
        log.log(
            level, "the daemon did not apply a speculative change as predicted: %s: %s", foreseen.operation, failure
        )
        self.forget()
        self._wary_until = now + _WARY_S
        if _was_never_there(foreseen.operation, failure):
            return
        for survivor in foreseen.unsent:
            self._handles.failed(survivor, number)
        first = foreseen.done.inodes[0].number
        if self._handles.is_open(first):
            self._handles.failed(first, number)
            return
        for concerned in _concerned(foreseen.operation):
            self._failures[concerned] = number
        while len(self._failures) > _FAILURES_MAX:
            del self._failures[next(iter(self._failures))]


def _errno_of(failure: DwError | None) -> int:
    if isinstance(failure, NamespaceRefusal):
        return failure.number
    return errno.ENOSPC if isinstance(failure, NoSpace) else errno.EIO


def _was_never_there(operation: NamespaceOperation, failure: DwError | None) -> bool:
    """Return whether a removal failed only because the name did not exist, which is harmless."""
    is_missing = isinstance(failure, NamespaceRefusal) and failure.number == errno.ENOENT
    return is_missing and isinstance(operation, Unlink | RemoveDirectory)


def _concerned(operation: NamespaceOperation) -> tuple[InodeNumber, ...]:
    """Return the inodes whose next change reports a failure of this operation."""
    match operation:
        case MakeNode(parent=parent) | Link(parent=parent) | Unlink(parent=parent) | RemoveDirectory(parent=parent):
            return (parent,)
        case Rename(parent=parent, new_parent=new_parent) | LeaveWhiteout(parent=parent, new_parent=new_parent):
            return (parent, new_parent)
        case SetAttributes(number=number) | SetXattr(number=number) | RemoveXattr(number=number):
            return (number,)
        case _:
            return ()
