"""Consensus among several replicas, with real logs, real state stores and an in-memory network."""

import time
from collections.abc import Callable, Sequence
from functools import partial

import pytest
import trio

from dwd.model.errors import DiskFull, NoSpace, NotLeader, Unreachable
from dwd.model.ids import Epoch, LogIndex, NodeId
from dwd.model.invariants import InvariantViolated
from dwd.ports import Wal
from dwd.raft.configuration import ChangeKind, MemberChange
from dwd.raft.node import Role
from dwd.raft.record import Recovery
from dwd.raft.types import Append, AppendReply, InstallSnapshot, Message, VoteReply
from dwd.statemachine.schema.commands import Command, OpenEpoch, SetAttributes
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.storage.consensus.durability import Durability
from tests.harness.time_limits import time_limit
from tests.unit.fixtures.ensemble import TICK_S, Ensemble


@pytest.mark.parametrize("quick_s", [0.0, 60.0])
async def test_a_group_grows_to_three_and_all_replicas_converge(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, quick_s: float
) -> None:
    """Earlier and later writes reach every member, whether threads or the event loop wait for the disks."""
    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", quick_s)
    await ensemble.make(3)
    await ensemble.write(300)
    await ensemble.equal()
    leader = ensemble.leader()
    assert leader is not None
    assert not leader.alone
    assert leader.members.voters == (1, 2, 3)
    assert leader.is_durable


async def test_a_killed_leader_is_replaced_without_losing_committed_entries(ensemble: Ensemble) -> None:
    """Two of three nodes continue. The third restarts with its old log and catches up."""
    await ensemble.make(3)
    await ensemble.write(100)
    killed = ensemble.leader()
    assert killed is not None
    await ensemble.kill(killed.node_id)
    await ensemble.until(ensemble.leader)
    await ensemble.write(100)
    await ensemble.start(killed.node_id)
    await ensemble.equal()
    for machine in ensemble.machines.values():
        assert machine.state is not None
        assert machine.state.volume.epoch == Epoch(200)


