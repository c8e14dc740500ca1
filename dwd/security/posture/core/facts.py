"""What the collectors observe. Each rule needs one of these types. None of them holds a secret."""

from typing import Literal, TypeAlias

import attrs

from dwd.model.identity import Identity
from dwd.wire.admin.audit import LogRow, SinkRow
from dwd.wire.admin.cve import CveReport

ListenerKind: TypeAlias = Literal["peer", "metrics", "rest", "s3"]


@attrs.frozen
class FileMode:
    """The owner and mode of a file."""

    path: str
    uid: int
    mode: int
    forbidden: int  # the permission bits that it must not have


@attrs.frozen
class FileModes:
    """A group of files, which must belong to `owner` or to root."""

    owner: int
    files: tuple[FileMode, ...]


class Sockets(FileModes):
    """The daemon's Unix sockets."""


class DataFiles(FileModes):
    """The data directory and what it holds."""


class BrickFiles(FileModes):
    """The brick directories."""


class KeyFiles(FileModes):
    """The files that hold keys, tokens or passwords."""


class LogFiles(FileModes):
    """The log files."""


@attrs.frozen
class RootKey:
    """The root key of the volume."""

    since: int | None  # None: the volume is not encrypted


@attrs.frozen
class KeyLocation:
    """Where the root key is kept."""

    files: tuple[str, ...]  # empty: there is no key file
    same_disk: tuple[str, ...]  # the directories of the volume that share a disk with one of them


@attrs.frozen
class SegmentSample:
    """Segments that were read from the bricks."""

    sampled: int
    plaintext: tuple[int, ...]  # the ids of those that are not ciphertext under the volume key


@attrs.frozen
class Certificate:
    """A certificate in use."""

    name: str
    expires: float


@attrs.frozen
class Certificates:
    """The certificates of the node, its CAs and its listeners."""

    certificates: tuple[Certificate, ...]


@attrs.frozen
class Listener:
    """How a listening socket answered the probes."""

    kind: ListenerKind
    address: str
    is_loopback: bool
    has_tls: bool
    accepts_old_tls: bool  # TLS 1.0 or 1.1
    accepts_strangers: bool  # a request without a credential, or a certificate from no trusted CA
    expires: float | None = None  # of its certificate

    @property
    def name(self) -> str:
        """The listener as evidence names it."""
        return f"the {self.kind} listener at {self.address}"


@attrs.frozen
class Listeners:
    """The TCP listeners of the daemon and its gateways."""

    listeners: tuple[Listener, ...]


@attrs.frozen
class Accounts:
    """The users of the volume."""

    users: tuple[Identity, ...]
    without_expiry: tuple[str, ...]  # the users that have a credential that never expires
    unscoped: tuple[str, ...] = ()  # the users with the role `mount` whose mounts can read every file


@attrs.frozen
class JoinTokens:
    """The expiry times of the unused join tokens."""

    expires: tuple[float, ...]


@attrs.frozen
class AuditLogs:
    """The result of verifying the audit logs of all nodes."""

    logs: tuple[LogRow, ...] | None  # None: the cluster version has no audit log


@attrs.frozen
class AuditRetention:
    """How long audit records are kept."""

    days: int


@attrs.frozen
class Sinks:
    """The SIEM sinks."""

    sinks: tuple[SinkRow, ...]


@attrs.frozen
class CoreLimits:
    """The processes that handle plaintext."""

    checked: int
    dumping: tuple[str, ...]  # those whose core file size limit is not zero


@attrs.frozen
class MountFlags:
    """The kernel's options for each local mount point."""

    options: dict[str, frozenset[str]]


@attrs.frozen
class VulnerabilityScan:
    """The latest scan of the installed packages."""

    report: CveReport | None
    data_age_s: float | None


@attrs.frozen
class InstalledFiles:
    """The comparison of installed files with their RECORD hashes."""

    checked: int
    changed: tuple[str, ...]


@attrs.frozen
class Recoverability:
    """The times of the latest backup and the latest passed drill."""

    backup: int | None
    drill: int | None


@attrs.frozen
class Clock:
    """The agreement of this node's clock with the leader's."""

    has_peers: bool
    skew: tuple[str, ...]


@attrs.frozen
class Upgrade:
    """The state of upgrades."""

    version: int
    newest: int
    failures: tuple[str, ...]
