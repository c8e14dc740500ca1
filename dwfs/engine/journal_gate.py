"""The order between the journal and the mount's other requests (ADR 64).

The caches already show what the journal holds, so a request whose result depends on that must not overtake it. Such a
request is held in the mount until the batches that it must follow are done.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema import commands
from dwd.wire import messages as wire
from dwfs.cache.journal import Batch, Journal, may_discard_data
from dwfs.client.calls import Call
from dwfs.client.client import Client

_UNORDERED: Final = frozenset(
    {
        wire.ReadNeighbors,
        wire.MapNeighbors,
        wire.CheckFences,
        wire.Renew,
        wire.Measured,
        wire.Spans,
        wire.GetPartitionMap,
        wire.GetDataCertificate,
        wire.ReportReads,
    }
)
_INODE_READS: Final = (
    wire.GetInode,
    wire.Read,
    wire.GetXattr,
    wire.ListXattrs,
    wire.ListSnapshots,
    wire.FindData,
    wire.GetLock,
    wire.MapReads,
)
_NAMESPACE_READS: Final = (
    wire.Lookup,
    wire.ReadDirectory,
    wire.ReadHashes,
    wire.ReadTree,
    wire.GetQuota,
    wire.VolumeSpace,
)
_ABANDONED_MAX: Final = 1024  # held calls beyond which those that have timed out are removed


class JournalGate:
    """The implementation of the client's `Gate`."""

    def __init__(self, client: Client, journal: Journal) -> None:
        self._client = client
        self._journal = journal
        self._held: list[tuple[Call, list[Batch]]] = []  # in the order of the calls
        self._exempt: set[trio.lowlevel.Task] = set()

    @property
    def is_open(self) -> bool:
        """Whether the journal is empty."""
        return not self._journal.streams

    def holds(self, client: Client, call: Call) -> bool:
        """Return whether a call must wait, and seal the batches that it waits for unless it is not urgent."""
        if not self._journal.streams:
            return False
        is_awaited, is_urgent = _awaited_by(call.request)
        if is_awaited is None or trio.lowlevel.current_task() in self._exempt:
            return False
        awaited: list[Batch] = []
        follows_copies = type(call.request) is wire.Mutate and may_discard_data(call.request.operation)
        for stream in list(self._journal.streams.values()):
            if self._client.serving(stream.member) is client:
                batches = list(filter(is_awaited, stream.batches()))
            else:
                batches = [batch for batch in stream.batches() if follows_copies and batch.may_hold_copies]
            awaited += batches
            if is_urgent and stream.running is not None and stream.running.batch in batches:
                self._journal.seal(stream)
        if all(batch.is_done for batch in awaited):
            return False
        if len(self._held) >= _ABANDONED_MAX:
            self._held = [(held, batches) for held, batches in self._held if not held.is_over]
        self._held.append((call, awaited))
        return True

    def release(self) -> None:
        """Send the calls whose batches are done."""
        held, self._held = self._held, []
        for call, batches in held:
            if all(batch.is_done for batch in batches):
                call.release()
            else:
                self._held.append((call, batches))

    @contextmanager
    def exempting(self) -> Iterator[None]:
        """Let the current task's requests pass, because the journal itself is waiting for them."""
        task = trio.lowlevel.current_task()
        self._exempt.add(task)
        try:
            yield
        finally:
            self._exempt.remove(task)


def _awaited_by(request: wire.Request) -> tuple[Callable[[Batch], bool] | None, bool]:  # noqa: C901, PLR0911, PLR0912  # one per rule
    """Return the test for the batches that a request must follow, or None, and whether a caller is waiting for it."""
    if type(request) in _UNORDERED:
        return None, False
    if isinstance(request, _INODE_READS):
        return _touching((request.number,)), True
    if isinstance(request, _NAMESPACE_READS):
        return lambda batch: bool(batch.changes), True
    match request:
        case wire.Access(is_ordered=is_ordered):
            return (lambda batch: bool(batch.changes)) if is_ordered else None, True
        case wire.Release(numbers=numbers):
            return _touching(numbers), False
        case wire.Store(files=files) if not any(file.ranges or file.inline or file.mtime for file in files):
            return _touching([file.number for file in files]), True
        case wire.Mutate(operation=commands.TakeLease(numbers=numbers)):
            return _touching(numbers), True
        case wire.Mutate(operation=commands.ReserveSpace() | commands.ReserveName() | commands.ReturnLeases(ids=())):
            return None, False
        case wire.Mutate(operation=commands.RenewLocks(resumes=False)):
            return None, False
        case wire.Mutate(operation=commands.ReturnLeases() | commands.RenewLocks() | commands.TakeNumbers()):
            return lambda _: True, True  # they end a fence or a reservation on which the batches rely
        case _:
            return lambda batch: batch.is_binding, True


def _touching(numbers: Collection[InodeNumber]) -> Callable[[Batch], bool]:
    return lambda batch: not batch.touched.isdisjoint(numbers)
