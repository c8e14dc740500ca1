"""Health findings and metrics for groups and partitions. The leader of the root group has them."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

import attrs

from dwd.model.partition_ids import FIRST_PARTITION, PARTITIONS_END, ROOT_GROUP
from dwd.partitions.core.directory import GroupPlacement
from dwd.partitions.groups import Groups
from dwd.partitions.survey import Survey
from dwd.statemachine.schema.state import State
from dwd.wire import health, metrics_node
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

# What each group knows only about its own data and files. The root group reports nodes and bricks for all.
REPLICA_CODES: Final = frozenset(
    {
        *(health.SNAPSHOT_FAILED, health.NODE_RECOVERING, health.METADATA_MIRRORS, health.CHECKPOINT_FAILED),
        *(health.METADATA_FULL, health.RECOVERY_INCOMPLETE, health.TASK_FAILING, health.HISTORY_FORKED),
    }
)
GROUP_CODES: Final = REPLICA_CODES | frozenset(
    {
        *(health.SEGMENTS_LOST, health.ZERO_MARGIN, health.DEGRADED, health.DAMAGED, health.AT_FALLBACK),
        *(health.DATA_ON_ONE_NODE, health.CONVERSION_WAITS, health.QUOTA_FULL, health.SCRUB_LATE, health.LOCKS_LOST),
        *(health.SCAN_INCOMPLETE, health.MIGRATION_STALLED, health.TRASH_PURGED_EARLY),
        *(health.REPLICAS_DIFFER, health.RETENTION_CLOCK_BEHIND, health.UNKNOWN_SHARDS, health.REPAIR_LATE),
    }
)
_IDS: Final = PARTITIONS_END - FIRST_PARTITION


def group_state(survey: Survey, group: int, placement: GroupPlacement | None) -> tuple[str, str]:
    """Return a group's state as `dwd partition ls` shows it, and the cause unless it is "ok"."""
    report, problems = survey.leader_report(group), survey.problems.get(group, {})
    cause = "; ".join(text for node, text in problems.items() if placement is None or node in placement.replicas)
    if placement is not None and not placement.founded:
        return "starting", cause
    if report is None:
        return "unavailable", cause or "it has no leader"
    if placement is not None and not cause and not set(placement.replicas) <= set(report.voters):
        cause = "a new replica is catching up"
    return ("degraded", cause) if cause else ("ok", "")


@attrs.frozen
class PartitionMonitor:
    """The reports, as of the latest poll."""

    _state: State
    _groups: Groups
    _survey: Survey

    def _states(self) -> Iterator[tuple[int, str, str]]:
        for group, placement in self._groups.running().items():
            if group in self._survey.reports:
                yield group, *group_state(self._survey, group, placement)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield the problems of groups, and those that they report about their data."""
        for group, state, cause in self._states():
            if state != "ok":
                code = health.GROUP_UNAVAILABLE if state == "unavailable" else health.GROUP_DEGRADED
                yield Symptom(code, f"group {group}", f"group {group} is {state}: {cause}")
            findings = {
                (finding.code, finding.subject): finding
                for r in self._survey.reports[group].values()
                for finding in r.findings
            }
            for finding in (finding for finding in findings.values() if finding.code in health.CODES):
                text, unnamed = (
                    f"group {group}: {finding.text}",
                    finding.unnamed and f"group {group}: {finding.unnamed}",
                )
                yield Symptom(
                    health.CODES[finding.code], f"group {group} {finding.subject}", text, finding.count, unnamed
                )
        if len(self._state.partitions.by_id) >= _IDS:
            text = f"all {_IDS} partition ids are in use, so new subdirectories are ordinary directories"
            yield Symptom(health.PARTITIONS_EXHAUSTED, "partitions", text)

    def readings(self) -> Iterator[Reading]:
        """Yield the size, load and availability of each group."""
        reports = {group: self._survey.leader_report(group) for group in self._survey.reports}
        leader_reports = {(str(group),): report for group, report in reports.items() if report is not None}
        counts, rates = self._counts(), self._rates()
        yield Reading(
            metrics_node.GROUP_UP, {(str(group),): int(report is not None) for group, report in reports.items()}
        )
        yield Reading(metrics_node.GROUP_PARTITIONS, {(str(group),): counts[group] for group in reports})
        yield Reading(metrics_node.GROUP_REQUESTS, {(str(group),): rates.get(group, 0.0) for group in reports})
        yield Reading(metrics_node.GROUP_INODES, {label: report.inodes for label, report in leader_reports.items()})
        yield Reading(metrics_node.GROUP_USED, {label: report.used_bytes for label, report in leader_reports.items()})

    def _counts(self) -> Counter[int]:
        return Counter(partition.group for partition in self._state.partitions.by_id.values() if not partition.removed)

    def _rates(self) -> dict[int, float]:
        rates: dict[int, float] = {}
        for partition, partition_rates in self._survey.rates.items():
            record = self._state.partitions.by_id.get(partition)
            group = ROOT_GROUP if record is None else record.group
            rates[group] = rates.get(group, 0.0) + sum(partition_rates)
        return rates
