"""The command line's side of dwd.operations.backup.core.source_protocol."""

import os
import socket
import threading
import zlib
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from dwd.cli.admin_client import AdminConnection, open_admin
from dwd.daemon.unlocking import unlock
from dwd.model.errors import DwError, Fault, NotFound, Refusal, Unreachable
from dwd.model.ids import LogIndex, SegmentId
from dwd.model.quantities import parse_duration
from dwd.operations.backup.core.source_protocol import (
    CHECKPOINT_NAME,
    LENGTH,
    READY,
    SOCKET_NAME,
    Finish,
    ReadCut,
    ReadSegments,
    SourceRequest,
)
from dwd.operations.backup.io.create import Checkpoint, check_volume, write_backup
from dwd.operations.backup.io.encryption import backup_key
from dwd.operations.backup.io.repository import ShowProgress, open_repository
from dwd.operations.backup.io.signing import signing_key
from dwd.partitions.core.cuts import groups_with_data
from dwd.partitions.io.cut_files import open_cut
from dwd.security.compliance.core.rules import BUCKET_REMEDY
from dwd.security.compliance.enforcement import check_storage_tls
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.keyring import key_of
from dwd.system.host.data_dir import read_identity
from dwd.system.host.durable_files import file_errors
from dwd.system.host.key_source import source_of
from dwd.system.host.mounted_paths import read_origin
from dwd.system.host.mountinfo import MountPoint, covering_mount, list_mounts
from dwd.system.host.unix_socket import connect
from dwd.system.net.s3_session import endpoint_tls_problem
from dwd.wire.admin.backup import BACKUP_CREATE, BACKUP_KEY, BackupCreateReport, BackupCreateRequest, BackupKeyRequest
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.protocol import Failed, Progress, failed
from dwd.wire.admin.reports import Report

_SEGMENT_S_MAX: Final = 300  # the wait for one segment
_OUTCOME_S: Final = 10.0  # the wait for the daemon's explanation of a disconnect

_ReportT = TypeVar("_ReportT", bound=Report)


class _Disconnected(Unreachable):
    """The daemon has closed the connection for segments."""


class _AdminCall(threading.Thread):
    """The admin call that lasts as long as the backup."""

    def __init__(self, connection: AdminConnection, request: BackupCreateRequest) -> None:
        super().__init__(daemon=True)
        self._connection = connection
        self._request = request
        self.ready = threading.Event()  # the checkpoint exists, or the call has ended
        self.outcome: BackupCreateReport | Failed | None = None

    def run(self) -> None:
        try:
            self.outcome = self._connection.call(BACKUP_CREATE, self._request, self._on_progress)
        except DwError as error:
            self.outcome = failed(error)
        finally:
            self.ready.set()

    def wait_ended(self) -> BackupCreateReport | Failed | None:
        self.join(_OUTCOME_S)
        return self.outcome

    def _on_progress(self, progress: Progress) -> None:
        if progress.text == READY:
            self.ready.set()


class _SegmentSource:
    """The connection for segments."""

    def __init__(self, connected: socket.socket, *, skips_lost: bool) -> None:
        self._skips_lost = skips_lost
        self._socket = connected

    def send(self, request: SourceRequest) -> None:
        body = msgspec.msgpack.encode(request)
        try:
            self._socket.sendall(LENGTH.pack(len(body)) + body)
        except OSError as error:
            raise _Disconnected(f"lost the connection to the daemon: {error.strerror}") from error

    def read(self, segments: Sequence[SegmentId]) -> Iterator[bytes]:
        self.send(ReadSegments(tuple(segments), self._skips_lost))
        for _ in segments:
            yield self._receive(*LENGTH.unpack(self._receive(LENGTH.size)))

    def fetch_cut(self, group: int) -> str:
        self.send(ReadCut(group))
        while not (name := self._receive(*LENGTH.unpack(self._receive(LENGTH.size)))):
            pass
        return name.decode()

    def _receive(self, length: int) -> bytes:
        received = b""
        while len(received) < length:
            try:
                chunk = self._socket.recv(length - len(received), socket.MSG_WAITALL)
            except OSError as error:
                raise _Disconnected(f"lost the connection to the daemon: {error.strerror}") from error
            if not chunk:
                raise _Disconnected("the daemon closed the connection during the backup")
            received += chunk
        return received


