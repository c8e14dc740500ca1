"""The daemons that an owner expects as standbys, and what they have last reported."""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

from dwd.model.escaping import shown_text
from dwd.wire import health
from dwd.wire.health import Symptom
from dwd.wire.remote_mount import StandbyStatus

_SILENT_S: Final = 10.0
_FORGOTTEN_S: Final = 86400.0
_STOPPED_MAX: Final = 256
_NAMES_BYTES_MAX: Final = 15_000  # further standbys are not watched; the escaped names must fit in a document


class StandbyRoster:
    """A daemon is expected until it stops cleanly, a new one replaces it, or it has been silent for a day."""

    def __init__(self, names: Iterable[str], former_owner: str, now: float) -> None:
        self._reports = {name: (now - _SILENT_S if name == former_owner else now, "") for name in names}
        self._stopped: deque[str] = deque(maxlen=_STOPPED_MAX)  # these replace nobody when they return

    @property
    def names(self) -> tuple[str, ...]:
        """The expected daemons."""
        return tuple(sorted(self._reports))

    def record(self, status: StandbyStatus, now: float) -> None:
        """Record a daemon's report."""
        name = shown_text(status.name)
        if status.is_stopping:
            self._reports.pop(name, None)
            self._stopped.append(name)
            return
        if name not in self._reports:
            if name not in self._stopped and (silent := self._silent(now, _SILENT_S)):
                del self._reports[silent[0]]
            if len('","'.join([name, *self._reports]).encode()) > _NAMES_BYTES_MAX:
                return
        self._reports[name] = (now, shown_text(status.problem))

    def advance(self, now: float, *, is_serving: bool) -> None:
        """Forget long-lost daemons. An owner that is not serving accepts no reports, so that silence does not count."""
        for name in self._silent(now, _FORGOTTEN_S):
            del self._reports[name]
        if not is_serving:
            for name in self._reports.keys() - self._silent(now, _SILENT_S):
                self._reports[name] = (now, self._reports[name][1])

    def ready(self, now: float) -> set[str]:
        """Return the daemons that could take over."""
        healthy = {name for name, (_, problem) in self._reports.items() if not problem}
        return healthy.difference(self._silent(now, _SILENT_S))

    def symptoms(self, now: float) -> Iterator[Symptom]:
        """Yield a finding for each daemon that could not take over."""
        for name, (reported, problem) in self._reports.items():
            if cause := ("it does not respond" if now >= reported + _SILENT_S else problem):
                yield Symptom(health.STANDBY_UNAVAILABLE, name, f"{name} cannot take over: {cause}")

    def _silent(self, now: float, seconds: float) -> list[str]:
        return [name for name, (reported, _) in self._reports.items() if now >= reported + seconds]
