"""The two kinds of expected error.

A `Refusal` is caused by the request: it cannot be granted, nothing was changed, and repeating it gives the same result.
A `Fault` is caused by the environment: a disk, peer or file failed, and the message says which one and what to do. Bugs
raise `InvariantViolated` (dwd.model.invariants) instead.

Error codes are public. Scripts compare them, so their meanings never change. Only the outer layers
(dwfs.fuse.errno_map, dwd.cli, dwd.servers) translate them into an errno, an exit code or an HTTP status.
"""

import errno
from typing import ClassVar


class DwError(Exception):
    """The base class of expected errors: a stable code, and a message that gives the cause and remedy."""

    code: ClassVar[str] = "error"
    errno: ClassVar[int] = errno.EIO


class Refusal(DwError):
    """The request was rejected and nothing was changed."""

    code = "refused"
    errno = errno.EINVAL


class Fault(DwError):
    """A disk, peer or file failed. Retrying may help."""

    code = "fault"


class NamespaceRefusal(Refusal):
    """A file operation failed under POSIX rules. The instance carries the errno that POSIX specifies."""

    code = "namespace-refused"

    def __init__(self, number: int, detail: str = "") -> None:
        super().__init__(f"{errno.errorcode.get(number, number)} {detail}".rstrip())
        self.number = number


class BadRequest(Refusal):
    """A message is malformed or violates the protocol. Invalid user input raises a plain `Refusal` instead."""

    code = "bad-request"


class BadConfig(Refusal):
    """A setting or command-line value is invalid."""

    code = "bad-config"


class NotPermitted(Refusal):
    """The calling user lacks permission for the operation."""

    code = "not-permitted"
    errno = errno.EPERM


class Unauthenticated(Refusal):
    """The token or access key is missing, unknown, expired or revoked."""

    code = "unauthenticated"
    errno = errno.EACCES


class VolumeMismatch(Refusal):
    """A directory or brick belongs to a different volume, node or location."""

    code = "volume-mismatch"


class FormatTooNew(Refusal):
    """The data was written by a newer version and must not be modified by this one."""

    code = "format-too-new"


class DataBusy(Refusal):
    """Another daemon is using this data directory."""

    code = "data-busy"
    errno = errno.EBUSY


class Standby(Refusal):
    """Another daemon serves the volume whose log is in PostgreSQL."""

    code = "standby"


class NoSpace(Refusal):
    """The volume does not have enough free space."""

    code = "no-space"
    errno = errno.ENOSPC


class UnknownBrick(Refusal):
    """No brick has this id, or the brick was removed."""

    code = "unknown-brick"


class BrickInUse(Refusal):
    """The brick still holds data or is still working, so removing or replacing it requires force."""

    code = "brick-in-use"


class NotSafe(Refusal):
    """The operation would lose data or reduce its protection. The message says how much. It can be forced."""

    code = "not-safe"


class TooSmall(Refusal):
    """A directory has too little space for the data it must hold."""

    code = "too-small"


class UpgradeBlocked(Refusal):
    """The cluster version cannot be raised, because a node is offline or runs an older release."""

    code = "upgrade-blocked"


class NothingToDo(Refusal):
    """The request refers to an operation that is not in progress."""

    code = "nothing-to-do"


class NotServed(Refusal):
    """The node is configured not to provide this service, or not at this address."""

    code = "not-served"


class NotLeader(Refusal):
    """This node is not the leader of its group. Only the leader may propose commands."""

    code = "not-leader"
    errno = errno.EAGAIN


class Overloaded(Refusal):
    """Too many operations are in progress. Nothing was changed; retry later."""

    code = "overloaded"
    errno = errno.EAGAIN


class RateLimited(Refusal):
    """The user has sent too many queries in a short time."""

    code = "rate-limited"


class SqlDenied(Refusal):
    """A query is not a single SELECT statement, or uses a table or function that is not allowed."""

    code = "sql-denied"


class SqlInvalid(Refusal):
    """A query has an error, or its values do not match its placeholders."""

    code = "sql-invalid"


class SqlLimit(Refusal):
    """A query, or the tables that it needs, exceeded a limit on time, memory or size."""

    code = "sql-limit"


class BadToken(Refusal):
    """A join token is malformed, unknown, expired or already used."""

    code = "bad-token"
    errno = errno.EPERM


class NameTaken(Refusal):
    """Another node in the cluster already has this name."""

    code = "name-taken"
    errno = errno.EEXIST


class NotFound(Refusal):
    """No snapshot, backup, job or other named object has that name."""

    code = "not-found"


class UnknownNode(Refusal):
    """No node has this name or id, or the node was removed."""

    code = "unknown-node"
    errno = errno.ENOENT


class UnknownRegion(Refusal):
    """No region has this name or id, or the region was removed."""

    code = "unknown-region"
    errno = errno.ENOENT


class UnknownConflict(Refusal):
    """No conflict has this id. It may have been resolved, or one of its files removed."""

    code = "unknown-conflict"
    errno = errno.ENOENT


class QuorumAtRisk(Refusal):
    """The operation would leave too few voters for a quorum. The message names the offline ones."""

    code = "quorum-at-risk"


class NodesUnavailable(Refusal):
    """The operation requires every node, and some are unavailable. The message names them."""

    code = "nodes-away"


