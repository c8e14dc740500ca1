"""Connection setup: connect, start the daemon if nothing is listening, and exchange Hello and Welcome.

A daemon that serves a different volume is rejected for the lifetime of the mount, because the kernel's state belongs to
the first volume. A path too long for a socket address is reached through /proc/self/fd.
"""

import logging
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import attrs
import trio

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.model.cluster import Address
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import BadRequest, DwError, NotPermitted, Refusal, Unauthenticated, Unreachable, VolumeMismatch
from dwd.model.ids import InodeNumber, RequestNumber, SessionId, VolumeId
from dwd.model.partition_ids import GROUPS
from dwd.model.units import KIB
from dwd.system.host.unix_socket import connect_at
from dwd.wire.messages import (
    PROTOCOL_VERSION,
    Failed,
    Hello,
    OpenGroup,
    OpenSnapshot,
    SnapshotOpened,
    Welcome,
    decode_reply,
    encode_message,
)
from dwfs.client.data_identity import IdentitySource
from dwfs.client.numbering import UNRECORDED_NUMBERING, Numbering
from dwfs.client.outages import may_connect_later
from dwfs.client.replies import failure_of
from dwfs.client.timeout_policy import HardMode
from dwfs.client.uploads import UploadTarget

_SOCKET_BUFFER_BYTES: Final = 4096 * KIB  # requested size; capped by net.core.wmem_max
_BACKOFF_MIN_S: Final = 0.05
_BACKOFF_MAX_S: Final = 1.0
_LOCKED_OUT_S: Final = 5.0  # retry interval for a rejected credential, which may be replaced in the token file
_CONCURRENT_START_S_MAX: Final = 30.0  # wait for a daemon started by another process to listen

log = logging.getLogger("dwfs.client")


class DaemonBusy(Refusal):
    """Nothing is listening, but another daemon holds the data directory, so none can be started."""

    code = "data-busy"


@attrs.frozen
class RemoteVolume:
    """The connection parameters of a volume on other hosts."""

    name: str  # for messages
    dial: Callable[[], Awaitable[socket.socket]]  # raises DwError
    dial_node: Callable[[Address], Awaitable[socket.socket]] | None = None  # also raises OSError
    identities: IdentitySource | None = None
    upload_targets: Mapping[socket.socket, UploadTarget] = attrs.field(factory=dict, eq=False)


@attrs.define
class OpenedSnapshot:
    """The snapshot that the root group has found by name. All later connections, to any group, ask for it by id."""

    id: int = 0


@attrs.frozen
class ClientOptions:
    """The daemon's address, the session identity and the call timeout."""

    path: Path  # of the daemon's socket
    session: SessionId
    label: str  # the mount point, for `dwd status`
    timeout: float  # seconds per call
    start_daemon: Callable[[], Awaitable[None]]  # called when nothing is listening
    welcomed: Callable[[], None] = lambda: None  # called after each handshake
    snapshot: str | None = None  # the name of the snapshot to read instead of the current files
    remote: RemoteVolume | None = None  # used instead of `path` and `start_daemon`
    ready: Callable[[], Awaitable[None]] | None = None  # awaited before each attempt to connect
    group: int = 0  # another group is reached at its own socket on this host, or else through the daemon
    opened: OpenedSnapshot = attrs.field(factory=OpenedSnapshot, eq=False)
    hard: HardMode | None = None  # None for a soft mount
    numbering: Numbering = UNRECORDED_NUMBERING
    volume: VolumeId | None = None  # of a session that an earlier process began
    retries_first: bool = False  # the first connection is retried without limit, like later ones

    @property
    def address(self) -> str:
        """The daemon's address, for messages."""
        daemon = str(self.path) if self.remote is None else self.remote.name
        return f"{daemon} (group {self.group})" if self.group else daemon


@attrs.frozen
class HelloState:
    """The fields of `Hello` that vary between connections."""

    next_request: RequestNumber
    holding: tuple[InodeNumber, ...]


@attrs.frozen
class Connection:
    """A connection that has completed the handshake."""

    socket: socket.socket
    reader: FrameReader
    welcome: Welcome
    pushed: tuple[Frame, ...]  # frames received together with the Welcome
    upload_target: UploadTarget | None = None


