"""Periodic push of this mount's metrics to the daemon, which publishes them on its node's metrics page.

The daemon's Welcome sets the interval; without one, nothing is sent. A failed push is not retried, because the metrics
are cumulative.
"""

import math
import os
import resource
from collections.abc import Mapping, Sized
from typing import Final

import trio
from msgspec.structs import replace

from dwd.system.host.procfs import read_process_file
from dwd.system.runtime.background import Attempt, run_loop, run_periodic, task_failure_count
from dwd.wire.checks import SPANS_MAX
from dwd.wire.messages import Measured, Spans
from dwd.wire.mount_counters import MountCounters
from dwfs.cache.dirty import WriteBuffer
from dwfs.client.client import Client
from dwfs.client.mapped_ranges import MappedRanges
from dwfs.client.tracing import TRACER
from dwfs.engine.leases import boot_clock
from dwfs.engine.local_journal import LocalJournal
from dwfs.engine.metrics import BLOCKS, DISK, INODES, METERS, NATIVE, Meter, Traffic

_INTERVAL_S_MIN: Final = 0.1  # minimum interval, whatever the daemon requests
_SPANS_S: Final = 0.5  # interval for sending pending spans
_POLL_S: Final = 10.0  # while disabled, how often to check whether a new daemon wants metrics


class Reporter:
    """The sender of one mount's metrics and trace spans."""

    def __init__(  # noqa: PLR0913 - one for each source
        self,
        client: Client,
        dirty: WriteBuffer,
        traffic: Traffic,
        incidents: Sized = (),
        meters: Mapping[str, Meter] = METERS,
        journal: LocalJournal | None = None,
        *,
        ranges: MappedRanges | None = None,
    ) -> None:
        self._ranges = ranges
        self._meters = meters
        self._journal = journal
        self._client = client
        self._dirty = dirty
        self._traffic = traffic
        self._incidents = incidents
        self.restarts, self.restarted_at = 0, 0.0  # of the mount's worker, by `boot_clock`

    @property
    def _interval_s(self) -> float:
        """The push interval that the daemon requests, in seconds; 0 means never."""
        wanted = self._client.measure_s
        return max(_INTERVAL_S_MIN, wanted) if 0.0 < wanted < math.inf else 0.0

    async def run(self) -> None:
        """Push metrics until cancelled. The interval is reread each time, since a new daemon may change it."""
        await run_loop("metrics-push", self._push_after_interval)

    async def _push_after_interval(self) -> None:
        await trio.sleep(self._interval_s or _POLL_S)
        await self.push_metrics()

    async def run_spans(self) -> None:
        """Push trace spans until cancelled."""
        await run_periodic("span-push", _SPANS_S, self.push_spans)

    async def push_spans(self) -> None:
        """Send the pending spans. Spans that cannot be sent are counted as dropped and not retried."""
        while TRACER.is_on and TRACER.has_pending:
            spans, dropped = TRACER.take(SPANS_MAX), TRACER.dropped
            TRACER.dropped = 0
            with Attempt("span-push") as attempt:
                await self._client.call(Spans(tuple(spans), dropped))
            if attempt.failure is not None:
                TRACER.dropped += dropped + len(spans)
                return

    async def push_metrics(self) -> None:
        """Send the current metrics, if the daemon wants them."""
        if self._interval_s:
            with Attempt("metrics-push"):
                await self._client.call(self.measured())

    def measured(self) -> Measured:
        """Return the current metrics."""
        counters = MountCounters(
            read_bytes=self._traffic.read + NATIVE.bytes,
            native_reads=NATIVE.reads,
            returned_reads=NATIVE.returned,
            has_unreachable_nodes=self._ranges is not None and self._ranges.has_unreachable_nodes,
            written_bytes=self._traffic.written,
            dirty_bytes=self._dirty.unstored_bytes,
            waiting_calls=self._client.waiting,
            connections=self._client.connections,
            cpu_s=_processor_s(),
            resident_bytes=_resident_bytes(),
            inode_hits=INODES.hits,
            inode_misses=INODES.misses,
            block_hits=BLOCKS.hits,
            block_misses=BLOCKS.misses,
            disk_hits=DISK.hits,
            disk_misses=DISK.misses,
            unstored_incidents=len(self._incidents),
            task_failures=task_failure_count(),
            disk_bytes=DISK.data_bytes,
            disk_errors=DISK.errors,
            warmed_bytes=DISK.warmed_bytes,
            worker_restarts=self.restarts,
            restarted_s_ago=int(boot_clock() - self.restarted_at) if self.restarts else 0,
        )
        if (journal := self._journal) is not None:
            counters = replace(
                counters,
                has_journal=journal.recorder.is_on,
                is_journal_unavailable=journal.recorder.is_unavailable,
                journal_bytes=journal.recorder.pending_bytes,
                journal_waits=journal.recorder.waits,
                replayed_records=journal.replayed,
                unreplayed_journals=journal.unreplayed,
            )
        return Measured(tuple(meter.read() for meter in self._meters.values()), counters)


def _processor_s() -> float:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


def _resident_bytes() -> int:
    pages = read_process_file("self", "statm").split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")
