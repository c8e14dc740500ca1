"""The health finding for mounts that cannot read from the nodes that have the data."""

from collections.abc import Iterable, Iterator

from dwd.wire import health
from dwd.wire.health import Symptom
from dwd.wire.mount_counters import MountCounters


def relay_symptoms(mounts: Iterable[tuple[str, MountCounters]]) -> Iterator[Symptom]:
    """Yield a finding for each mount point that has recently failed to dial a node."""
    for label in sorted({label for label, counters in mounts if counters.has_unreachable_nodes}):
        yield Symptom(
            health.READS_RELAYED, label, f"the mount at {label} cannot reach every node, and reads more slowly"
        )
