"""The pinning of the snapshots that precede a mass rewrite or deletion, and the `dwd anomaly` commands."""

import logging
from typing import Final

import msgspec

from dwd.model.errors import DwError, NotFound
from dwd.model.quantities import parse_duration
from dwd.monitoring.anomaly.core.series import DELETES, REWRITES
from dwd.monitoring.anomaly.monitor import AnomalyMonitor
from dwd.operations.backup.snapshot_pins import SnapshotPins
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.anomalies import AnomalyReport, AnomalySetRequest, AnomalyUnpinRequest, PinRow

_NAME: Final = "settings"
_ONSETS_MAX: Final = 32  # a follower keeps them in case it becomes the leader

_log = logging.getLogger("dwd.monitoring")


class _Settings(msgspec.Struct, frozen=True):
    pin_s: int = 7 * 86_400


class AnomalyResponder:
    """What a node does about its anomalies."""

    def __init__(self, metadata: Metadata, monitor: AnomalyMonitor, clock: GuardedClock) -> None:
        self._metadata, self._monitor = metadata, monitor
        self._settings = Documents(metadata, "anomaly settings", _Settings, 1)
        self._pins = SnapshotPins(metadata, clock)
        self._onsets: list[int] | None = None  # of the current anomaly; emptied once its snapshots are pinned
        self._burst_ns = 0  # the latest burst that has been added to the onsets
        self._has_warned = False

    @property
    def _pin_s(self) -> int:
        return (self._settings.get(_NAME) or _Settings()).pin_s

    async def respond(self, *, is_leader: bool) -> None:
        """Pin the latest snapshots from before an anomaly, once. A failure is retried at the next call."""
        if not any(self._monitor.series[kind].anomaly for kind in (DELETES, REWRITES)):
            self._onsets, self._has_warned = None, False
            return
        if self._onsets is None:
            self._onsets = self._monitor.onsets_ns()
        # A snapshot may have been taken between the first change and the burst, or between two bursts.
        for burst_ns in self._monitor.bursts_ns():
            if burst_ns > self._burst_ns:
                self._burst_ns = burst_ns
                if burst_ns not in self._onsets and len(self._onsets) < _ONSETS_MAX:
                    self._onsets.append(burst_ns)
        try:
            while is_leader and self._onsets and self._pin_s:
                await self._pin_before(self._onsets[0])
                del self._onsets[0]
        except DwError as error:
            if not self._has_warned:
                _log.warning("cannot pin the snapshot from before an anomaly: %s", error)
            self._has_warned = True

    async def _pin_before(self, time_ns: int) -> None:
        earlier = [
            snapshot for snapshot in self._metadata.state.snapshots.by_id.values() if snapshot.created <= time_ns
        ]
        if earlier:
            await self._pins.put(earlier[-1], self._pin_s)
            _log.warning("snapshot %s is pinned, because it precedes a mass rewrite or deletion", earlier[-1].name)

    async def status(self) -> AnomalyReport:
        """Describe the series and the pins."""
        snapshots = self._metadata.state.snapshots.by_id.values()
        pins = (
            PinRow(snapshot=snapshot.name, until=until)
            for snapshot in snapshots
            if (until := self._pins.until(snapshot))
        )
        return AnomalyReport(series=tuple(self._monitor.describe()), pin_seconds=self._pin_s, pins=tuple(pins))

    async def configure(self, request: AnomalySetRequest) -> AnomalyReport:
        """Change the duration of new pins. Raises Refusal, Unreachable."""
        settings = _Settings(0 if request.pin.strip().lower() in {"0", "off"} else parse_duration(request.pin))
        await self._settings.update(_NAME, lambda _: settings)
        return await self.status()

    async def unpin(self, request: AnomalyUnpinRequest) -> AnomalyReport:
        """Remove a pin. Raises NotFound, Unreachable."""
        await self._metadata.refresh()
        snapshot = self._metadata.state.snapshots.named(request.snapshot)
        if snapshot is None or self._pins.until(snapshot) is None:
            raise NotFound(f"no pinned snapshot is named {request.snapshot!r}; `dwd anomaly status` lists them")
        if not request.dry_run:
            await self._pins.put(snapshot, None)
        return await self.status()
