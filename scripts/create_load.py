"""Sessions that create files at a daemon, by the mounts' own protocol: many in the air, or one at a time.

The client costs little beside the daemons that it loads: requests are made one window ahead, and of an answer only its
kind is looked at.
"""

import selectors
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from dwd.codec.frame import FrameReader  # noqa: E402 - the project is found by the line above
from dwd.model.ids import ROOT as TOP  # noqa: E402
from dwd.model.ids import InodeNumber, RequestNumber  # noqa: E402
from dwd.statemachine.schema.commands import MakeNode  # noqa: E402
from dwd.wire.messages import Barrier, Mutate, Recalled, Welcome, decode_answer  # noqa: E402
from tests.integration.mount_client import MountClient, frame, make_file  # noqa: E402

_DIRECTORY: Final = 0o40755
_CHANGED: Final = b"\x92\x27"  # how the answer begins that a file was made
_ACKNOWLEDGED: Final = b"\x91\x29"  # and the one to a barrier


class Creator:
    """One session, with a directory of its own."""

    def __init__(self, data: Path, name: bytes, *, alone: bool) -> None:
        """Connect; open_creators() greets. `alone`: a group of one answers before the disk has it, others after."""
        self.client = MountClient(data)
        self._barriers = [frame(1, Barrier())] if alone else []
        self._name = name
        self.is_exclusive = False
        self._directory = InodeNumber(0)
        self._reader = FrameReader()
        self._made = 0
        self._next = b""  # the requests of the next window
        self._next_count = 0
        self._unanswered = 0
        self._answered = RequestNumber(0)  # all up to here are
        self._sent = RequestNumber(0)
        self._numbered = RequestNumber(0)  # a window that is never sent leaves a gap: nobody minds

    def welcomed(self, greeting: int) -> None:
        """Wait for the answer to a Hello."""
        welcome = self.client.answer_to(greeting).reply
        if not isinstance(welcome, Welcome):
            raise SystemExit(f"the daemon at {self.client.data} says {welcome}")
        self.is_exclusive = welcome.exclusive

    def begin(self) -> None:
        """Make the directory."""
        make = MakeNode(TOP, self._name, InodeNumber(0), _DIRECTORY, 0, 0)
        self._directory = self.client.mutate(make).inodes[0].number
        self._answered = self._sent = self._numbered = RequestNumber(self.client.next_request - 1)

    def prepare(self, count: int) -> None:
        """Make the requests of the next window: so many creates, and what makes them durable."""
        parts: list[bytes] = []
        for _ in range(count):
            self._numbered = RequestNumber(self._numbered + 1)
            parts.append(frame(1, Mutate(self._numbered, self._answered, self._make())))
        self._next, self._next_count = b"".join((*parts, *self._barriers)), count

    def _make(self) -> MakeNode:
        self._made += 1
        return make_file(b"file-%09d" % self._made, self._directory)

    def send(self) -> int:
        """Send the window that was prepared; says how many creates are in it."""
        self.client.socket.sendall(self._next)
        self._sent = self._numbered
        self._unanswered = self._next_count + len(self._barriers)
        return self._next_count

    def receive(self) -> bool:
        """Take what has come; says whether all of the window is answered."""
        count = self.client.socket.recv_into(self._reader.space())
        if not count:
            raise SystemExit(f"the daemon at {self.client.data} hung up")
        for received in self._reader.received(count):
            if received.body[:2] not in {_CHANGED, _ACKNOWLEDGED}:
                raise SystemExit(f"the daemon at {self.client.data} says {decode_answer(received.body)}")
            self._unanswered -= 1
        if not self._unanswered:
            self._answered = self._sent
        return not self._unanswered

    def one(self) -> float:
        """Create one file, alone, and wait until it is durable; seconds."""
        self.prepare(1)
        begun = time.perf_counter()
        self.send()
        while not self.receive():
            pass
        return time.perf_counter() - begun


def open_creators(data: Path, count: int, *, alone: bool) -> list[Creator]:
    """So many sessions at one daemon."""
    creators: list[Creator] = []
    for number in range(count):
        creator = Creator(data, b"load-%d-%d" % (time.monotonic_ns(), number), alone=alone)
        greeting = creator.client.send_hello()
        if number == 1 and creators[0].is_exclusive:
            creators[0].client.wait_for_push()  # it was the only mount, until this one came
            creators[0].client.call(Recalled())
        creator.welcomed(greeting)
        creators.append(creator)
    for creator in creators:
        creator.begin()
    return creators


def create_many(
    creators: Sequence[Creator], total: int, window: int, on_progress: Callable[[int], None] = lambda _: None
) -> float:
    """Create so many files, each session with a window in the air; seconds until the last is durable.

    `on_progress` is told how many are done, after each window.
    """
    todo, done = total, 0
    sizes = dict.fromkeys(creators, 0)
    for creator in creators:
        creator.prepare(window)
    with selectors.DefaultSelector() as ready:
        begun = time.perf_counter()
        for creator in creators:
            ready.register(creator.client.socket, selectors.EVENT_READ, creator)
            todo -= _go_on(creator, sizes, window)
        while ready.get_map():
            for key, _ in ready.select():
                creator = key.data
                if not creator.receive():
                    continue
                done += sizes[creator]
                on_progress(done)
                if todo > 0:
                    todo -= _go_on(creator, sizes, window)
                else:
                    ready.unregister(key.fileobj)
        return (time.perf_counter() - begun) * total / done


def _go_on(creator: Creator, sizes: dict[Creator, int], window: int) -> int:
    sizes[creator] = creator.send()
    creator.prepare(window)
    return sizes[creator]


def close_creators(creators: Sequence[Creator]) -> None:
    """End the sessions."""
    for creator in creators:
        creator.client.goodbye()
