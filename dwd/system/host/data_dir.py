"""A node's data directory (DATA): its identity, lock and layout.

identity      the volume's identity (dwd.codec.volume_identity)
lock          held by the daemon that owns the directory
wal/          the write-ahead log
store/        the state store
snapshots/    state store snapshots for other nodes, if any (dwd.storage.metastore.snapshot_files)
              and slo-history (dwd.monitoring.slo.core.file_format), because earlier releases refuse unknown top-level
              names
mirrors       the current set of metadata mirrors, if any (dwd.codec.mirror_set)
reach         high-water marks of this node's term and log length (dwd.codec.high_water_mark)
restored/     an incomplete replacement for a damaged log and state store
renewed/      the completed replacement; if a power failure interrupts its installation, the next start resumes it
damaged/      the log and state store that were most recently replaced
damaged.N/    those that were replaced earlier, kept by `dwd recover`
unshipped/    local changes that never reached another region (dwd.geo.io.unshipped_store)
groups/N/     the data directory of this node's replica of group N (dwd.daemon.group_node)
bricks/       the bricks, unless they were placed elsewhere
diverged      marks a replica that diverged and must not be started (dwd.storage.metastore.diverged_file)
alerts        alerts, their history and silences (dwd.monitoring.alerting.io.state_file)
audit/        the audit log (dwd.security.audit.io.directory)
backup.key    the key that signs this node's backups (dwd.operations.backup.io.signing)
database      the PostgreSQL database that keeps the log, if any (dwd.storage.metastore.database_file)
key-source    where the root key of an encrypted volume comes from (dwd.system.host.key_source)
upgrade/      the journal of the latest rolling upgrade, and the installation that it selected
drills/       the reports of recovery drills (dwd.operations.backup.io.run_records)
runbooks/     the operator's runbooks, and the runs of all runbooks in history/
cve/          imported advisories, exceptions and the latest vulnerability scans (dwd.security.cve.io.store)
security-audit  the latest security audit (dwd.security.posture.io.store)
baselines     what anomaly detection has learned
mutes         temporarily muted health findings
http.port     the most recently used HTTP port
dwd.sock, mount.sock, dwd.toml, dwd.log, dwfs.log
"""

import errno
import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, Self

import attrs

from dwd.codec.mirror_set import MirrorSet, encode_mirror_set
from dwd.codec.volume_identity import VolumeIdentity, decode_identity, encode_identity
from dwd.model.errors import CorruptIdentity, DataBusy, FormatTooNew, StoreFailed, VolumeMismatch, store_failure
from dwd.model.escaping import shown_name
from dwd.model.partition_ids import GROUPS
from dwd.ports import BrickSpace
from dwd.system.host.devices import device_of, free_inodes
from dwd.system.host.durable_files import make_directories, read_small, replace_file, sync_directory, sync_names
from dwd.system.host.installation import UPGRADE
from dwd.system.host.key_source import KEY_SOURCE
from dwd.system.host.space_reserve import SpaceReserve

ADMIN_SOCKET: Final = "dwd.sock"
MOUNT_SOCKET: Final = "mount.sock"
PEER_SOCKET: Final = "peer.sock"  # this and the following are in a group's data directory
GROUP_ADMIN_SOCKET: Final = "admin.sock"  # not dwd.sock, because commands must go through the root group
GROUP_CONTROL_SOCKET: Final = "control.sock"
MUTES: Final = "mutes"  # see dwd.daemon.operator_files
DIVERGED: Final = "diverged"  # see dwd.storage.metastore.diverged_file
BUDGET: Final = "budget"  # see dwd.daemon.operator_files
BACKUP_KEY: Final = "backup.key"  # see dwd.operations.backup.io.signing
DATABASE: Final = "database"  # see dwd.storage.metastore.database_file
ALERTS: Final = "alerts"
AUDIT: Final = "audit"
CVE: Final = "cve"
SECURITY_AUDIT: Final = "security-audit"
BASELINES: Final = "baselines"  # see dwd.daemon.wiring.anomalies
SLO_HISTORY: Final = "snapshots/slo-history"
DRILLS: Final = "drills"
RUNBOOKS: Final = "runbooks"
HTTP_PORT: Final = "http.port"  # see dwd.system.net.http_listener
_IDENTITY: Final = "identity"
_LOCK: Final = "lock"
LOGS: Final = ("dwd.log", "dwd.log.1", "dwfs.log", "dwfs.log.1")
_SET: Final = "mirrors"
_HIGH_WATER_MARK: Final = "reach"
_RESTORED: Final = "restored"
_RENEWED: Final = "renewed"
_DAMAGED: Final = "damaged"
_WAL: Final = "wal"
_STORE: Final = "store"
_SNAPSHOTS: Final = "snapshots"
CACHE: Final = "cache"  # of data read from a bucket
_KNOWN_NAMES: Final = frozenset(
    {
        *(_LOCK, _IDENTITY + ".new", _SET, _SET + ".new", _RESTORED, _RENEWED, _DAMAGED),
        *(_HIGH_WATER_MARK, _HIGH_WATER_MARK + ".new", _SNAPSHOTS, "dwd.toml", "dwd.toml.new", "bricks", CACHE),
        *(DATABASE, DATABASE + ".new", KEY_SOURCE, KEY_SOURCE + ".new", AUDIT),
        *(BASELINES, BASELINES + ".new"),
        *(GROUPS, PEER_SOCKET, GROUP_ADMIN_SOCKET, GROUP_CONTROL_SOCKET),
        *(ALERTS, ALERTS + ".new"),
        *(UPGRADE, "unshipped", "cluster", "cluster.new"),  # see dwd.system.pki.cluster_dir
        *(BUDGET, BUDGET + ".new", BACKUP_KEY, BACKUP_KEY + ".new", DRILLS, RUNBOOKS, CVE),
        *(SECURITY_AUDIT, SECURITY_AUDIT + ".new"),
        *(DIVERGED, HTTP_PORT, MUTES, MUTES + ".new", ADMIN_SOCKET, MOUNT_SOCKET, "lost+found", *LOGS),
    }
)


