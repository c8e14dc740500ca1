"""Consensus of several replicas: real logs, real state stores, a network in memory."""

import time
from collections.abc import Callable, Sequence
from functools import partial

import pytest
import trio

from dwd.consensus.durability import Durability
from dwd.model.errors import NotLeader, Unreachable
from dwd.model.ids import Epoch, LogIndex, NodeId
from dwd.model.invariants import InvariantViolated
from dwd.ports import Wal
from dwd.raft.configuration import ChangeKind, MemberChange
from dwd.raft.node import Role
from dwd.raft.record import Recovery
from dwd.raft.types import AppendReply, InstallSnapshot, Message, VoteReply
from dwd.statemachine.schema.commands import Command, OpenEpoch
from dwd.statemachine.schema.outcomes import Done, Outcome
from tests.unit.fixtures.ensemble import TICK_S, Ensemble


@pytest.mark.parametrize("quick_s", [0.0, 60.0])
async def test_one_grows_to_three_and_all_hold_the_same(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, quick_s: float
) -> None:
    """What is written before and afterwards comes to every member; whether threads wait for the disks or the loop."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", quick_s)
    await ensemble.make(3)
    await ensemble.write(300)
    await ensemble.equal()
    leader = ensemble.leader()
    assert leader is not None
    assert not leader.alone
    assert leader.members.voters == (1, 2, 3)
    assert leader.is_durable


async def test_a_killed_leader_is_replaced_and_nothing_that_counted_is_lost(ensemble: Ensemble) -> None:
    """Two of three go on; the third comes back with the log that it had, and catches up."""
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


async def test_what_is_said_is_known_in_a_second_place_before(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each term, and how long the log is: a node that lost its log would else say something twice."""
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
        assert machine.unkept == []
        assert machine.wal is not None
        assert machine.reach.kept.bound == machine.running.term > 1
        assert machine.reach.end == machine.wal.end


async def test_a_leader_that_is_cut_off_tells_what_is_lost(ensemble: Ensemble) -> None:
    """Its proposals never count, whoever made them is told, and a new leader goes on."""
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
    """Only a leader logs; nobody waits for an answer that cannot come."""
    await ensemble.make(2)
    follower = next(m.running for m in ensemble.machines.values() if not m.running.leads)
    lost: list[bool] = []
    follower.submit(Command(2, OpenEpoch()), lambda _: None, lambda: lost.append(True))
    follower.pump()
    assert lost == [True]


async def test_every_replica_is_told_what_was_applied(ensemble: Ensemble) -> None:
    """A follower learns the outcome of each command from its own apply."""
    await ensemble.make(3)
    told: dict[int, list[Outcome]] = {number: [] for number in ensemble.machines}

    def tell(outcomes: list[Outcome], _: Command, outcome: Outcome) -> None:
        outcomes.append(outcome)

    for number, machine in ensemble.machines.items():
        machine.running.on_applied.append(partial(tell, told[number]))
    leader = ensemble.leader()
    assert leader is not None
    leader.propose([Command(2, OpenEpoch()), Command(2, OpenEpoch())])
    await ensemble.until(lambda: all(len(outcomes) == 2 for outcomes in told.values()))
    assert all(outcomes == [Done(value=1), Done(value=2)] for outcomes in told.values())


async def test_reads_on_any_node_see_what_counted_before(ensemble: Ensemble) -> None:
    """A follower that lags waits for its own apply; the leader serves from its lease, and whoever it lends it to."""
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
    assert not ensemble.machines[3].running.reads.may_serve()  # it has asked for no lease


async def test_a_follower_that_reads_a_lot_asks_nobody(ensemble: Ensemble) -> None:
    """It is lent the leader's lease, for as long as it reads; what is written meanwhile is in its reads."""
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


async def test_a_follower_that_is_cut_off_is_waited_for_no_longer_than_the_lease(ensemble: Ensemble) -> None:
    """Nothing is acknowledged while it may serve reads; then the others go on without it."""
    await ensemble.make(3)
    follower = ensemble.machines[3].running
    await ensemble.until(follower.reads.may_serve)
    ensemble.isolate(3)
    outcomes = ensemble.do(Command(3, OpenEpoch()))
    began = trio.current_time()
    while not outcomes:
        await trio.sleep(0.001)
        follower.reads.may_serve()
    assert not follower.reads.may_serve()
    assert trio.current_time() - began < 5


