"""The health finding and the dashboard row of the native reads of this node's mounts."""

from collections.abc import Iterable, Iterator

from dwd.wire import health
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.mount_counters import MountCounters


def relay_symptoms(mounts: Iterable[tuple[str, MountCounters]]) -> Iterator[Symptom]:
    """Yield a finding for each mount point that has recently failed to dial a node."""
    for label in sorted({label for label, counters in mounts if counters.has_unreachable_nodes}):
        yield Symptom(
            health.READS_RELAYED, label, f"the mount at {label} cannot reach every node, and reads more slowly"
        )


def native_read_rows(mounts: Iterable[tuple[str, MountCounters]]) -> Iterator[ProtectionRow]:
    """Yield the dashboard's row, once a mount has tried a native read."""
    reports = [counters for _, counters in mounts]
    answered, returned = sum(each.native_reads for each in reports), sum(each.returned_reads for each in reports)
    if answered or returned:
        detail = f"{answered:,} answered; {returned:,} failed or slow, and repeated through the daemon"
        yield ProtectionRow(subject="native reads", ok=True, last_success=None, detail=detail)
