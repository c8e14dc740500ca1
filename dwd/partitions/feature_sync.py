"""The root leader's task that keeps snapshots, quotas and pins in agreement across groups (ADR 63).

It has no state that the logs lack, so it also completes what an interrupted command has left.
"""

import math
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import DwError
from dwd.model.ids import NodeId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.partitions.core import features
from dwd.partitions.ports import GroupLog, RunningGroups
from dwd.statemachine.schema.partition_commands import SyncQuotas
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.concurrency import map_concurrently
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.admin.group_statistics import SyncReport
from dwd.wire.group_messages import Applied, Apply, Features, ReadFeatures

SEALING_LABEL: Final = "retention across groups"  # no stub is unpinned while a session has this label
_QUOTA_S: Final = 1.0  # between sums of the usage, while a quota spans groups
_FULL_S: Final = 15.0  # between rounds that examine every partition
_GROUP_S_MAX: Final = 4.0


@attrs.define(eq=False)
class FeatureSync:
    """A leader task of the root group."""

    _root: GroupLog
    _groups: RunningGroups
    wake: Wakeup = attrs.field(factory=Wakeup, init=False)  # requests a full round
    _round: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _nodes: dict[int, NodeId] = attrs.field(factory=dict, init=False)
    _latest: dict[int, Features] = attrs.field(factory=dict, init=False)  # stands in for an unavailable group

    async def run(self) -> None:
        """Run until cancelled."""
        self._latest, due = {}, -math.inf

        async def step() -> None:
            nonlocal due
            if is_full := trio.current_time() >= due:
                due = trio.current_time() + _FULL_S
            await self.synchronize(is_full=is_full)
            await trio.sleep(_QUOTA_S)
            has_quotas = any(part.quotas for group, part in self._latest.items() if group != ROOT_GROUP)
            if await self.wake.wait_until(-math.inf if has_quotas else due):
                due = -math.inf

        await run_loop("feature-sync", step, retry_on=DwError, retry_s=_QUOTA_S)

    async def synchronize(self, *, is_full: bool = True) -> SyncReport:
        """Run one round. A group that does not reply is named in the report, and does not stop the others."""
        state = self._root.state
        if not state.partitions.in_use or state.version < SPANNING_FEATURES:
            return SyncReport()
        async with self._round:
            is_sealing = is_full and any(session.label == SEALING_LABEL for _, session in state.sessions())
            seen, problems = state.volume.changed, dict[int, str]()
            moving = tuple(state.partitions.moving)
            await self._read_all(moving, problems, is_full=is_full)
            await self._root.refresh()
            parts = {group: part for group, part in self._latest.items() if group not in problems}
            has_new_move = any(
                record.changed > seen and (record.group or record.target) and record.id not in moving
                for record in state.partitions.by_id.values()
            )
            is_settled = not has_new_move and (bool(problems) or features.counts_once(parts, moving))
            counting = {project for part in parts.values() for project, quota in part.quotas.items() if quota.unscanned}
            is_exact = problems.keys() <= self._latest.keys()

            async def update(group: int) -> None:
                quotas = features.quota_update(state, group, self._latest, is_exact=is_exact) if is_settled else None
                counting.update(share.id for share in (quotas or SyncQuotas(())).shares if share.partitions)
                snapshots = None if group == ROOT_GROUP else features.dead_snapshots(state, parts[group])
                try:
                    for command in (quotas, snapshots):
                        if command is not None:
                            await self._groups.request(group, self._nodes[group], Apply(command), Applied)
                except DwError as failure:
                    problems[group] = str(failure)

            await map_concurrently(parts, update)
            for pins in features.pin_updates(state, parts, 0 if is_sealing else seen) if is_full else ():
                await self._root.perform(pins)
            if counting or not is_settled:
                self.wake.set()
            described = (pair for part in parts.values() for pair in part.partitions.items())
            return SyncReport(
                problems=problems,
                counting=tuple(counting if is_settled else state.quotas.by_id),
                with_quotas=tuple(partition for partition, found in described if found.has_own_quota),
            )

    async def _read_all(self, moving: tuple[int, ...], problems: dict[int, str], *, is_full: bool) -> None:
        async def read(group: int) -> None:
            request = ReadFeatures(None if is_full and group != ROOT_GROUP else moving)
            problems[group] = f"group {group} did not reply in time"
            try:
                with trio.move_on_after(_GROUP_S_MAX):
                    node = self._nodes.pop(group, None) or await self._groups.pick(group)
                    self._latest[group] = await self._groups.request(group, node, request, Features)
                    self._nodes[group] = node
                    del problems[group]
            except DwError as failure:
                problems[group] = str(failure)

        groups = {ROOT_GROUP, *self._groups.running()}
        self._latest = {group: part for group, part in self._latest.items() if group in groups}
        await map_concurrently(groups, read)
