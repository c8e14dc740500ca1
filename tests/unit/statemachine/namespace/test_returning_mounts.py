"""Suspended sessions, reclaimed leases and space grants (cluster version 7)."""

import errno

import pytest

from dwd.model.file_lock import FileLock, LockWait
from dwd.model.ids import ROOT
from dwd.model.protection import Protection
from dwd.model.space_grants import GRANT_BYTES_MAX
from dwd.model.units import GIB, MIB
from dwd.statemachine.namespace import leases, sessions
from dwd.statemachine.namespace.leases import FENCED, LEASED
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import (
    Command,
    OpenSession,
    PutLocks,
    ReclaimLease,
    RenewLocks,
    ReserveSpace,
    ReturnLeases,
    SetAttributes,
    SuspendSession,
    TakeLease,
    TakeNumbers,
    decode_command,
    encode_command,
)
from dwd.statemachine.schema.lock_table import LockVerdict
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.state import State
from tests.unit.statemachine.namespace.returning_mounts import OPERATIONS, SCOPE, A, B, Mounts
from tests.unit.statemachine.schema.version_2_examples import pinned

SETTINGS = records.RemovedSettings(Protection(4, 2), (8, 6), True)
ROWS = {
    "removal": (records.REMOVAL, records.RemovalRecord(9, 2, 0o100000, 3, 1, b"a", 5, 7, 4, True, SETTINGS)),
    "trashed": (records.ORPHAN, records.OrphanRecord(9, 8, 3)),
    "trash-usage": (records.TRASH_USAGE, records.TrashUsageRecord(9, 1, 3)),
    "scoped-session": (records.SESSION, records.SessionRecord(9, "/mnt", 5, 1, scope=SCOPE)),
    "shared-lease": (
        records.LEASE,
        records.LeaseRecord(9, 9, A, True, records.InodeLeaseState.HELD, (1,), reserved=(b"a",)),
    ),
    "granted-session": (records.SESSION, records.SessionRecord(9, "/mnt", 5, 1, 2, granted=1 << 26)),
    "suspended-session": (
        records.SESSION,
        records.SessionRecord(9, "/mnt", 5, 1, suspension=records.Suspension.LOST_LOCKS),
    ),
    "reclaimed-lease": (
        records.LEASE,
        records.LeaseRecord(9, 9, A, True, records.InodeLeaseState.HELD, (1,), reclaimed=True),
    ),
}


def test_encodings_have_not_changed():
    commands, rows = pinned("commands_v7_mounts.txt"), pinned("records_v7_mounts.txt")
    for operation in OPERATIONS:
        command, raw = Command(1, operation, A, 2, 1), commands[type(operation).__name__]
        assert (encode_command(command), decode_command(raw)) == (raw, command)
    for label, (table, row) in ROWS.items():
        assert (table.encode(row), table.decode(rows[label])) == (rows[label], row)


def test_a_suspended_session_holds_nothing_but_keeps_its_outcomes():
    volume = Mounts()
    _, first = volume.write_lease()
    volume.request(A, ReserveSpace(GRANT_BYTES_MAX, GIB))
    made = volume.create(b"f", first)
    request = volume.log[-1]
    volume.do(SuspendSession(A))
    assert [session for session, _ in volume.state.sessions()] == [B]
    assert (leases.table(volume.state).by_id, sessions.grants(volume.state)) == ({}, {})
    assert volume.create(b"g", first + 1) == Refused(errno.ESTALE)
    volume.do(OpenSession(A, "/mnt"))
    assert volume.outcome(request.operation, A, request.request, 0, 5) == made


def test_only_the_newest_suspended_sessions_are_kept(monkeypatch):
    monkeypatch.setattr(sessions, "SUSPENDED_SESSIONS_MAX", 1)
    volume = Mounts()
    volume.write_lease()
    for session in (A, B):
        volume.do(SuspendSession(session))
    assert [session for session, _ in volume.state.sessions(suspended=True)] == [B]
    assert not any(A in key for key in volume.rows())


