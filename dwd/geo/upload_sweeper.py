"""The removal of temporary files that gateways could not remove, because they failed or their region was demoted."""

import errno
import logging
import math
from itertools import islice
from typing import Final

import attrs
import trio

from dwd.geo.core.abandoned_uploads import find_abandoned
from dwd.model.errors import NamespaceRefusal
from dwd.statemachine.geo.shipping import may_release
from dwd.statemachine.schema import region_rows, unnamed_rows
from dwd.statemachine.schema.commands import Unlink
from dwd.statemachine.schema.file_commands import (
    ReleaseUnnamed,
)
from dwd.storage.files.api import FileApi
from dwd.storage.files.local_session import local_session
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews
from dwd.system.runtime.background import Attempt, run_periodic

_log = logging.getLogger("dwd.geo")
_POLL_S: Final = 1.0
_PERIOD_S: Final = 6 * 3600.0
_RETRY_S: Final = 60.0
_FILES_MAX: Final = 4096  # per sweep; the rest wait for the next, which follows after _RETRY_S
_SKIPPED: Final = frozenset({errno.ENOENT, errno.EPERM})  # already removed, or under retention


@attrs.frozen
class UploadSweeper:
    """The leader task that sweeps the realms whose primary is this region."""

    metadata: Metadata
    views: ReadViews
    mounts: Mounts
    files: FileApi
    clock: GuardedClock

    async def run(self) -> None:
        """Sweep periodically and whenever the set of regions that may write has changed, until cancelled."""
        swept: frozenset[tuple[int, ...]] = frozenset()
        due = math.inf

        async def step() -> None:
            nonlocal swept, due
            with Attempt("upload-sweep"):
                await self._release_unnamed()
            writers = self._writers()
            if writers and (writers != swept or trio.current_time() >= due):
                is_complete = False
                with Attempt("upload-sweep"):
                    is_complete = await self._sweep()
                due = trio.current_time() + (_PERIOD_S if is_complete else _RETRY_S)
            swept = writers

        await run_periodic("upload-sweep-schedule", _POLL_S, step)

    async def _release_unnamed(self) -> None:
        """Release the unnamed files whose sessions have ended, or are in a former primary region."""
        state = self.metadata.state
        for _, number in list(unnamed_rows.listed(state, unnamed_rows.NO_SESSION)):
            if may_release(state, number):
                await self.metadata.perform(ReleaseUnnamed(number))

    def _writers(self) -> frozenset[tuple[int, ...]]:
        """Return the settings that decide who may write to this region's realms; empty if there is nothing to sweep."""
        state = self.metadata.state
        if not state.volume.region:  # a former region is swept as a whole
            return frozenset((region.id,) for region in region_rows.regions(state))
        realms = (realm for realm in region_rows.realms(state).values() if realm.primary == state.volume.region)
        return frozenset((realm.id, realm.epoch, realm.mode, realm.forwards) for realm in realms if not realm.is_frozen)

    async def _sweep(self) -> bool:
        """Remove a batch of files, and return whether that was all. Raises DwError."""
        timeline = self.clock.timeline()
        entries = await self.views.request(
            lambda state, progress: list(islice(find_abandoned(state, timeline.age, progress), _FILES_MAX))
        )
        if not entries:
            return True
        removed = 0
        async with local_session(self.metadata, self.mounts, self.files, "removal of abandoned uploads") as session:
            for directory, name in entries:
                try:
                    await session.change(Unlink(directory, name))
                    removed += 1
                except NamespaceRefusal as refusal:
                    if refusal.number not in _SKIPPED:
                        raise
        _log.info("removed %d temporary files of abandoned uploads", removed)
        return len(entries) < _FILES_MAX
