"""Consensus among the real daemons of a simulated cluster."""

from unittest.mock import Mock, patch

import pytest
import trio

from dwd.cluster.membership import Membership
from dwd.model.errors import DiskFull, NoSpace, NotLeader, Unreachable
from dwd.model.ids import ROOT, LogIndex
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.raft.configuration import ChangeKind, MemberChange
from dwd.raft.record import Recovery
from dwd.raft.types import Append, AppendReply, InstallSnapshot, VoteReply, VoteRequest
from dwd.statemachine.schema.commands import Command, OpenEpoch, SetAttributes
from dwd.statemachine.schema.outcomes import Done
from dwd.storage.consensus.replicas import TICK_S
from dwd.storage.metastore.sqlite_store import SqliteStore
from tests.harness.sizes import sampled
from tests.system_simulation.faults import isolated
from tests.system_simulation.machine.scheduler import current_process, now, sleep
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.fixtures.replicas import Cluster, override, until

_FAST_SYNC_S = "dwd.storage.consensus.durability._FAST_SYNC_S"
_SMALL_LOG = SnapshotPolicy(entries=200, trailing=20)


@pytest.mark.parametrize("quick_s", sampled([0.0, 60.0], 2))
@simulated
def test_all_replicas_converge_and_report_the_outcomes_that_they_apply(quick_s):
    """Earlier and later writes reach every member, whether threads or the event loop wait for the disks."""
    override(_FAST_SYNC_S, quick_s)
    cluster, applied = Cluster(3), ([], [], [])
    leader, epoch = cluster.leader(), cluster.write(300)
    cluster.converge()
    assert (leader.consensus.alone, leader.consensus.is_durable) == (False, True)
    assert leader.consensus.members.voters == (1, 2, 3)
    for node, outcomes in zip(cluster.nodes, applied, strict=True):
        node.consensus.on_applied.append(
            lambda command, outcome, own=outcomes: command.time == 2 and own.append(outcome)
        )
    leader.call(leader.consensus.propose, [Command(2, OpenEpoch())] * 2)
    until(lambda: applied == ([Done(value=epoch + 1), Done(value=epoch + 2)],) * 3)


@simulated
def test_a_killed_leader_loses_no_entry_and_no_node_sends_a_term_above_its_high_water_mark():
    """Without the mark, which is outside the log, a node that lost its log could vote or acknowledge twice."""
    override("dwd.raft.log_loss_recovery.TERMS_RESERVED", 0)
    cluster = Cluster(3)
    calls = type(cluster.leader().consensus._outbox)

    def checked_send(outbox, messages, send=calls.send):
        binding = (sent for sent in messages if not (isinstance(sent, VoteRequest | VoteReply) and sent.pre))
        assert all(sent.term <= cluster.current.consensus._high_water_mark.kept.bound for sent in binding)
        send(outbox, messages)

    calls.send = checked_send
    for _ in range(2):
        epoch, killed = cluster.write(100), cluster.leader()
        killed.kill()
        assert cluster.write(100) == epoch + 100
        killed.start()
        until(killed.services.mounts.loaded.is_set)
        cluster.converge()
    for consensus in (node.consensus for node in cluster.nodes):
        assert consensus._high_water_mark.kept.bound == consensus.term > 1
        until(lambda consensus=consensus: consensus._high_water_mark.end == consensus._wal.end)


@simulated
def test_a_follower_and_an_isolated_leader_report_their_proposals_as_lost():
    """They are never committed. A follower reports the loss at once, because only a leader can log."""
    cluster, lost = Cluster(3), Mock()
    old, epoch = cluster.leader(), cluster.write(1)
    cluster.nodes[1].submit(OpenEpoch(), lost=lost)
    assert lost.call_count == 1
    with isolated([old.host]):
        outcomes = old.submit(OpenEpoch(), lost=lost)
        until(lambda: lost.call_count == 2)
        assert not old.consensus.leads
        with pytest.raises(NotLeader):
            old.call(old.consensus.propose, [Command(2, OpenEpoch())])
        cluster.write(10)
    cluster.converge()
    assert (outcomes, old.state.volume.epoch) == ([], epoch + 10)


@simulated
def test_reads_on_any_node_see_all_earlier_commits_and_only_lease_holders_serve_them_locally():
    """A follower holds its lease while it keeps reading."""
    cluster, served = Cluster(3), 0
    leader, _, third = cluster.nodes
    sleep(40 * TICK_S)  # the leases of the start end
    for _ in range(20):
        cluster.write(1)
        wanted = leader.consensus.applied
        for node in cluster.nodes:
            node.call(lambda node=node: node.consensus.reads.barrier(lease=node is cluster.nodes[1]))
            assert node.consensus.applied >= wanted
    until(lambda: leader.call(leader.consensus.reads.may_serve))
    may_serve = third.consensus.reads.may_serve
    assert not third.call(may_serve)  # it had not requested a lease
    until(lambda: third.call(may_serve))
    for _ in range(40):
        cluster.write(1)
        wanted = leader.consensus.applied
        if applied := third.call(lambda: may_serve() and third.consensus.applied):
            served += 1
            assert applied >= wanted
        sleep(0.005)
    until(lambda: third.call(may_serve))
    assert served
    sleep(40 * TICK_S)
    assert not third.call(may_serve)