@pytest.mark.parametrize("is_suspended", [False, True], ids=["revoked", "suspended"])
def test_a_fenced_session_replays_only_under_a_reclaimed_lease(is_suspended):
    volume = Mounts()
    other = volume.make(b"other").number
    lease, first = volume.write_lease()
    volume.create(b"applied", first)
    volume.suspend_and_resume() if is_suspended else volume.revoke(lease)
    assert volume.create(b"f", first + 1) == FENCED
    reader = volume.request(B, TakeLease((ROOT,), False)).value
    assert volume.request(A, ReclaimLease((ROOT,), first + 1, first + 2)) == LEASED
    volume.request(B, ReturnLeases((reader,)))
    assert [inode.number for inode in volume.request(A, ReclaimLease((ROOT,), first + 1, first + 2)).inodes] == [ROOT]
    assert volume.create(b"f", first + 1).inodes[0].number == first + 1
    assert volume.request(A, SetAttributes(other, mode=0), stamp=5) == FENCED
    assert volume.request(B, SetAttributes(first + 1, mode=0)) == LEASED
    assert leases.table(State(volume.store)).by_id == leases.table(volume.state).by_id


def test_a_replay_is_fenced_again_if_its_lease_is_revoked():
    volume = Mounts()
    lease, first = volume.write_lease()
    volume.revoke(lease)
    volume.revoke(volume.request(A, ReclaimLease((ROOT,), first, first + 1)).value)
    assert volume.create(b"f", first) == FENCED
    volume.request(A, ReclaimLease((ROOT,), first, first + 1))
    assert isinstance(volume.create(b"f", first), Done)


def test_inode_numbers_that_are_used_reserved_or_unissued_cannot_be_reclaimed():
    volume = Mounts()
    used = volume.make(b"used").number
    _, first = volume.write_lease()
    for number in (used, first, volume.next_number):
        assert volume.request(B, ReclaimLease((used,), number, number + 1)) == Refused(errno.EINVAL)


def test_locks_are_lost_by_a_suspension_which_still_allows_a_replay():
    volume = Mounts()
    locked = volume.make(b"locked").number
    volume.request(A, PutLocks(locked, (), (), LockWait(FileLock(1, False, True, 0, 9), True)))
    _, first = volume.write_lease()
    volume.suspend_and_resume()
    assert volume.request(A, RenewLocks()).value == LockVerdict.LOST
    assert volume.request(A, SetAttributes(locked, mode=0)) == FENCED
    volume.request(A, ReclaimLease((ROOT,), first, first + 1))
    assert isinstance(volume.create(b"f", first), Done)


def test_grants_come_from_the_space_that_others_have_not_been_granted():
    volume = Mounts()
    assert volume.request(A, ReserveSpace(GRANT_BYTES_MAX, 160 * MIB)).value == 32 * MIB
    assert volume.request(B, ReserveSpace(GRANT_BYTES_MAX, 160 * MIB)).value == 24 * MIB
    assert sessions.granted_to_others(State(volume.store), B) == 32 * MIB


def test_a_grant_shrinks_only_as_far_as_its_mount_requests():
    volume = Mounts()
    volume.request(A, ReserveSpace(GRANT_BYTES_MAX, GIB))
    assert volume.request(A, ReserveSpace(10 * MIB, 0)).value == 10 * MIB
    assert volume.request(A, ReserveSpace(20 * MIB, 0)).value == 10 * MIB


def test_a_fenced_exclusive_mount_reclaims_its_own_numbers_only_once():
    volume = Mounts()
    first = volume.request(A, TakeNumbers(volume.next_number, 10)).value
    assert volume.request(B, ReclaimLease((ROOT,), first, first + 2)) == Refused(errno.EINVAL)
    assert volume.request(A, ReclaimLease((ROOT,), first, first + 2)).value
    assert volume.create(b"replayed", first).inodes
    assert volume.create(b"again", first) == Refused(errno.ESTALE)
    assert volume.create(b"later", first + 2).inodes
