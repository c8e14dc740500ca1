"""When a mount relies on its leases, which it wishes for, and which it returns."""

from itertools import pairwise

import attrs

from dwd.model.ids import ROOT, InodeNumber, LeaseId, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import LEASE_TERM_S
from dwd.statemachine.schema.commands import MakeNode
from dwfs.cache.lease_policy import BUSY_S, PAUSE_S_MAX, PAUSE_S_MIN, STORM_RECALLS, UNCHANGED_S, LeasePolicy
from dwfs.cache.leases import IDLE_S, WRITE_IDLE_S, Lease, Leases

FILE = InodeNumber(2)
MAKE = MakeNode(ROOT, b"a", InodeNumber(0), 0o100644, 0, 0)


@attrs.define
class Mount:
    """Leases on a clock that a test moves."""

    now: float = 100.0
    leases: Leases = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.leases = Leases(lambda: self.now)

    def hold(self, *numbers: InodeNumber, writes: bool, lent: int = 0) -> Lease:
        """It was asked for just now."""
        first = InodeNumber(50)
        lease = Lease(LeaseId(len(self.leases) + 1), writes, numbers, 7, self.now, first, InodeNumber(first + lent))
        self.leases.add(lease, self.now)
        return lease


def inode(changed: int) -> Inode:
    """The file, in a revision."""
    return Inode(LogIndex(changed), FILE, 0o100644, 1, 0, 0, 0, 0, 0)


def test_a_lease_is_trusted_for_its_term_from_the_question() -> None:
    """A later grant says nothing of it; a renewal is wanted in time, and only when it is used."""
    mount = Mount()
    leases = mount.leases
    mount.hold(FILE, writes=True)
    assert leases.trusts(FILE)
    mount.now += 0.9 * LEASE_TERM_S
    assert not leases.wants_renewal
    assert 0 < leases.lifetime(FILE) < 0.11 * LEASE_TERM_S, "the kernel must not keep it beyond the term"
    assert leases.wants_renewal
    asked_at = mount.now
    mount.hold(ROOT, writes=False)
    mount.now += 0.2 * LEASE_TERM_S
    assert (leases.covers(FILE), leases.trusts(FILE), leases.to_write(FILE)) == (True, False, None)
    leases.renewed(asked_at)
    assert leases.trusts(FILE)
    mount.now = asked_at + LEASE_TERM_S
    assert not leases.trusts(FILE)


def test_what_was_asked_before_the_grant_is_not_covered() -> None:
    """Another may have changed it between."""
    mount = Mount()
    mount.hold(FILE, writes=False)
    assert (mount.leases.covers(FILE, 6), mount.leases.covers(FILE, 7)) == (False, True)


def test_read_leases_are_not_trusted_while_the_daemon_makes_a_change() -> None:
    """Others may see that before this mount has heard of it; what is leased to be written they cannot see."""
    mount = Mount()
    mount.hold(FILE, writes=False)
    mount.hold(ROOT, writes=True)
    mount.leases.changes_asked += 1
    assert (mount.leases.trusts(FILE), mount.leases.trusts(ROOT), mount.leases.trusts_all(ROOT)) == (False, True, False)


def test_what_ends_with_a_lease() -> None:
    """What was made under it, too; not what a later one has taken over."""
    mount = Mount()
    leases = mount.leases
    read, written = mount.hold(ROOT, FILE, writes=False), mount.hold(ROOT, writes=True, lent=1)
    leases.made(written)
    assert leases.lifetime(ROOT) > 0
    assert (leases.open(FILE), leases.open(FILE)) == (False, True)
    assert leases.remove(read) == [FILE]
    assert not leases.open(FILE)
    assert leases.remove(written) == [ROOT, 50]


def test_what_is_not_used_is_returned() -> None:
    """A write lease soon, for others would wait long if this mount died; all of them at last."""
    mount = Mount()
    read, written = mount.hold(ROOT, writes=False), mount.hold(FILE, writes=True)
    assert mount.leases.spare() == []
    mount.now += WRITE_IDLE_S + 1
    assert mount.leases.spare() == [written]
    mount.now += IDLE_S
    assert mount.leases.spare() == [read, written]


def test_the_oldest_go_when_there_are_too_many() -> None:
    """No more inodes are covered than are cached."""
    mount = Mount()
    held = [mount.hold(*map(InodeNumber, range(256 * i, 256 * i + 256)), writes=False) for i in range(194)]
    assert mount.leases.spare() == held[:14]


def test_a_read_lease_is_wished_for_what_stays_as_it_is() -> None:
    """Not for what is looked at once, and not for what another mount is at."""
    wishes = LeasePolicy()
    for revision in range(1, 10):
        wishes.seen(inode(revision), revision)
        wishes.seen(inode(revision), revision + UNCHANGED_S / 2)
    assert wishes.take() is None
    wishes.seen(inode(9), 9 + UNCHANGED_S)
    wish = wishes.take()
    assert wish is not None
    assert (wish.numbers, wish.writes, bool(wishes)) == ((FILE,), False, False)


def test_a_write_lease_is_wished_for_where_work_goes_on() -> None:
    """With numbers where something is made. A run of removals also leases the other entries."""
    mount = Mount()
    for _ in range(2):
        assert not mount.leases.wishes
        mount.leases.changed(MAKE)
        mount.now += 2 * BUSY_S
    wish = mount.leases.wishes.take()
    assert wish is not None
    assert (wish.numbers, wish.writes, wish.count > 0) == ((ROOT,), True, True)
    assert [mount.leases.wishes.removed(ROOT, now) for now in (0, 1, 1.1, 1.2)] == [False, False, False, True]


def test_who_fights_over_a_directory_backs_off() -> None:
    """Each pause is twice the last, up to a bound; after a calm time it is the shortest again."""
    wishes, asked = LeasePolicy(), []

    def fight(moments: range) -> None:
        for now in (moment * BUSY_S for moment in moments):
            wishes.changed(ROOT, now, makes=True)
            if wishes.take() is not None:
                asked.append(now)
                wishes.lost((ROOT,), now)

    fight(range(10_000))
    pauses = [later - earlier for earlier, later in pairwise(asked)]
    for number, pause in enumerate(pauses):
        assert 0 <= pause - min(PAUSE_S_MIN * 2**number, PAUSE_S_MAX) < 4 * BUSY_S
    assert pauses[-1] >= PAUSE_S_MAX
    asked.clear()
    fight(range(20_000, 20_030))
    assert asked[1] - asked[0] < 2 * PAUSE_S_MIN


def test_frequent_recalls_suspend_leasing_at_first_use():
    wishes = LeasePolicy()
    for now in range(STORM_RECALLS):
        wishes.recalled((), now)
    assert wishes.is_uncontended(FILE, STORM_RECALLS)
    for _ in range(STORM_RECALLS):
        wishes.recalled((), 20)
    assert [wishes.is_uncontended(FILE, now) for now in (21, 23)] == [False, True]


def test_an_inode_is_contended_after_its_second_recall():
    wishes, found = LeasePolicy(), []
    for now in (0, 10, 11):
        wishes.recalled((FILE,), now)
        found.append(wishes.is_uncontended(FILE, now))
    assert found == [True, True, False]
