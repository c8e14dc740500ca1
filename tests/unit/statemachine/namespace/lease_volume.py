"""A volume with sessions that take leases."""

from itertools import count

from dwd.model.ids import ROOT, InodeNumber, LeaseId, SessionId
from dwd.statemachine.schema.commands import (
    FileData,
    Link,
    OpenSession,
    Operation,
    RecallLeases,
    RemoveXattr,
    Rename,
    RevokeLeases,
    SetAttributes,
    SetXattr,
    StoreData,
    TakeLease,
    Unlink,
)
from dwd.statemachine.schema.outcomes import Done, Outcome
from tests.unit.statemachine.volume import DIRECTORY, Volume

A, B = SessionId(b"a" * 16), SessionId(b"b" * 16)


class LeaseVolume(Volume):
    """A volume with two sessions, a directory and a file in it."""

    def __init__(self) -> None:
        super().__init__()
        self.requests = count(1)
        for session in (A, B):
            self.do(OpenSession(session, "/mnt"))
        self.directory = self.make(b"d", DIRECTORY).number
        self.file = self.make(b"f", parent=self.directory).number

    def by(self, session: SessionId, operation: Operation, stamp: int = 0) -> Outcome:
        """Apply an operation as the session's next request."""
        return self.outcome(operation, session, next(self.requests), stamp=stamp)

    def take(self, session: SessionId, *numbers: InodeNumber, writes: bool, lent: int = 0) -> LeaseId:
        """Request a lease and return its id, or 0 if it is not granted."""
        done = self.by(session, TakeLease(numbers, writes, lent, self.next_number))
        assert isinstance(done, Done)
        return LeaseId(done.value)

    def revoke(self, lease: LeaseId) -> None:
        """Recall and revoke a lease, as when its holder does not respond."""
        self.do(RecallLeases((lease,)))
        self.do(RevokeLeases((lease,)))

    def file_mutations(self) -> list[Operation]:
        """Return one operation for each way to change the file."""
        return [
            SetAttributes(self.file, mode=0o600),
            SetXattr(self.file, b"user.a", b"b"),
            RemoveXattr(self.file, b"user.a"),
            StoreData(None, (FileData(self.file, (), ((0, b"x"),)),)),
            StoreData(None, (FileData(self.file, mtime=9),)),
            Link(self.file, ROOT, b"other"),
            Unlink(self.directory, b"f"),
            Rename(self.directory, b"f", ROOT, b"g"),
            Rename(ROOT, b"d", self.directory, b"f"),
        ]
