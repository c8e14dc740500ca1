"""Anti-entropy: compare what is here with each home, every hour and after it was away.

Rules: only two that have the same changes are compared, so it takes a moment in which nothing is on its way; that is
looked for until it comes. What differs is a finding. A realm that has one home is then copied anew; of an active-active
one either side may have what the other lacks, so nothing is overwritten.
"""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

import attrs
import trio

from dwd.model.errors import BadRequest, DwError, NothingToDo
from dwd.model.region import RealmId, RegionId
from dwd.namespace import comparing, region_rows
from dwd.namespace.comparing import Digests
from dwd.namespace.state import State
from dwd.ports import RegionCalls
from dwd.services.metadata.snapshots import Beat, Snapshots
from dwd.services.regions.region_pulling import Progress
from dwd.services.timing.beats import next_beat
from dwd.wire.region_messages import AskDigests, RealmDigests

_log = logging.getLogger("dwd")
_EVERY_S: Final = 3600.0
_LOOK_S: Final = 10.0
_ANSWER_S_MAX: Final = 1800.0  # it reads every inode


@attrs.define(eq=False)
class Comparing:
    """Any node answers; the leader asks."""

    state: State
    snapshots: Snapshots
    calls: RegionCalls
    progress: Callable[[], Mapping[RegionId, Progress]]
    copy_anew: Callable[[RegionId], None]

    async def answer(self, sender: RegionId, request: AskDigests) -> RealmDigests:
        """Raises NothingToDo: one of us has changes that the other lacks."""
        me = self.state.volume.region
        return RealmDigests(await self._digests(me, lambda state: comparing.is_even(state, sender, request.position)))

    async def _digests(self, home: RegionId, is_the_moment: Callable[[State], bool]) -> Digests:
        def check(state: State) -> None:
            if any(one.torn and one.is_present for one in region_rows.regions(state)) or not is_the_moment(state):
                raise NothingToDo("changes are on their way")

        def question(state: State, beat: Beat) -> Digests:
            check(state)
            return comparing.digests(state, home, beat)

        check(self.state)
        return await self.snapshots.ask(question)

    async def run(self) -> None:
        """Until this node leads no more."""
        while True:
            await next_beat(_LOOK_S)
            for region, progress in self.progress().items():
                if self._is_due(region, progress):
                    with suppress(DwError):  # it stays due
                        await self._compare(region, progress)

    def _is_due(self, region: RegionId, progress: Progress) -> bool:
        if progress.problem or progress.lacking[0] or region_rows.is_witness(self.state):
            return False
        is_home = any(realm.home == region for realm in region_rows.realms(self.state).values())
        return is_home and (progress.compared is None or trio.current_time() - progress.compared >= _EVERY_S)

    async def _compare(self, region: RegionId, progress: Progress) -> None:
        ours, theirs = await self._both(region)
        both = ours.keys() & theirs.keys()
        if not both:
            return
        known, progress.differing = progress.differing, {one for one in both if ours[one] != theirs[one]}
        progress.compared = trio.current_time()
        _log.info("compared with region %d: %d of %d realms differ", region, len(progress.differing), len(both))
        realms = region_rows.realms(self.state)
        if any(not realms[one].merges for one in progress.differing if one not in known):  # else it has not helped
            self.copy_anew(region)

    async def _both(self, region: RegionId) -> tuple[dict[RealmId, bytes], dict[RealmId, bytes]]:
        """Our digests and its, made side by side; one of them is empty if the moment has passed."""
        position = comparing.position(self.state)
        ours: dict[RealmId, bytes] = {}
        theirs: dict[RealmId, bytes] = {}

        async def make_ours() -> None:
            with suppress(DwError):
                ours.update(await self._digests(region, lambda state: comparing.position(state) == position))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(make_ours)
            try:
                theirs.update(await self._ask(region, AskDigests(position)))
            except DwError:
                nursery.cancel_scope.cancel()
        return ours, theirs

    async def _ask(self, region: RegionId, request: AskDigests) -> Digests:
        reply, _ = await self.calls.ask(region, request, _ANSWER_S_MAX)
        if not isinstance(reply, RealmDigests):
            raise BadRequest(f"region {region} answers {type(reply).__name__}")
        return reply.digests
