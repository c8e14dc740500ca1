"""The leader's task that corrects the size of the trash after changes to the data that its files share."""

from collections.abc import Iterable
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import TRASH_RECOUNTS
from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.operations.trash.reclaimable import TrashCounter
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import RecountTrash
from dwd.storage.files.space import SpaceTracker
from dwd.storage.maintenance.compaction import run_time_sliced
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer

_PERIOD_S: Final = 1.0
_BATCH: Final = 128  # files in one command
_ROUND_FILES: Final = 4096  # of a pass over the whole trash, and of the noted ones
_PAUSE_FACTOR: Final = 9  # while space is ample, counting takes at most a tenth of the time
_PAUSE_S_MAX: Final = 30.0


@attrs.define(eq=False)
class TrashRecounter:
    """The task of one group. It follows `State.space_hints`, and reads nothing while there are none."""

    _metadata: Metadata
    _space: SpaceTracker
    _position: bytes = attrs.field(default=b"", init=False)  # of the pass over table 1; empty: there is none

    async def run(self) -> None:
        """Count until cancelled."""
        self._metadata.state.space_hints.is_trash_outdated = True  # an earlier term may have ended within a round
        await run_periodic("trash-recount", _PERIOD_S, self._paced_round, retry_on=DwError)

    async def _paced_round(self) -> None:
        began = trio.current_time()
        try:
            has_counted = await self.round()
        except DwError:
            self._metadata.state.space_hints.is_trash_outdated = True
            raise
        if has_counted and self._space.has_ample_space:
            await trio.sleep(min(_PAUSE_FACTOR * (trio.current_time() - began), _PAUSE_S_MAX))

    async def round(self) -> bool:
        """Count a bounded number of files, and return whether there were any."""
        state, hints, slicer = self._metadata.state, self._metadata.state.space_hints, TimeSlicer()
        if state.version < TRASH_RECOUNTS:
            return False
        noted = {hints.files.pop() for _ in range(min(len(hints.files), _ROUND_FILES))}
        others = await self._count(noted) - noted
        for _ in range(min(len(hints.shared), _ROUND_FILES)):
            if len(others) >= _ROUND_FILES:
                break
            others.update(packed.inode for packed in state.contents(hints.shared.pop()))
            await slicer.pause()
        others.update(self._next_of_pass())
        await self._count(others)
        return bool(noted or others)

    def _next_of_pass(self) -> list[InodeNumber]:
        state, (start, end) = self._metadata.state, keys.table(b"1")
        if state.space_hints.is_trash_outdated and not self._position:
            state.space_hints.is_trash_outdated, self._position = False, start
        page = [key for key, _ in state.store.range(self._position, end, _ROUND_FILES)] if self._position else []
        self._position = page[-1] + b"\0" if len(page) == _ROUND_FILES else b""
        return [InodeNumber(keys.number_of(key)) for key in page]

    async def _count(self, numbers: Iterable[InodeNumber]) -> set[InodeNumber]:
        """Correct the counts of files, and return those that share data with them."""
        state, slicer, wrong = self._metadata.state, TimeSlicer(), list[tuple[InodeNumber, int, int]]()
        counter = TrashCounter(state, self._space.overhead)
        for number in sorted(numbers):
            size, saved, _ = await run_time_sliced(counter.counting(number))
            if (orphan := state.find_trashed(number)) is not None and (orphan.bytes, orphan.saved) != (size, saved):
                wrong.append((number, size, saved))
            await slicer.pause()
        for first in range(0, len(wrong), _BATCH):
            await self._metadata.perform(RecountTrash(tuple(wrong[first : first + _BATCH])))
            await self._metadata.catch_up()
        return counter.sharers
