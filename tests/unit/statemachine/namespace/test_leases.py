"""Leases in the log: grants, blocked changes, fencing and encoding."""

import errno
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
    PutNode,
    Reap,
    RecallLeases,
    ReclaimLease,
    Rename,
    ReturnLeases,
    RevokeLeases,
    SetAttributes,
    StoreData,
    TakeLease,
    Unlink,
    decode_command,
    encode_command,
)
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord
from dwd.statemachine.schema.state import State
from tests.unit.statemachine.namespace.lease_volume import A, B, LeaseVolume
from tests.unit.statemachine.schema.examples import pinned
from tests.unit.statemachine.volume import FILE

STAMP = 5


@pytest.mark.parametrize("writes", [False, True])
def test_a_lease_blocks_changes_by_other_sessions(writes: bool) -> None:
    """A blocked command leaves no trace, even in its session, so the same request succeeds after the lease."""
    volume = LeaseVolume()
    lease = volume.take(A, volume.file, writes=writes)
    before = volume.rows()
    for change in volume.file_mutations():
        assert volume.outcome(change, B, 100) == leases.LEASED, change
    assert volume.rows() == before
    volume.by(B, ReturnLeases((lease,)))
    assert volume.outcome(Unlink(volume.directory, b"f"), B, 100) == leases.LEASED, "only its holder returns it"
    volume.by(A, ReturnLeases((lease,)))
    assert isinstance(volume.outcome(Unlink(volume.directory, b"f"), B, 100), Done)


def test_a_lease_does_not_block_unrelated_changes() -> None:
    """These are the holder's own changes, atime updates, and changes to a file in a leased directory."""
    volume = LeaseVolume()
    volume.take(A, volume.directory, writes=True)
    assert isinstance(volume.by(B, SetAttributes(volume.file, mode=0o600)), Done)
    volume.take(A, volume.file, writes=True)
    assert isinstance(volume.by(B, StoreData(None, (FileData(volume.file, atime=9),))), Done)
    assert isinstance(volume.by(A, Unlink(volume.directory, b"f")), Done)


def test_leases_allow_many_readers_or_one_writer() -> None:
    """A request for several inodes gets the free ones. An inode whose lease is being recalled is not granted."""
    volume = LeaseVolume()
    read = volume.take(A, volume.file, writes=False)
    assert volume.take(B, volume.file, writes=False)
    assert not volume.take(B, volume.file, InodeNumber(999), writes=True)
    partial_lease = volume.take(B, volume.file, volume.directory, writes=True)
    assert leases.table(volume.state).by_id[partial_lease].numbers == (volume.directory,)
    assert not volume.take(A, volume.directory, writes=False)
    volume.do(RecallLeases((read,)))
    assert not volume.take(B, volume.file, writes=False)


def test_no_lease_is_granted_beyond_the_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node keeps all leases in memory."""
    monkeypatch.setattr(leases, "LEASES_MAX", 2)
    monkeypatch.setattr(leases, "LEASED_INODES_MAX", 3)
    volume = LeaseVolume()
    assert volume.take(A, ROOT, volume.file, writes=False)
    assert not volume.take(B, ROOT, volume.file, writes=False)
    assert volume.take(B, ROOT, writes=False)
    monkeypatch.setattr(leases, "LEASED_INODES_MAX", 100)
    assert not volume.take(B, volume.file, writes=False)


def test_a_sessions_leases_on_one_inode_are_limited() -> None:
    """Thousands would take every replica minutes to remove."""
    volume = LeaseVolume()
    assert [bool(volume.take(A, ROOT, writes=False)) for _ in range(6)] == [True] * 4 + [False] * 2
    assert volume.take(B, ROOT, writes=False)


def test_a_lease_covers_inodes_created_with_its_lent_numbers() -> None:
    """Only the holder may use them, each once, and only within the lent range."""
    volume = LeaseVolume()
    first = volume.next_number
    lease = volume.take(A, volume.directory, writes=True, lent=2)

    def make(session: SessionId, parent: InodeNumber, name: bytes, number: int) -> Outcome:
        return volume.by(session, MakeNode(parent, name, InodeNumber(number), FILE, 0, 0), STAMP)

    assert isinstance(make(A, volume.directory, b"new", first), Done)
    volume.by(A, Unlink(volume.directory, b"new"))
    volume.do(Reap((first,)))
    assert make(A, volume.directory, b"again", first) == make(B, ROOT, b"stolen", first + 1) == Refused(errno.ESTALE)
    assert leases.obstacles(volume.state, B, (first,), to_write=False) == {lease}
    assert not leases.obstacles(volume.state, B, (InodeNumber(first - 1), InodeNumber(first + 2)), to_write=True)
    assert volume.next_number == first + 2
    volume.check()


def test_the_holder_of_a_revoked_write_lease_is_fenced() -> None:
    """Its speculative and buffered changes are refused for good. It resumes once it returns the lease."""
    volume = LeaseVolume()
    lease = volume.take(A, volume.directory, volume.file, writes=True)
    volume.do(RevokeLeases((lease,)))
    assert volume.by(B, Unlink(volume.directory, b"f")) == leases.LEASED, "only a recalled lease is revoked"
    volume.revoke(lease)
    assert isinstance(volume.by(B, SetAttributes(volume.file, size=3)), Done)
    late = StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))
    assert volume.by(A, Unlink(volume.directory, b"f"), STAMP) == volume.outcome(late, A, 100) == leases.FENCED
    assert not volume.take(A, volume.file, writes=True)
    volume.by(A, ReturnLeases((lease,)))
    assert volume.outcome(late, A, 100) == leases.FENCED
    assert isinstance(volume.by(A, late), Done)


def test_late_writes_are_accepted_if_no_other_session_wrote_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads, renames and chmods do not prevent them. All are refused once too many files were written to track."""
    monkeypatch.setattr(leases, "LEASE_INODES_MAX", 1)
    volume = LeaseVolume()
    others = [volume.make(name).number for name in (b"one", b"two")]
    volume.revoke(volume.take(A, volume.file, *others, writes=True))
    late = StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))
    for change in (
        StoreData(None, (FileData(volume.file, atime=9),)),
        Rename(volume.directory, b"f", ROOT, b"g"),
        SetAttributes(volume.file, mode=0o600),
    ):
        assert isinstance(volume.by(B, change), Done)
    for other in others:
        assert isinstance(volume.by(A, late), Done)
        volume.by(B, SetAttributes(other, size=5))
    assert volume.by(A, late) == leases.FENCED