async def test_term_and_log_end_are_recorded_outside_the_log_before_sending(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a node that lost its log could vote or acknowledge twice."""
    monkeypatch.setattr("dwd.raft.log_loss_recovery.TERMS_RESERVED", 0)
    await ensemble.make(3)
    for _ in range(2):
        await ensemble.write(10)
        killed = ensemble.leader()
        assert killed is not None
        await ensemble.kill(killed.node_id)
        await ensemble.until(ensemble.leader)
        await ensemble.start(killed.node_id)
        await ensemble.equal()
    for machine in ensemble.machines.values():
        assert machine.sent_above_mark == []
        assert machine.wal is not None
        assert machine.reach.kept.bound == machine.running.term > 1
        assert machine.reach.end == machine.wal.end


async def test_an_isolated_leader_reports_its_proposals_as_lost(ensemble: Ensemble) -> None:
    """They are never committed, and a new leader takes over."""
    await ensemble.make(3)
    old = ensemble.leader()
    assert old is not None
    ensemble.isolate(old.node_id)
    outcomes: list[Outcome] = []
    lost: list[bool] = []
    old.submit(Command(2, OpenEpoch()), outcomes.append, lambda: lost.append(True))
    old.pump()
    await ensemble.until(lambda: lost)
    assert not outcomes
    assert not old.leads
    with pytest.raises(NotLeader):
        old.propose([Command(2, OpenEpoch())])
    await ensemble.until(ensemble.leader)
    await ensemble.write(10)
    ensemble.cut.clear()
    await ensemble.equal()
    state = ensemble.machines[old.node_id].state
    assert state is not None
    assert state.volume.epoch == Epoch(10)


async def test_a_submission_to_a_follower_is_lost_at_once(ensemble: Ensemble) -> None:
    """Only a leader can log, so the caller must not wait for an outcome that cannot come."""
    await ensemble.make(2)
    follower = next(m.running for m in ensemble.machines.values() if not m.running.leads)
    lost: list[bool] = []
    follower.submit(Command(2, OpenEpoch()), lambda _: None, lambda: lost.append(True))
    follower.pump()
    assert lost == [True]


async def test_every_replica_reports_the_outcomes_that_it_applies(ensemble: Ensemble) -> None:
    """A follower learns the outcome of each command from its own apply."""
    await ensemble.make(3)
    applied: dict[int, list[Outcome]] = {number: [] for number in ensemble.machines}

    def record_outcome(outcomes: list[Outcome], _: Command, outcome: Outcome) -> None:
        outcomes.append(outcome)

    for number, machine in ensemble.machines.items():
        machine.running.on_applied.append(partial(record_outcome, applied[number]))
    leader = ensemble.leader()
    assert leader is not None
    leader.propose([Command(2, OpenEpoch()), Command(2, OpenEpoch())])
    await ensemble.until(lambda: all(len(outcomes) == 2 for outcomes in applied.values()))
    assert all(outcomes == [Done(value=1), Done(value=2)] for outcomes in applied.values())


async def test_reads_on_any_node_see_all_earlier_commits(ensemble: Ensemble) -> None:
    """A lagging follower waits until it has applied them. The leader and its lease holders serve locally."""
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    for _ in range(20):
        await ensemble.write(1)
        wanted = leader.applied
        for machine in ensemble.machines.values():
            await machine.running.reads.barrier(lease=machine.id == 2)
            assert machine.running.applied >= wanted
    await ensemble.until(leader.reads.may_serve)
    assert not ensemble.machines[3].running.reads.may_serve()  # it has not requested a lease


async def test_a_follower_with_a_read_lease_serves_reads_locally(ensemble: Ensemble) -> None:
    """It holds the lease while it keeps reading, and its reads include concurrent writes."""
    await ensemble.make(3)
    leader, follower = ensemble.leader(), ensemble.machines[3].running
    assert leader is not None
    await ensemble.until(follower.reads.may_serve)
    served = 0
    for _ in range(40):
        await ensemble.write(1)
        wanted = leader.applied
        if follower.reads.may_serve():
            served += 1
            assert follower.applied >= wanted
        await trio.sleep(0.005)
    await ensemble.until(follower.reads.may_serve)
    assert served > 0
    await trio.sleep(40 * TICK_S)
    assert not follower.reads.may_serve()


async def test_an_isolated_follower_delays_commits_only_until_its_lease_expires(ensemble: Ensemble) -> None:
    """Nothing is acknowledged while it may serve reads; then the others continue without it."""
    await ensemble.make(3)
    follower = ensemble.machines[3].running
    await ensemble.until(follower.reads.may_serve)
    ensemble.isolate(3)
    outcomes = ensemble.do(Command(3, OpenEpoch()))
    started = trio.current_time()
    while not outcomes:
        await trio.sleep(0.001)
        follower.reads.may_serve()
    assert not follower.reads.may_serve()
    assert trio.current_time() - started < time_limit(5)


async def test_a_read_fails_when_no_leader_answers(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """It raises Unreachable after a bounded wait."""
    monkeypatch.setattr("dwd.storage.consensus.linearizable_reads.WAIT_S_MAX", 0.3)
    await ensemble.make(3)
    isolated = ensemble.machines[3].running
    ensemble.isolate(3)
    with trio.fail_after(time_limit(5)), pytest.raises(Unreachable):
        await isolated.reads.barrier()
    assert isolated.reads.silence_s > 0.2
    ensemble.cut.clear()
    await ensemble.until(lambda: isolated.reads.silence_s < 0.2)
    await isolated.reads.barrier()


async def test_a_read_succeeds_when_every_reply_takes_longer_than_an_election_timeout(ensemble, monkeypatch):
    await ensemble.make(3)
    reads = ensemble.machines[3].running.reads
    deliver, held, results = reads.on_replies, [], []
    monkeypatch.setattr(reads, "on_replies", held.extend)
    reads.when_fresh(lambda: results.append("first"), pytest.fail, lease=False)
    await ensemble.until(lambda: len(held) >= 2)  # it has asked again
    reads.when_fresh(lambda: results.append("later"), pytest.fail, lease=False)
    reads.request()
    deliver((held[0],))
    assert results == ["first"]


async def test_a_mounts_read_waits_longer_than_a_services(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """A mount has its own timeout, so a read that can succeed after the partition heals does not fail early."""
    monkeypatch.setattr("dwd.storage.consensus.linearizable_reads.WAIT_S_MAX", 0.3)
    await ensemble.make(3)
    isolated = ensemble.machines[3].running
    ensemble.isolate(3)
    results: list[bool] = []
    isolated.reads.when_fresh(lambda: results.append(True), lambda: results.append(False))
    with pytest.raises(Unreachable):
        await isolated.reads.barrier()
    assert results == []
    ensemble.cut.clear()
    await ensemble.until(lambda: results == [True])


async def test_a_follower_far_behind_catches_up_from_a_snapshot(ensemble: Ensemble) -> None:
    """The snapshot is fetched in chunks and replaces the state. The log continues from it, even after a restart."""
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    behind = next(number for number in ensemble.machines if number != leader.node_id)
    await ensemble.kill(behind)
    await ensemble.write(3000)
    await ensemble.until(lambda: (leader := ensemble.leader()) and leader.snapshots.newest > 1000)
    ensemble.seen.clear()
    machine = await ensemble.start(behind)
    replaced: list[bool] = []
    machine.running.on_replaced.append(lambda: replaced.append(True))
    await ensemble.write(10)
    await ensemble.equal()
    assert replaced
    assert any(isinstance(message, InstallSnapshot) for message in ensemble.seen)
    assert machine.state is not None
    assert machine.state.volume.epoch == Epoch(3010)
    await ensemble.kill(behind)
    await ensemble.write(10)
    await ensemble.start(behind)
    await ensemble.equal()


async def test_the_log_is_bounded(ensemble: Ensemble) -> None:
    """Every member takes its own snapshots, keeps two, and drops the entries before them except for a margin."""
    await ensemble.make(3)
    await ensemble.write(5000)
    for machine in ensemble.machines.values():
        statistics = machine.running.statistics
        await ensemble.until(lambda: statistics().last - statistics().begins < 2200)  # noqa: B023 - awaited here
        # two, plus one that a peer is fetching
        assert len(list((machine.directory / "snapshots").glob("*.manifest"))) <= 3


async def test_a_snapshot_install_interrupted_by_a_crash_completes_on_restart(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The crash leaves the snapshot's record in the log and the old state in the store."""
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    behind = next(number for number in ensemble.machines if number != leader.node_id)
    await ensemble.kill(behind)
    await ensemble.write(2000)
    await ensemble.until(lambda: (leader := ensemble.leader()) and leader.snapshots.newest > 1000)
    with monkeypatch.context() as patch:
        patch.setattr("dwd.storage.metastore.sqlite_store.SqliteStore.write_replacement", _fail)
        machine = await ensemble.start(behind)
        await ensemble.until(lambda: machine.failure is not None)
    await ensemble.start(behind)
    assert machine.running.applied > 1000
    await ensemble.equal()


def _fail(*_: object) -> None:
    raise NotLeader("a stand-in for a crash")


async def test_a_single_node_restarts_without_waiting_for_a_lease(ensemble: Ensemble) -> None:
    """No other node can hold one, so start() returns as leader with everything applied."""
    machine = await ensemble.start(1)
    ensemble.do(Command(1, OpenEpoch()))
    await ensemble.kill(1)
    await ensemble.start(1)
    assert machine.running.leads
    assert machine.running.applied == machine.running.statistics().last == 3


async def test_leader_tasks_follow_a_leadership_transfer(ensemble: Ensemble) -> None:
    """They start on the new leader and are cancelled on the old one."""
    await ensemble.make(3)
    running: set[int] = set()

    async def work(number: int) -> None:
        running.add(number)
        try:
            await trio.sleep_forever()
        finally:
            running.discard(number)

    async with trio.open_nursery() as nursery:
        for number, machine in ensemble.machines.items():
            nursery.start_soon(machine.running.status.while_leading, lambda number=number: work(number))
        await ensemble.until(lambda: running == {1})
        ensemble.machines[1].running.transfer(NodeId(3))
        await ensemble.until(lambda: running == {3})
        assert ensemble.machines[3].running._node.role is Role.LEADER
        nursery.cancel_scope.cancel()


async def test_a_diverged_replica_is_stopped(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its state was changed outside the log. It stops with InvariantViolated, and the majority continues."""
    monkeypatch.setattr("dwd.storage.consensus.state_hashes._PERIOD_S", 0.05)
    await ensemble.make(3)
    await ensemble.write(10)
    await ensemble.equal()
    diverged = ensemble.machines[3]
    assert diverged.state is not None
    diverged.state.volume.epoch = Epoch(500)
    await ensemble.write(200)
    await ensemble.until(lambda: diverged.failure is not None)
    assert isinstance(diverged.failure, InvariantViolated)
    problems = [problem for number in (1, 2) for problem in ensemble.machines[number].running.hashes.problems]
    assert "node 3" in problems[0]
    await ensemble.write(10)


async def test_two_diverged_replicas_both_keep_running_and_report_it(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a majority, only the operator can decide which is right."""
    monkeypatch.setattr("dwd.storage.consensus.state_hashes._PERIOD_S", 0.05)
    await ensemble.make(2)
    other = ensemble.machines[2].state
    assert other is not None
    other.volume.epoch = Epoch(500)
    await ensemble.write(200)
    await ensemble.until(lambda: any(machine.running.hashes.problems for machine in ensemble.machines.values()))
    assert all(machine.consensus is not None for machine in ensemble.machines.values())


async def test_a_log_cut_preserves_term_vote_and_membership(ensemble: Ensemble) -> None:
    """The cut is the start of a mirror's log, and is correct even right after a restart."""
    await ensemble.make(3)
    await ensemble.write(10)
    await ensemble.equal()
    for number in (1, 2, 3):
        await ensemble.kill(number)
        machine = await ensemble.start(number)
        await ensemble.until(lambda: machine.running.is_even)  # noqa: B023 - awaited here
        node = machine.running
        recovery = Recovery(LogIndex(0))
        recovery.add(1, node.cut())
        assert (recovery.hard_state.term, recovery.hard_state.vote) == (node.term, node._node.vote)
        assert recovery.configurations[-1].configuration == node.members
        assert recovery.base_index == node.applied


async def test_a_follower_whose_store_is_behind_applies_backpressure(ensemble: Ensemble) -> None:
    """This bounds its memory. The leader retries, and the follower eventually has everything."""
    await ensemble.make(3)
    slow = next(machine for machine in ensemble.machines.values() if not machine.running.leads)
    durability = slow.running._durability
    await ensemble.equal()
    async with durability.flushing:  # its disk is stalled
        assert slow.state is not None
        slow.state.store.put(b"large", bytes(65 << 20))
        assert durability.is_behind
        applied = slow.running.applied
        await ensemble.write(200)
        assert slow.running.applied == applied
        slow.state.store.delete(b"large")
        slow.running._store.mark_applied(applied)
    await ensemble.equal()


@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("file", ["log", "high-water mark"])
async def test_a_member_with_a_full_disk_drops_out_and_catches_up(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, is_leader: bool, file: str
) -> None:
    def full(*_: object) -> None:
        raise (NoSpace if file == "log" else DiskFull)("no space left")

    monkeypatch.setattr("dwd.system.runtime.disk_full._RETRY_S", 0.01)
    monkeypatch.setattr("dwd.storage.consensus.durability._SYNC_S", 0.02)
    await ensemble.make(3)
    await ensemble.equal()
    member = next(machine for machine in ensemble.machines.values() if machine.running.leads == is_leader)
    with monkeypatch.context() as patch:
        patch.setattr(*((member.wal, "append") if file == "log" else (member.reach, "keep")), full)
        ensemble.do(Command(2, OpenEpoch()))
        await ensemble.until(lambda: member.running.is_stalled)
        applied = member.running.applied
        await ensemble.until(lambda: ensemble.leader() and not member.running.leads)
        await ensemble.write(50)
        assert member.running.applied == applied
    await ensemble.equal()
    assert member.failure is None


async def test_no_vote_or_ack_is_sent_before_the_log_is_synced(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower replies only after its sync, and a leader counts itself no earlier."""
    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", 0.0)
    await ensemble.make(2)
    ensemble.seen.clear()
    checked = 0
    for machine in ensemble.machines.values():
        wal = machine.running._wal
        send = machine.send

        def checking(messages: Sequence[Message], wal: Wal = wal, send: Callable[..., None] = send) -> None:
            nonlocal checked
            promises = [m for m in messages if isinstance(m, AppendReply | VoteReply)]
            if promises:
                checked += 1
                assert wal.synced_sequence == wal.appended_sequence
            send(messages)

        monkeypatch.setattr(machine, "send", checking)
    await ensemble.write(300)
    assert checked


@pytest.mark.parametrize("slow_s", [0.0, 0.01])
async def test_shrinking_to_one_node_completes_pending_work(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, slow_s: float
) -> None:
    """Even with slow disks, committed entries are applied, waiting reads complete, and fsync is honored."""
    await ensemble.make(2)
    leader = ensemble.machines[1].running

    def sync(durability: Durability) -> None:
        time.sleep(slow_s)
        durability._wal.sync()

    monkeypatch.setattr("dwd.storage.consensus.durability._FAST_SYNC_S", 0.0)
    monkeypatch.setattr(Durability, "_timed_sync", sync)
    results: list[bool] = []
    outcomes: list[Outcome] = []
    durable: list[bool] = []

    def applied(outcome: Outcome) -> None:
        outcomes.append(outcome)
        written = leader._wal.appended_sequence
        leader.when_durable(lambda: durable.append(leader._wal.synced_sequence >= written))

    leader.change([MemberChange(ChangeKind.REMOVE, NodeId(2))])
    for _ in range(5):
        leader.reads.when_fresh(lambda: results.append(True), lambda: results.append(False), lease=False)
        leader.submit(Command(2, OpenEpoch()), applied)
        leader.pump()
        await trio.sleep(0.002)
    await ensemble.until(lambda: leader.alone and leader.members_settled, time_limit(2))
    await ensemble.until(lambda: len(results) == len(outcomes) == len(durable) == 5, time_limit(2))
    assert all(results)
    assert all(durable)
    assert leader.members.voters == (1,)
    assert leader.applied == leader.committed == leader._node.log.last_index


async def test_the_last_member_elects_itself_when_the_leader_is_removed(ensemble: Ensemble) -> None:
    await ensemble.make(2)
    first, second = (ensemble.machines[number].running for number in (1, 2))
    first.transfer(NodeId(2))
    await ensemble.until(lambda: second.leads)
    second.change([MemberChange(ChangeKind.REMOVE, NodeId(2))])
    await ensemble.until(lambda: first.leads and first.alone and first.members_settled, time_limit(5))
    await ensemble.kill(2)
    await ensemble.write(10)


async def test_a_leader_sends_entries_before_its_sync_and_a_followers_commit_before_applying(ensemble, monkeypatch):
    await ensemble.make(2)
    await ensemble.equal()
    machine, sent = ensemble.machines[1], []
    leader, send = machine.running, machine.send
    index = leader.applied + 1

    def record(messages):
        positions = (leader._node.log.written, leader._store.applied_index)
        sent.extend((message, *positions) for message in messages if isinstance(message, Append))
        send(messages)

    monkeypatch.setattr(machine, "send", record)
    leader.propose([Command(1, SetAttributes(1))], awaited_by=[2])
    await ensemble.until(lambda: ensemble.machines[2].running.applied >= index)
    assert next(written for message, written, _ in sent if message.entries) < index
    assert next(applied for message, _, applied in sent if message.commit >= index) < index
