"""The search for segments that have too many shards in one failure domain.

They arise when the domains change, and when data is written while a domain is offline. The first needs a pass over all
segments. Otherwise a pass reads only the runs that have changed since the last one, whose position is stored.
"""

from typing import Final, NamedTuple

import msgspec
import trio
import xxhash

from dwd.model.bitmaps import locate
from dwd.model.cluster_version import BRICK_INDEX
from dwd.model.ids import NO_BRICK
from dwd.statemachine.cluster.holdings import Holdings, Run, chunks_of, is_indexed, runs_on
from dwd.statemachine.schema.brick_index import ANY_BRICK
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.in_service import InServiceBricks
from dwd.storage.maintenance.indexing import count_holdings, is_being_indexed, is_small
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.system.runtime.waiting import Wakeup

_NAME: Final = "clean"
_PAUSE_FACTOR: Final = 4  # the time between passes, as a multiple of the time that one takes


class _Position(msgspec.Struct, frozen=True):
    """What a finished pass has covered."""

    last_brick: int  # later bricks held nothing then
    rules: str  # a digest of the limits, and of the domains of the bricks up to that one
    index: int


class CrowdedRun(NamedTuple):
    """The bitmaps of one run."""

    crowded: int  # these can be spread better
    concentrated: int  # and these would not even survive the loss of a domain


class CrowdedSegments:
    """The leader's knowledge of those segments."""

    def __init__(self, metadata: Metadata, bricks: Bricks) -> None:
        self._state = metadata.state
        self._bricks = bricks
        self._stored = Documents(metadata, "spread checks", _Position, 1)  # of the last pass that found none
        self._position: _Position | None = None
        self._in_service: object = None  # the domains during the last pass
        self._searching = trio.Lock()
        self._wanted = Wakeup()
        self.by_run: dict[int, CrowdedRun] = {}
        self.is_unknown = False  # no pass has finished under the present rules
        self.grown = trio.Event()  # set and replaced when a pass in the background has found further runs

    async def update(self, holdings: Holdings) -> None:
        """Search a small volume now, and a large one in the background."""
        if not self._bricks.in_service.can_crowd:
            self.by_run, self._position, self.is_unknown = {}, None, False
        elif is_small(holdings):
            await self._search(holdings)
        else:
            self.is_unknown = not self._covered()
            self._wanted.set()

    async def run(self) -> None:
        """Search on request, until cancelled."""
        await run_loop("spread-check", self._search_when_wanted)

    async def _search_when_wanted(self) -> None:
        await self._wanted.wait()
        if is_being_indexed(self._state):
            return
        began, before = trio.current_time(), self.by_run
        await self._search(await count_holdings(self._state))
        if self.by_run.keys() - before.keys():
            self.grown.set()
            self.grown = trio.Event()
        elif not self.by_run and self._position is not None and self._state.version >= BRICK_INDEX:
            await self._stored.update(_NAME, lambda _: self._position)
        await trio.sleep(min(60.0, _PAUSE_FACTOR * (trio.current_time() - began)))

    def _rules(self, last_brick: int) -> str:
        domains = [(record.id, record.domain) for record in self._state.bricks() if record.id <= last_brick]
        return xxhash.xxh3_64_hexdigest(repr((self._bricks.in_service.crowding_limits, domains)).encode())

    def _covered(self) -> int:
        """Return the first log index whose changes no pass has seen under the present rules."""
        position = self._position or self._stored.get(_NAME)
        return position.index + 1 if position is not None and position.rules == self._rules(position.last_brick) else 0

    async def _search(self, holdings: Holdings) -> None:
        async with self._searching:
            in_service, covered, slicer = self._bricks.in_service, self._covered(), TimeSlicer()
            last_brick = max(in_service.domains, default=NO_BRICK)
            position = _Position(last_brick, self._rules(last_brick), holdings.total.changed)
            is_same = self._in_service == in_service.domains
            if self._state.partitions.hidden:  # their runs must be read once they are visible
                position = msgspec.structs.replace(position, index=max(0, covered - 1))
            if self.by_run or covered <= holdings.total.changed or not is_indexed(self._state):
                found = {}
                for run in runs_on(self._state, {ANY_BRICK}):
                    known = self.by_run.get(run.number)
                    if run.changed >= covered or (
                        known and not (is_same and known.crowded & run.on() == known.crowded)
                    ):
                        known = await self._examine(run, in_service, slicer)
                    if known and known.crowded:
                        found[run.number] = known
                    await slicer.pause_if_due()
                self.by_run = found
            self._position, self._in_service, self.is_unknown = position, in_service.domains, False

    async def _examine(self, run: Run, in_service: InServiceBricks, slicer: TimeSlicer) -> CrowdedRun:
        crowded = concentrated = 0
        for chunk in chunks_of(self._state, run.number, run.on()):
            for segment in filter(in_service.is_crowded, chunk):
                crowded |= (bit := locate(segment.id)[1])
                concentrated |= bit if in_service.is_concentrated(segment) else 0
            await slicer.pause()
        return CrowdedRun(crowded, concentrated)