@pytest.mark.parametrize("scenario", ["removed by another", "replaced by another", "its own chmod was refused"])
def test_late_writes_are_refused_if_they_would_be_lost_or_exposed(scenario: str) -> None:
    """They would be lost silently in an unlinked file, and readable by all in a file that is not yet private."""
    volume = LeaseVolume()
    volume.make(b"new")
    volume.revoke(volume.take(A, volume.file, writes=True))
    if scenario == "removed by another":
        volume.by(B, Unlink(volume.directory, b"f"))
    elif scenario == "replaced by another":
        volume.by(B, Rename(ROOT, b"new", volume.directory, b"f"))
    else:
        assert volume.by(A, SetAttributes(volume.file, mode=0o600), STAMP) == leases.FENCED
    assert volume.by(A, StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))) == leases.FENCED


def test_a_fence_also_refuses_the_sessions_later_changes() -> None:
    """This holds under a valid lease too: an unlink must not follow a refused link, nor data a refused chmod."""
    volume = LeaseVolume()
    revoked, valid = volume.take(A, ROOT, writes=True), volume.take(A, volume.directory, volume.file, writes=True)
    volume.revoke(revoked)
    late = StoreData(None, (FileData(volume.file, (), ((0, b"late"),)),))
    assert volume.by(A, Link(volume.file, ROOT, b"kept"), STAMP) == leases.FENCED
    assert volume.by(A, Unlink(volume.directory, b"f"), STAMP) == volume.by(A, late) == leases.FENCED
    assert leases.table(volume.state).recalled == {valid}
    volume.by(A, ReturnLeases((revoked, valid)))
    assert isinstance(volume.by(A, late), Done)
    assert isinstance(volume.by(A, Unlink(volume.directory, b"f"), STAMP), Done)


def test_leases_end_with_their_session_and_survive_a_restart() -> None:
    """A state reloaded from the store has the same leases."""
    volume = LeaseVolume()
    volume.take(A, volume.file, writes=False)
    kept = volume.take(B, volume.directory, writes=True, lent=5)
    volume.do(RecallLeases((kept,)))
    volume.do(CloseSession(A))
    for table in (leases.table(volume.state), leases.table(State(volume.store))):
        assert (set(table.by_id), table.recalled, table.named) == ({kept}, {kept}, 1)
        assert (table.has_other_writers(A), table.has_other_writers(B)) == (True, False)


def test_leases_require_support_on_every_node() -> None:
    """An older node would stop at the command. A node advertises its version in its daemon session's label."""
    volume = LeaseVolume()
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
    assert not all_apply_as(volume.state, WITH_LEASES), "the older node does not know the newer label"


IDS = (LeaseId(7), LeaseId(1 << 40))
NUMBERS = (ROOT, InodeNumber(1 << 47))
COMMANDS = (TakeLease(NUMBERS, True, 16, InodeNumber(20)), ReturnLeases(IDS), RecallLeases(IDS), RevokeLeases(IDS))
LENT = (InodeNumber(20), InodeNumber(36), InodeNumber(22))
RECORD = LeaseRecord(LogIndex(9), IDS[0], A, True, InodeLeaseState.RECALLED, NUMBERS, *LENT, (ROOT,))


def test_lease_encodings_are_unchanged() -> None:
    """Covers the commands and table s."""
    assert {*map(type, COMMANDS), ReclaimLease} == {*get_args(LeaseOperation)}
    golden = pinned("commands_v1_leases.txt")
    assert golden == {type(command).__name__: encode_command(Command(5, command)) for command in COMMANDS}
    assert tuple(decode_command(raw).operation for raw in golden.values()) == COMMANDS
    assert pinned("records_v1_leases.txt") == {"s": records.LEASE.encode(RECORD)}
    assert records.LEASE.decode(records.LEASE.encode(RECORD)) == RECORD
