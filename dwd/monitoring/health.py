"""The health state of a node: active health codes, their counts and start times, and mutes.

Health is evaluated every few seconds and on each request, without blocking. A mute ends when it expires or when the
code's count rises above its count at the time of muting. At most FINDINGS_MAX findings are listed; all are counted.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal, Protocol, TypeAlias

import attrs
import trio

from dwd.codec.mutes import Mute, Mutes
from dwd.model.errors import Refusal, StoreFailed
from dwd.model.escaping import shown_text
from dwd.model.quantities import parse_duration
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.shield import finishing
from dwd.wire.admin.health import HealthDetailReport, HealthFinding, HealthReport, HealthRow, MuteReport, MuteRow
from dwd.wire.admin.reports import FINDINGS_MAX
from dwd.wire.health import CODES, HealthCode, Severity, Symptom

_Task: TypeAlias = Literal["evaluation", "log"]

_PERIOD_S: Final = 5.0
_ORDER: Final = {Severity.ERROR: 0, Severity.WARNING: 1, Severity.INFO: 2}
_SORT_KEYS: Final = {code.name: (_ORDER[code.severity], position) for position, code in enumerate(CODES.values())}


class MuteStore(Protocol):
    """Persistent storage for mutes (dwd.daemon.operator_files). Its methods block."""

    def read(self) -> Mutes:
        """Return all stored mutes."""

    def write(self, mutes: Mutes) -> None:
        """Replace the stored mutes. Raises StoreFailed."""


@attrs.frozen
class CodeState:
    """An active health code."""

    code: HealthCode
    count: int
    since_ns: int
    muted_until_ns: int | None

    @property
    def counts(self) -> bool:
        """Whether the code affects the health status, that is, whether it is not muted."""
        return self.muted_until_ns is None


class Health:
    """The health monitor of a node."""

    def __init__(
        self,
        symptoms: Callable[[], Iterable[Symptom]],
        store: MuteStore,
        clock: WallClock,
        is_costly: Callable[[], bool] = bool,
    ) -> None:
        """Load the stored mutes. `symptoms` scans for problems; while that `is_costly`, periodic tasks share scans."""
        self._symptoms = symptoms
        self._is_costly = is_costly
        self._unread: dict[_Task, list[Symptom]] = {}  # the latest scan, for the tasks that have not seen it
        self._latest: list[Symptom] = []
        self._scanned_ns = 0
        self._store = store
        self._clock = clock
        self._since: dict[str, int] = {}
        self._reported: dict[tuple[str, str], Symptom] = {}  # last seen by poll_changes(), by code and subject
        self._mutes = {mute.code: mute for mute in store.read().mutes if mute.code in CODES}
        self._saved = self._mutes  # the mutes as last stored
        self._changing = trio.Lock()

    async def run(self) -> None:
        """Evaluate health periodically, so that each code's `since` time is accurate."""
        await run_periodic("health", _PERIOD_S, self._evaluate, at_once=True, retry_on=StoreFailed)

    def _scan(self) -> list[Symptom]:
        symptoms = list(self._symptoms())
        self._latest, self._scanned_ns = symptoms, self._clock.now_ns()
        self._unread = {"evaluation": symptoms, "log": symptoms}
        return symptoms

    def _scan_for(self, task: _Task) -> list[Symptom]:
        """Return a scan that was made since the task's last call."""
        if task not in self._unread or not self._is_costly():
            self._scan()
        return self._unread.pop(task)

    async def _evaluate(self) -> None:
        self._states(self._scan_for("evaluation"))
        if self._mutes != self._saved:  # a mute has ended and must not return after a restart
            await self._update_mutes(lambda mutes: mutes)

    def active_codes(self) -> list[CodeState]:
        """Return the active codes, most severe first, with causes before their effects."""
        return self._states(self._scan())

    def symptoms(self) -> list[tuple[Symptom, bool]]:
        """Return every current symptom, and whether its code is muted."""
        symptoms = self._scan()
        muted = {state.code.name for state in self._states(symptoms) if not state.counts}
        return [(symptom, symptom.code.name in muted) for symptom in symptoms]

    def recent_symptoms(self) -> list[Symptom]:
        """Return the symptoms for a frequent poll. If scans are costly, they may be one period old."""
        age_s = (self._clock.now_ns() - self._scanned_ns) / NS_PER_S
        return self._latest if self._is_costly() and 0 <= age_s < _PERIOD_S else self._scan()

    def was_active(self, code: HealthCode) -> bool:
        """Return whether the latest evaluation found a code, muted or not."""
        return code.name in self._since

    def _states(self, symptoms: Iterable[Symptom]) -> list[CodeState]:
        now, counts = self._clock.now_ns(), dict[str, int]()
        for symptom in symptoms:
            name = symptom.code.name
            counts[name] = counts.get(name, 0) + symptom.count
        self._since = {name: self._since.get(name, now) for name in counts}
        self._mutes = {
            name: mute
            for name, mute in self._mutes.items()
            if mute.until_ns > now and counts.get(name, 0) <= mute.count
        }
        states = [
            CodeState(
                CODES[name], count, self._since[name], self._mutes[name].until_ns if name in self._mutes else None
            )
            for name, count in counts.items()
        ]
        return sorted(states, key=lambda state: _SORT_KEYS[state.code.name])

    def poll_changes(self) -> tuple[list[Symptom], list[Symptom]]:
        """Return the symptoms that have appeared and those that have cleared since the last call, for logging.

        A symptom is identified by its code and subject, not by its text. Only the first FINDINGS_MAX are considered.
        """
        current = {(symptom.code.name, symptom.subject): symptom for symptom in self._scan_for("log")[:FINDINGS_MAX]}
        appeared = [symptom for key, symptom in current.items() if key not in self._reported]
        cleared = [symptom for key, symptom in self._reported.items() if key not in current]
        self._reported = current
        return appeared, cleared

    # ---- admin commands ----

    def _scan_with(self, remote: Iterable[Symptom]) -> list[Symptom]:
        own = self._scan()
        known = {(symptom.code, symptom.subject) for symptom in own}
        return [*own, *(symptom for symptom in remote if (symptom.code, symptom.subject) not in known)]

    def report(self, remote: Iterable[Symptom] = ()) -> HealthReport:
        """Return the health summary, with one row per code. `remote` adds symptoms that the leader has found."""
        return _report(self._states(self._scan_with(remote)))

    def detail(self, remote: Iterable[Symptom] = ()) -> HealthDetailReport:
        """Return the individual findings."""
        return self.both(remote)[1]

    def both(self, remote: Iterable[Symptom] = ()) -> tuple[HealthReport, HealthDetailReport]:
        """Return the summary and the individual findings from a single evaluation."""
        symptoms = self._scan_with(remote)
        states = self._states(symptoms)
        by_name = {state.code.name: state for state in states}
        symptoms = sorted(symptoms, key=lambda symptom: _SORT_KEYS[symptom.code.name])
        found = tuple(_finding(symptom, by_name) for symptom in symptoms[:FINDINGS_MAX])
        detail = HealthDetailReport(status=_status(states), findings=found, findings_total=len(symptoms))
        return _report(states), detail

    async def mute(self, name: str, duration: str, remote: Iterable[Symptom] = ()) -> MuteReport:
        """Mute a health code for the given duration.

        Raises:
            Refusal: the code is unknown or the duration is invalid.
            StoreFailed: the mute cannot be saved.
        """
        seconds = parse_duration(duration)
        if name not in CODES:
            raise Refusal(f"unknown health code {name!r}; `dwd health` lists the active codes")
        count = next((state.count for state in self._states(self._scan_with(remote)) if state.code.name == name), 0)
        mute = Mute(name, self._clock.now_ns() + seconds * NS_PER_S, max(1, count))
        return await self._update_mutes(lambda mutes: {**mutes, name: mute})

    async def unmute(self, name: str) -> MuteReport:
        """Unmute a health code. Raises Refusal, StoreFailed."""
        if name not in self._mutes:
            raise Refusal(f"{name!r} is not muted")
        return await self._update_mutes(lambda mutes: {code: mute for code, mute in mutes.items() if code != name})

    async def _update_mutes(self, change: Callable[[dict[str, Mute]], dict[str, Mute]]) -> MuteReport:
        """Apply a change to the mutes and save them. Changes are serialized."""
        async with self._changing, finishing():
            mutes = change(self._mutes)
            await trio.to_thread.run_sync(self._store.write, Mutes(tuple(mutes.values())))
            self._mutes = self._saved = mutes
        rows = (MuteRow(code=mute.code, until=mute.until_ns // NS_PER_S, count=mute.count) for mute in mutes.values())
        return MuteReport(muted=tuple(rows))


def _report(states: list[CodeState]) -> HealthReport:
    return HealthReport(status=_status(states), codes=tuple(_row(state) for state in states))


def _status(states: Iterable[CodeState]) -> Literal["ok", "warning", "error"]:
    severities = {state.code.severity for state in states if state.counts}
    if Severity.ERROR in severities:
        return "error"
    return "warning" if Severity.WARNING in severities else "ok"


def _row(state: CodeState) -> HealthRow:
    until = state.muted_until_ns
    return HealthRow(
        code=state.code.name,
        severity=state.code.severity.value,
        count=state.count,
        summary=state.code.summary,
        remedy=state.code.remedy,
        since=state.since_ns // NS_PER_S,
        muted_until=None if until is None else until // NS_PER_S,
    )


def _finding(symptom: Symptom, states: Mapping[str, CodeState]) -> HealthFinding:
    return HealthFinding(
        code=symptom.code.name,
        severity=symptom.code.severity.value,
        subject=symptom.subject,
        evidence=shown_text(symptom.text),
        remedy=symptom.code.remedy,
        count=symptom.count,
        muted=not states[symptom.code.name].counts,
    )
