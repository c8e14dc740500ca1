"""What a group says while nothing is under way, which ticks may pass together, and who is told that an entry counts."""

from dwd.model.ids import NodeId
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.leader import QUIET_TICKS
from dwd.raft.node import Role
from dwd.raft.types import Append, Heartbeat, Message
from tests.unit.raft.cluster import Cluster

TICK = 100
LEASE = 10 * TICK


def settled(lease_ns: int = 0) -> Cluster:
    """Three nodes, of which node 1 leads and has told the others all."""
    cluster = Cluster(3, lease_ns=lease_ns)
    cluster.elect(1)
    cluster.tick(30, step_ns=TICK)
    cluster[1].propose([b"a"])
    cluster.settle()
    cluster.tick(1 + QUIET_TICKS, step_ns=TICK)
    return cluster


def said(cluster: Cluster) -> list[Message]:
    """What node 1 says at its next tick."""
    cluster[1].tick(cluster[1]._member._clock.now + TICK)
    cluster.turn(1)
    sent = [message for message in cluster.network if message.sender == 1]
    cluster.settle()
    return sent


def heartbeats(cluster: Cluster, ticks: int) -> int:
    """How many times it said that it lives."""
    return sum(any(isinstance(message, Heartbeat) for message in said(cluster)) for _ in range(ticks))


def test_leader_of_a_quiet_group_speaks_each_third_tick() -> None:
    """So often that a follower hears it three times before it would stand."""
    assert 3 * QUIET_TICKS <= ELECTION_TICKS
    assert heartbeats(settled(), 10 * QUIET_TICKS) == 10


def test_leader_speaks_each_tick_while_a_follower_lacks_something() -> None:
    """What was sent may be lost, and is only sent again when the follower answers."""
    cluster = settled()
    cluster.isolate(3)
    cluster[1].propose([b"b"])
    cluster.settle()
    assert heartbeats(cluster, 5) == 5
    cluster.heal()
    said(cluster)
    said(cluster)
    assert cluster[3].log.committed == cluster[1].log.last_index
    assert heartbeats(cluster, 2 * QUIET_TICKS) <= 3


def test_leader_speaks_each_tick_while_somebody_waits_to_read() -> None:
    """An answer to a round may be lost."""
    cluster = settled()
    cluster.isolate(2, 3)
    cluster[1].read_index()
    cluster.turn(1)
    assert heartbeats(cluster, 4) == 4


def test_all_are_told_within_a_tick_what_counts() -> None:
    """Nobody waits for it; a heartbeat brings it all the same, and then the group is quiet again."""
    cluster = settled()
    cluster[1].propose([b"b"], ())
    cluster.settle()
    assert cluster[1].log.committed == cluster[1].log.last_index
    assert cluster[2].log.committed == cluster[3].log.committed == cluster[1].log.last_index - 1
    said(cluster)
    assert cluster[2].log.committed == cluster[3].log.committed == cluster[1].log.last_index
    assert cluster.members[2].state == cluster.members[3].state == (b"a", b"b")
    assert heartbeats(cluster, QUIET_TICKS) == 1


def test_who_waits_is_told_at_once() -> None:
    """And only who waits."""
    cluster = settled()
    cluster[1].propose([b"b"], (NodeId(3),))
    cluster[1].propose([b"c"], ())
    cluster.settle()
    last = cluster[1].log.last_index
    assert [cluster[number].log.committed for number in (1, 2, 3)] == [last, last - 2, last - 1]
    cluster[1].propose([b"d"], ())
    cluster.settle()
    assert cluster.members[3].state == (b"a", b"b", b"c")  # by the entry behind it
    cluster[1].propose([b"e"])
    cluster.settle()
    assert all(cluster.members[number].state[-2:] == (b"d", b"e") for number in (2, 3))


def test_next_entry_tells_what_counts() -> None:
    """Under load nobody needs to be told by anything else."""
    cluster = settled()
    cluster[1].propose([b"b"], ())
    cluster.settle()
    cluster[1].propose([b"c"], ())
    cluster.turn(1)
    sent = [message for message in cluster.network if isinstance(message, Append)]
    assert {message.commit for message in sent} == {cluster[1].log.last_index - 1}


def test_ticks_that_may_pass_together_do_nothing() -> None:
    """But the last of them: then a leader speaks, and a follower that heard nothing stands."""
    cluster = settled()
    for _ in range(20):
        idle = cluster[1].idle_ticks
        assert 0 <= idle < QUIET_TICKS
        for _ in range(idle):
            assert said(cluster) == []
        said(cluster)
    follower = cluster[3]
    idle_at: list[int] = []
    while follower.role is Role.FOLLOWER:
        idle_at.append(follower.idle_ticks)
        follower.tick()
        cluster.turn(3)
    assert idle_at[0] >= QUIET_TICKS  # its leader is heard before it wakes
    assert all(idle < len(idle_at) - number for number, idle in enumerate(idle_at))  # none of them is the last
    assert idle_at[-ELECTION_TICKS // 2 :] == [0] * (ELECTION_TICKS // 2)
    assert (follower.role, follower.idle_ticks) == (Role.PRE_CANDIDATE, 0)


def test_tick_behind_an_entry_is_awaited() -> None:
    """It says when the entry came: so long a new leader waits, for it may be somebody's lease."""
    cluster = settled(LEASE)
    assert cluster[3].idle_ticks > 0
    cluster[1].propose([b"b"], ())
    cluster.settle()
    assert cluster[3].idle_ticks == 0
    cluster[3].tick()
    assert cluster[3].idle_ticks > 0


def test_no_tick_is_idle_while_something_is_under_way() -> None:
    """A lost answer is noticed at the next one; a follower that reads asks for the lease at each."""
    cluster = settled(LEASE)
    cluster.isolate(3)
    cluster[1].propose([b"b"])
    cluster.settle()
    assert cluster[1].idle_ticks == 0
    cluster.heal()
    cluster.tick(2 * QUIET_TICKS, step_ns=TICK)
    assert cluster[2].idle_ticks > 0
    cluster[2].lease_read(0)
    cluster[1].lease_read(0)
    assert (cluster[2].idle_ticks, cluster[1].idle_ticks) == (0, 0)
