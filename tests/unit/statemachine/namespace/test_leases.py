"""Leases as the log has them: what is granted, what waits, what is fenced, and their bytes."""

import errno
from itertools import count
from typing import get_args

import pytest

from dwd.model.cluster import NodeAdminState
from dwd.model.ids import ROOT, InodeNumber, LeaseId, LogIndex, NodeId, SessionId
from dwd.statemachine.cluster.version import DAEMON_LABEL, WITH_LEASES, WITH_SETTLING, all_apply_as, all_nodes_are
from dwd.statemachine.namespace import leases
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import (
    CloseSession,
    Command,
    FileData,
    LeaseOperation,
    Link,
    MakeNode,
    OpenSession,
    Operation,
    PutNode,
    Reap,
    RecallLeases,
    RemoveXattr,
    Rename,
    ReturnLeases,
    RevokeLeases,
    SetAttributes,
    SetXattr,
    StoreData,
    TakeLease,
    Unlink,
    decode_command,
    encode_command,
)
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord
from dwd.statemachine.schema.state import State
from tests.unit.statemachine.schema.test_formats import pinned
from tests.unit.statemachine.volume import DIRECTORY, FILE, Volume

A, B = SessionId(b"a" * 16), SessionId(b"b" * 16)
STAMP = 5


class Shared(Volume):
    """A volume with two sessions, a directory and a file in it."""

    def __init__(self) -> None:
        super().__init__()
        self.requests = count(1)
        for session in (A, B):
            self.do(OpenSession(session, "/mnt"))
        self.folder = self.make(b"d", DIRECTORY).number
        self.file = self.make(b"f", parent=self.folder).number

    def by(self, session: SessionId, operation: Operation, stamp: int = 0) -> Outcome:
        """A new request of a session."""
        return self.outcome(operation, session, next(self.requests), stamp=stamp)

    def take(self, session: SessionId, *numbers: InodeNumber, writes: bool, lent: int = 0) -> LeaseId:
        """A lease; 0: none."""
        done = self.by(session, TakeLease(numbers, writes, lent, self.next_number))
        assert isinstance(done, Done)
        return LeaseId(done.value)

    def revoke(self, lease: LeaseId) -> None:
        """Its holder has not answered."""
        self.do(RecallLeases((lease,)))
        self.do(RevokeLeases((lease,)))

    def changes_of_the_file(self) -> list[Operation]:
        """Every way to change it."""
        return [
            SetAttributes(self.file, mode=0o600),
            SetXattr(self.file, b"user.a", b"b"),
            RemoveXattr(self.file, b"user.a"),
            StoreData(None, (FileData(self.file, (), ((0, b"x"),)),)),
            StoreData(None, (FileData(self.file, mtime=9),)),
            Link(self.file, ROOT, b"other"),
            Unlink(self.folder, b"f"),
            Rename(self.folder, b"f", ROOT, b"g"),
            Rename(ROOT, b"d", self.folder, b"f"),
        ]


@pytest.mark.parametrize("writes", [False, True])
def test_nobody_else_changes_what_is_leased(writes: bool) -> None:
    """Such a command leaves no trace, not even in its session: the same request happens when the lease has gone."""
    volume = Shared()
    lease = volume.take(A, volume.file, writes=writes)
    before = volume.rows()
    for change in volume.changes_of_the_file():
        assert volume.outcome(change, B, 100) == leases.LEASED, change
    assert volume.rows() == before
    volume.by(B, ReturnLeases((lease,)))
    assert volume.outcome(Unlink(volume.folder, b"f"), B, 100) == leases.LEASED, "only its holder returns it"
    volume.by(A, ReturnLeases((lease,)))
    assert isinstance(volume.outcome(Unlink(volume.folder, b"f"), B, 100), Done)


def test_what_no_lease_is_in_the_way_of() -> None:
    """Its holder's own changes, when a file was read last, and a file in a directory that is leased."""
    volume = Shared()
    volume.take(A, volume.folder, writes=True)
    assert isinstance(volume.by(B, SetAttributes(volume.file, mode=0o600)), Done)
    volume.take(A, volume.file, writes=True)
    assert isinstance(volume.by(B, StoreData(None, (FileData(volume.file, atime=9),))), Done)
    assert isinstance(volume.by(A, Unlink(volume.folder, b"f")), Done)


