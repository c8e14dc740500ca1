"""What replicas made of the log, compared where a state is about to be handed on."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.consensus.state_hashes import StateHashes
from dwd.model.ids import Epoch, InodeNumber, LogIndex, NodeId
from dwd.model.invariants import InvariantViolated
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.raft.configuration import ChangeKind, MemberChange
from dwd.raft.types import Append
from dwd.statemachine.schema.outcomes import Done, Outcome
from tests.unit.fixtures.ensemble import Ensemble, Machine

WINDOW = 1024  # entries; a mark each 16


@pytest.fixture
async def ensemble(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Ensemble]:
    """Nobody, at first."""
    made = Ensemble(tmp_path, nursery)
    made.window = WINDOW
    made.policy = SnapshotPolicy(entries=300, trailing=100)
    yield made
    for machine in made.machines.values():
        machine.scope.cancel()


async def test_who_copies_its_state_compares_it_first(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody waits for the end of a window: the odd one ends before it hands on what is wrong."""
    monkeypatch.setattr("dwd.consensus.state_hashes._PERIOD_S", 3600.0)
    await ensemble.make(3)
    await ensemble.write(WINDOW)  # a window that all of them see the beginning of has begun
    await ensemble.equal()
    odd = ensemble.machines[3]
    assert odd.state is not None
    odd.state.volume.epoch = Epoch(50_000)
    before = odd.running.applied
    await ensemble.write(400)
    assert ensemble.machines[1].running.applied < 2 * WINDOW
    await ensemble.until(lambda: odd.failure is not None)
    assert isinstance(odd.failure, InvariantViolated)
    kept = [int(path.name[:16]) for path in (odd.folder / "snapshots").glob("*.manifest")]
    assert all(index <= before for index in kept)
    others = [ensemble.machines[number].running for number in (1, 2)]
    await ensemble.until(lambda: all(other.snapshots.newest > before for other in others))
    await ensemble.write(10)


async def test_replicas_that_agree_copy_their_state(ensemble: Ensemble) -> None:
    """Also while one is away: those that cannot be asked are compared with later."""
    await ensemble.make(3)
    await ensemble.kill(3)
    await ensemble.until(ensemble.leader)
    await ensemble.write(400)
    others = [ensemble.machines[number].running for number in (1, 2)]
    await ensemble.until(lambda: all(other.snapshots.newest for other in others))
    assert not any(other.hashes.problems for other in others)


