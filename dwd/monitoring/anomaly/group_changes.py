"""The counts that a group other than the root group contributes to the detection of anomalies."""

import time

import attrs

from dwd.model.units import NS_PER_S
from dwd.monitoring.anomaly.core.changes import Changes
from dwd.monitoring.anomaly.core.series import INTERVAL_S
from dwd.statemachine.schema.commands import Command
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.state import State
from dwd.wire.admin.group_statistics import ChangeCounts


@attrs.define(eq=False)
class GroupChanges:
    """The changes that one replica has applied. A file counts as rewritten once in each interval."""

    _state: State
    _started_ns: int = attrs.field(factory=time.time_ns, init=False)
    _changes: Changes = attrs.field(factory=Changes, init=False)
    _interval: int = attrs.field(default=0, init=False)

    def applied(self, command: Command, outcome: Outcome) -> None:
        """Count a command, unless it is replayed from before this start."""
        if isinstance(outcome, Done) and command.time >= self._started_ns:
            if (interval := command.time // (INTERVAL_S * NS_PER_S)) != self._interval:
                self._interval, self._changes.rewritten = interval, set()
            self._changes.count(command.operation, outcome, self._state.overwritten, command.time)

    def counts(self) -> ChangeCounts:
        """Return the counts so far."""
        changes, used = self._changes, self._state.volume.used
        return ChangeCounts(
            started_ns=self._started_ns,
            time_ns=time.time_ns(),
            deletes=changes.deletes,
            rewrites=changes.rewrites,
            used=used,
        )
