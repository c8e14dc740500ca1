"""A mount protocol client on a plain blocking socket, which tests can also use to violate the protocol."""

import os
import secrets
import socket
import stat
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Self, TypeVar

import attrs

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.model.cluster_version import BASELINE
from dwd.model.ids import ROOT, InodeNumber, RequestNumber, SessionId
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import FileData, MakeNode, SetAttributes, TakeNumbers, Unlink
from dwd.statemachine.schema.outcomes import Done
from dwd.wire.messages import (
    PROTOCOL_VERSION,
    Acknowledged,
    Barrier,
    Bytes,
    Changed,
    Failed,
    Found,
    GetInode,
    Goodbye,
    Hello,
    Lookup,
    Mutate,
    Push,
    Read,
    Release,
    Reply,
    Request,
    Store,
    Stored,
    Welcome,
    decode_reply,
    encode_message,
)
from tests.harness.time_limits import HANG_S

Operation = MakeNode | Unlink | SetAttributes | TakeNumbers
_Kind = TypeVar("_Kind")
_RECEIVE_S = 30.0


class Refused(Exception):
    """The daemon replied with Failed."""

    def __init__(self, failed: Failed) -> None:
        super().__init__(f"{failed.code} {failed.number}: {failed.message}")
        self.code, self.number = failed.code, failed.number


def connect(data: Path, *, within_s: float = HANG_S) -> socket.socket:
    """Connect to a daemon, retrying while it starts."""
    deadline = time.monotonic() + within_s
    while True:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.connect(str(data / "mount.sock"))
        except (FileNotFoundError, ConnectionRefusedError):
            connection.close()
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)
        else:
            connection.settimeout(_RECEIVE_S)
            return connection


@attrs.define
class Response:
    """A reply and its payload."""

    reply: Reply
    payload: bytes