@pytest.mark.parametrize("number", [1, 3])
async def test_all_others_say_who_differed_until_it_is_removed(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """Also of the leader, which is the one that finds it out."""
    monkeypatch.setattr("dwd.consensus.state_hashes._PERIOD_S", 0.05)
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.equal()
    odd = ensemble.machines[number]
    assert odd.state is not None
    odd.state.volume.epoch = Epoch(50_000)
    await ensemble.write(130)  # the first node was alone in the first window
    others = [machine.running for machine in ensemble.machines.values() if machine is not odd]
    await ensemble.until(lambda: odd.failure is not None and all(other.hashes.problems for other in others))
    assert all(f"node {number} diverged from the majority" in other.hashes.problems[0] for other in others)
    await ensemble.until(lambda: any(other.leads for other in others))
    next(other for other in others if other.leads).change([MemberChange(ChangeKind.REMOVE, odd.id)])
    await ensemble.until(lambda: not any(other.hashes.problems for other in others))


async def test_a_window_in_which_a_node_was_alone_is_not_hashed(ensemble: Ensemble) -> None:
    """It hashes nothing while it is: with the rest alone it would differ from all who join, and be ended."""
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(2)
    await ensemble.write(70)
    first = ensemble.machines[1].running
    first.change([MemberChange(ChangeKind.REMOVE, NodeId(2))])
    await ensemble.until(lambda: first.alone)
    await ensemble.write(10)
    await ensemble.start(3)
    await ensemble.add(3)
    await ensemble.write(50)
    assert first.applied > 128
    assert first.hashes.of(LogIndex(128)) == b""


@pytest.mark.parametrize("lags", [False, True])
async def test_every_window_is_compared(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, lags: bool) -> None:
    """Not only the newest: several may end between two looks, and a follower may come to one long after its leader."""
    looks = trio.Semaphore(0)
    monkeypatch.setattr("dwd.consensus.state_hashes.next_beat", lambda _: looks.acquire())
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.write(64)
    await ensemble.equal()
    odd = ensemble.machines[3]
    deliver = odd.deliver
    if lags:
        monkeypatch.setattr(odd, "deliver", lambda message: isinstance(message, Append) or deliver(message))
    monkeypatch.setattr(odd.running.hashes, "applied", _wrong_at(100, odd.running.hashes))
    await ensemble.write(300)
    if lags:
        looks.release()
        await ensemble.until(lambda: looks.statistics().tasks_waiting and not looks.value)
        monkeypatch.setattr(odd, "deliver", deliver)
    await ensemble.equal()
    looks.release()
    await ensemble.until(lambda: odd.failure is not None)
    assert "entries 65 to 128" in str(odd.failure)


def _wrong_at(wrong: int, hashes: StateHashes) -> Callable[[LogIndex, bytes, Outcome | None], None]:
    """One command comes to something else, and all behind it to the same."""
    applied = hashes.applied
    return lambda index, command, outcome: applied(index, command, Done() if index == wrong else outcome)


async def test_what_is_compared_is_not_asked_again(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor what a node will never know, for it was started in the midst of it: an idle cluster makes no calls."""
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.write(130)
    await ensemble.equal()
    third, leader = ensemble.machines[3].running, ensemble.machines[1]
    await third.flush()
    await ensemble.kill(3)
    await ensemble.start(3)
    await leader.running.hashes.compare_at(LogIndex(0))
    asked = AsyncMock(return_value=b"")
    monkeypatch.setattr(leader, "state_hash", asked)
    await leader.running.hashes.compare_at(LogIndex(0))
    asked.assert_not_called()


def _write_a_wrong_row(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """With each command from now on, and no outcome shows it."""
    state = machine.state
    assert state is not None
    put_volume = state.put_volume

    def wrongly() -> None:
        put_volume()
        state.put_orphan(InodeNumber(77))

    monkeypatch.setattr(state, "put_volume", wrongly)


async def _three_in_a_window(ensemble: Ensemble) -> None:
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.write(64)
    await ensemble.equal()


async def _compare_the_window(ensemble: Ensemble) -> None:
    """By every replica."""
    await ensemble.write(64)
    running = [machine.running for machine in ensemble.machines.values()]
    await ensemble.until(lambda: all(one.applied >= 128 for one in running))
    for one in running:
        await one.hashes.compare_at(LogIndex(128))


@pytest.mark.parametrize("number", [1, 3])
async def test_a_wrong_row_is_seen(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    """Though every outcome is right."""
    await _three_in_a_window(ensemble)
    odd = ensemble.machines[number]
    _write_a_wrong_row(odd, monkeypatch)
    await _compare_the_window(ensemble)
    await ensemble.until(lambda: odd.failure is not None, 5)
    assert "entries 65 to 128" in str(odd.failure)
    assert [machine for machine in ensemble.machines.values() if machine.failure] == [odd]


@pytest.mark.parametrize("number", [1, 3])
@pytest.mark.parametrize("hashes_rows", [False, True])
async def test_another_version_is_not_judged_by_its_rows(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, number: int, hashes_rows: bool
) -> None:
    """In a rolling upgrade: it may write them in other bytes, or hash none. Nobody ends, and nobody is alarmed."""
    ensemble.versions[number] = "another"
    await _three_in_a_window(ensemble)
    other = ensemble.machines[number]
    if not hashes_rows:
        monkeypatch.setattr(other.running.hashes._rows, "fold", lambda: b"")
    _write_a_wrong_row(other, monkeypatch)
    await _compare_the_window(ensemble)
    await ensemble.write(1)
    assert all(one.running.hashes.of(LogIndex(128)) for one in ensemble.machines.values())
    assert not any(one.failure or one.running.hashes.problems for one in ensemble.machines.values())


async def test_another_version_has_a_vote_on_outcomes(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without it the two others would have no majority."""
    ensemble.versions[2] = "another"
    await _three_in_a_window(ensemble)
    odd = ensemble.machines[3]
    monkeypatch.setattr(odd.running.hashes, "applied", _wrong_at(100, odd.running.hashes))
    await _compare_the_window(ensemble)
    await ensemble.until(lambda: odd.failure is not None)
    assert [machine for machine in ensemble.machines.values() if machine.failure] == [odd]


async def test_a_verdict_on_rows_needs_most_of_all(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two of one version that differ are said to, and both go on."""
    ensemble.versions[2] = "another"
    await _three_in_a_window(ensemble)
    _write_a_wrong_row(ensemble.machines[3], monkeypatch)
    await _compare_the_window(ensemble)
    assert "no hash has a majority" in ensemble.machines[1].running.hashes.problems[0]
    await ensemble.write(1)
    assert not any(machine.failure for machine in ensemble.machines.values())