def create(
    data: Path, location: str, request: BackupCreateRequest, show: ShowProgress, *, temporary: bool = False
) -> BackupCreateReport | Failed:
    """Back up the volume that a running daemon serves. Raises Refusal, Fault.

    A `temporary` copy is signed with a throwaway key, and the volume does not record it as a backup.
    """
    wait_s = parse_duration(request.wait)
    with open_admin(data) as connection:  # the target is not touched unless the daemon will serve this caller
        if isinstance(refused := connection.call(BACKUP_KEY, BackupKeyRequest(), show), Failed):
            return refused
    identity = read_identity(data)
    if identity is None:
        raise NotFound(f"{data} contains no volume")
    unlock(data, None, identity)
    own_key, call_daemon = (
        backup_key(identity, source_of(request), location),
        None if temporary else partial(_call, data),
    )
    if not temporary and "://" not in location:
        check_directory(data, location)
    with ExitStack() as stack:
        repository = stack.enter_context(open_repository(location, streams=False, create=True))
        check_volume(repository, identity)
        stack.enter_context(repository.locked(wait_s, exclusive=False))
        key = Ed25519PrivateKey.generate() if temporary else signing_key(data)
        call = _AdminCall(stack.enter_context(open_admin(data)), request)
        show(Progress(0, 0, "", "writing a checkpoint"))
        created_ns = repository.begin_backup()
        call.start()
        call.ready.wait()
        if call.outcome is not None:
            return call.outcome
        root, index = stack.enter_context(open_cut(data / "store" / CHECKPOINT_NAME))
        offered = _open_offered(stack, data, root)
        if "://" in location:
            check_storage_tls(root, endpoint_tls_problem(), BUCKET_REMEDY)
        try:
            source = _SegmentSource(stack.enter_context(_connect(data)), skips_lost=not temporary)
            groups = stack.enter_context(closing(_group_cuts(data, root, source, offered)))
            journal = data / "store" / f"sealed-{zlib.crc32(os.fsencode(location)):08x}"
            checkpoint = Checkpoint(
                identity,
                root,
                index,
                created_ns,
                source.read,
                key_of(identity.volume),
                own_key,
                call_daemon,
                groups,
                journal,
            )
            report = write_backup(repository, checkpoint, key, show, full=request.full)
        except _Disconnected:
            if (outcome := call.wait_ended()) is None:
                raise
            return outcome
        with suppress(_Disconnected):  # the backup is complete even if the daemon cannot record it
            without_paths = msgspec.structs.replace(report, damaged_files=())  # they may exceed a request
            source.send(Finish(key.public_key().public_bytes_raw(), without_paths, temporary))
        outcome = call.wait_ended()
        warnings = outcome.warnings if isinstance(outcome, BackupCreateReport) else report.warnings
        return msgspec.structs.replace(report, warnings=warnings)  # an older daemon drops the fields that it lacks


def _open_offered(stack: ExitStack, data: Path, root: State) -> dict[int, tuple[State, LogIndex]]:
    """Open the cuts that a daemon of release 0.2.0 writes in advance, because it does not know ReadCut."""
    paths = {group: data / "store" / f"{CHECKPOINT_NAME}.{group}" for group in groups_with_data(root)}
    return {group: stack.enter_context(open_cut(path, root)) for group, path in paths.items() if path.exists()}


def _group_cuts(
    data: Path, root: State, source: _SegmentSource, offered: dict[int, tuple[State, LogIndex]]
) -> Generator[tuple[State, LogIndex], None, None]:
    for group in groups_with_data(root):
        with ExitStack() as stack:
            yield offered.get(group) or stack.enter_context(open_cut(data / "store" / source.fetch_cut(group), root))


def _call(data: Path, command: AdminCommand[Request, _ReportT], request: Request) -> _ReportT:
    with open_admin(data) as connection:  # an idle connection would be closed during a slow upload
        reply = connection.call(command, request, lambda _: None)
    if isinstance(reply, Failed):
        raise Fault(reply.message)
    return reply


def check_directory(data: Path, location: str) -> None:
    """Refuse a target that is on the volume itself, or probably on a disk that is not mounted."""
    path = Path(os.path.realpath(location))
    mount = covering_mount(path, list_mounts())
    if mount is not None and mount.is_dwfs and _is_mount_of(data, mount):
        raise Refusal(f"{location} is on the volume itself, and would be lost with it; choose another location")
    if not path.parent.exists():
        raise NotFound(f"{path.parent} does not exist; mount its disk, or create the directory")


def _is_mount_of(data: Path, mount: MountPoint) -> bool:
    if os.path.realpath(mount.source) == os.path.realpath(data):
        return True
    with file_errors(mount.path):
        origin, identity = read_origin(mount), read_identity(data)
    return origin is not None and identity is not None and origin.volume == identity.volume


def _connect(data: Path) -> socket.socket:
    try:
        return connect(data / "store", SOCKET_NAME, _SEGMENT_S_MAX)
    except OSError as error:
        raise _Disconnected(f"{data}: cannot connect to the daemon for segments: {error.strerror}") from error
