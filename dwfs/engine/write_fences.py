"""The mount's side of write fences (ADR 63).

While any fence is raised, the mount asks the daemon once about each inode outside partitions that it is about to change
or open for writing. It answers a new fence only after the changes that it had already admitted have been applied.
"""

import errno
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final

import msgspec
import trio

from dwd.model.bounded_map import BoundedMap
from dwd.model.cluster_version import WRITE_FENCES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.write_fences import FenceStage
from dwd.statemachine.schema.commands import RemoveDirectory, SetAttributes, Unlink
from dwd.statemachine.schema.file_commands import ReplaceEntry
from dwd.system.runtime.background import Attempt, run_loop
from dwd.wire.messages import CheckFences, FencesChanged, FenceStatus, ReportWriters, SetFence
from dwfs.client.client import Client, NamespaceOperation
from dwfs.client.operation_deadlines import SuspendedDeadline
from dwfs.client.replies import expect

_VERDICTS_MAX: Final = 10_000
_FROZEN_S_MAX: Final = 5.0  # short, because the kernel may hold a lock meanwhile that the import needs
_POLL_S: Final = 0.01
_RETRY_S: Final = 1.0


class WriteFences:
    """The admission of changes. Check one if `are_raised`, and then, without waiting, make it within `admitted`."""

    def __init__(self, client: Client, *, read_only: bool) -> None:
        self._client = client
        self._is_read_only = read_only
        self._rounds: tuple[int, ...] = ()
        self._verdicts: BoundedMap[InodeNumber, FenceStage] = BoundedMap(_VERDICTS_MAX)
        self._changed = trio.Event()
        self._earlier: list[_Admitted] = []
        self.admitted = _Admitted()  # since the latest notice
        self.are_raised = False

    def update(self, notice: FencesChanged) -> None:
        """Follow a notice from the daemon."""
        self.are_raised, self._rounds, self._verdicts = notice.are_raised, notice.rounds, BoundedMap(_VERDICTS_MAX)
        self._earlier = [changes for changes in (*self._earlier, self.admitted) if changes.running]
        self.admitted = _Admitted()
        self._changed.set()
        self._changed = trio.Event()

    async def check_change(self, operation: NamespaceOperation) -> None:
        """Like `check`, for the inodes that an operation names."""
        numbers = [
            InodeNumber(number)
            for field in ("parent", "new_parent", "number")
            if (number := getattr(operation, field, 0))
        ]
        await self.check(numbers, removes=_serves_removal(operation))

    async def check(self, numbers: Sequence[InodeNumber], *, removes: bool = False) -> None:
        """Wait briefly while an inode is frozen. Raises NamespaceRefusal(EROFS), or as `Client.call` does."""
        deadline = trio.current_time() + _FROZEN_S_MAX
        while self.are_raised:
            changed = self._changed
            stages = {await self._stage_of(number) for number in numbers if not partition_of(number)}
            if FenceStage.FROZEN in stages:
                with SuspendedDeadline(), trio.move_on_at(deadline):
                    await changed.wait()
            if changed.is_set():
                continue
            if FenceStage.FROZEN in stages or (FenceStage.RETIRED in stages and not removes):
                raise NamespaceRefusal(errno.EROFS, "`dwfs import` is replacing or has replaced this directory")
            return

    async def _stage_of(self, number: InodeNumber) -> FenceStage:
        verdicts = self._verdicts
        if (stage := verdicts.get(number)) is None:
            stage = verdicts[number] = expect(await self._client.call(CheckFences(number)), FenceStatus).stage
        return stage

    async def run(self, writers: Callable[[], Iterable[InodeNumber]], flush: Callable[[], Awaitable[None]]) -> None:
        """Answer each new fence with the files that are open for writing, until cancelled."""
        await run_loop("write-fences", partial(self._answer, writers, flush))

    async def _answer(self, writers: Callable[[], Iterable[InodeNumber]], flush: Callable[[], Awaitable[None]]) -> None:
        changed, rounds = self._changed, self._rounds
        with Attempt("write-fences") as attempt:
            if rounds:
                while any(changes.running for changes in self._earlier):  # noqa: ASYNC110
                    await trio.sleep(_POLL_S)
                numbers = tuple({number for number in writers() if not partition_of(number)})
                await flush()
                await self._client.call(ReportWriters(rounds, numbers))
        with trio.move_on_after(math.inf if attempt.failure is None else _RETRY_S):
            await changed.wait()

    async def control(self, directory: Inode, stage: bytes, uid: int) -> bytes:
        """Begin a stage for `dwfs import`, if one is named, and return the encoded status. Raises DwError."""
        stages = {b"": None} | {known.encode(): known for known in FenceStage}
        if self._client.version < WRITE_FENCES or stage not in stages or partition_of(directory.number):
            raise NamespaceRefusal(errno.EOPNOTSUPP)
        if uid not in {0, directory.uid} or self._is_read_only:
            raise NamespaceRefusal(errno.EPERM)
        status = expect(await self._client.call(SetFence(directory.number, stages[stage])), FenceStatus)
        return b"" if stage else msgspec.msgpack.encode(status)  # a long value would be read twice


class _Admitted:
    """A count of the changes in progress."""

    running = 0

    def __enter__(self) -> None:
        self.running += 1

    def __exit__(self, *_: object) -> None:
        self.running -= 1


def _serves_removal(operation: NamespaceOperation) -> bool:
    """Return whether an operation removes an entry, or may be needed to permit that."""
    if isinstance(operation, SetAttributes):
        return operation.mode is not None and operation.size is None
    return isinstance(operation, Unlink | RemoveDirectory) or (
        isinstance(operation, ReplaceEntry) and not operation.number
    )
