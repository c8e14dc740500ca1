"""Whole syncs and comparisons that other regions make here: each over a snapshot of one moment, a question at a time.

Rules: a question may be asked again, and has the same answer. A sync that nobody asks for any more is given up, for it
keeps the state store's log from being cut; whoever comes back begins another, which tells only what it has not got.
The bytes of a sync are those of its snapshot, too: the log says that it begins, so that whoever leads keeps them.
"""

import secrets
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, suppress
from typing import Final, TypeVar

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import NothingToDo
from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.namespace import comparing, cuts, merkle
from dwd.namespace.region_commands import AwaitSync
from dwd.namespace.sessions import WITH_AWAITED_SYNCS, all_nodes_are
from dwd.namespace.state import State
from dwd.namespace.store import Store
from dwd.namespace.sync_sending import Laid, answer, begin, laid, weigh
from dwd.services.consensus.consensus import Consensus
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.snapshots import Beat, in_thread
from dwd.wire.region_messages import (
    AskSubtrees,
    AskSync,
    BeginSync,
    ComparingBegun,
    FetchFiles,
    Subtrees,
    SyncAnswer,
    SyncBegun,
)

_T = TypeVar("_T")
_IDLE_S: Final = 120.0
_SYNC_BITS: Final = 62
_GIVEN_UP: Final = "that snapshot was given up there: it begins again"


@attrs.define(eq=False)
class _Sync:
    id: int
    stack: ExitStack
    state: State
    tree: merkle.Tree
    single_home_tree: merkle.Tree
    asked: float
    moment: LogIndex  # as Begun says it
    lock: trio.Lock = attrs.field(factory=trio.Lock)
    is_over: bool = False  # a question that reads every inode is not to keep the next sync waiting


class Telling:
    """On every node."""

    def __init__(
        self, consensus: Consensus, open_snapshot: Callable[[], AbstractContextManager[Store]], metadata: Metadata
    ) -> None:
        self._consensus = consensus
        self._metadata = metadata
        self._open_snapshot = open_snapshot
        self._syncs: dict[RegionId, _Sync] = {}

    async def begin(self, region: RegionId, request: BeginSync) -> SyncBegun:
        """Begin one, in the place of any other of that region. Raises Unreachable: what is new is not known here."""
        if all_nodes_are(self._metadata.state, WITH_AWAITED_SYNCS):
            await self._metadata.perform(AwaitSync(region))
        sync = await self._open(region)
        begun = begin(sync.state)
        if request.cut:
            sync.state, cut = await self._ask(region, sync.id, lambda sync, _: cuts.cut(sync.state, region))
            begun, sync.moment = replace(begun, cut=cut), cut.steady
        return SyncBegun(sync.id, begun)

    async def begin_comparing(self, region: RegionId) -> ComparingBegun:
        """The same of a comparison. Raises NothingToDo, too: a whole sync is under way here."""
        sync = await self._open(region)
        try:
            moment = comparing.moment(sync.state, sync.state.volume.region)
        except NothingToDo:
            await self._end(region)
            raise
        return ComparingBegun(sync.id, merkle.VERSION, moment, merkle.lasts(sync.state))

    async def _open(self, region: RegionId) -> _Sync:
        await self._consensus.reads.barrier()
        await self._consensus.flush()
        await self._end(region)
        stack = ExitStack()
        state = await trio.to_thread.run_sync(lambda: State(stack.enter_context(self._open_snapshot())))
        me = state.volume.region
        tree, part = (merkle.Tree(state, comparing.realms_of(state, me, single_home=one)) for one in (False, True))
        number, now = secrets.randbits(_SYNC_BITS), trio.current_time()
        self._syncs[region] = sync = _Sync(number, stack, state, tree, part, now, state.volume.changed)
        return sync

    async def answer(self, region: RegionId, request: AskSync) -> SyncAnswer:
        """What changed since that region had it. Raises NothingToDo: there is no such sync (any more)."""

        def question(sync: _Sync, _: Beat) -> SyncAnswer:
            weight = 0 if request.weigh is None else weigh(sync.state, request.wanted, request.weigh)
            return SyncAnswer(answer(sync.state, request.wanted), weight)

        return await self._ask(region, request.sync, question)

    async def laid(self, region: RegionId, request: FetchFiles) -> Laid:
        """Where those bytes were, if they are asked for as of the snapshot that is open for that region."""
        sync = self._syncs.get(region)
        if sync is None or request.origin is not None or request.moment != sync.moment:
            return {}
        with suppress(NothingToDo):
            return await self._ask(region, sync.id, lambda sync, _: laid(sync.state, request.files))
        return {}

    async def subtrees(self, region: RegionId, request: AskSubtrees) -> Subtrees:
        """Of our tree; a question for none ends the comparison. Raises NothingToDo likewise; BadRequest."""

        def question(sync: _Sync, beat: Beat) -> tuple[merkle.Subtree, ...]:
            def go_on(done: int) -> None:
                beat(done)
                if sync.is_over:
                    raise NothingToDo(_GIVEN_UP)

            return (sync.single_home_tree if request.single_home else sync.tree).subtrees(request.spans, go_on)

        found = await self._ask(region, request.snapshot, question)
        if not request.spans and self._is_open(region, request.snapshot):
            await self._end(region)
        return Subtrees(found)

    def _is_open(self, region: RegionId, number: int) -> bool:
        return region in self._syncs and self._syncs[region].id == number

    async def _ask(self, region: RegionId, number: int, question: Callable[[_Sync, Beat], _T]) -> _T:
        if not self._is_open(region, number):
            raise NothingToDo(_GIVEN_UP)
        sync = self._syncs[region]
        async with sync.lock:
            if sync.is_over:
                raise NothingToDo(_GIVEN_UP)
            found = await in_thread(lambda beat: question(sync, beat))
            sync.asked = trio.current_time()
            return found

    async def run(self) -> None:
        """Give up those that nobody asks for."""
        while True:
            await trio.sleep(_IDLE_S / 4)
            for region, sync in list(self._syncs.items()):
                if trio.current_time() - sync.asked > _IDLE_S and not sync.lock.locked():
                    await self._end(region)

    async def _end(self, region: RegionId) -> None:
        sync = self._syncs.pop(region, None)
        if sync is not None:
            sync.is_over = True
            async with sync.lock:
                sync.stack.close()
