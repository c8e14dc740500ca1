"""The leader's task that advances the retention clock, and the reports on retention."""

from collections.abc import Iterator
from typing import Final

import attrs
import trio

from dwd.model.errors import DwError
from dwd.model.ids import LogIndex
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema import retention_rows as rows
from dwd.statemachine.schema.commands import Command, Replicate, Transfer
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.partition_commands import ActivatePartition
from dwd.statemachine.schema.retention_commands import AdvanceRetentionClock, Retain
from dwd.storage.metadata.metadata import Metadata
from dwd.system.runtime.aligned_ticks import next_tick
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire import health, metrics_node
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_POLL_S: Final = 1.0
_STEP_S: Final = 60  # unless a period ends sooner; a restart or a leader change loses at most this much
_OVERDUE_S: Final = 3600


@attrs.define(eq=False)
class RetentionClock:
    """A node's part in keeping and reporting the retention clock."""

    _metadata: Metadata
    _started: Wakeup = attrs.field(factory=Wakeup, init=False)

    def applied(self, command: Command, _: Outcome) -> None:
        """Observe an applied command, which may have started the clock."""
        if type(command.operation) in {Retain, Replicate, Transfer, ActivatePartition}:
            self._started.set()

    async def run(self) -> None:
        """Log the monotonic time that passes while any inode is retained, until cancelled. Runs on the leader."""
        state, step, since = self._metadata.state, LogIndex(0), 0.0

        async def advance() -> None:
            nonlocal step, since
            summary, now = rows.summary(state), trio.current_time()
            if not summary.retained:
                self._started.clear()
                await self._started.wait()
                return
            if summary.step != step:  # only time that has passed since this node saw that step may count
                step, since = summary.step, now
            elapsed = int((now - since) * NS_PER_S)
            first = rows.next_to_expire(state, 1)
            if elapsed < min([_STEP_S * NS_PER_S, *(seal.due - summary.clock for _, seal in first)]):
                await next_tick(_POLL_S)
                return
            done = await self._metadata.perform(AdvanceRetentionClock(step, elapsed))
            step, since = LogIndex(done.value), now
            await self._metadata.catch_up()
            await trio.lowlevel.checkpoint()

        await run_loop("retention-clock", advance, retry_on=DwError, retry_s=_POLL_S)

    def _overdue_s(self) -> int:
        """Return how long ago the next period to expire has ended by the system clock, if that is significant."""
        state = self._metadata.state
        summary = rows.summary(state)
        first = rows.next_to_expire(state, 1) if summary.retained else ()
        seconds = (summary.stepped - first[0][1].until) // NS_PER_S if first else 0
        return seconds if seconds >= _OVERDUE_S else 0

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding while the retention clock keeps files sealed past their date."""
        if seconds := self._overdue_s():
            text = f"a retention period ended {seconds // 3600:,} h ago by the system clock, but has not fully elapsed"
            yield Symptom(health.RETENTION_CLOCK_BEHIND, "retention", text)

    def readings(self) -> Iterator[Reading]:
        """Yield the counts and the lag of the clock."""
        summary = rows.summary(self._metadata.state)
        yield Reading(metrics_node.RETENTION_SEALED_FILES, {(): summary.files})
        yield Reading(metrics_node.RETENTION_HOLDS, {(): summary.holds})
        yield Reading(metrics_node.RETENTION_CLOCK_LAG, {(): summary.lag / NS_PER_S})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row, if anything is sealed."""
        summary = rows.summary(self._metadata.state)
        if summary.files or summary.directories:
            detail = f"sealed files: {summary.files:,}; legal holds: {summary.holds:,}"
            yield ProtectionRow(subject="retention", ok=not self._overdue_s(), last_success=None, detail=detail)