class MountClient:
    """One connection of one session. It never responds to pushes, and only collects them in `pushes`."""

    def __init__(self, data: Path, session: bytes | None = None, next_request: int = 1) -> None:
        self.data = data
        self.session = SessionId(session or secrets.token_bytes(16))
        self.next_request = next_request
        self.pushes: list[Push] = []
        self.welcome: Welcome | None = None
        self.takes_grants = self.takes_logged = False
        self.version = BASELINE
        self._correlation = 0
        self._responses: dict[int, Response] = {}
        self._numbers: dict[int, RequestNumber] = {}  # of mutations in flight, by correlation ID
        self._unanswered: set[RequestNumber] = set()
        self._open()

    def _open(self) -> None:
        self._reader = FrameReader()
        self._frames: deque[Frame] = deque()
        self.socket = connect(self.data)

    def hello(self) -> Welcome:
        """Send Hello and wait for Welcome."""
        correlation = self.send_hello()
        self.welcome = _expect(self.wait_for_reply(correlation).reply, Welcome)
        return self.welcome

    def send_hello(self) -> int:
        """Send Hello, and return its correlation ID."""
        number = RequestNumber(self.next_request)
        capabilities = (self.takes_grants, self.takes_logged, False)
        return self.send(Hello(PROTOCOL_VERSION, self.session, "/test", number, (), *capabilities, self.version))

    def reconnect(self) -> Welcome:
        """Reconnect with the same session."""
        self.close()
        self._open()
        self._responses.clear()
        return self.hello()

    def close(self) -> None:
        """Disconnect without sending Goodbye."""
        self.socket.close()

    def __enter__(self) -> Self:
        self.hello()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # Requests

    def number(self) -> RequestNumber:
        """Allocate the request number of the next mutation."""
        number = RequestNumber(self.next_request)
        self._unanswered.add(number)
        self.next_request += 1
        return number

    def answered(self) -> RequestNumber:
        """Return the request number up to which all mutations have received a reply."""
        return RequestNumber(min(self._unanswered, default=self.next_request) - 1)

    def _track_mutation(self, correlation: int, request: Request) -> None:
        if isinstance(request, Mutate | Store):
            self._numbers[correlation] = request.request

    def send(self, request: Request, payload: bytes = b"") -> int:
        """Send a request, and return its correlation ID."""
        self._correlation += 1
        self._track_mutation(self._correlation, request)
        self.socket.sendall(frame(self._correlation, request, payload))
        return self._correlation

    def send_many(self, requests: Sequence[Request]) -> list[int]:
        """Send requests in one write."""
        first = self._correlation + 1
        self._correlation += len(requests)
        for correlation, request in enumerate(requests, first):
            self._track_mutation(correlation, request)
        self.socket.sendall(b"".join(frame(first + i, request) for i, request in enumerate(requests)))
        return list(range(first, self._correlation + 1))

    def call(self, request: Request, payload: bytes = b"") -> Response:
        """Send a request and wait for its response. Raise Refused if it fails."""
        response = self.wait_for_reply(self.send(request, payload))
        if isinstance(response.reply, Failed):
            raise Refused(response.reply)
        return response

    def has_response(self, correlation: int) -> bool:
        """Return whether a response has arrived while the client waited for another."""
        return correlation in self._responses

    def wait_for_reply(self, correlation: int) -> Response:
        """Wait for a response, and buffer the others. Raise ConnectionError if the daemon disconnects."""
        while correlation not in self._responses:
            self._receive()
        return self._responses.pop(correlation)

    def wait_for_push(self) -> Push:
        """Wait for the next push from the daemon."""
        while not self.pushes:
            self._receive()
        return self.pushes.pop(0)

    def _receive(self) -> None:
        count = self.socket.recv_into(self._reader.space())
        if not count:
            raise ConnectionError("the daemon hung up")
        for received in self._reader.received(count):
            message = decode_reply(received.body)
            if isinstance(message, Push):
                self.pushes.append(message)
            else:
                payload = bytes(memoryview(received.payload)[: received.payload_length])
                self._responses[received.correlation] = Response(message, payload)
                self._unanswered.discard(self._numbers.pop(received.correlation, RequestNumber(0)))

    # Common operations

    def mutate(self, operation: Operation) -> Done:
        """Perform one change."""
        return _expect(self.call(self.mutation(operation)).reply, Changed).done

    def mutation(self, operation: Operation) -> Mutate:
        """Return a Mutate with the next request number."""
        number = self.number()
        return Mutate(number, self.answered(), operation)

    def make(self, name: bytes, parent: InodeNumber = ROOT) -> Inode:
        """Create an empty file."""
        return self.mutate(make_file(name, parent)).inodes[0]

    def unlink(self, name: bytes, parent: InodeNumber = ROOT) -> Done:
        """Remove a name."""
        return self.mutate(Unlink(parent, name))

    def truncate(self, number: InodeNumber, size: int) -> Inode:
        """Set a size."""
        return self.mutate(SetAttributes(number, size=size)).inodes[0]

    def lookup(self, name: bytes, parent: InodeNumber = ROOT) -> Inode | None:
        """Return the inode that a name refers to, or None."""
        return _expect(self.call(Lookup(parent, name)).reply, Found).inode

    def inode(self, number: InodeNumber) -> Inode | None:
        """Return the inode with a number, or None."""
        return _expect(self.call(GetInode(number)).reply, Found).inode

    def store_request(self, number: InodeNumber, offset: int, data: bytes, *, durable: bool = False) -> Store:
        """Return a Store of one range with the next request number. Send `data` as its payload."""
        request = self.number()
        files = (FileData(number, ((offset, len(data), 0),)),)
        return Store(request, self.answered(), files, durable)

    def store(self, number: InodeNumber, offset: int, data: bytes, *, durable: bool = False) -> Stored:
        """Store bytes in a segment."""
        return _expect(self.call(self.store_request(number, offset, data, durable=durable), data).reply, Stored)

    def store_inline(self, number: InodeNumber, offset: int, data: bytes, *, durable: bool = False) -> Stored:
        """Store bytes in the log."""
        request = self.number()
        files = (FileData(number, (), ((offset, data),)),)
        return _expect(self.call(Store(request, self.answered(), files, durable)).reply, Stored)

    def read(self, number: InodeNumber, offset: int, length: int) -> bytes:
        """Read bytes of a file, at most 1 MiB."""
        response = self.call(Read(number, offset, length))
        _expect(response.reply, Bytes)
        return response.payload

    def read_all(self, number: InodeNumber) -> bytes:
        """Read a whole file."""
        pieces: list[bytes] = []
        position = 0
        while piece := self.read(number, position, 1 << 20):
            pieces.append(piece)
            position += len(piece)
        return b"".join(pieces)

    def barrier(self) -> None:
        """Wait until all acknowledged changes are durable."""
        _expect(self.call(Barrier()).reply, Acknowledged)

    def release(self, *numbers: InodeNumber) -> None:
        """Release orphaned inodes."""
        _expect(self.call(Release(numbers)).reply, Acknowledged)

    def goodbye(self) -> None:
        """End the session."""
        _expect(self.call(Goodbye()).reply, Acknowledged)
        self.close()


def make_file(name: bytes, parent: InodeNumber = ROOT) -> MakeNode:
    """Return the operation that creates an empty file."""
    return MakeNode(parent, name, InodeNumber(0), stat.S_IFREG | 0o644, os.getuid(), os.getgid())


def frame(correlation: int, request: Request, payload: bytes = b"") -> bytes:
    """Encode a request as a complete frame."""
    body = encode_message(request)
    return encode_header(correlation, len(body), len(payload)) + body + payload


def _expect(reply: object, kind: type[_Kind]) -> _Kind:
    if isinstance(reply, Failed):
        raise Refused(reply)
    assert isinstance(reply, kind), reply
    return reply
