"""The findings of a node by code: since when, how many, which of them count, and what an operator muted.

Rules: looked at every few seconds and whenever somebody asks, never waiting for anything; a mute ends with its time, or
when the code stands for more things than when it was muted. At most FINDINGS_MAX are told one by one; all are counted.
"""

import logging
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Final, Literal, Protocol

import attrs
import trio

from dwd.codec.mutes import Mute, Mutes
from dwd.model.duration import parse_duration
from dwd.model.errors import Refusal, StoreFailed
from dwd.model.shown import shown_text
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.services.timing.beats import next_beat
from dwd.services.timing.finishing import finishing
from dwd.wire.health import CODES, HealthCode, Severity, Symptom
from dwd.wire.reports import FINDINGS_MAX
from dwd.wire.reports_health import HealthDetailReport, HealthFinding, HealthReport, HealthRow, MuteReport, MuteRow

log = logging.getLogger(__name__)

_PERIOD_S: Final = 5.0
_ORDER: Final = {Severity.ERROR: 0, Severity.WARNING: 1, Severity.INFO: 2}
_PLACES: Final = {code.name: (_ORDER[code.severity], place) for place, code in enumerate(CODES.values())}


class MuteKeeper(Protocol):
    """What keeps mutes over a restart (dwd.adapters.operator_files). Its calls block."""

    def read(self) -> Mutes:
        """All of them."""

    def write(self, mutes: Mutes) -> None:
        """Keep these. Raises StoreFailed."""


@attrs.frozen
class CodeState:
    """One code that applies."""

    code: HealthCode
    count: int
    since_ns: int
    muted_until_ns: int | None

    @property
    def counts(self) -> bool:
        """Whether it is not muted."""
        return self.muted_until_ns is None


class Health:
    """One for each node."""

    def __init__(self, symptoms: Callable[[], Iterable[Symptom]], keeper: MuteKeeper, clock: WallClock) -> None:
        """`symptoms`: what is wrong now."""
        self._symptoms = symptoms
        self._keeper = keeper
        self._clock = clock
        self._since: dict[str, int] = {}
        self._told: dict[tuple[str, str], Symptom] = {}  # by news(), with code and subject
        self._mutes = {mute.code: mute for mute in keeper.read().mutes if mute.code in CODES}
        self._kept = self._mutes  # by the keeper
        self._changing = trio.Lock()

    async def run(self) -> None:
        """Look now and then, so that `since` is right."""
        while True:
            self.look()
            if self._mutes != self._kept:  # one ended: it must not be back after a restart
                try:
                    await self._keep(lambda mutes: mutes)
                except StoreFailed as failure:
                    log.warning("which codes are muted could not be written: %s", failure)
            await next_beat(_PERIOD_S)

    def look(self) -> list[CodeState]:
        """Every code that applies now, the worst first, and what brings others about before them."""
        return self._states(self._symptoms())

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
        return sorted(states, key=lambda state: _PLACES[state.code.name])

    def news(self) -> tuple[list[Symptom], list[Symptom]]:
        """What has come, and what has gone, since this was asked last: for the log, which has neither table nor page.

        One thing with one code is one, whatever is said of it by now. Of more than FINDINGS_MAX the others are no news.
        """
        now = {(symptom.code.name, symptom.subject): symptom for symptom in islice(self._symptoms(), FINDINGS_MAX)}
        come = [symptom for key, symptom in now.items() if key not in self._told]
        gone = [symptom for key, symptom in self._told.items() if key not in now]
        self._told = now
        return come, gone

    # ---- what an operator asks ----

    def report(self) -> HealthReport:
        """By code."""
        return _report(self.look())

    def detail(self) -> HealthDetailReport:
        """One by one."""
        return self.both()[1]

    def both(self) -> tuple[HealthReport, HealthDetailReport]:
        """By code and one by one, at one look."""
        symptoms = list(self._symptoms())
        states = self._states(symptoms)
        by_name = {state.code.name: state for state in states}
        symptoms.sort(key=lambda symptom: _PLACES[symptom.code.name])
        found = tuple(_finding(symptom, by_name) for symptom in symptoms[:FINDINGS_MAX])
        detail = HealthDetailReport(status=_status(states), findings=found, findings_total=len(symptoms))
        return _report(states), detail

    async def mute(self, name: str, duration: str) -> MuteReport:
        """Let a code not count for a while.

        Raises:
            Refusal: there is no such code, or it is no time.
            StoreFailed: it cannot be kept.
        """
        seconds = parse_duration(duration)
        if name not in CODES:
            raise Refusal(f"there is no code {name!r}; `dwd health` lists those that apply")
        count = next((state.count for state in self.look() if state.code.name == name), 0)
        mute = Mute(name, self._clock.now_ns() + seconds * NS_PER_S, max(1, count))
        return await self._keep(lambda mutes: {**mutes, name: mute})

    async def unmute(self, name: str) -> MuteReport:
        """Let it count again. Raises Refusal, StoreFailed."""
        if name not in self._mutes:
            raise Refusal(f"{name!r} is not muted")
        return await self._keep(lambda mutes: {code: mute for code, mute in mutes.items() if code != name})

    async def _keep(self, change: Callable[[dict[str, Mute]], dict[str, Mute]]) -> MuteReport:
        """One change at a time, each on what the one before has left."""
        async with self._changing, finishing():
            mutes = change(self._mutes)
            await trio.to_thread.run_sync(self._keeper.write, Mutes(tuple(mutes.values())))
            self._mutes = self._kept = mutes
        rows = (MuteRow(code=one.code, until=one.until_ns // NS_PER_S, count=one.count) for one in mutes.values())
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
