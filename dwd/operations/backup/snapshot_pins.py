"""Pins, which keep a snapshot from expiring and from being displaced in its series. `dwd snapshot rm` ignores them."""

from typing import Final

import attrs
import msgspec

from dwd.model.limits import SNAPSHOTS_MAX
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.records import SnapshotRecord
from dwd.storage.maintenance.guarded_clock import SNAPSHOT_PINS, GuardedClock
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata

_PINS_MAX: Final = SNAPSHOTS_MAX // 8  # so that pins never leave a schedule without space for a new snapshot


class _Pin(msgspec.Struct, frozen=True):
    until: int  # seconds since 1970
    since: int = 0  # 0 if an earlier release has set it


@attrs.frozen
class SnapshotPins:
    """The pins of a volume, by snapshot id."""

    _metadata: Metadata
    _clock: GuardedClock

    @property
    def _pins(self) -> Documents[_Pin]:
        return Documents(self._metadata, SNAPSHOT_PINS, _Pin, _PINS_MAX)

    def until(self, snapshot: SnapshotRecord) -> int | None:
        """Return the earliest end of a snapshot's pin, or None if it has none."""
        if (pin := self._pins.get(str(snapshot.changed))) is None:
            return None
        is_over = self._clock.has_elapsed(pin.since * NS_PER_S or snapshot.created, pin.until * NS_PER_S)
        return None if is_over else pin.until

    async def put(self, snapshot: SnapshotRecord, seconds: int | None) -> None:
        """Set or remove a pin. Raises Refusal if there are too many, and Unreachable."""
        pinned = {str(other.changed) for other in self._metadata.state.snapshots.by_id.values() if self.until(other)}
        for name in self._pins.all().keys() - pinned:
            await self._pins.update(name, lambda _: None)
        now = self._clock.now_ns() // NS_PER_S
        await self._pins.update(str(snapshot.changed), lambda _: None if seconds is None else _Pin(now + seconds, now))
