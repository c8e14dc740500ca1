"""The daemon's side of write fences (ADR 63).

A fence is a document, so every node announces it to its mounts, and the mounts' answers are added to it. A session that
opens later learns of it with its Welcome. No timeout ends a fence: it lasts until it is lifted, or until the names that
the import uses are gone.
"""

import errno
import secrets
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec
import trio
import xxhash
from msgspec.structs import replace

from dwd.model.cluster_version import WRITE_FENCES, require
from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import InodeNumber, SessionId
from dwd.model.write_fences import ORIGINAL, STAGING, FenceStage
from dwd.statemachine.namespace.sessions import find_session
from dwd.statemachine.schema.records import SessionRecord
from dwd.storage.files.tree_members import TreeMembers, entry_pages, members_of
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.wire.messages import Acknowledged, CheckFences, FencesChanged, FenceStatus, Reply, ReportWriters, SetFence

KIND: Final = "imported directories whose originals remain"
_FENCES_MAX: Final = 1024
_REVIEW_S: Final = 2.0


class Fence(msgspec.Struct, frozen=True):
    """The document of a fence, named after the inode number of its directory."""

    root: InodeNumber
    parent: InodeNumber
    name: bytes  # before the import
    stage: FenceStage
    round: int  # random, and new whenever a stage begins
    answered: tuple[str, ...] = ()  # hashes of session ids
    writer: str = ""
    file: InodeNumber = InodeNumber(0)


class WriteFences:
    """The fences of the volume. The methods that wait raise DwError."""

    def __init__(self, metadata: Metadata, announce: Callable[[FencesChanged], None]) -> None:
        self._metadata = metadata
        self._announce = announce
        self._documents = Documents(metadata, KIND, Fence, _FENCES_MAX)
        self._fences: dict[int, Fence] = {}  # by round
        self._members: dict[int, TreeMembers] = {}  # likewise
        self._walking = trio.Lock()
        self._recording = trio.Lock()  # all mounts answer at once, and their updates would conflict

    def reload(self) -> None:
        """Read the documents, and announce any new stage."""
        before, self._fences = self._fences, {fence.round: fence for fence in self._documents.all().values()}
        self._members = {round_: members for round_, members in self._members.items() if round_ in self._fences}
        if before.keys() != self._fences.keys():
            self._announce(self.notice())

    def notice(self) -> FencesChanged:
        """Return what a mount must know."""
        fences = self._fences.values()
        rounds = tuple(fence.round for fence in fences if fence.stage is not FenceStage.RETIRED)
        return FencesChanged(any(fence.stage is not FenceStage.SURVEY for fence in fences), rounds)

    async def answer(self, session: SessionId, request: SetFence | CheckFences | ReportWriters) -> Reply:
        """Carry out a mount's request."""
        require(self._metadata.state.version, WRITE_FENCES, "write fences")
        if isinstance(request, CheckFences):
            return FenceStatus(await self._stage_of(request.number))
        if isinstance(request, ReportWriters):
            await self._record(session, request)
            return Acknowledged()
        if request.stage is not None:
            await self._begin(request.number, request.stage)
        return self._status(request.number, session)

    async def _begin(self, root: InodeNumber, stage: FenceStage) -> None:
        await self._metadata.refresh()
        fence = self._documents.get(str(root))
        if stage in {FenceStage.SURVEY, FenceStage.FROZEN}:
            parent = self._metadata.state.inode(root).parent
            fence = Fence(root, parent, await self._name_of(parent, root), stage, 0)
            if not (self._metadata.state.partitions.in_use and self._is_needed(fence)):
                raise NamespaceRefusal(errno.EINVAL, "the directory is not being imported")
        if fence is not None:
            begun = Fence(root, fence.parent, fence.name, stage, secrets.randbits(63))
            await self._documents.update(str(root), lambda _: None if stage is FenceStage.LIFTED else begun)

    async def _name_of(self, parent: InodeNumber, number: InodeNumber) -> bytes:
        slicer = TimeSlicer()
        for page in entry_pages(self._metadata.state, parent):
            for name, entry in page:
                if entry.number == number:
                    return name
            await slicer.pause()
        raise NamespaceRefusal(errno.ENOENT)

    def _status(self, root: InodeNumber, asker: SessionId) -> FenceStatus:
        state, fence = self._metadata.state, self._documents.get(str(root))
        if fence is None:
            return FenceStatus(FenceStage.LIFTED)
        answered = set(fence.answered)
        silent = (
            record for session, record in state.sessions() if not record.daemon and _hash(session) not in answered
        )
        awaited, writer = next(map(self._describe, silent), ""), fence.writer
        if (own := find_session(state, asker)) is None or own.scope is not None:  # it may not learn of other mounts
            awaited, writer = awaited and "a mount", writer and "a mount"
        return FenceStatus(fence.stage, awaited, writer, fence.file)

    def _describe(self, session: SessionRecord) -> str:
        node = self._metadata.state.find_node(session.node)
        return (session.label or "a client") + ("" if node is None else f" on node {node.name}")

    async def _members_of(self, fence: Fence) -> TreeMembers:
        if fence.round not in self._members:
            async with self._walking:
                if fence.round not in self._members:
                    members = await members_of(self._metadata.state, fence.root)
                    self._members[fence.round] = members
        return self._members[fence.round]

    async def _stage_of(self, number: InodeNumber) -> FenceStage:
        for fence in self._fences.values():
            if fence.stage is not FenceStage.SURVEY and (names := (await self._members_of(fence)).names_of(number)):
                inode = self._metadata.state.find_inode(number)
                lives_elsewhere = inode is not None and not inode.is_directory and inode.links > names
                if fence.stage is FenceStage.FROZEN or not lives_elsewhere:
                    return fence.stage
        return FenceStage.LIFTED

    async def _record(self, session: SessionId, report: ReportWriters) -> None:
        if (record := find_session(self._metadata.state, session)) is None:
            raise NamespaceRefusal(errno.ESTALE)

        def with_answer(round_: int, file: InodeNumber | None, fence: Fence | None) -> Fence | None:
            if fence is None or fence.round != round_ or _hash(session) in fence.answered:
                return fence
            current = {_hash(other) for other, _ in self._metadata.state.sessions()}
            fence = replace(fence, answered=(*filter(current.__contains__, fence.answered), _hash(session)))
            return fence if file is None else replace(fence, writer=self._describe(record), file=file)

        for fence in filter(None, map(self._fences.get, set(report.rounds))):
            members = await self._members_of(fence) if report.numbers else TreeMembers()
            file = next(filter(members.names_of, report.numbers), None)
            async with self._recording:
                await self._documents.update(str(fence.root), partial(with_answer, fence.round, file))

    def _is_needed(self, fence: Fence) -> bool:
        find = partial(self._metadata.state.find_entry, fence.parent)
        original = find(ORIGINAL % fence.name)
        return find(STAGING % fence.name) is not None or (original is not None and original.number == fence.root)

    async def lift_unneeded(self) -> None:
        """On the leader, lift the fences of abandoned imports and of removed or renamed originals, until cancelled."""
        await run_periodic("write-fences", _REVIEW_S, self._review, retry_on=DwError)

    async def _review(self) -> None:
        for fence in self._fences.values():
            if not self._is_needed(fence):
                await self._documents.update(str(fence.root), lambda now: now if now and self._is_needed(now) else None)


def _hash(session: SessionId) -> str:
    return xxhash.xxh3_64_hexdigest(session)
