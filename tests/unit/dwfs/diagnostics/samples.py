"""Sample diagnostics of a mount."""

from dwd.model.units import MIB
from dwd.wire.mount_counters import MountCounters
from dwfs.diagnostics.reports import Listing, MountDiagnostics, SlowOperation, TimeInterval

NOW = 1000.0


def sample(
    *slow: SlowOperation,
    late: tuple[TimeInterval, ...] = (),
    starved: tuple[TimeInterval, ...] = (),
    offline: tuple[TimeInterval, ...] = (),
    listings: tuple[Listing, ...] = (),
) -> MountDiagnostics:
    """Return a mount's diagnostics with these slow operations and intervals."""
    return MountDiagnostics(
        clock=NOW,
        pid=7,
        data=b"/data",
        daemon=8,
        number=0,
        slow=slow,
        listings=listings,
        late=late,
        starved=starved,
        offline=offline,
        operations=(),
        requesters=(),
        counters=MountCounters(dirty_bytes=64 * MIB),
        exclusive=True,
    )


def operation(
    *waits: TimeInterval, began: float = 900.0, ended: float = 901.0, pid: int = 5, number: int = 9
) -> SlowOperation:
    """Return a slow read, by default of one second."""
    return SlowOperation("read", began, ended, pid, "cat", number, b"name", waits=waits)
