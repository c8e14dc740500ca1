"""The interface by which the services of a node record audit events and read the audit settings."""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeAlias

import attrs
import msgspec
import trio

from dwd.model import cluster_version
from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import DwError, Overloaded
from dwd.ports import WallClock
from dwd.security.audit.core.records import Event
from dwd.security.audit.core.settings import SINKS_MAX, AuditSettings, Sink
from dwd.security.audit.logins import LoginMonitor
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.health import HealthCode, Symptom

QUEUED_MAX: Final = 10_000  # further events are counted and dropped
FINDING_S: Final = 3600.0  # how long a finding about a past event is reported
SETTINGS: Final = "settings"
_FINDINGS_MAX: Final = 100  # the oldest is dropped; its event remains
_FLUSH_S_MAX: Final = 2.0

Policy: TypeAlias = Callable[[AuditSettings | Sink], None]


@attrs.define(eq=False)
class Submission:
    """Events that wait for the writer. `done` is set if the submitter waits too."""

    events: Sequence[Event]
    done: trio.Event | None = None
    failure: DwError | None = None


class AuditTrail:
    """The queue of a node's audit events, which dwd.security.audit.writer stores."""

    def __init__(
        self,
        metadata: Metadata,
        clock: WallClock,
        *,
        check_change: Policy,
        required_days: Callable[[], int],
        owner_of: Callable[[str], str],
    ) -> None:
        self.setting_documents = Documents(metadata, "audit settings", AuditSettings, 1)
        self.sink_documents = Documents(metadata, "audit sinks", Sink, SINKS_MAX)
        self.check_change: Final = check_change  # may raise Refusal for new settings or a new sink
        self.required_days: Final = required_days  # the retention that compliance profiles require
        self.logins = LoginMonitor(self.record, self.report, lambda: self.now_ms() / 1000, owner_of=owner_of)
        self.problem = ""  # why events cannot be written at present
        self.dropped = 0  # since the daemon started
        self._metadata = metadata
        self._clock = clock
        self._queue: list[Submission] = []
        self._queued = self._unreported = 0
        self._filled = trio.Event()
        self._findings: BoundedMap[tuple[str, str], tuple[Symptom, float]] = BoundedMap(_FINDINGS_MAX)

    @property
    def is_enabled(self) -> bool:
        """Whether the cluster version has an audit log. Events are discarded until it does."""
        return self._metadata.state.version >= cluster_version.SECURITY

    def require(self) -> None:
        """Raise UpgradeBlocked unless the audit log is enabled."""
        cluster_version.require(self._metadata.state.version, cluster_version.SECURITY, "audit logs")

    @property
    def settings(self) -> AuditSettings:
        """The settings in this node's state. A restored volume has profiles but no settings, so they set a minimum."""
        stored = self.setting_documents.get(SETTINGS) or AuditSettings()
        return msgspec.structs.replace(stored, retention_days=max(stored.retention_days, self.required_days()))

    @property
    def sinks(self) -> dict[str, Sink]:
        """The SIEM sinks in this node's state, by name."""
        return self.sink_documents.all()

    def now_ms(self) -> int:
        """Return the time of an event that happens now."""
        return self._clock.now_ns() // 1_000_000

    def record(self, event: Event) -> None:
        """Queue an event without waiting. If the queue is full, the log gets a count of the dropped events instead."""
        if not self.is_enabled:
            return
        if self._queued >= QUEUED_MAX:
            self.count_dropped(1)
        else:
            self._put(Submission([self._timed(event)]))

    async def record_durably(self, *events: Event) -> None:
        """Return once these events and all earlier ones are durable. Raises DwError if they were not recorded."""
        self.require()
        if self._queued >= QUEUED_MAX:
            raise Overloaded(f"{QUEUED_MAX} audit events are waiting to be written")
        done = trio.Event()
        self._put(submission := Submission([self._timed(event) for event in events], done))
        await done.wait()
        if submission.failure is not None:
            raise submission.failure

    async def flush(self) -> None:
        """Wait briefly for the queued events to be durable. A failure is left to the health report."""
        if self.is_enabled and not self.problem and self._queued < QUEUED_MAX:
            done = trio.Event()
            self._put(Submission((), done))
            with trio.move_on_after(_FLUSH_S_MAX):
                await done.wait()

    def count_dropped(self, count: int) -> None:
        """Note that events were lost."""
        self.dropped += count
        self._unreported += count
        self._filled.set()

    def report(self, code: HealthCode, subject: str, text: str) -> None:
        """Raise a health finding for FINDING_S, and record it. `text` is logged, so it must not name files."""
        self._findings[code.name, subject] = (Symptom(code, subject, text), trio.current_time() + FINDING_S)
        self.record(finding_event(code, subject, text))

    def withdraw(self, code: HealthCode, subject: str) -> None:
        """End a finding early."""
        self._findings.pop((code.name, subject), None)

    def symptoms(self) -> Iterator[Symptom]:
        """Yield the findings about recent events."""
        return (symptom for symptom, until in self._findings.values() if trio.current_time() < until)

    async def wait_for_events(self) -> None:
        """Wait until take() has something to return. Only the writer calls this."""
        while not (self._queue or self._unreported):
            self._filled = trio.Event()
            await self._filled.wait()

    def take(self) -> list[Submission]:
        """Empty the queue. Only the writer calls this."""
        taken, self._queue, self._queued = self._queue, [], 0
        return taken

    def take_dropped(self) -> int:
        """Return the number of dropped events that the log does not mention yet."""
        count, self._unreported = self._unreported, 0
        return count

    def put_back(self, submissions: list[Submission]) -> None:
        """Return submissions that could not be written to the front of the queue."""
        self._queue[:0] = submissions
        self._queued += sum(len(submission.events) for submission in submissions)

    def _put(self, submission: Submission) -> None:
        self._queue.append(submission)
        self._queued += len(submission.events)
        self._filled.set()

    def _timed(self, event: Event) -> Event:
        return event if event.time_ms else msgspec.structs.replace(event, time_ms=self.now_ms())


def finding_event(code: HealthCode, subject: str, text: str) -> Event:
    """Return the event for a health finding."""
    return Event(kind="finding", action=code.name, detail={"subject": subject, "text": text})