@simulated
def test_an_isolated_follower_delays_commits_until_its_lease_expires_and_then_fails_only_the_reads_of_services():
    """A mount has its own timeout, so a read that can succeed after the partition heals does not fail early."""
    cluster, results = Cluster(3), []
    third, reads = cluster.nodes[2], cluster.nodes[2].consensus.reads
    override("dwd.storage.consensus.linearizable_reads.WAIT_S_MAX", 0.3)
    until(lambda: third.call(reads.may_serve))
    with isolated([third.host]):
        outcomes = cluster.leader().submit(OpenEpoch())
        until(lambda: outcomes or (third.call(reads.may_serve) and False), 5)  # it keeps reading
        assert not third.call(reads.may_serve)
        third.call(reads.when_fresh, lambda: results.append(True), lambda: results.append(False))
        began = now()
        with pytest.raises(Unreachable):
            third.call(reads.barrier)
        assert now() - began < 5
        assert third.call(lambda: reads.silence_s) > 0.2
        assert results == []
    until(lambda: results == [True] and third.call(lambda: reads.silence_s) < 0.2)
    third.call(reads.barrier)


@simulated
def test_a_read_succeeds_when_every_reply_takes_longer_than_an_election_timeout():
    follower, held, results = Cluster(2).nodes[1], [], []
    reads = follower.consensus.reads
    until(lambda: not reads.are_waiting)
    deliver, reads.on_replies = reads.on_replies, held.extend
    follower.call(lambda: reads.when_fresh(lambda: results.append("first"), pytest.fail, lease=False))
    until(lambda: len(held) >= 2)  # it has asked again
    follower.call(lambda: reads.when_fresh(lambda: results.append("later"), pytest.fail, lease=False))
    follower.call(reads.request)
    follower.call(deliver, (held[0],))
    assert results == ["first"]


@simulated
def test_the_log_is_bounded_and_a_follower_far_behind_catches_up_from_a_snapshot():
    """Each member takes its own snapshots and keeps two. The log continues from a fetched one, also after a restart."""
    cluster, replaced = Cluster(3, policy=_SMALL_LOG), Mock()
    leader, _, behind = cluster.nodes
    for _ in range(10):
        cluster.write(100)
        sleep(0.1)
    for node in cluster.nodes:
        statistics = node.consensus.statistics
        until(lambda: statistics().last - statistics().begins < 440)  # noqa: B023 - called here
        assert len(list(node.data.glob("snapshots/*.manifest"))) <= 3  # two, plus one that a peer is fetching
    behind.kill()
    epoch, missed = cluster.write(600), behind.consensus.applied
    until(lambda: leader.consensus.statistics().begins > missed)
    cluster.received.clear()
    behind.start()
    behind.consensus.on_replaced.append(replaced)
    cluster.write(10)
    cluster.converge()
    assert replaced.called
    assert any(isinstance(message, InstallSnapshot) for message in cluster.received)
    assert behind.state.volume.epoch >= epoch + 10
    behind.kill()
    cluster.write(10)
    behind.start()
    cluster.converge()


@simulated
def test_a_snapshot_install_interrupted_by_a_crash_completes_on_restart():
    """The crash leaves the snapshot's record in the log and the old state in the store."""
    cluster = Cluster(3, policy=_SMALL_LOG)
    leader, _, behind = cluster.nodes
    behind.kill()
    cluster.write(400)
    until(lambda: leader.consensus.statistics().begins > 150)
    with patch.object(SqliteStore, "write_replacement", lambda *_: current_process().exit(-9)):
        behind.start()
        assert behind.daemon.wait(30) == -9
    with isolated([behind.host]):
        behind.start()
        assert behind.consensus.applied > 150
    cluster.converge()


@simulated
def test_a_log_cut_preserves_term_vote_and_membership():
    """The cut is the start of a mirror's log, and is correct even right after a restart."""
    cluster = Cluster(3)
    for node in cluster.nodes:
        node.kill()
        node.start()
        consensus, recovery = node.consensus, Recovery(LogIndex(0))
        until(lambda: consensus.is_even)  # noqa: B023 - called here
        recovery.add(1, consensus.cut())
        assert (recovery.hard_state.term, recovery.hard_state.vote) == (consensus.term, consensus._node.vote)
        assert recovery.configurations[-1].configuration == consensus.members
        assert recovery.base_index == consensus.applied


