"""Mount activity between two diagnostic snapshots, as shown by `dwfs top`. Pure."""

from collections.abc import Iterator, Sequence

import msgspec

from dwd.model.escaping import shown_text
from dwd.model.units import MIB
from dwfs.diagnostics.reports import MountDiagnostics

_ROWS_MAX = 10  # per table: operations and processes


class RequestRate(msgspec.Struct, frozen=True):
    """Request rate and latency of one operation type or one process."""

    name: str
    each_second: float
    milliseconds: float  # mean latency
    waiting: float  # seconds waited per second; above 1 when requests wait concurrently
    pid: int = 0


class Activity(msgspec.Struct, frozen=True):
    """Activity of one mount. Operations and processes are sorted busiest first."""

    each_second: float
    read_each_second: float  # bytes
    written_each_second: float
    unstored: int  # dirty bytes not yet stored
    cores: float  # CPU cores used by the mount process
    operations: tuple[RequestRate, ...]
    processes: tuple[RequestRate, ...]


def activity_between(before: MountDiagnostics, now: MountDiagnostics) -> Activity:
    """Compute the activity between two snapshots of the same mount; `now` must be the later one."""
    seconds = now.clock - before.clock
    earlier = {one.operation: (sum(one.counts), one.seconds) for one in before.operations}
    operations = [
        _rate(one.operation, (sum(one.counts), one.seconds), earlier.get(one.operation, (0, 0.0)), seconds)
        for one in now.operations
    ]
    known = {one.pid: (one.operations, one.seconds) for one in before.requesters}
    processes = [
        _rate(shown_text(one.program), (one.operations, one.seconds), known.get(one.pid, (0, 0.0)), seconds, one.pid)
        for one in now.requesters
    ]
    old, new = before.figures, now.figures
    return Activity(
        each_second=round(sum(one.each_second for one in operations), 1),
        read_each_second=round((new.read_bytes - old.read_bytes) / seconds),
        written_each_second=round((new.written_bytes - old.written_bytes) / seconds),
        unstored=new.dirty_bytes,
        cores=round((new.cpu_s - old.cpu_s) / seconds, 2),
        operations=_busiest(operations),
        processes=_busiest(processes),
    )


def _rate(name: str, now: tuple[int, float], before: tuple[int, float], seconds: float, pid: int = 0) -> RequestRate:
    count, took = now[0] - before[0], now[1] - before[1]
    each = 1000 * took / count if count > 0 else 0.0
    return RequestRate(name, round(count / seconds, 1), round(each, 3), round(took / seconds, 3), pid)


def _busiest(rates: Sequence[RequestRate]) -> tuple[RequestRate, ...]:
    return tuple(sorted((one for one in rates if one.each_second > 0), key=lambda one: -one.waiting)[:_ROWS_MAX])


def lines_of(one: Activity) -> Iterator[str]:
    """Yield the activity as human-readable lines."""
    yield (
        f"{one.each_second:.0f} operations/s, read {one.read_each_second / MIB:.1f} MiB/s, written "
        f"{one.written_each_second / MIB:.1f} MiB/s, {one.unstored / MIB:.1f} MiB dirty, {one.cores:.0%} CPU"
    )
    for title, rates in (("operation", one.operations), ("process", one.processes)):
        if rates:
            yield f"{title:<28}{'per second':>12}{'avg ms':>10}{'waiting':>10}"
            yield from map(_row, rates)


def _row(one: RequestRate) -> str:
    name = f"{one.name or 'exited'} ({one.pid})" if one.pid else one.name or "kernel"
    return f"{name:<28.28}{one.each_second:>12.1f}{one.milliseconds:>10.2f}{one.waiting:>10.0%}"
