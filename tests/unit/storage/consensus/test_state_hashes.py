"""Comparison of the replicas' state hashes, periodically and before a state is copied to a snapshot."""

from unittest.mock import AsyncMock, patch

import pytest
import trio

from dwd.cluster.membership import Membership
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.raft.configuration import ChangeKind, MemberChange
from dwd.raft.types import Append
from dwd.statemachine.schema.outcomes import Done
from tests.harness.sizes import sampled
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.fixtures.replicas import Cluster, override, until

_PERIOD_S = "dwd.storage.consensus.state_hashes._PERIOD_S"


def _in_second_window(size=3, *, period_s=1e6, **settings):
    """Return a cluster at the start of the window from 65 to 128. Its first node was alone in the first window."""
    override(_PERIOD_S, period_s)
    cluster = Cluster(size, hash_entries=64, **settings)
    cluster.write(64 - cluster.leader().consensus.applied)
    cluster.converge()
    return cluster


def _compare(node, index=0):
    return node.call(node.consensus.hashes.compare_at, index)


def _compare_the_window(cluster):
    """Complete the window and have every replica compare it, until one is stopped."""
    cluster.write(64)
    until(lambda: all(node.consensus.applied >= 128 for node in cluster.nodes))
    for node in cluster.nodes:
        if node.is_up:
            node.spawn(node.consensus.hashes.compare_at, 128)
            sleep(0.1)


def _falsify_outcome(node, wrong):
    applied = node.consensus.hashes.applied
    node.consensus.hashes.applied = lambda index, data, outcome: applied(
        index, data, Done() if index == wrong else outcome
    )


def _write_a_wrong_row(node):
    """Write an extra row with every later command, without changing any outcome."""
    state, put_volume = node.state, node.state.put_volume
    state.put_volume = lambda: (put_volume(), state.put_orphan(77))