async def test_a_read_fails_when_no_leader_answers(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """It waits a bounded time, and says so."""
    monkeypatch.setattr("dwd.consensus.linearizable_reads.WAIT_S_MAX", 0.3)
    await ensemble.make(3)
    cut = ensemble.machines[3].running
    ensemble.isolate(3)
    with trio.fail_after(5), pytest.raises(Unreachable):
        await cut.reads.barrier()
    assert cut.reads.silence_s > 0.2
    ensemble.cut.clear()
    await ensemble.until(lambda: cut.reads.silence_s < 0.2)
    await cut.reads.barrier()


async def test_a_mount_waits_longer_than_a_service(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """It has a patience of its own: what a healed partition can still answer is no error before."""
    monkeypatch.setattr("dwd.consensus.linearizable_reads.WAIT_S_MAX", 0.3)
    await ensemble.make(3)
    cut = ensemble.machines[3].running
    ensemble.isolate(3)
    answers: list[bool] = []
    cut.reads.when_fresh(lambda: answers.append(True), lambda: answers.append(False))
    with pytest.raises(Unreachable):
        await cut.reads.barrier()
    assert answers == []
    ensemble.cut.clear()
    await ensemble.until(lambda: answers == [True])


async def test_a_follower_far_behind_goes_on_from_a_snapshot(ensemble: Ensemble) -> None:
    """Its content is fetched in pieces, replaces the state, and the log goes on from there, also after a restart."""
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
    """Every member takes snapshots of its own, keeps two, and drops the entries before them but for a margin."""
    await ensemble.make(3)
    await ensemble.write(5000)
    for machine in ensemble.machines.values():
        statistics = machine.running.statistics
        await ensemble.until(lambda: statistics().last - statistics().begins < 2200)  # noqa: B023 - awaited here
        assert len(list((machine.folder / "snapshots").glob("*.manifest"))) <= 3  # two, and one that somebody fetches


async def test_a_crash_while_a_snapshot_is_installed(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """The record is in the log and the state is the old one: the next start finishes it."""
    await ensemble.make(3)
    leader = ensemble.leader()
    assert leader is not None
    behind = next(number for number in ensemble.machines if number != leader.node_id)
    await ensemble.kill(behind)
    await ensemble.write(2000)
    await ensemble.until(lambda: (leader := ensemble.leader()) and leader.snapshots.newest > 1000)
    with monkeypatch.context() as patch:
        patch.setattr("dwd.metastore.sqlite_store.SqliteStore.write_replacement", _fail)
        machine = await ensemble.start(behind)
        await ensemble.until(lambda: machine.failure is not None)
    await ensemble.start(behind)
    assert machine.running.applied > 1000
    await ensemble.equal()


def _fail(*_: object) -> None:
    raise NotLeader("a stand-in for a crash")


async def test_a_restart_of_one_waits_for_no_lease(ensemble: Ensemble) -> None:
    """Nobody else can hold one: start() returns with everything applied, and leading."""
    machine = await ensemble.start(1)
    ensemble.do(Command(1, OpenEpoch()))
    await ensemble.kill(1)
    await ensemble.start(1)
    assert machine.running.leads
    assert machine.running.applied == machine.running.statistics().last == 3


async def test_work_of_the_leader_follows_the_lead(ensemble: Ensemble) -> None:
    """It runs where the lead is, and is cancelled where it is lost."""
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
            nursery.start_soon(machine.running.standing.while_leading, lambda number=number: work(number))
        await ensemble.until(lambda: running == {1})
        ensemble.machines[1].running.transfer(NodeId(3))
        await ensemble.until(lambda: running == {3})
        assert ensemble.machines[3].running._node.role is Role.LEADER
        nursery.cancel_scope.cancel()


async def test_a_replica_that_differs_is_ended(ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its state was altered behind the log's back: the majority goes on, and the odd one stops as a bug does."""
    monkeypatch.setattr("dwd.consensus.state_hashes._PERIOD_S", 0.05)
    await ensemble.make(3)
    await ensemble.write(10)
    await ensemble.equal()
    odd = ensemble.machines[3]
    assert odd.state is not None
    odd.state.volume.epoch = Epoch(500)
    await ensemble.write(200)
    await ensemble.until(lambda: odd.failure is not None)
    assert isinstance(odd.failure, InvariantViolated)
    told = [problem for number in (1, 2) for problem in ensemble.machines[number].running.hashes.problems]
    assert "node 3" in told[0]
    await ensemble.write(10)


async def test_two_that_differ_are_both_left_to_the_operator(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a majority nobody knows who is right."""
    monkeypatch.setattr("dwd.consensus.state_hashes._PERIOD_S", 0.05)
    await ensemble.make(2)
    other = ensemble.machines[2].state
    assert other is not None
    other.volume.epoch = Epoch(500)
    await ensemble.write(200)
    await ensemble.until(lambda: any(machine.running.hashes.problems for machine in ensemble.machines.values()))
    assert all(machine.consensus is not None for machine in ensemble.machines.values())


async def test_a_log_that_is_cut_keeps_the_promises_and_the_members(ensemble: Ensemble) -> None:
    """What a mirror's log begins with says who the members are, the term and the vote; also right after a restart."""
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


async def test_a_follower_whose_state_store_is_behind_takes_no_more(ensemble: Ensemble) -> None:
    """Its memory is bounded; the leader asks again, and nothing is missing in the end."""
    await ensemble.make(3)
    slow = next(machine for machine in ensemble.machines.values() if not machine.running.leads)
    durability = slow.running._durability
    await ensemble.equal()
    async with durability.flushing:  # its disk stands still
        assert slow.state is not None
        slow.state.store.put(b"large", bytes(65 << 20))
        assert durability.is_behind
        applied = slow.running.applied
        await ensemble.write(200)
        assert slow.running.applied == applied
        slow.state.store.delete(b"large")
        slow.running._store.mark_applied(applied)
    await ensemble.equal()


async def test_nothing_is_sent_before_the_disk_has_what_it_promises(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A follower answers when its sync has ended, and a leader counts itself no sooner."""
    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 0.0)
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
async def test_the_last_of_several_is_alone_when_all_of_before_is_done(
    ensemble: Ensemble, monkeypatch: pytest.MonkeyPatch, slow_s: float
) -> None:
    """Also with slow disks: what is committed is applied, reads that wait are answered, and fsync keeps its promise."""
    await ensemble.make(2)
    leader = ensemble.machines[1].running

    def sync(durability: Durability) -> None:
        time.sleep(slow_s)
        durability._wal.sync()

    monkeypatch.setattr("dwd.consensus.durability._QUICK_S", 0.0)
    monkeypatch.setattr(Durability, "_timed_sync", sync)
    answers: list[bool] = []
    outcomes: list[Outcome] = []
    durable: list[bool] = []

    def applied(outcome: Outcome) -> None:
        outcomes.append(outcome)
        written = leader._wal.appended_sequence
        leader.when_durable(lambda: durable.append(leader._wal.synced_sequence >= written))

    leader.change([MemberChange(ChangeKind.REMOVE, NodeId(2))])
    for _ in range(5):
        leader.reads.when_fresh(lambda: answers.append(True), lambda: answers.append(False), lease=False)
        leader.submit(Command(2, OpenEpoch()), applied)
        leader.pump()
        await trio.sleep(0.002)
    await ensemble.until(lambda: leader.alone and leader.members_settled, 2)
    await ensemble.until(lambda: len(answers) == len(outcomes) == len(durable) == 5, 2)
    assert all(answers)
    assert all(durable)
    assert leader.members.voters == (1,)
    assert leader.applied == leader.committed == leader._node.log.last_index


async def test_the_last_of_several_may_have_to_stand_for_election(ensemble: Ensemble) -> None:
    """A leader that leaves a group of two leaves one behind that leads, and is alone."""
    await ensemble.make(2)
    first, second = (ensemble.machines[number].running for number in (1, 2))
    first.transfer(NodeId(2))
    await ensemble.until(lambda: second.leads)
    second.change([MemberChange(ChangeKind.REMOVE, NodeId(2))])
    await ensemble.until(lambda: first.leads and first.alone and first.members_settled, 5)
    await ensemble.kill(2)
    await ensemble.write(10)
