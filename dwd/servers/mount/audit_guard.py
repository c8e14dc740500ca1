"""The enforcement of audit records on one mount connection (ADR 54).

A read that no record covers is refused; the mount then announces it and repeats it. A change that none covers waits
until the daemon has recorded it, because the mount may have acknowledged it before a reconnect.
"""

import math
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final, NamedTuple, get_args

import trio
from msgspec.structs import replace

from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.limits import NAME_BYTES_MAX
from dwd.model.mount_audit import UNRECORDED, Action, FileAccess, Principal
from dwd.security.audit.core.file_paths import Links, PathFinder
from dwd.security.audit.mount_access import MountAuditing
from dwd.statemachine.schema import commands, file_commands, partition_commands
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State
from dwd.wire import messages as wire
from dwd.wire.checks import check_inode_number, check_request

_COVERED_MAX: Final = 1 << 15  # of reads, and of changes; an older one is recorded again
_READING: Final = frozenset({Action.OPEN, Action.OPENDIR, Action.RESUME, Action.GETXATTR})
_INODE_CHANGES: Final = frozenset({Action.WRITE, Action.SETATTR, Action.SETXATTR, Action.REMOVEXATTR})
_CREATIONS: Final = (commands.MakeNode, file_commands.MakeUnnamed)
_READS: Final = frozenset({  # of the contents of the inode `number`
    wire.Read, wire.Locate, wire.ReadLocated, wire.MapShards, wire.ReadNeighbors, wire.GetFingerprints, wire.FindData,
    wire.FindOldData, wire.ReadDirectory, wire.TryReadDirectory, wire.ReadTree, wire.ReadHashes, wire.MapReads,
    wire.MapNeighbors,
})  # fmt: skip
_CHECKED_SEPARATELY: Final = frozenset(
    {wire.GetXattr, wire.Mutate, wire.Store, wire.Batch, wire.MarkedBatch, wire.Access}
)
_WITHOUT_CONTENTS: Final = frozenset({
    wire.Hello, wire.OpenSnapshot, wire.OpenGroup, wire.OpenReader, wire.Confine, wire.Identify, wire.VolumeSpace,
    wire.IdentifyLocal,
    wire.Barrier, wire.Release, wire.Goodbye, wire.Recalled, wire.Measured, wire.Spans, wire.Renew, wire.Flushed,
    wire.GetPartitionMap, wire.GetQuota, wire.GetPartitionQuota, wire.Lookup, wire.GetInode, wire.GetAccess,
    wire.ListXattrs, wire.ListSnapshots, wire.GetLock, wire.SetFence, wire.CheckFences, wire.ReportWriters,
    wire.ClaimJournal, wire.GetJournalKey, wire.GetDataCertificate, wire.ReportReads,
})  # fmt: skip
if _unknown := set(get_args(wire.Request)) - _READS - _CHECKED_SEPARATELY - _WITHOUT_CONTENTS:
    raise TypeError(f"each request needs a rule in {__name__}: {_unknown}")
_BOOKKEEPING: Final = (
    commands.TakeNumbers, commands.TakeLease, commands.ReturnLeases, commands.ReclaimLease, commands.PutLocks,
    commands.RenewLocks, commands.ReserveSpace, commands.ReserveName, file_commands.ReleaseUnnamed,
    partition_commands.RemovePartitionRoot, partition_commands.RemovePartitionStub,  # these follow a RemoveDirectory
)  # fmt: skip


class Effect(NamedTuple):
    """An access without its caller. The fields are those of `wire.Access`."""

    action: Action
    number: InodeNumber
    name: bytes = b""
    target: tuple[InodeNumber, bytes] | None = None

    @property
    def key(self) -> "Effect | InodeNumber":
        """What a record of it covers: all changes to one inode, or one change to a directory."""
        return self.number if self.action in _INODE_CHANGES and not self.name else self


