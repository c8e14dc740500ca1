"""The time that a leader gives its commands."""

import attrs
import pytest

from dwd.metadata.metadata import Metadata
from dwd.metadata.routing import SessionOperation
from dwd.model.ids import RequestNumber, SessionId
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import Command, OpenEpoch
from tests.unit.fixtures.ensemble import Ensemble

NOW = 1_000_000 * NS_PER_S
HOURS = 7200 * NS_PER_S


@attrs.define
class Clock:
    """It says what it is set to."""

    now: int = NOW

    def now_ns(self) -> int:
        """That."""
        return self.now


async def test_a_clock_that_was_far_ahead_does_not_stop_the_time(ensemble: Ensemble) -> None:
    """Neither an earlier leader's nor its own: every change of hours would have the same. Small steps back wait."""
    await ensemble.make(1)
    first, clock = ensemble.machines[1], Clock()
    assert first.state is not None
    metadata = Metadata(first.running, first.state, clock)

    async def logged_at(now: int) -> int:
        clock.now = now
        await metadata.perform(OpenEpoch())
        return metadata.state.logged

    ensemble.do(Command(NOW + HOURS, OpenEpoch()))
    assert [await logged_at(now) for now in (NOW, NOW + 1)] == [NOW, NOW + 1]
    assert [await logged_at(now) for now in (NOW + HOURS, NOW + 2)] == [NOW + HOURS, NOW + 2]
    assert await logged_at(NOW - 30 * NS_PER_S) == NOW + 2
    metadata.state.volume.clock = NOW + HOURS  # among regions, what is later must have the later time
    assert await logged_at(NOW) == NOW + HOURS


@attrs.define
class RunningClock:
    """It goes on by so much between two looks."""

    step: int
    looks: int = 0

    def now_ns(self) -> int:
        """Later each time."""
        self.looks += 1
        return NOW + (self.looks - 1) * self.step


@pytest.mark.parametrize(("step", "offsets"), [(1000, [0, 1, 2, 3]), (2, [0, 1, 2, 2]), (0, [0, 0, 0, 0])])
async def test_commands_that_are_logged_together_cost_two_looks_at_the_clock(
    ensemble: Ensemble, step: int, offsets: list[int]
) -> None:
    """Each has a time of its own, so that it is seen as a change; none is ahead of the clock."""
    await ensemble.make(1)
    first, clock = ensemble.machines[1], RunningClock(step)
    assert first.state is not None
    times: list[int] = []
    first.running.on_applied.append(lambda command, _: times.append(command.time - NOW))
    asked = SessionOperation(OpenEpoch(), SessionId(b""), RequestNumber(0), RequestNumber(0))
    Metadata(first.running, first.state, clock).log([asked] * 4)
    assert (times, clock.looks) == (offsets, 2)


async def test_what_is_awaited_abroad_is_hurried(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Before it is in the log; nothing else is."""
    await ensemble.make(1)
    first, hurried = ensemble.machines[1], list[int]()
    assert first.state is not None
    metadata = Metadata(first.running, first.state, Clock())
    monkeypatch.setattr(metadata.syncs, "hurry", lambda: hurried.append(first.running.applied))
    asked = [SessionOperation(OpenEpoch(), SessionId(b""), RequestNumber(0), RequestNumber(0))]
    metadata.log(asked)
    metadata.is_awaited_abroad, before = lambda operations: OpenEpoch() in operations, first.running.applied
    metadata.log(asked)
    assert (hurried, first.running.applied) == ([before], before + 1)
