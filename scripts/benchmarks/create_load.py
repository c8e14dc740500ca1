"""Load generator that creates files through the mount protocol, pipelined or one at a time.

To keep the client cheap, requests are encoded one window ahead and only the type of each reply is checked.
"""

import selectors
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from dwd.codec.frame import FrameReader
from dwd.model.cluster_version import PARTITIONS
from dwd.model.ids import ROOT, InodeNumber, RequestNumber
from dwd.statemachine.schema.commands import MakeNode
from dwd.wire.messages import Barrier, Mutate, Recalled, Welcome, decode_reply
from tests.integration.mount_client import MountClient, frame, make_file

_DIRECTORY: Final = 0o40755
_CHANGED: Final = b"\x92\x27"  # prefix of the reply to a create
_ACKNOWLEDGED: Final = b"\x91\x29"  # prefix of the reply to a barrier


class Creator:
    """A session that creates files in its own directory."""

    def __init__(self, data: Path, name: bytes, *, alone: bool) -> None:
        """Connect without a handshake. Set `alone` for a single node, which needs a barrier for durability."""
        self.client = MountClient(data)
        self._barriers = [frame(1, Barrier())] if alone else []
        self._name = name
        self.is_exclusive = False
        self._directory = InodeNumber(0)
        self._reader = FrameReader()
        self._file_number = 0
        self.created = 0  # the creates that have been sent
        self._next = b""  # the requests of the next window
        self._next_count = 0
        self._unanswered = 0
        self._answered = RequestNumber(0)  # all requests up to this one have a reply
        self._sent = RequestNumber(0)
        self._numbered = RequestNumber(0)  # an unsent window leaves a harmless gap

    def welcomed(self, greeting: int) -> None:
        """Wait for the reply to Hello."""
        welcome = self.client.wait_for_reply(greeting).reply
        if not isinstance(welcome, Welcome):
            raise SystemExit(f"the daemon at {self.client.data} replied {welcome}")
        self.is_exclusive = welcome.exclusive

    def begin(self, parent: InodeNumber = ROOT) -> None:
        """Create the session's directory."""
        make = MakeNode(parent, self._name, InodeNumber(0), _DIRECTORY, 0, 0)
        self._directory = self.client.mutate(make).inodes[0].number
        self._answered = self._sent = self._numbered = RequestNumber(self.client.next_request - 1)

    def prepare(self, count: int) -> None:
        """Encode the next window: `count` creates, followed by a barrier if one is needed."""
        parts: list[bytes] = []
        for _ in range(count):
            self._numbered = RequestNumber(self._numbered + 1)
            parts.append(frame(1, Mutate(self._numbered, self._answered, self._make())))
        self._next, self._next_count = b"".join((*parts, *self._barriers)), count

    def _make(self) -> MakeNode:
        self._file_number += 1
        return make_file(b"file-%09d" % self._file_number, self._directory)

    def send(self) -> int:
        """Send the prepared window and return the number of creates in it."""
        self.client.socket.sendall(self._next)
        self._sent = self._numbered
        self.created += self._next_count
        self._unanswered = self._next_count + len(self._barriers)
        return self._next_count

    def receive(self) -> bool:
        """Read available replies and return whether the window is complete."""
        count = self.client.socket.recv_into(self._reader.space())
        if not count:
            raise SystemExit(f"the daemon at {self.client.data} closed the connection")
        for received in self._reader.received(count):
            if received.body[:2] not in {_CHANGED, _ACKNOWLEDGED}:
                raise SystemExit(f"the daemon at {self.client.data} replied {decode_reply(received.body)}")
            self._unanswered -= 1
        if not self._unanswered:
            self._answered = self._sent
        return not self._unanswered

    def create_one(self) -> float:
        """Create one file and return the seconds until it is durable."""
        self.prepare(1)
        began = time.perf_counter()
        self.send()
        while not self.receive():
            pass
        return time.perf_counter() - began


def open_creators(data: Path, count: int, *, alone: bool) -> list[Creator]:
    """Open `count` sessions to one daemon."""
    creators: list[Creator] = []
    for number in range(count):
        creator = Creator(data, b"load-%d-%d" % (time.monotonic_ns(), number), alone=alone)
        greeting = creator.client.send_hello()
        if number == 1 and creators[0].is_exclusive:
            creators[0].client.wait_for_push()  # the second session recalls the exclusive lease
            creators[0].client.call(Recalled())
        creator.welcomed(greeting)
        creators.append(creator)
    for creator in creators:
        creator.begin()
    return creators


def creator_in(stack: ExitStack, data: Path, directory: Path) -> Creator:
    """Open a session with the daemon or group at `data`, which creates files below a directory of the mount."""
    creator = Creator(data, b"load-%d" % time.time_ns(), alone=True)
    stack.enter_context(closing(creator.client))
    stack.callback(creator.client.goodbye)
    creator.client.version = PARTITIONS
    creator.welcomed(creator.client.send_hello())
    creator.begin(InodeNumber(directory.stat().st_ino))
    return creator


def create_many(
    creators: Sequence[Creator], total: int, window: int, on_progress: Callable[[int], None] = lambda _: None
) -> float:
    """Create `total` files with one window in flight per session; return the seconds until all are durable.

    `on_progress` receives the number of completed creates after each window.
    """
    todo, done = total, 0
    sizes = dict.fromkeys(creators, 0)
    for creator in creators:
        creator.prepare(window)
    with selectors.DefaultSelector() as ready:
        began = time.perf_counter()
        for creator in creators:
            ready.register(creator.client.socket, selectors.EVENT_READ, creator)
            todo -= _send_window(creator, sizes, window)
        while ready.get_map():
            for key, _ in ready.select():
                creator = key.data
                if not creator.receive():
                    continue
                done += sizes[creator]
                on_progress(done)
                if todo > 0:
                    todo -= _send_window(creator, sizes, window)
                else:
                    ready.unregister(key.fileobj)
        return (time.perf_counter() - began) * total / done


def _send_window(creator: Creator, sizes: dict[Creator, int], window: int) -> int:
    sizes[creator] = creator.send()
    creator.prepare(window)
    return sizes[creator]


def close_creators(creators: Sequence[Creator]) -> None:
    """Close the sessions."""
    for creator in creators:
        creator.client.goodbye()
