"""The thread that commits a volume's log records to PostgreSQL and renews its ownership.

Only this thread waits for the database, so every caller's wait is bounded even if the server hangs. The queue is
bounded by the daemon, which stops taking changes when its state store cannot be flushed or its lease has expired.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Iterable
from typing import Final

from dwd.model.errors import DatabaseUnavailable, DwError, Fenced, WalFault
from dwd.model.ids import VolumeId
from dwd.storage.metastore.log_database import LogDatabase, Record, batches

TAKEOVER_S: Final = 10.0  # a standby takes over when the owner has not renewed for this long
_LEASE_S: Final = 8.0  # the owner serves for this long after it sent a renewal that succeeded
_SUSPENSION_S: Final = TAKEOVER_S + 6.0
_RENEW_S: Final = 1.0
_RETRY_S: Final = 0.25
_SYNC_S_MAX: Final = 3600.0  # the daemon then exits; mounts have given up much earlier
_STOP_S_MAX: Final = 5.0

_log = logging.getLogger("dwd.metastore")


def lease_clock() -> float:
    """Return seconds on a clock that also runs while the machine is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


class LogShipper:
    """The owner's writer of one volume's log."""

    def __init__(self, database: LogDatabase, volume: VolumeId, token: bytes, last: int, acquired_at: float) -> None:
        """Start the thread, which takes over the connection. `last` is the last record in the database."""
        self.committed = last
        self.commits = 0
        self.bytes = 0
        self.problem = ""  # why the database is unavailable
        self.failure: DwError | None = None  # final
        self._database = database
        self._volume = volume
        self._token = token
        self._renewed_at = acquired_at
        self._queue: deque[Record] = deque()
        self._wanted = last
        self._trim_before = self._trimmed_before = 0
        self._stopped_at = float("inf")
        self._suspended_until = 0.0
        self._is_closed = False
        self._changed = threading.Condition()
        threading.Thread(target=self._run, name="log-shipper", daemon=True).start()

    @property
    def instance(self) -> str:
        """A text that distinguishes the database from any copy."""
        return self._database.instance

    def has_lease(self) -> bool:
        """Return whether no other daemon can have taken over."""
        return self.failure is None and self.silence_s() < _LEASE_S and not self.is_suspended()

    def suspend(self) -> None:
        """Stop writing and renewing for long enough that a standby can take over. If none does, continue."""
        self._suspended_until = lease_clock() + _SUSPENSION_S

    def is_suspended(self) -> bool:
        """Return whether the volume is being left to the standbys."""
        return lease_clock() < self._suspended_until

    def silence_s(self) -> float:
        """Return the seconds since the last renewal that succeeded was sent."""
        return lease_clock() - self._renewed_at

    def add(self, records: Iterable[Record]) -> None:
        """Queue records, which must continue the log."""
        with self._changed:
            self._queue.extend(records)

    def commit(self, sequence: int) -> None:
        """Wait until the database has committed the records up to `sequence`. Raises Fault."""
        started_at = lease_clock()
        with self._changed:
            self._wanted = max(self._wanted, sequence)
            self._changed.notify_all()
            while self.committed < sequence:
                if self.failure is not None:
                    raise self.failure
                if lease_clock() > min(started_at + _SYNC_S_MAX, max(started_at, self._stopped_at) + _STOP_S_MAX):
                    raise DatabaseUnavailable(
                        f"the latest changes are not committed to {self._database.name}, and remain only in the data "
                        f"directory: {self.problem or 'the server does not respond'}"
                    )
                self._changed.wait(_RETRY_S)

    def trim(self, position: int) -> None:
        """Let the thread delete the records before `position`."""
        self._trim_before = position

    def stopping(self) -> None:
        """Shorten the wait for an unavailable database, because the daemon is stopping."""
        self._stopped_at = lease_clock()

    def close(self) -> None:
        """End the thread without waiting for it."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def _run(self) -> None:
        failure: DwError = WalFault("the thread that writes to the database has ended")
        try:
            while not self._is_closed:
                if self.is_suspended():
                    time.sleep(_RETRY_S)
                else:
                    self._attempt()
        except DwError as error:
            failure = error
        finally:
            with self._changed:
                self.failure = failure
                self._changed.notify_all()
            self._database.close()

    def _attempt(self) -> None:
        try:
            self._step()
        except DatabaseUnavailable as error:
            if not self.problem:
                _log.warning("the database is unavailable; fsync waits until it returns: %s", error)
            self.problem = str(error)
            time.sleep(_RETRY_S)
        else:
            if self.problem:
                _log.info("the database is available again")
            self.problem = ""

    def _step(self) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_closed or self._wanted > self.committed, _RENEW_S - min(self.silence_s(), _RENEW_S)
            )
            batch = next(batches(self._queue), None) if self._wanted > self.committed else None
        started_at = lease_clock()
        # After a failure, the database may or may not have the last batch.
        if batch is not None and not self.problem and self._database.append(self._volume, self._token, batch):
            self.commits += 1
            self._advance(batch[-1][0], started_at)
        elif not self._is_closed:
            self._advance(self._database.renew(self._volume, self._token), started_at)
        if (position := self._trim_before) > self._trimmed_before:
            has_more = self._database.trim(self._volume, self._token, position)
            self._trimmed_before = self._trimmed_before if has_more else position

    def _advance(self, last: int | None, started_at: float) -> None:
        if last is None:
            raise Fenced(f"another daemon has taken over the volume in {self._database.name}")
        if last < self.committed:
            raise WalFault(
                f"{self._database.name} has lost committed records {last + 1} to {self.committed}; restart the daemon "
                "to send them again, and make the database's replication synchronous"
            )
        with self._changed:
            while self._queue and self._queue[0][0] <= last:
                self.bytes += len(self._queue.popleft()[1])
            self.committed, self._renewed_at = last, started_at
            self._changed.notify_all()
