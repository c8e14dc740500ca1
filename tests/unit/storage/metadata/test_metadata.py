"""The timestamps that a leader assigns to commands."""

import attrs
import pytest

from dwd.model.cluster_version import CLOCK_ERAS
from dwd.model.ids import RequestNumber, SessionId
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema.commands import Command, OpenEpoch, RaiseVersion
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation
from tests.unit.fixtures.lone_hooks import METADATA_HOOKS
from tests.unit.storage.metadata.settable_clock import NOW, Clock

HOURS = 7200 * NS_PER_S


async def test_a_clock_that_was_far_ahead_does_not_freeze_timestamps(consensus: Consensus) -> None:
    """Otherwise all changes for hours would get the same timestamp.

    The wrong clock may be a previous leader's or this node's. After a small step back, timestamps stay constant until
    the clock catches up.
    """
    clock = Clock()
    metadata = Metadata(consensus, consensus._state, clock, **METADATA_HOOKS)

    async def logged_at(now: int) -> int:
        clock.now = now
        await metadata.perform(OpenEpoch())
        return metadata.state.logged

    consensus.propose([Command(NOW + HOURS, OpenEpoch())])
    assert [await logged_at(now) for now in (NOW, NOW + 1)] == [NOW, NOW + 1]
    assert [await logged_at(now) for now in (NOW + HOURS, NOW + 2)] == [NOW + HOURS, NOW + 2]
    assert await logged_at(NOW - 30 * NS_PER_S) == NOW + 2
    metadata.state.volume.clock = NOW + HOURS  # with regions, older versions never step back
    assert await logged_at(NOW) == NOW + HOURS
    await metadata.perform(RaiseVersion(CLOCK_ERAS))
    assert await logged_at(NOW) == NOW


@attrs.define
class SteppingClock:
    """A clock that advances by `step` on each read."""

    step: int
    read_count: int = 0

    def now_ns(self) -> int:
        """Return the time and advance it."""
        self.read_count += 1
        return NOW + (self.read_count - 1) * self.step


@pytest.mark.parametrize(("step", "offsets"), [(1000, [0, 1, 2, 3]), (2, [0, 1, 2, 2]), (0, [0, 0, 0, 0])])
async def test_a_batch_of_commands_reads_the_clock_twice(consensus: Consensus, step: int, offsets: list[int]) -> None:
    """Each command gets its own timestamp, so that it is visible as a change. None is ahead of the clock."""
    clock = SteppingClock(step)
    times: list[int] = []
    consensus.on_applied.append(lambda command, _: times.append(command.time - NOW))
    operation = SessionOperation(OpenEpoch(), SessionId(b""), RequestNumber(0), RequestNumber(0))
    Metadata(consensus, consensus._state, clock, **METADATA_HOOKS).log([operation] * 4)
    assert (times, clock.read_count) == (offsets, 2)


async def test_an_operation_that_needs_remote_acks_expedites_the_sync(
    consensus: Consensus, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The sync is expedited before the operation is logged, and only for such operations."""
    expedited_at = list[int]()
    metadata = Metadata(consensus, consensus._state, Clock(), **METADATA_HOOKS)
    monkeypatch.setattr(metadata.syncs, "hurry", lambda: expedited_at.append(consensus.applied))
    operations = [SessionOperation(OpenEpoch(), SessionId(b""), RequestNumber(0), RequestNumber(0))]
    metadata.log(operations)
    metadata.is_awaited_remotely, before = lambda operations: OpenEpoch() in operations, consensus.applied
    metadata.log(operations)
    assert (expedited_at, consensus.applied) == ([before], before + 1)