class AuditGuard:
    """The accesses that have been recorded for one connection."""

    def __init__(self, auditing: MountAuditing, principal: Principal, label: str, *, is_snapshot: bool) -> None:
        self._auditing, self._principal, self._is_snapshot = auditing, principal, is_snapshot
        self._detail = {"snapshot" if is_snapshot else "mount": label[:NAME_BYTES_MAX]}
        self._paths = PathFinder()
        self._readable: BoundedMap[InodeNumber, float] = BoundedMap(_COVERED_MAX)  # until then
        self._changes: BoundedMap[Effect | InodeNumber, None] = BoundedMap(_COVERED_MAX)

    @property
    def is_active(self) -> bool:
        """Whether accesses need records at present."""
        return self._auditing.policy is not None

    def policy_changed(self) -> None:
        """Require new records, because the earlier policy may have let an access pass without one."""
        self._readable.clear()
        self._changes.clear()

    async def access(self, state: State, request: wire.Access) -> wire.Accessed:
        """Authorize and record an access, and allow the requests that it needs. Raises DwError."""
        effect, policy = Effect(request.action, request.number, request.name, request.target), self._auditing.policy
        links = {number: (parent, name) for number, parent, name in request.links}
        detail = {"pid": str(request.pid), **({"writes": "true"} if request.writes else {})}
        is_open = request.action in _READING and not request.name
        may_read = is_open and state.find_inode(request.number) is not None  # otherwise its path is only a claim
        began = trio.current_time()
        valid_s = await self._auditing.record([self._described(state, effect, request.uid, links, detail)])
        if policy != self._auditing.policy:
            return wire.Accessed(0)
        if may_read:
            self._readable[request.number] = began + valid_s
        if request.writes or not is_open:
            self._changes[request.number if is_open else effect.key] = None
        if request.action is Action.RENAME and request.target is not None:  # a batch may merge it with the creation
            self._changes[Effect(Action.CREATE, *request.target)] = None
        return wire.Accessed(valid_s)

    def allows(self, number: InodeNumber) -> bool:
        """Return whether the mount may read a file or list a directory."""
        return not self.is_active or (number in self._readable and trio.current_time() < self._readable[number])

    def allowed_s(self, number: InodeNumber) -> float:
        """Return for how much longer a record covers the reads of a file."""
        return max(0.0, self._readable.get(number, -math.inf) - trio.current_time())

    def check_read(self, state: State, request: wire.Request) -> None:
        """Raise NamespaceRefusal if a request would reveal contents without a record."""
        is_read = type(request) in _READS or (type(request) is wire.GetXattr and request.name.startswith(b"user."))
        if is_read and not self.allows(number := attrgetter("number")(request)):
            state.inode(number)
            raise NamespaceRefusal(UNRECORDED, "an audited mount must announce an access first")

    def unrecorded(self, state: State, request: wire.Mutate | wire.Store | wire.Batch) -> list[Effect]:
        """Return the effects of a request that no record covers. Raises BadRequest."""
        check_request(request)
        operations = _operations(request)
        effects = [effect for operation in operations for effect in _effects(operation)]
        for file in () if isinstance(request, wire.Mutate) else request.files:
            check_inode_number(file.number)
            if file.ranges or file.inline or file.mtime is not None:
                effects.append(Effect(Action.WRITE, file.number))
        for operation in operations:
            if isinstance(operation, _CREATIONS) and state.find_inode(operation.number) is None:
                self._changes[operation.number] = None
        return [effect for effect in dict.fromkeys(effects) if not self._is_covered(effect)]

    def _is_covered(self, effect: Effect) -> bool:
        return self.allows(effect.number) if effect.action is Action.CLONE else effect.key in self._changes

    def applied(self, operation: wire.Mutation, done: Done) -> None:
        """Let the record of a creation cover the writing of the new file, which is the outcome's first inode."""
        if isinstance(operation, _CREATIONS) and done.inodes:
            self._changes[done.inodes[0].number] = None

    async def record(self, state: State, request: wire.Request, effects: Sequence[Effect]) -> None:
        """Record the result of `unrecorded`. Raises DwError."""
        nodes = (operation for operation in _operations(request) if isinstance(operation, commands.MakeNode))
        links = {node.number: (node.parent, node.name) for node in nodes}
        await self._auditing.record([self._described(state, effect, None, links, {}) for effect in effects])
        self._changes.update((effect.key, None) for effect in effects)

    def _described(
        self, state: State, effect: Effect, uid: int | None, links: Links, detail: dict[str, str]
    ) -> FileAccess:
        subject = self._paths.find(state, effect.number, effect.name, links)
        if self._is_snapshot:  # the file may have been moved into an audited directory since
            subject = replace(subject, may_be_elsewhere=True)
        target = None if effect.target is None else self._paths.find(state, *effect.target, links)
        detail = {**self._detail, **detail, "directory" if effect.name else "inode": str(effect.number)}
        return FileAccess(self._principal, effect.action, uid, subject, target, detail)


def _operations(request: wire.Request) -> Sequence[wire.Mutation]:
    if isinstance(request, wire.Mutate):
        return (request.operation,)
    return request.operations if isinstance(request, wire.Batch) else ()


def _effects(op: wire.Mutation) -> Iterator[Effect]:  # noqa: C901, PLR0912 - a case each
    match op:
        case commands.MakeNode():
            yield Effect(Action.CREATE, op.parent, op.name)
        case file_commands.MakeUnnamed():
            yield Effect(Action.CREATE, op.parent)
        case commands.Unlink() | commands.RemoveDirectory():
            yield Effect(Action.REMOVE, op.parent, op.name)
        case commands.Rename() | commands.LeaveWhiteout():
            yield Effect(Action.RENAME, op.parent, op.name, (op.new_parent, op.new_name))
        case commands.Link():
            yield Effect(Action.LINK, op.number, b"", (op.parent, op.name))
        case file_commands.ReplaceEntry():
            yield Effect(Action.CREATE if op.number else Action.REMOVE, op.parent, op.name)
        case file_commands.CloneRange():
            yield from (Effect(Action.CLONE, op.source), Effect(Action.WRITE, op.number))
        case commands.SetAttributes():
            yield Effect(Action.SETATTR, op.number)
        case commands.SetXattr() | commands.RemoveXattr():
            yield Effect(Action.SETXATTR if isinstance(op, commands.SetXattr) else Action.REMOVEXATTR, op.number)
        case _:
            if not isinstance(op, _BOOKKEEPING):
                yield Effect(Action.WRITE, op.number)