def test_what_is_granted() -> None:
    """Many may read, one may write; of several inodes those that are free; none that somebody waits for."""
    volume = Shared()
    read = volume.take(A, volume.file, writes=False)
    assert volume.take(B, volume.file, writes=False)
    assert not volume.take(B, volume.file, InodeNumber(999), writes=True)
    part = volume.take(B, volume.file, volume.folder, writes=True)
    assert leases.table(volume.state).by_id[part].numbers == (volume.folder,)
    assert not volume.take(A, volume.folder, writes=False)
    volume.do(RecallLeases((read,)))
    assert not volume.take(B, volume.file, writes=False)


def test_none_is_granted_beyond_the_bounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node has all of them in memory."""
    monkeypatch.setattr(leases, "LEASES_MAX", 2)
    monkeypatch.setattr(leases, "LEASED_INODES_MAX", 3)
    volume = Shared()
    assert volume.take(A, ROOT, volume.file, writes=False)
    assert not volume.take(B, ROOT, volume.file, writes=False)
    assert volume.take(B, ROOT, writes=False)
    monkeypatch.setattr(leases, "LEASED_INODES_MAX", 100)
    assert not volume.take(B, volume.file, writes=False)


def test_a_session_has_few_leases_on_one_inode() -> None:
    """Thousands would take every replica minutes to remove."""
    volume = Shared()
    assert [bool(volume.take(A, ROOT, writes=False)) for _ in range(6)] == [True] * 4 + [False] * 2
    assert volume.take(B, ROOT, writes=False)


def test_a_lease_covers_what_is_made_under_its_numbers() -> None:
    """They are its holder's alone, each once, and no more than were lent."""
    volume = Shared()
    first = volume.next_number
    lease = volume.take(A, volume.folder, writes=True, lent=2)

    def make(session: SessionId, parent: InodeNumber, name: bytes, number: int) -> Outcome:
        return volume.by(session, MakeNode(parent, name, InodeNumber(number), FILE, 0, 0), STAMP)

    assert isinstance(make(A, volume.folder, b"new", first), Done)
    volume.by(A, Unlink(volume.folder, b"new"))
    volume.do(Reap((first,)))
    assert make(A, volume.folder, b"again", first) == make(B, ROOT, b"stolen", first + 1) == Refused(errno.ESTALE)
    assert leases.obstacles(volume.state, B, (first,), to_write=False) == {lease}
    assert not leases.obstacles(volume.state, B, (InodeNumber(first - 1), InodeNumber(first + 2)), to_write=True)
    assert volume.next_number == first + 2
    volume.check()


def test_who_has_lost_a_write_lease_is_fenced() -> None:
    """What it had answered or held back is refused, for good; others go on, and so does it once it has returned it."""
    volume = Shared()
    lease = volume.take(A, volume.folder, volume.file, writes=True)
    volume.do(RevokeLeases((lease,)))
    assert volume.by(B, Unlink(volume.folder, b"f")) == leases.LEASED, "only what was recalled is revoked"
    volume.revoke(lease)
    assert isinstance(volume.by(B, SetAttributes(volume.file, size=3)), Done)
    late = StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))
    assert volume.by(A, Unlink(volume.folder, b"f"), STAMP) == volume.outcome(late, A, 100) == leases.FENCED
    assert not volume.take(A, volume.file, writes=True)
    volume.by(A, ReturnLeases((lease,)))
    assert volume.outcome(late, A, 100) == leases.FENCED
    assert isinstance(volume.by(A, late), Done)