@simulated
def test_a_follower_whose_store_is_behind_applies_backpressure():
    """This bounds its memory. The leader retries, and the follower eventually has everything."""
    cluster, recovered = Cluster(3), trio.Event()
    slow = cluster.nodes[2]

    async def stall():
        async with slow.consensus._durability.flushing:
            await recovered.wait()

    slow.spawn(stall)
    sleep(0.5)
    cluster.converge()
    slow.state.store.put(b"large", bytes(65 << 20))
    assert slow.consensus.is_behind
    applied = slow.consensus.applied
    cluster.write(200)
    sleep(1)  # a follower that the commits do not need may get them late
    assert slow.consensus.applied == applied
    slow.state.store.delete(b"large")
    slow.consensus._store.mark_applied(applied)
    slow.call(recovered.set)
    cluster.converge()


@pytest.mark.parametrize("case", sampled([(0, "log"), (0, "mark"), (2, "log"), (2, "mark")], 4), ids=str)
@simulated
def test_a_member_with_a_full_disk_drops_out_and_catches_up(case):
    cluster, (position, file) = Cluster(3), case
    member = cluster.nodes[position]
    consensus = member.consensus
    target = (consensus._wal, "append") if file == "log" else (consensus._high_water_mark, "keep")
    with patch.object(*target, side_effect=(NoSpace if file == "log" else DiskFull)("no space left")):
        cluster.leader().submit(OpenEpoch())
        until(lambda: consensus.is_stalled)
        applied = consensus.applied
        cluster.leader(but=member)
        until(lambda: not consensus.leads)
        cluster.write(50)
        assert consensus.applied == applied
    cluster.converge()
    assert member.is_up


@simulated
def test_a_follower_acks_after_its_sync_but_a_leader_sends_entries_before_its_sync_and_commits_before_applying():
    """The commit index is sent that early if a follower's client waits for it."""
    override(_FAST_SYNC_S, 0.0)
    cluster, sent, are_synced = Cluster(2), [], []
    leader, follower = cluster.nodes
    calls = type(leader.consensus._outbox)

    def record(outbox, messages, send=calls.send):
        consensus = cluster.current.consensus
        for message in messages:
            if isinstance(message, AppendReply | VoteReply):
                are_synced.append(consensus._wal.synced_sequence == consensus._wal.appended_sequence)
            elif isinstance(message, Append):
                sent.append((message, consensus._wal.synced_sequence, consensus.applied))
        send(outbox, messages)

    calls.send = record
    cluster.write(300)
    assert set(are_synced) == {True}
    sleep(0.5)
    sent.clear()
    index, before = leader.consensus.applied + 1, leader.consensus._wal.synced_sequence
    leader.call(leader.consensus.propose, [Command(1, SetAttributes(ROOT))], [2])
    until(lambda: follower.consensus.applied >= index)
    assert next(synced for message, synced, _ in sent if message.entries) == before
    assert next(applied for message, _, applied in sent if message.commit >= index) < index


@pytest.mark.parametrize("slowdown", sampled([5.0, 0.1], 2))
@simulated
def test_shrinking_to_one_node_completes_pending_work(slowdown):
    """Even with slow disks, committed entries are applied, waiting reads complete, and fsync is honored."""
    override(_FAST_SYNC_S, 0.0)
    cluster, results, durable = Cluster(2), [], []
    leader, Membership.step = cluster.leader().consensus, proceed  # it would add the node again
    for node in cluster.nodes:
        node.data_disk.slowdown = slowdown

    def applied(_):
        written = leader._wal.appended_sequence
        leader.when_durable(lambda: durable.append(leader._wal.synced_sequence >= written))

    async def shrink():
        leader.change([MemberChange(ChangeKind.REMOVE, 2)])
        for _ in range(5):
            leader.reads.when_fresh(lambda: results.append(True), lambda: results.append(False), lease=False)
            leader.submit(Command(2, OpenEpoch()), applied)
            leader.pump()
            await trio.sleep(0.002)

    cluster.leader().call(shrink)
    until(lambda: leader.alone and leader.members_settled and len(results) == len(durable) == 5, 2)
    assert all(results + durable)
    assert leader.members.voters == (1,)
    assert leader.applied == leader.committed == leader._node.log.last_index


@simulated
def test_the_last_member_elects_itself_when_the_leader_is_removed_and_restarts_without_waiting_for_a_lease():
    """No other node can hold a lease, so `start()` returns as leader with everything applied."""
    cluster, Membership.step = Cluster(2), proceed
    first, second = cluster.nodes
    first.call(first.consensus.transfer, 2)
    until(lambda: second.consensus.leads)
    second.call(second.consensus.change, [MemberChange(ChangeKind.REMOVE, 2)])
    until(lambda: first.consensus.leads and first.consensus.alone and first.consensus.members_settled, 5)
    second.kill()
    cluster.write(10)
    first.kill()
    kind, logged, started = type(first.consensus), first.consensus.applied, []

    def record(consensus, start=kind.start):
        start(consensus)
        started.append((consensus.leads, consensus.applied, consensus.statistics().last))

    kind.start = record
    first.start()
    assert started == [(True, logged + 1, logged + 1)]