class RegionRefused(Refusal):
    """The operation would mix two regions' data or lose data held by only one. The message gives the cause."""

    code = "region-refused"


class NotTrusted(Refusal):
    """A certificate is not from this cluster, does not match the node presenting it, or is not currently valid."""

    code = "not-trusted"
    errno = errno.EPERM


class RegionNotTrusted(NotTrusted):
    """A remote region does not recognize this region's CA: this region was removed or has only just joined."""

    code = "shut-out"


class NotAMember(Refusal):
    """The node was removed from the cluster or belongs to a different one."""

    code = "not-a-member"
    errno = errno.EPERM


class HistoryForked(Refusal):
    """A node or region has continued from an old copy of a log, and conflicts with the newer copy."""

    code = "history-forked"


class ReplicaDiverged(Refusal):
    """A node's state has diverged from the majority of replicas and must not be served."""

    code = "replica-diverged"


class ProtocolMismatch(Refusal):
    """Two daemons have no protocol version in common."""

    code = "protocol-mismatch"
    errno = errno.EPROTONOSUPPORT


class BrickFault(Fault):
    """A brick is missing, read-only or returning I/O errors."""

    code = "brick-fault"


class ShardMissing(BrickFault):
    """An expected shard is missing from a brick. The brick itself may be healthy or gone."""

    code = "shard-missing"


class CorruptShard(Fault):
    """A shard does not match its checksums, or is not the expected shard."""

    code = "corrupt-shard"


class ObjectArchived(Fault):
    """An object store has moved an object to an archive, from which it must be restored before it can be read."""

    code = "object-archived"


class SegmentLost(Fault):
    """Fewer than k shards of a segment can be read."""

    code = "segment-lost"
    is_outage = False  # its bucket has failed to answer, so the data may still exist
    is_transient = False  # its bricks have only just stopped responding, so the read is worth repeating


class DataMissing(Fault):
    """Some of a file's data has not been replicated to this region."""

    code = "bytes-missing"


class Stalled(Fault):
    """Background work that the caller is waiting for is making no progress. The work is not canceled."""

    code = "stalled"


class CorruptWal(Fault):
    """A WAL record that may have been acknowledged is corrupt. It is never skipped or truncated."""

    code = "corrupt-wal"


class WalFault(Fault):
    """A WAL write or sync failed. The file's contents are now unknown, so the process exits."""

    code = "wal-fault"


class DatabaseUnavailable(Fault):
    """The PostgreSQL database that keeps the log cannot be reached, or refuses a statement."""

    code = "database-unavailable"


class Fenced(Fault):
    """Another daemon has taken over the volume, so this one exits."""

    code = "fenced"


class CorruptStore(Fault):
    """The state store, or a record in it, is corrupt."""

    code = "corrupt-store"


class StoreFailed(Fault):
    """The state store could not be read or written. The process exits and recovers from what is on disk."""

    code = "store-failed"


class DiskFull(StoreFailed):
    """A write to the data directory failed for lack of space. It changed nothing, and may be repeated."""

    code = "disk-full"
    errno = errno.ENOSPC


class AuditDamaged(Fault):
    """An audit log or its export was altered, truncated or corrupted."""

    code = "audit-damaged"


class Unreachable(Fault):
    """The daemon did not reply before the timeout."""

    code = "unreachable"
    errno = errno.EIO
    may_have_run = True  # false if this process never sent the request


class CorruptIdentity(Fault):
    """The identity file, which names the volume in a data directory, cannot be read."""

    code = "corrupt-identity"


class WrongKey(Refusal):
    """The key of an encrypted volume or backup is missing, unusable or not the right one."""

    code = "wrong-key"
    errno = errno.EACCES


class ExtraMissing(Refusal):
    """An optional dependency is not installed."""

    code = "extra-missing"


class ToolFailed(Fault):
    """An external program or service gave no usable result."""

    code = "tool-failed"


class DecryptionFailed(Fault):
    """Encrypted data does not authenticate, although its checksum matches."""

    code = "decryption-failed"


def is_disk_full(error: OSError) -> bool:
    """Return whether a system call failed because the device or the user's quota on it is full."""
    return error.errno in {errno.ENOSPC, errno.EDQUOT}


def store_failure(path: object, error: OSError) -> StoreFailed:
    """Translate the failure to write a file in the data directory."""
    return (DiskFull if is_disk_full(error) else StoreFailed)(f"{path}: {error.strerror}")


def is_exhaustion(error: BaseException | None) -> bool:
    """Return whether an error, or its cause, means that the process ran out of descriptors. No disk is at fault."""
    cause = error if isinstance(error, OSError) or error is None else error.__cause__
    return isinstance(cause, OSError) and cause.errno in {errno.EMFILE, errno.ENFILE}


def is_unresponsive(error: BaseException) -> bool:
    """Return whether an error's cause is that a node or disk did not reply, which says nothing about its data."""
    cause = error.__cause__
    return isinstance(cause, OSError) and cause.errno in {errno.EHOSTUNREACH, errno.ETIMEDOUT}


def first_error(error: BaseException) -> BaseException:
    """Return the first error of a group that contains only expected errors. Anything else is returned unchanged."""
    if isinstance(error, BaseExceptionGroup) and error.split(DwError)[1] is None:
        return first_error(error.exceptions[0])
    return error