@pytest.mark.parametrize("lag_s", sampled([1, 0], 2))
@simulated
def test_a_replica_compares_its_hash_before_taking_a_snapshot(lag_s):
    """It does not wait for the end of a window, so a diverged replica stops before it spreads its state."""
    override(_PERIOD_S, 1e6)
    cluster = Cluster(3, hash_entries=1024, policy=SnapshotPolicy(entries=300, trailing=100))  # a mark every 16
    cluster.write(1024)  # enter a window whose start all replicas have seen
    cluster.converge()
    *peers, diverged = cluster.nodes
    diverged.state.volume.epoch, before = 50_000, diverged.consensus.applied
    lagging, first_asked = peers[1].consensus.hashes, {}
    answer, compare = lagging.answer, lagging._compare

    async def compare_late(end):
        await trio.sleep(lag_s)
        return await compare(end)

    lagging.answer = lambda end, at: answer(end, at) if now() >= first_asked.setdefault(end, now()) + lag_s else None
    lagging._compare = compare_late
    cluster.write(400)
    assert "H1" in diverged.failure()
    assert peers[0].consensus.applied < 2048
    kept = [int(path.name[:16]) for path in diverged.data.glob("snapshots/*.manifest")]
    assert all(index // 16 <= before // 16 for index in kept)  # no hash exists between two marks
    until(lambda: all(node.consensus.snapshots.newest > before for node in peers))
    cluster.write(10)


@pytest.mark.parametrize("position", [0, pytest.param(2, marks=pytest.mark.long)])
@simulated
def test_a_diverged_node_is_stopped_and_all_peers_report_it_until_it_is_removed(position):
    """This includes a diverged leader, which is the node that detects it. The majority continues."""
    cluster, Membership.step = _in_second_window(period_s=0.05), proceed
    diverged = cluster.nodes[position]
    diverged.state.volume.epoch = 50_000
    cluster.write(70)
    assert "H1" in diverged.failure()
    peers = [node.consensus.hashes for node in cluster.running]
    assert [f"node {position + 1} diverged from the majority" in hashes.problems[0] for hashes in peers] == [True] * 2
    cluster.write(10)
    cluster.leader().call(cluster.leader().consensus.change, [MemberChange(ChangeKind.REMOVE, position + 1)])
    until(lambda: not any(hashes.problems for hashes in peers))


@pytest.mark.long
@simulated
def test_two_diverged_replicas_both_keep_running_and_report_it():
    """Without a majority, only the operator can decide which is right."""
    cluster = _in_second_window(2, period_s=0.05)
    cluster.nodes[1].state.volume.epoch = 500
    cluster.write(200)
    until(lambda: any(node.consensus.hashes.problems for node in cluster.nodes))
    sleep(0.5)
    assert cluster.running == cluster.nodes


@simulated
def test_a_window_in_which_a_node_was_alone_is_not_hashed():
    """A lone node hashes nothing. With a partial hash it would differ from every joining node and be stopped."""
    cluster = _in_second_window(2)
    first = cluster.leader()
    cluster.write(6)
    with patch.object(Membership, "step", proceed):
        first.call(first.consensus.change, [MemberChange(ChangeKind.REMOVE, 2)])
        until(lambda: first.consensus.alone)
        cluster.write(10)
    until(lambda: first.consensus.members_settled and first.consensus.members.voters == (1, 2))
    assert first.consensus.applied < 120
    cluster.write(64)
    assert first.consensus.hashes.of(128) == b""


@pytest.mark.parametrize("lags", sampled([True, False], 2))
@simulated
def test_every_window_is_compared(lags):
    """Several may end between two comparisons, and a follower may reach one long after its leader."""
    rounds = trio.Semaphore(0)

    async def run_when_released(_task, _period_s, step):
        while True:
            await rounds.acquire()
            await step()

    override("dwd.storage.consensus.state_hashes.run_periodic", run_when_released)
    cluster = _in_second_window()
    leader, _, diverged = cluster.nodes
    _falsify_outcome(diverged, 100)
    with diverged.dropping(Append if lags else ()):
        cluster.write(300)
        if lags:
            leader.call(rounds.release)
            until(lambda: rounds.statistics().tasks_waiting and not rounds.value)
    cluster.converge()
    leader.call(rounds.release)
    assert "entries 65 to 128" in diverged.failure()


@simulated
def test_a_compared_window_is_not_requested_again():
    """Nor is a window in which a node restarted and so has no hash. An idle cluster makes no calls."""
    cluster = _in_second_window()
    leader, _, third = cluster.nodes
    cluster.write(70)
    cluster.converge()
    third.call(third.consensus.flush)
    third.kill()
    third.start()
    until(third.services.mounts.loaded.is_set)
    _compare(leader)
    leader.consensus._outbox.state_hash = state_hash = AsyncMock(return_value=b"")
    _compare(leader)
    state_hash.assert_not_called()


@pytest.mark.parametrize("position", sampled([2, 0], 2))
@simulated
def test_a_wrong_row_is_detected_although_all_outcomes_match(position):
    cluster = _in_second_window()
    _write_a_wrong_row(diverged := cluster.nodes[position])
    _compare_the_window(cluster)
    assert "entries 65 to 128" in diverged.failure()
    assert len(cluster.running) == 2


@pytest.mark.parametrize("case", sampled([(1, True), (1, False), (3, True), (3, False)], 4), ids=str)
@simulated
def test_rows_are_not_compared_across_versions(case):
    """In a rolling upgrade a node may encode rows differently, or hash none. No node stops or reports a problem."""
    number, hashes_rows = case
    cluster = _in_second_window(versions={number: "another"})
    _write_a_wrong_row(other := cluster.nodes[number - 1])
    if not hashes_rows:
        other.consensus.hashes._rows.fold = lambda: b""
    _compare_the_window(cluster)
    cluster.write(1)
    assert all(node.is_up and node.consensus.hashes.of(128) for node in cluster.nodes)
    assert not any(node.consensus.hashes.problems for node in cluster.nodes)


@simulated
def test_a_node_of_another_version_counts_toward_the_majority_for_outcomes_but_not_for_rows():
    """If the only two nodes of one version differ in their rows, that is reported and both keep running."""
    cluster = _in_second_window(versions={2: "another"})
    _write_a_wrong_row(diverged := cluster.nodes[2])
    _compare_the_window(cluster)
    assert "no hash has a majority" in cluster.leader().consensus.hashes.problems[0]
    _falsify_outcome(diverged, 150)
    cluster.write(64)
    until(lambda: all(node.consensus.applied >= 192 for node in cluster.nodes))
    assert cluster.running == cluster.nodes
    _compare(cluster.leader(), 192)
    assert "entries 129 to 192" in diverged.failure()
    assert len(cluster.running) == 2


@pytest.mark.parametrize("receives_verdict", sampled([False, True], 2))
@simulated
def test_a_tie_ends_when_another_node_stops_the_diverged_replica(receives_verdict):
    """The diverged replica answers once and stops, while the third lags. A lasting tie would delay every snapshot."""
    cluster = _in_second_window()
    cluster.write(10)
    leader, hashes = cluster.leader(), cluster.leader().consensus.hashes
    _compare(leader, 70)
    replies = {2: iter([] if receives_verdict else [None, hashes.of(70)]), 3: iter([b"x" * 16])}

    async def state_hash(node, _end):
        if receives_verdict and node == 2 and not hashes.problems:
            hashes.record_verdict(70, hashes.of(70), [3])
        return next(replies[node], None)

    leader.consensus._outbox.state_hash = state_hash
    assert _compare(leader, 70)
    (problem,) = hashes.problems
    assert "node 3 diverged from the majority" in problem


@pytest.mark.long
@simulated
def test_a_tie_in_a_complete_window_ends_when_the_third_replica_answers():
    cluster, replies = _in_second_window(), {3: b"x" * 16}
    cluster.write(64)
    leader, hashes = cluster.leader(), cluster.leader().consensus.hashes
    leader.consensus._outbox.state_hash = AsyncMock(side_effect=lambda node, _: replies.get(node))
    _compare(leader)
    assert "no hash has a majority" in hashes.problems[0]
    replies.update({2: hashes.of(128), 3: None})
    _compare(leader)
    (problem,) = hashes.problems
    assert "node 3 diverged from the majority" in problem
