"""Followers that read under their leader's lease: what they are told, until when they may, who waits for whom."""

from dwd.model.ids import LogIndex, NodeId
from dwd.raft.configuration import ChangeKind, Configuration, MemberChange
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.leader import RECALL_TICKS
from dwd.raft.lease import LeaseClock
from dwd.raft.lease_grants import PENALTY_TICKS_MAX, FollowerLeaseGrants
from dwd.raft.node import Role
from dwd.raft.progress import Progress
from dwd.raft.types import Append, AppendReply, Heartbeat, TimeoutNow
from tests.unit.raft.cluster import Cluster

TICK = 100
LEASE = 10 * TICK
FOLLOWER = NodeId(3)


def now(cluster: Cluster, number: int) -> int:
    """A node's clock."""
    return cluster[number]._member._clock.now


def read(cluster: Cluster, number: int = FOLLOWER) -> LogIndex | None:
    """What a follower says to a read at its time; it asks the leader if it does not know, as a shell does."""
    index = cluster[number].lease_read(now(cluster, number))
    if index is None and cluster[number].leader:
        cluster[number].read_index()
    return index


def lent(size: int = 3) -> Cluster:
    """Nodes of which node 1 leads, has committed a command, and has lent its lease to node 3."""
    cluster = Cluster(size, lease_ns=LEASE)
    cluster.elect(1)
    cluster.tick(15, step_ns=TICK)
    cluster[1].propose([b"a"])
    cluster.settle()
    keep(cluster)
    assert read(cluster) == cluster[1].log.committed
    return cluster


def keep(cluster: Cluster, ticks: int = 4) -> None:
    """Time passes while somebody reads at node 3."""
    for _ in range(ticks):
        read(cluster)
        cluster.tick(step_ns=TICK)


def committed(cluster: Cluster) -> bool:
    """Whether all that node 1 has counts."""
    return cluster[1].log.committed == cluster[1].log.last_index


def test_nobody_who_does_not_read_is_lent_anything() -> None:
    """An idle group says nothing of leases, and writes nothing for them."""
    cluster = lent()
    cluster.tick(60, step_ns=TICK)
    last = cluster[1].log.last_index
    cluster.tick(30, step_ns=TICK)
    assert (cluster[1].log.last_index, cluster[1]._member.leading()._granting.is_out) == (last, False)


def test_one_read_now_and_then_is_not_worth_a_lease() -> None:
    """It is asked for, and keeps nobody's lease alive."""
    cluster = lent()
    cluster.tick(60, step_ns=TICK)
    for _ in range(10):
        assert read(cluster) is None
        cluster.tick(8, step_ns=TICK)


def test_lease_is_lent_as_long_as_somebody_reads() -> None:
    """It is lent anew with each heartbeat, and the leader's own is kept alive for it."""
    cluster = lent()
    for _ in range(60):
        assert read(cluster) is not None
        cluster.tick(step_ns=TICK)


def test_reader_says_before_what_it_has_taken_counts_that_it_does_not_know() -> None:
    """An entry in doubt may have been acknowledged: it is asked for, until it is applied here."""
    cluster = lent()
    cluster[1].propose([b"b"])
    cluster.turn(1)
    cluster.deliver(lambda message: message.to == FOLLOWER)
    assert read(cluster) is None
    cluster.settle()
    assert read(cluster) == cluster[1].log.committed
    assert cluster.members[FOLLOWER].state == (b"a", b"b")


def test_reader_catches_up_before_it_serves() -> None:
    """What came to count just before it was lent the lease was told to nobody: the grant says how far that was."""
    cluster = lent()
    cluster.tick(60, step_ns=TICK)
    read(cluster)
    read(cluster)
    cluster.tick(step_ns=TICK)  # it asks
    cluster[1].propose([b"b"])
    for _ in range(5):
        cluster.turn(1)
        cluster.turn(2)
        cluster.network = [m for m in cluster.network if m.to != FOLLOWER]
        cluster.deliver()
    assert committed(cluster)
    cluster[1].tick(now(cluster, 1) + TICK)
    cluster.turn(1)
    arrived = cluster.deliver(lambda message: message.to == FOLLOWER and isinstance(message, Heartbeat))
    assert any(isinstance(message, Heartbeat) and message.grant for message in arrived)
    assert read(cluster) is None
    cluster.settle()
    assert read(cluster) == cluster[1].log.committed


