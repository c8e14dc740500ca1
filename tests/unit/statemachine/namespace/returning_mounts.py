"""Sessions that end and return, and examples of their operations."""

from itertools import count

from dwd.model.identity import Identity
from dwd.model.ids import ROOT
from dwd.model.scope import Scope
from dwd.statemachine.schema.commands import (
    MakeNode,
    MakeNodes,
    OpenScopedSession,
    OpenSession,
    PurgeTrash,
    RecallLeases,
    ReclaimLease,
    RemoveDirectoryBy,
    ReserveName,
    ReserveSpace,
    RevokeLeases,
    SetAttributes,
    ShareDirectory,
    SuspendSession,
    TakeLease,
    UnlinkBy,
)
from dwd.statemachine.schema.constraint_commands import InodeConstraints, PutConstraints
from tests.unit.statemachine.volume import FILE, Volume

A, B = b"a" * 16, b"b" * 16
OPERATIONS = (SuspendSession(A), ReserveSpace(1 << 26, 1 << 40), ReclaimLease((1, 1 << 47), 20, 36))
OPERATIONS += (MakeNodes(((MakeNode(1, b"a", 2, FILE, 3, 4), 5),), ((SetAttributes(2, mtime=-1), 6),)),)
OPERATIONS += (ShareDirectory((1,), True, 4, 20), ReserveName(9, 1, b"a"))
SCOPE = Scope(Identity("web", 5, 6), 9, 7, True, True)
OPERATIONS += (OpenScopedSession(A, "host:/mnt", 1, scope=SCOPE),)
OPERATIONS += (PutConstraints((InodeConstraints(9, (1,), 8, 7, (0,), 2, (5, 6)),), (("case", "reason", 4),)),)
OPERATIONS += (UnlinkBy(1, b"a", 7), RemoveDirectoryBy(1, b"a", 7), PurgeTrash((b"0a",), (b"0b",), (b"0c",)))


class Mounts(Volume):
    """A volume with the sessions A and B."""

    def __init__(self):
        super().__init__()
        self._requests = count(1)
        for session in (A, B):
            self.do(OpenSession(session, "/mnt"))

    def request(self, session, operation, stamp=0):
        return self.outcome(operation, session, next(self._requests), 0, stamp)

    def write_lease(self):
        """Give A a lease on the root with four inode numbers; return its id and the first number."""
        first = self.next_number
        return self.request(A, TakeLease((ROOT,), True, 4, first)).value, first

    def revoke(self, lease):
        self.do(RecallLeases((lease,)))
        self.do(RevokeLeases((lease,)))

    def create(self, name, number):
        return self.request(A, MakeNode(ROOT, name, number, FILE, 0, 0), stamp=5)

    def suspend_and_resume(self):
        self.do(SuspendSession(A))
        self.do(OpenSession(A, "/mnt"))
