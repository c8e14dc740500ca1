"""Backpressure for one mount connection: reading stops while any limit on in-flight work is reached.

Reads of file data and changes may wait through an outage of the storage or of another region, during which the
connection must still carry queries and the renewals of locks and leases. Their limits therefore exceed what a mount has
outstanding.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from dwd.model.buckets import OUTAGE_WAIT_S
from dwd.model.errors import SegmentLost
from dwd.model.space_grants import GRANT_BYTES_MAX
from dwd.model.units import MIB

_SLOW_MAX: Final = 32  # other requests that wait, such as queries that need the leader
_CHANGES_MAX: Final = 256  # a mount has at most 100 kernel requests in flight, and its background writes
_HELD_BYTES_MAX: Final = GRANT_BYTES_MAX + 112 * MIB  # of all requests: a write buffer, and 100 appends of 1 MiB
_OUTBOX_BYTES_MAX: Final = 4 * MIB  # unsent replies
_READS_MAX: Final = 32  # running; each holds up to READ_BYTES_MAX
_QUEUED_READS_MAX: Final = 1024  # these hold no data
_RETRIES_MAX: Final = 8  # of the running reads; an attempt on unresponsive bricks takes seconds
_RETRY_S: Final = 0.5


class InflightLimiter:
    """The in-flight requests and bytes of one connection."""

    def __init__(self, unsent_bytes: Callable[[], int]) -> None:
        self._unsent_bytes = unsent_bytes
        self._slow = 0
        self._changes = 0
        self._held_bytes = 0
        self._running_reads = 0
        self._queued_reads: deque[trio.Event] = deque()
        self._failed_reads = 0  # being repeated
        self._retries = trio.Semaphore(_RETRIES_MAX)
        self._load_dropped = trio.Event()  # replaced each time the load drops

    def is_full(self) -> bool:
        """Return whether a limit is reached, so that no more requests may be read."""
        return (
            self._slow >= _SLOW_MAX
            or self._changes >= _CHANGES_MAX
            or self._held_bytes >= _HELD_BYTES_MAX
            or len(self._queued_reads) + self._failed_reads >= _QUEUED_READS_MAX
            or self._unsent_bytes() >= _OUTBOX_BYTES_MAX
        )

    async def wait_for_capacity(self) -> None:
        """Wait until the connection is below all limits."""
        while self.is_full():
            await self._load_dropped.wait()

    def take(self, held_bytes: int = 0, *, is_change: bool = False) -> None:
        """Count a request that has to wait."""
        if is_change:
            self._changes += 1
        else:
            self._slow += 1
        self._held_bytes += held_bytes

    def release(self, held_bytes: int = 0, *, is_change: bool = False) -> None:
        """Release a request counted by take()."""
        if is_change:
            self._changes -= 1
        else:
            self._slow -= 1
        self._held_bytes -= held_bytes
        self.ease()

    def queue_read(self) -> trio.Event:
        """Return an event that is set once a read may run, possibly at once. It must then call release_read()."""
        admitted = trio.Event()
        self._queued_reads.append(admitted)
        self._admit_reads()
        return admitted

    def release_read(self) -> None:
        """Release a read that has run."""
        self._running_reads -= 1
        self.ease()

    async def retry_read(self, attempt: Callable[[trio.Event], Awaitable[None]], failure: SegmentLost) -> None:
        """Repeat a read while its failure is transient, and leave most slots to other reads. Raises DwError.

        `attempt` is given the result of queue_read().
        """
        deadline = trio.current_time() + OUTAGE_WAIT_S
        self._failed_reads += 1
        try:
            while failure.is_transient:
                failure.__traceback__ = None  # its frames hold the data that the attempt has read
                await trio.sleep(_RETRY_S)
                async with self._retries:
                    if trio.current_time() >= deadline:
                        break
                    try:
                        return await attempt(self.queue_read())
                    except SegmentLost as error:
                        failure = error
            raise failure
        finally:
            self._failed_reads -= 1
            self.ease()

    def flushed(self) -> None:
        """Admit the reads that were waiting for replies to be sent."""
        if self._queued_reads:
            self.ease()

    def _admit_reads(self) -> None:
        while self._queued_reads and self._running_reads < _READS_MAX and self._unsent_bytes() < _OUTBOX_BYTES_MAX:
            self._running_reads += 1
            self._queued_reads.popleft().set()

    def ease(self) -> None:
        """Admit queued reads, and wake the tasks in wait_for_capacity() so that they recheck the limits."""
        self._admit_reads()
        event, self._load_dropped = self._load_dropped, trio.Event()
        event.set()
