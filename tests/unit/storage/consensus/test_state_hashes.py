"""Comparison of the replicas' state hashes, periodically and before a state is copied to a snapshot."""

from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import trio

from dwd.model.ids import Epoch, InodeNumber, LogIndex, NodeId
from dwd.model.invariants import InvariantViolated
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.raft.configuration import ChangeKind, MemberChange
from dwd.raft.types import Append
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.storage.consensus.state_hashes import StateHashes
from tests.harness.time_limits import HANG_S
from tests.unit.fixtures.ensemble import Ensemble, Machine

WINDOW = 1024  # entries, with a mark every 16


@pytest.fixture
async def ensemble(tmp_path: Path, nursery: trio.Nursery) -> AsyncIterator[Ensemble]:
    """Return an ensemble with no nodes yet."""
    made = Ensemble(tmp_path, nursery)
    made.window = WINDOW
    made.policy = SnapshotPolicy(entries=300, trailing=100)
    yield made
    for machine in made.machines.values():
        machine.scope.cancel()


@pytest.mark.parametrize("lag_s", [0, 1])
async def test_a_replica_compares_its_hash_before_taking_a_snapshot(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, lag_s: int
) -> None:
    """It does not wait for the end of a window, so a diverged replica stops before it spreads its state."""
    monkeypatch.setattr("dwd.storage.consensus.state_hashes._PERIOD_S", 3600.0)
    await ensemble.make(3)
    await ensemble.write(WINDOW)  # enter a window whose start all replicas have seen
    await ensemble.equal()
    diverged = ensemble.machines[3]
    assert diverged.state is not None
    diverged.state.volume.epoch = Epoch(50_000)
    before = diverged.running.applied
    lagging, first_asked = ensemble.machines[2].running.hashes, {}
    answer, compare = lagging.answer, lagging._compare

    def has_caught_up(end):
        return trio.current_time() >= first_asked.setdefault(end, trio.current_time()) + lag_s

    async def compare_late(end):
        await trio.sleep(lag_s)
        return await compare(end)

    monkeypatch.setattr(lagging, "answer", lambda end, applied: answer(end, applied) if has_caught_up(end) else None)
    monkeypatch.setattr(lagging, "_compare", compare_late)
    await ensemble.write(400)
    assert ensemble.machines[1].running.applied < 2 * WINDOW
    await ensemble.until(lambda: diverged.failure is not None)
    assert isinstance(diverged.failure, InvariantViolated)
    kept = [int(path.name[:16]) for path in (diverged.directory / "snapshots").glob("*.manifest")]
    assert all(index // 16 <= before // 16 for index in kept), (kept, before)  # no hash exists between two marks
    peers = [ensemble.machines[number].running for number in (1, 2)]
    await ensemble.until(lambda: all(other.snapshots.newest > before for other in peers))
    await ensemble.write(10)


async def test_replicas_that_agree_take_snapshots(ensemble: Ensemble) -> None:
    """They do so even while one is offline; unreachable replicas are compared later."""
    await ensemble.make(3)
    await ensemble.kill(3)
    await ensemble.until(ensemble.leader)
    await ensemble.write(400)
    peers = [ensemble.machines[number].running for number in (1, 2)]
    await ensemble.until(lambda: all(other.snapshots.newest for other in peers))
    assert not any(other.hashes.problems for other in peers)


@pytest.mark.parametrize("number", [1, 3])
async def test_all_peers_report_a_diverged_node_until_it_is_removed(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    """This includes a diverged leader, which is the node that detects it."""
    monkeypatch.setattr("dwd.storage.consensus.state_hashes._PERIOD_S", 0.05)
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.equal()
    diverged = ensemble.machines[number]
    assert diverged.state is not None
    diverged.state.volume.epoch = Epoch(50_000)
    await ensemble.write(130)  # the first node was alone in the first window
    peers = [machine.running for machine in ensemble.machines.values() if machine is not diverged]
    await ensemble.until(lambda: diverged.failure is not None and all(other.hashes.problems for other in peers))
    assert all(f"node {number} diverged from the majority" in other.hashes.problems[0] for other in peers)
    await ensemble.until(lambda: any(other.leads for other in peers))
    next(other for other in peers if other.leads).change([MemberChange(ChangeKind.REMOVE, diverged.id)])
    await ensemble.until(lambda: not any(other.hashes.problems for other in peers))


async def test_a_window_in_which_a_node_was_alone_is_not_hashed(ensemble: Ensemble) -> None:
    """A lone node hashes nothing. With a partial hash it would differ from every joining node and be stopped."""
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
    """Several may end between two comparisons, and a follower may reach one long after its leader."""
    rounds = trio.Semaphore(0)

    async def run_when_released(_task, _period_s, step):
        while True:
            await rounds.acquire()
            await step()

    monkeypatch.setattr("dwd.storage.consensus.state_hashes.run_periodic", run_when_released)
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.write(64)
    await ensemble.equal()
    diverged = ensemble.machines[3]
    deliver = diverged.deliver
    if lags:
        monkeypatch.setattr(diverged, "deliver", lambda message: isinstance(message, Append) or deliver(message))
    monkeypatch.setattr(diverged.running.hashes, "applied", _wrong_at(100, diverged.running.hashes))
    await ensemble.write(300)
    if lags:
        rounds.release()
        await ensemble.until(lambda: rounds.statistics().tasks_waiting and not rounds.value)
        monkeypatch.setattr(diverged, "deliver", deliver)
    await ensemble.equal()
    rounds.release()
    await ensemble.until(lambda: diverged.failure is not None)
    assert "entries 65 to 128" in str(diverged.failure)


def _wrong_at(wrong: int, hashes: StateHashes) -> Callable[[LogIndex, bytes, Outcome | None], None]:
    """Return a hook that falsifies the outcome of one command and passes on all others."""
    applied = hashes.applied
    return lambda index, command, outcome: applied(index, command, Done() if index == wrong else outcome)


async def test_a_compared_window_is_not_requested_again(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nor is a window in which a node restarted and so has no hash. An idle cluster makes no calls."""
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.write(130)
    await ensemble.equal()
    third, leader = ensemble.machines[3].running, ensemble.machines[1]
    await third.flush()
    await ensemble.kill(3)
    await ensemble.start(3)
    await leader.running.hashes.compare_at(LogIndex(0))
    state_hash = AsyncMock(return_value=b"")
    monkeypatch.setattr(leader, "state_hash", state_hash)
    await leader.running.hashes.compare_at(LogIndex(0))
    state_hash.assert_not_called()


def _write_a_wrong_row(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write an extra row with every later command, without changing any outcome."""
    state = machine.state
    assert state is not None
    put_volume = state.put_volume

    def put_volume_and_wrong_row() -> None:
        put_volume()
        state.put_orphan(InodeNumber(77))

    monkeypatch.setattr(state, "put_volume", put_volume_and_wrong_row)


async def _three_in_a_window(ensemble: Ensemble) -> None:
    ensemble.window, ensemble.policy = 64, SnapshotPolicy()
    await ensemble.make(3)
    await ensemble.write(64)
    await ensemble.equal()


async def _compare_the_window(ensemble: Ensemble) -> None:
    """Complete the window and have every replica compare it."""
    await ensemble.write(64)
    running = [machine.running for machine in ensemble.machines.values()]
    await ensemble.until(lambda: all(consensus.applied >= 128 for consensus in running))
    for consensus in running:
        await consensus.hashes.compare_at(LogIndex(128))


@pytest.mark.parametrize("number", [1, 3])
async def test_a_wrong_row_is_detected_although_all_outcomes_match(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, number: int
) -> None:
    await _three_in_a_window(ensemble)
    diverged = ensemble.machines[number]
    _write_a_wrong_row(diverged, monkeypatch)
    await _compare_the_window(ensemble)
    await ensemble.until(lambda: diverged.failure is not None, HANG_S)
    assert "entries 65 to 128" in str(diverged.failure)
    assert [machine for machine in ensemble.machines.values() if machine.failure] == [diverged]


@pytest.mark.parametrize("number", [1, 3])
@pytest.mark.parametrize("hashes_rows", [False, True])
async def test_rows_are_not_compared_across_versions(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, number: int, hashes_rows: bool
) -> None:
    """In a rolling upgrade a node may encode rows differently, or hash none. No node stops or reports a problem."""
    ensemble.versions[number] = "another"
    await _three_in_a_window(ensemble)
    other = ensemble.machines[number]
    if not hashes_rows:
        monkeypatch.setattr(other.running.hashes._rows, "fold", lambda: b"")
    _write_a_wrong_row(other, monkeypatch)
    await _compare_the_window(ensemble)
    await ensemble.write(1)
    assert all(machine.running.hashes.of(LogIndex(128)) for machine in ensemble.machines.values())
    assert not any(machine.failure or machine.running.hashes.problems for machine in ensemble.machines.values())


async def test_outcomes_are_compared_across_versions(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the node of the other version, the remaining two would have no majority."""
    ensemble.versions[2] = "another"
    await _three_in_a_window(ensemble)
    diverged = ensemble.machines[3]
    monkeypatch.setattr(diverged.running.hashes, "applied", _wrong_at(100, diverged.running.hashes))
    await _compare_the_window(ensemble)
    await ensemble.until(lambda: diverged.failure is not None)
    assert [machine for machine in ensemble.machines.values() if machine.failure] == [diverged]


async def test_stopping_a_replica_for_its_rows_needs_a_majority_of_all_nodes(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the only two nodes of one version differ, that is reported and both keep running."""
    ensemble.versions[2] = "another"
    await _three_in_a_window(ensemble)
    _write_a_wrong_row(ensemble.machines[3], monkeypatch)
    await _compare_the_window(ensemble)
    assert "no hash has a majority" in ensemble.machines[1].running.hashes.problems[0]
    await ensemble.write(1)
    assert not any(machine.failure for machine in ensemble.machines.values())


@pytest.mark.parametrize("receives_verdict", [False, True])
async def test_a_tie_ends_when_another_node_stops_the_diverged_replica(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, receives_verdict: bool
) -> None:
    """The diverged replica answers once and stops, while the third lags. A lasting tie would delay every snapshot."""
    monkeypatch.setattr("dwd.storage.consensus.state_hashes._PERIOD_S", 3600.0)
    await _three_in_a_window(ensemble)
    await ensemble.write(10)
    leader, end = ensemble.machines[1], LogIndex(70)
    hashes = leader.running.hashes
    await hashes.compare_at(end)
    replies = {2: iter([] if receives_verdict else [None, hashes.of(end)]), 3: iter([b"x" * 16])}

    async def state_hash(node, _end):
        if receives_verdict and node == 2 and not hashes.problems:
            hashes.record_verdict(end, hashes.of(end), [NodeId(3)])
        return next(replies[node], None)

    monkeypatch.setattr(leader, "state_hash", state_hash)
    assert await hashes.compare_at(end)
    (problem,) = hashes.problems
    assert "node 3 diverged from the majority" in problem


async def test_a_tie_in_a_complete_window_ends_when_the_third_replica_answers(ensemble, monkeypatch):
    monkeypatch.setattr("dwd.storage.consensus.state_hashes._PERIOD_S", 3600.0)
    await _three_in_a_window(ensemble)
    await ensemble.write(64)
    leader, replies = ensemble.machines[1], {3: b"x" * 16}
    hashes = leader.running.hashes
    monkeypatch.setattr(leader, "state_hash", AsyncMock(side_effect=lambda node, _: replies.get(node)))
    await hashes.compare_at(LogIndex(0))
    assert "no hash has a majority" in hashes.problems[0]
    replies.update({2: hashes.of(LogIndex(128)), 3: None})
    await hashes.compare_at(LogIndex(0))
    (problem,) = hashes.problems
    assert "node 3 diverged from the majority" in problem