def test_late_bytes_land_where_nobody_else_has_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each time, whoever has read, renamed or set a mode; but nowhere if others have written to more than is kept."""
    monkeypatch.setattr(leases, "LEASE_INODES_MAX", 1)
    volume = Shared()
    others = [volume.make(name).number for name in (b"one", b"two")]
    volume.revoke(volume.take(A, volume.file, *others, writes=True))
    late = StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))
    for change in (
        StoreData(None, (FileData(volume.file, atime=9),)),
        Rename(volume.folder, b"f", ROOT, b"g"),
        SetAttributes(volume.file, mode=0o600),
    ):
        assert isinstance(volume.by(B, change), Done)
    for other in others:
        assert isinstance(volume.by(A, late), Done)
        volume.by(B, SetAttributes(other, size=5))
    assert volume.by(A, late) == leases.FENCED


@pytest.mark.parametrize("what", ["removed by another", "replaced by another", "its own chmod was refused"])
def test_late_bytes_are_refused_where_they_would_go_astray(what: str) -> None:
    """Into a file without a name they would be lost untold; into one that is not private yet, seen by all."""
    volume = Shared()
    volume.make(b"new")
    volume.revoke(volume.take(A, volume.file, writes=True))
    if what == "removed by another":
        volume.by(B, Unlink(volume.folder, b"f"))
    elif what == "replaced by another":
        volume.by(B, Rename(ROOT, b"new", volume.folder, b"f"))
    else:
        assert volume.by(A, SetAttributes(volume.file, mode=0o600), STAMP) == leases.FENCED
    assert volume.by(A, StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))) == leases.FENCED


def test_a_fence_takes_all_that_came_behind_it() -> None:
    """Also under a lease that stands: an unlink must not happen for a link that did not, nor bytes for a chmod."""
    volume = Shared()
    lost, stands = volume.take(A, ROOT, writes=True), volume.take(A, volume.folder, volume.file, writes=True)
    volume.revoke(lost)
    late = StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))
    assert volume.by(A, Link(volume.file, ROOT, b"kept"), STAMP) == leases.FENCED
    assert volume.by(A, Unlink(volume.folder, b"f"), STAMP) == volume.by(A, late) == leases.FENCED
    assert leases.table(volume.state).recalled == {stands}
    volume.by(A, ReturnLeases((lost, stands)))
    assert isinstance(volume.by(A, late), Done)
    assert isinstance(volume.by(A, Unlink(volume.folder, b"f"), STAMP), Done)


def test_leases_end_with_their_session_and_outlive_a_daemon() -> None:
    """A state that is read from its store has the same."""
    volume = Shared()
    volume.take(A, volume.file, writes=False)
    kept = volume.take(B, volume.folder, writes=True, lent=5)
    volume.do(RecallLeases((kept,)))
    volume.do(CloseSession(A))
    for table in (leases.table(volume.state), leases.table(State(volume.store))):
        assert (set(table.by_id), table.recalled, table.named) == ({kept}, {kept}, 1)
        assert (table.has_other_writers(A), table.has_other_writers(B)) == (True, False)


def test_none_while_a_node_may_not_know_of_them() -> None:
    """It would stop at the command. What a node knows is said by the session of its daemon."""
    volume = Shared()
    assert all_nodes_are(volume.state, WITH_LEASES)
    for node in map(NodeId, (1, 2)):
        volume.do(PutNode(node, f"n{node}", f"h:{node}", "", "", "", NodeAdminState.ACTIVE, witness=False))
    volume.do(OpenSession(SessionId(b"1" * 16), DAEMON_LABEL, NodeId(1), daemon=True))
    assert not all_nodes_are(volume.state, WITH_LEASES)
    volume.do(OpenSession(SessionId(b"2" * 16), "daemon", NodeId(2), daemon=True))
    volume.do(OpenSession(SessionId(b"3" * 16), DAEMON_LABEL, NodeId(2), daemon=True))
    assert not all_nodes_are(volume.state, WITH_LEASES)
    volume.do(CloseSession(SessionId(b"2" * 16)))
    assert all_nodes_are(volume.state, WITH_SETTLING)
    assert all_apply_as(volume.state, WITH_SETTLING)
    volume.do(CloseSession(SessionId(b"3" * 16)))
    volume.do(OpenSession(SessionId(b"4" * 16), "daemon 2", NodeId(2), daemon=True))
    assert all_nodes_are(volume.state, WITH_LEASES)
    assert not all_nodes_are(volume.state, WITH_SETTLING)
    assert not all_apply_as(volume.state, WITH_LEASES), "the older one does not know the other's label"


IDS = (LeaseId(7), LeaseId(1 << 40))
NUMBERS = (ROOT, InodeNumber(1 << 47))
COMMANDS = (TakeLease(NUMBERS, True, 16, InodeNumber(20)), ReturnLeases(IDS), RecallLeases(IDS), RevokeLeases(IDS))
LENT = (InodeNumber(20), InodeNumber(36), InodeNumber(22))
RECORD = LeaseRecord(LogIndex(9), IDS[0], A, True, InodeLeaseState.RECALLED, NUMBERS, *LENT, (ROOT,))


def test_bytes_have_not_changed() -> None:
    """Of the commands, and of table s."""
    assert tuple(map(type, COMMANDS)) == get_args(LeaseOperation)
    golden = pinned("commands_v1_leases.txt")
    assert golden == {type(one).__name__: encode_command(Command(5, one)) for one in COMMANDS}
    assert tuple(decode_command(raw).operation for raw in golden.values()) == COMMANDS
    assert pinned("records_v1_leases.txt") == {"s": records.LEASE.encode(RECORD)}
    assert records.LEASE.decode(records.LEASE.encode(RECORD)) == RECORD