class Connector:
    """Factory for connections to the daemon of one volume."""

    def __init__(self, options: ClientOptions, hello_state: Callable[[], HelloState]) -> None:
        self._options = options
        self._path = options.address
        self._hello_state = hello_state
        self._volume = options.volume

    async def connect(self) -> Connection:
        """Connect, starting the daemon if nothing is listening.

        Raises:
            DwError: no daemon is running and none can be started, or the daemon refused the connection.
            VolumeMismatch: the daemon serves a different volume.
        """
        options, sock = self._options, None
        if options.ready is not None:
            await options.ready()
        if options.group and options.remote is None:
            with suppress(Unreachable):
                sock = self._try_connect(options.path.parent / GROUPS / str(options.group) / options.path.name)
        is_relayed = bool(options.group) and sock is None
        if sock is None:
            sock = self._try_connect() if options.remote is None else await options.remote.dial()
        if sock is None and not options.group:
            sock = await self._start()
        if sock is None:
            raise Unreachable(f"no daemon is listening on {self._path}; see dwd.log in the same directory")
        try:
            if is_relayed:
                await self._open_group(sock)
            return await self._handshake(sock)
        except BaseException:
            sock.close()
            raise

    async def connect_first(self, refused: Callable[[DwError], None]) -> Connection:
        """Like connect(), but retry once if the connection is closed, as it is by a standby that takes over.

        A hard mount that is already serving waits out an outage.
        """
        if self._options.retries_first:
            return await self.reconnect(refused)
        while self._options.hard is not None and self._options.hard.is_on:
            try:
                return await self.connect()
            except DwError as error:
                if not may_connect_later(error):
                    raise
            await trio.sleep(_BACKOFF_MAX_S)
        try:
            return await self.connect()
        except Unreachable as error:
            if not isinstance(error.__cause__, ConnectionError):
                raise
        return await self.connect()

    async def reconnect(self, refused: Callable[[DwError], None]) -> Connection:
        """Connect, retrying with exponential backoff. `refused` is called on each error that waiting will not fix."""
        pause, logged, cause = _BACKOFF_MIN_S, "", ""
        while True:
            try:
                return await self.connect()
            except (Unauthenticated, NotPermitted) as error:
                if logged != error.code:
                    log.warning("this mount has lost access to the volume, and its operations now fail: %s", error)
                pause, logged = _LOCKED_OUT_S, error.code
                refused(error)
            except DwError as error:
                if cause != str(error):  # an outage may last for days
                    log.warning("cannot reconnect to %s yet: %s", self._path, error)
                cause = str(error)
                if isinstance(error, VolumeMismatch):
                    refused(error)
            await trio.sleep(pause)
            pause = min(2 * pause, _BACKOFF_MAX_S)

    async def _start(self) -> socket.socket | None:
        """Start the daemon and connect. If another process started it first, wait for that daemon."""
        try:
            await self._options.start_daemon()
        except DaemonBusy as busy:
            with trio.move_on_after(_CONCURRENT_START_S_MAX):
                # there is no notification when it starts listening
                while (sock := self._try_connect()) is None:  # noqa: ASYNC110
                    await trio.sleep(_BACKOFF_MIN_S)
                return sock
            raise busy from None
        return self._try_connect()

    def _try_connect(self, path: Path | None = None) -> socket.socket | None:
        """Return a connected socket, or None if nothing is listening."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            sock.setsockopt(socket.SOL_SOCKET, option, _SOCKET_BUFFER_BYTES)
        try:
            connect_at(sock, path or self._options.path)
        except (FileNotFoundError, ConnectionRefusedError):
            sock.close()
            return None
        except OSError as error:
            sock.close()
            raise Unreachable(f"cannot connect to {self._path}: {error.strerror}") from error
        return sock

    def _hello(self) -> Hello | OpenSnapshot:
        if self._options.snapshot is not None:
            return OpenSnapshot(PROTOCOL_VERSION, self._options.snapshot, self._options.opened.id, NEWEST)
        hello_state = self._hello_state()
        return Hello(
            PROTOCOL_VERSION,
            self._options.session,
            self._options.label,
            hello_state.next_request,
            hello_state.holding,
            takes_grants=True,
            takes_logged=True,
            takes_cacheable=True,
            version=NEWEST,
        )

    async def _open_group(self, sock: socket.socket) -> None:
        """Have the daemon relay the connection to a replica of the group."""
        body = encode_message(OpenGroup(PROTOCOL_VERSION, self._options.group, self._options.label))
        try:
            with trio.fail_after(self._options.timeout):
                await _send_all(sock, encode_header(0, len(body), 0) + body)
                reply = decode_reply((await _first_frames(sock, FrameReader()))[0].body)
        except (OSError, trio.TooSlowError) as error:
            raise Unreachable(f"the daemon at {self._path} did not reply to the handshake") from error
        if isinstance(reply, Failed):
            raise failure_of(reply)

    async def _handshake(self, sock: socket.socket) -> Connection:
        """Send `Hello` and wait for `Welcome`."""
        body = encode_message(self._hello())
        reader = FrameReader()
        try:
            with trio.fail_after(self._options.timeout):
                await _send_all(sock, encode_header(0, len(body), 0) + body)
                first, *pushed = await _first_frames(sock, reader)
        except (OSError, trio.TooSlowError) as error:
            hint = "" if self._options.snapshot is None else "; its release may not support snapshots"
            raise Unreachable(f"the daemon at {self._path} did not reply to the handshake{hint}") from error
        welcome = self._welcome(first)
        if self._volume is not None and welcome.volume != self._volume:
            raise VolumeMismatch(f"the daemon at {self._path} now serves a different volume; unmount and mount again")
        self._volume = welcome.volume
        self._options.welcomed()
        upload_target = None if self._options.remote is None else self._options.remote.upload_targets.get(sock)
        return Connection(sock, reader, welcome, tuple(pushed), upload_target)

    def _welcome(self, frame: Frame) -> Welcome:
        reply = decode_reply(frame.body)
        if isinstance(reply, Failed) and reply.code == NotPermitted.code and self._volume is not None:
            raise NotPermitted(reply.message)
        if isinstance(reply, Failed):
            raise VolumeMismatch(reply.message) if reply.code == VolumeMismatch.code else failure_of(reply)
        if isinstance(reply, SnapshotOpened):
            self._options.opened.id, reply = reply.id, reply.welcome
        if not isinstance(reply, Welcome):
            raise BadRequest(f"the daemon at {self._path} sent an unexpected reply to the handshake")
        return reply


async def _first_frames(sock: socket.socket, reader: FrameReader) -> list[Frame]:
    """Receive at least one frame."""
    frames: list[Frame] = []
    while not frames:
        await trio.lowlevel.wait_readable(sock)
        count = sock.recv_into(reader.space())
        if not count:
            raise ConnectionResetError
        frames = reader.received(count)
    return frames


async def _send_all(sock: socket.socket, data: bytes) -> None:
    """Send all of `data`. `Hello` lists every held orphan, so it may exceed the socket buffer."""
    left = memoryview(data)
    while left:
        await trio.lowlevel.wait_writable(sock)
        left = left[sock.send(left) :]