def test_nothing_counts_that_a_reader_has_not_taken() -> None:
    """A majority has it, and waits for the reader."""
    cluster = lent()
    cluster[1].propose([b"b"])
    cluster.turn(1)
    kept = [m for m in cluster.network if isinstance(m, Append) and m.to == FOLLOWER]
    cluster.network = [m for m in cluster.network if m not in kept]
    cluster.settle()
    assert cluster[1].progress[NodeId(2)].match == cluster[1].log.last_index
    assert not committed(cluster)
    cluster.network = list(kept)
    cluster.settle()
    assert committed(cluster)


def test_silent_reader_is_waited_for_until_its_time_is_over() -> None:
    """By then it serves nothing any more, and the others go on."""
    cluster = lent()
    cluster.isolate(FOLLOWER)
    cluster[1].propose([b"b"])
    cluster.settle()
    ticks = 0
    while not committed(cluster):
        assert ticks <= LEASE // TICK
        ticks += 1
        cluster.tick(step_ns=TICK)
    assert ticks > 1
    assert read(cluster) is None


def test_slow_reader_is_lent_nothing_for_a_while() -> None:
    """Its heartbeats are well, its disk is not: it must not hold up the others lease after lease."""
    cluster = lent()
    held: list[int] = []
    for tick in range(6 * LEASE // TICK):
        read(cluster)
        cluster[1].propose([b"%d" % tick])
        for _ in range(10):
            for number in cluster.members:
                cluster.turn(number)
            cluster.network = [m for m in cluster.network if not (isinstance(m, AppendReply) and m.sender == FOLLOWER)]
            cluster.deliver()
        held.append(not committed(cluster))
        for number in cluster.members:
            cluster[number].tick(now(cluster, number) + TICK)
    assert sum(held) <= LEASE // TICK + 2
    assert not any(held[-LEASE // TICK :])


def test_slow_reader_gives_back_what_it_was_lent() -> None:
    """Its disk hangs, it lives: the others go on within two ticks, and not when its time is over."""
    cluster = lent()
    cluster[1].propose([b"b"])
    ticks = 0
    while not committed(cluster):
        for number in cluster.members:
            cluster[number].tick(now(cluster, number) + TICK)
        for _ in range(10):
            for number in cluster.members:
                cluster.turn(number)
            cluster.network = [m for m in cluster.network if not (isinstance(m, AppendReply) and m.sender == FOLLOWER)]
            cluster.deliver()
        ticks += 1
    assert ticks <= 3
    assert read(cluster) is None


def test_penalty_is_doubled_and_bounded() -> None:
    """Whoever is late again and again is barred for longer each time."""
    clock, progress = LeaseClock(LEASE), Progress(LogIndex(1))
    granting = FollowerLeaseGrants(clock)
    pauses: list[int] = []
    pause = reached = 0
    for tick in range(1, 12 * PENALTY_TICKS_MAX):
        clock.tick(tick * TICK)
        granting.asked(FOLLOWER, tick)
        given = granting.tick(LEASE, LogIndex(reached), LogIndex(0), {FOLLOWER: progress})
        pause += 1
        if given:
            pauses.append(pause)
            pause = 0
            reached += 1  # which it will not have a tick later
        elif granting._readers[FOLLOWER].barred_ticks:
            progress.accepted(LogIndex(reached), LogIndex(0))
    longest = [pause for pause in pauses if pause > 1]
    assert longest[:3] == sorted(longest[:3])
    assert max(longest) >= PENALTY_TICKS_MAX - 1
    assert max(longest) <= PENALTY_TICKS_MAX + 2


def test_reader_that_is_removed_serves_nothing() -> None:
    """It has taken the entry that removes it, and will be told of none behind that."""
    cluster = lent()
    cluster[1].propose_change([MemberChange(ChangeKind.REMOVE, FOLLOWER)])
    cluster.settle()
    cluster.tick(LEASE // TICK + 2, step_ns=TICK)
    assert committed(cluster)
    assert FOLLOWER not in cluster[1].configuration.members
    for _ in range(10):
        assert read(cluster) is None


def test_reader_on_its_way_out_serves_nothing() -> None:
    """It has taken the entry that begins it; a leader that is left alone may start again and wait for nobody."""
    cluster = lent()
    cluster[1].propose_change([MemberChange(ChangeKind.REMOVE, NodeId(2)), MemberChange(ChangeKind.REMOVE, FOLLOWER)])
    cluster.settle()
    follower = cluster[FOLLOWER].log
    assert follower.applied == follower.last_index
    assert cluster[FOLLOWER].configuration.is_joint
    assert read(cluster) is None


def test_learner_of_a_sole_voter_serves_nothing() -> None:
    """Its removal leaves a group of one at once."""
    alone = Configuration((NodeId(1),), (), (FOLLOWER,))
    assert not alone.may_borrow(FOLLOWER)
    assert Configuration((NodeId(1), NodeId(2)), (), (FOLLOWER,)).may_borrow(FOLLOWER)


def test_reader_that_is_removed_and_does_not_know_is_waited_for() -> None:
    """Its removal counts when its time is over."""
    cluster = lent()
    cluster.isolate(FOLLOWER)
    cluster[1].propose_change([MemberChange(ChangeKind.REMOVE, FOLLOWER)])
    cluster.settle()
    while read(cluster) is not None:
        assert not committed(cluster)
        cluster.tick(step_ns=TICK)
        cluster.settle()
    cluster.tick(LEASE // TICK + 2, step_ns=TICK)
    assert committed(cluster)
    assert cluster[1]._member.leading()._granting._readers == {}


def test_learner_that_is_removed_and_does_not_know_is_waited_for() -> None:
    """It is no member by one entry, which it has not taken: that counts when its time is over."""
    cluster = lent()
    cluster[1].propose_change([MemberChange(ChangeKind.LEARNER, FOLLOWER)])
    cluster.settle()
    keep(cluster, 20)
    assert read(cluster) is not None
    cluster.isolate(FOLLOWER)
    cluster[1].propose_change([MemberChange(ChangeKind.REMOVE, FOLLOWER)])
    cluster.settle()
    waited = 0
    while read(cluster) is not None:
        assert not committed(cluster)
        cluster.tick(step_ns=TICK)
        waited += 1
    assert waited > 1
    cluster.tick(LEASE // TICK + 2, step_ns=TICK)
    assert committed(cluster)


def test_leader_that_comes_back_waits_for_whom_it_let_read() -> None:
    """Nobody else led meanwhile, so no entry of another says how long to wait."""
    cluster = lent()
    cluster.isolate(FOLLOWER)
    for _ in range(2 * ELECTION_TICKS):  # clocks stand still
        cluster[1].tick(now(cluster, 1))
    assert cluster[1].role is not Role.LEADER
    cluster.elect(1)
    assert cluster[1].term > cluster[FOLLOWER].term
    cluster[1].propose([b"b"])
    cluster.settle()
    assert read(cluster) is not None
    assert not committed(cluster)
    cluster.tick(LEASE // TICK + 2, step_ns=TICK)
    assert (committed(cluster), read(cluster)) == (True, None)


def test_hand_over_recalls_what_was_lent() -> None:
    """Readers give it back at once, and the successor waits for nobody."""
    cluster = lent()
    cluster[1].transfer(NodeId(2))
    cluster.turn(1)
    assert not [message for message in cluster.network if isinstance(message, TimeoutNow)]
    cluster.settle()
    cluster[2].propose([b"b"])
    cluster.turn(2)
    cluster.network = [message for message in cluster.network if message.to != FOLLOWER]
    cluster.settle()
    assert (cluster[2].role, cluster.members[2].state) == (Role.LEADER, (b"a", b"b"))
    assert read(cluster) is None


def test_hand_over_waits_a_moment_for_a_silent_reader_and_is_no_excuse_then() -> None:
    """The successor waits as it would for the leader's own lease."""
    cluster = lent()
    cluster.isolate(FOLLOWER)
    cluster[1].transfer(NodeId(2))
    said = []
    for _ in range(RECALL_TICKS):
        cluster.settle()
        cluster[1].tick(now(cluster, 1) + TICK)
        cluster.turn(1)
        said += [message.gives_up_lease for message in cluster.network if isinstance(message, TimeoutNow)]
    assert said == [False]
    cluster.settle()
    cluster[2].propose([b"b"])
    cluster.settle()
    assert (cluster[2].role, cluster.members[2].state) == (Role.LEADER, (b"a",))


def test_answer_to_an_older_recall_says_nothing() -> None:
    """It was lent the lease again since."""
    clock = LeaseClock(LEASE)
    clock.tick(TICK)
    granting, progress = FollowerLeaseGrants(clock), {FOLLOWER: Progress(LogIndex(1))}

    def lend() -> None:
        granting.asked(FOLLOWER, 1)
        assert granting.tick(LEASE, LogIndex(0), LogIndex(0), progress)

    lend()
    granting.recall_all()
    old = granting.recalls[FOLLOWER]
    lend()
    granting.returned(FOLLOWER, old)
    assert granting.is_out
    granting.recall_all()
    granting.returned(FOLLOWER, old)
    assert granting.is_out
    granting.returned(FOLLOWER, granting.recalls[FOLLOWER])
    assert not granting.is_out


def test_nothing_is_lent_during_a_hand_over() -> None:
    """The successor may be told to wait for nobody."""
    cluster = lent()
    cluster.cut |= {(1, 2), (2, 1)}
    cluster[1].propose([b"b"])
    cluster.settle()
    cluster[1].transfer(NodeId(2))
    said = []
    for _ in range(3):
        read(cluster)
        cluster[1].tick(now(cluster, 1) + TICK)
        cluster.turn(1)
        said += [m.grant for m in cluster.network if isinstance(m, Heartbeat)]
        cluster.settle()
    assert set(said) == {None}


def test_nothing_is_lent_behind_a_hand_over_that_failed() -> None:
    """Whom it asked to stand may still do so, and would wait for nobody."""
    cluster = lent()
    cluster.tick(60, step_ns=TICK)
    cluster[1].transfer(NodeId(2))
    cluster.turn(1)
    (late,) = [message for message in cluster.network if isinstance(message, TimeoutNow)]
    assert late.gives_up_lease
    cluster.network.clear()
    cluster.tick(ELECTION_TICKS + 1, step_ns=TICK)
    assert (cluster[1].role, cluster[1].transferee) == (Role.LEADER, None)
    for _ in range(10):
        assert read(cluster) is None
        cluster[1].propose([b"b"])
        cluster.tick(step_ns=TICK)


def test_what_is_lent_ends_with_the_leaders_lease() -> None:
    """Both are cut off together: what the others agree on counts when neither serves reads any more."""
    cluster = lent(5)
    keep(cluster, 20)
    cluster.isolate(1, FOLLOWER)
    made = now(cluster, 1)
    cluster[1].propose([b"never"])
    served = 0
    while cluster[1].role is Role.LEADER:
        keep(cluster, 1)
        if read(cluster) is not None:
            served = now(cluster, FOLLOWER)
    assert served < made + LEASE
