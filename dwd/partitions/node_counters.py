"""The counters of a node's group processes, which the node reports as part of its own."""

import logging
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError
from dwd.partitions.fan_out import FanOut
from dwd.storage.segments.counters import SegmentStatistics
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import map_concurrently
from dwd.wire.group_messages import Counters, ReadCounters

_log = logging.getLogger("dwd.partitions")
_BUSY_S: Final = 1.0
_IDLE_S: Final = 10.0
_REPLY_S_MAX: Final = 2.0
_ADDITIVE: Final = (
    "store.",
    "defragmentation.",
    "leases.",
    "orphans.",
    "garbage.",
    "pending.",
    "process.",
    "repacker.",
    "log.records",
    "log.syncs",
    "log.barriers",
)


@attrs.define(eq=False)
class NodeCounters:
    """Adds the segment I/O of the group processes to the daemon's counters, which thus survive their restarts."""

    _fan_out: FanOut
    _segments: SegmentStatistics
    _latest: dict[int, Counters] = attrs.field(factory=dict, init=False)
    _silent: set[int] = attrs.field(factory=set, init=False)  # the groups whose last reading failed
    _reading: trio.Lock = attrs.field(factory=trio.Lock, init=False)

    async def run(self) -> None:
        """Read the counters until cancelled."""

        async def step() -> None:
            await next_tick(_BUSY_S if await self.renew() else _IDLE_S)

        await run_loop("group-counters", step)

    async def renew(self) -> bool:
        """Read the counters now, and return whether there has been segment I/O."""
        groups = self._fan_out.groups
        if not self._fan_out.table.in_use:
            return False
        async with self._reading:
            own = [group for group, placement in groups.running().items() if groups.node in placement.running]
            self._latest = {group: counters for group, counters in self._latest.items() if group in own}
            self._silent &= set(own)
            return any((await map_concurrently(own, self._read)).values())

    async def _read(self, group: int) -> bool:
        groups = self._fan_out.groups
        try:
            with trio.fail_after(_REPLY_S_MAX):
                now = await groups.request(group, groups.node, ReadCounters(), Counters)
        except (DwError, trio.TooSlowError) as failure:  # health reports the replica; the next reading catches up
            _log.debug("cannot read the counters of group %d: %r", group, failure)
            self._silent.add(group)
            return False
        self._silent.discard(group)
        known, self._latest[group] = self._latest.get(group), now
        before = known.values if known is not None and known.pid == now.pid else {}
        names = attrs.fields_dict(SegmentStatistics)
        growth = {name: now.values[f"segments.{name}"] - before.get(f"segments.{name}", 0) for name in names}
        for name, amount in growth.items():
            setattr(self._segments, name, getattr(self._segments, name) + amount)
        return any(growth.values())

    def added_to(self, own: dict[str, int | float]) -> dict[str, int | float]:
        """Return the daemon's statistics with those of the running group processes, where a sum has a meaning."""
        parts = [counters.values for counters in self._latest.values()]
        parts.append({"pending.replay": len(self._silent)})  # their processes are starting
        return {
            name: value + sum(part.get(name, 0) for part in parts if name.startswith(_ADDITIVE))
            for name, value in own.items()
        }