def group_directory(data: Path, group: int) -> Path:
    """Return the data directory of a node's replica of a group other than the root group."""
    return data / GROUPS / str(group)


def stored_groups(data: Path) -> set[int]:
    """Return the groups that have a directory in a node's data directory. Blocks."""
    return {int(path.name) for path in (data / GROUPS).glob("[1-9]*") if path.name.isdecimal()}


class DataDirectory:
    """An existing data directory, locked by this process until close()."""

    def __init__(self, path: Path, lock: int) -> None:
        self.path: Final = path
        self.reserve: Final = SpaceReserve(path)
        self._lock = lock

    @classmethod
    def open(cls, path: Path) -> Self:
        """Lock the data directory, creating it if necessary.

        Raises:
            DataBusy: another daemon holds the lock.
            VolumeMismatch: the directory contains unrelated files.
            StoreFailed: the directory cannot be created or written.
        """
        try:
            make_directories(path)
            if not (path / _IDENTITY).exists():
                sync_names(path)  # the directory itself may be new and not yet durable
            lock = os.open(path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise _unwritable(path, error.strerror) from error
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(lock)
            raise DataBusy(
                f"data directory {path}: in use by another dwd; stop it first (dwd stop --data {path})"
            ) from error
        return cls(path, lock)

    def close(self) -> None:
        """Release the reserved space and the lock."""
        self.reserve.close()
        os.close(self._lock)

    def identity(self) -> VolumeIdentity | None:
        """Return the volume's identity, or None if the directory holds no volume yet.

        Raises:
            VolumeMismatch: the directory contains unrelated files.
            CorruptIdentity, FormatTooNew: the identity cannot be read.
        """
        return read_identity(self.path)

    def put_identity(self, identity: VolumeIdentity) -> None:
        """Durably store the volume's identity. Raises Fault."""
        self._replace(self.path / _IDENTITY, encode_identity(identity))

    @property
    def wal(self) -> Path:
        """The WAL directory."""
        return self.path / _WAL

    @property
    def store(self) -> Path:
        """The state store's database file."""
        return self.path / _STORE / "namespace.db"

    @property
    def snapshots(self) -> Path:
        """The directory of the state store snapshots that are served to other nodes."""
        return self.path / _SNAPSHOTS

    @property
    def in_cluster(self) -> bool:
        """Whether the node belongs to a cluster or is about to."""
        return (self.path / "cluster").is_dir()

    @property
    def high_water_mark(self) -> Path:
        """The file that holds the high-water marks, separately from the log."""
        return self.path / _HIGH_WATER_MARK

    @property
    def set(self) -> Path:
        """The file that lists the current metadata mirrors."""
        return self.path / _SET

    def put_set(self, mirrors: MirrorSet) -> None:
        """Durably store the set of metadata mirrors. Raises StoreFailed."""
        self._replace(self.set, encode_mirror_set(mirrors))

    def _replace(self, path: Path, content: bytes) -> None:
        try:
            self.reserve.write(lambda: replace_file(path, content))
        except OSError as error:
            raise store_failure(path, error) from error

    def begin_restoring(self) -> "RestorePaths":
        """Create an empty staging directory for a replacement log and state store. Raises StoreFailed."""
        new = self.path / _RESTORED
        with _store_errors(new):
            shutil.rmtree(new, ignore_errors=True)
            (new / _STORE).mkdir(parents=True, mode=0o700)
        return RestorePaths(new / _WAL, new / _STORE / self.store.name)

    def end_restoring(self) -> None:
        """Install the staged log and state store, moving the old ones to damaged/. Raises StoreFailed.

        The replacement is atomic: if a power failure interrupts it, finish_restoring() completes it.
        """
        new = self.path / _RESTORED
        with _store_errors(self.path):
            for directory in (*sorted(new.iterdir()), new):
                sync_directory(directory)
            shutil.rmtree(self.path / _DAMAGED, ignore_errors=True)
            new.rename(self.path / _RENEWED)
            sync_directory(self.path)
        self.finish_restoring()

    def finish_restoring(self) -> None:
        """Install a completely staged replacement, if there is one. Raises StoreFailed."""
        new, damaged = self.path / _RENEWED, self.path / _DAMAGED
        if not new.is_dir():
            return
        with _store_errors(self.path):
            damaged.mkdir(mode=0o700, exist_ok=True)
            for name in (_STORE, _WAL):
                if not (new / name).exists():
                    continue  # already installed, or not being replaced
                if (self.path / name).exists():
                    shutil.rmtree(damaged / name, ignore_errors=True)
                    (self.path / name).rename(damaged / name)
                (new / name).rename(self.path / name)
            sync_directory(self.path)
            shutil.rmtree(new, ignore_errors=True)

    def brick(self, written: str) -> Path:
        """Resolve a brick path as stored in the identity."""
        return self.path / written

    @property
    def disk(self) -> int:
        """A number that is equal for directories on the same disk. Raises StoreFailed."""
        try:
            return device_of(self.path).failure_domain
        except OSError as error:
            raise StoreFailed(f"cannot access {self.path}: {error.strerror}") from error

    def space(self) -> BrickSpace:
        """Return the capacity and free space of the metadata device. Raises StoreFailed."""
        try:
            found = os.statvfs(self.path)
            device = device_of(self.path).space
        except OSError as error:
            raise StoreFailed(f"data directory {self.path}: {error.strerror}") from error
        return BrickSpace(
            found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize, device, inodes=free_inodes(found)
        )

    def wal_bytes(self) -> int:
        """Return the total size of the WAL files in bytes. Raises StoreFailed."""
        total = 0
        try:
            for file in self.wal.glob("*.wal"):
                with suppress(FileNotFoundError):  # another thread may be deleting old files
                    total += file.stat().st_size
        except OSError as error:
            raise StoreFailed(f"{self.wal}: {error.strerror}") from error
        return total


@attrs.frozen
class RestorePaths:
    """The staging paths for a replacement log and state store."""

    wal: Path
    store: Path


@contextmanager
def _store_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StoreFailed(f"{path}: {error.strerror}") from error


def check_writable(directory: Path) -> None:
    """Raise StoreFailed if DataDirectory.open() would, without creating anything."""
    nearest = next(path for path in (directory, *directory.absolute().parents) if os.path.lexists(path))
    if not nearest.is_dir():
        raise _unwritable(directory, os.strerror(errno.ENOTDIR))
    if not os.access(nearest, os.W_OK | os.X_OK):
        raise _unwritable(directory, f"{nearest} is not writable")


def _unwritable(directory: Path, cause: str | None) -> StoreFailed:
    return StoreFailed(f"data directory {directory}: {cause}; specify a writable directory")


def holds_remains(directory: Path) -> bool:
    """Return whether a directory contains only the remains of a volume that lost its identity."""
    return _names(directory) <= _KNOWN_NAMES | {_WAL, _STORE, _IDENTITY}


def _names(directory: Path) -> set[str]:
    return {name for name in os.listdir(directory) if not name.startswith(f"{_DAMAGED}.")}


def read_identity(directory: Path) -> VolumeIdentity | None:
    """Like DataDirectory.identity(), but without holding the directory's lock."""
    path = directory / _IDENTITY
    try:
        if not path.exists():
            _check_no_foreign_files(directory)
            return None
        return decode_identity(read_small(path))
    except CorruptIdentity as fault:
        raise CorruptIdentity(f"{path}: {fault}; restore it from a backup") from fault
    except FormatTooNew as refusal:
        raise FormatTooNew(f"{path}: {refusal}") from refusal
    except OSError as error:
        raise CorruptIdentity(f"{path}: {error.strerror}") from error


def _check_no_foreign_files(directory: Path) -> None:
    foreign = sorted(_names(directory) - _KNOWN_NAMES)
    if foreign:
        examples = ", ".join(shown_name(os.fsencode(name)) for name in foreign[:3])
        raise VolumeMismatch(
            f"data directory {directory} contains {examples}, but no volume; specify an empty directory, or restore "
            f"{directory / _IDENTITY}"
        )
