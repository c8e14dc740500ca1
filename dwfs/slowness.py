"""What a mount knows of its slow operations, as values: it tells them to `dwfs why-slow` and `dwfs top`.

Times are seconds of the clock that all processes of a machine share (CLOCK_MONOTONIC). Fields are only ever added, with
defaults: the command may be newer than the mount.
"""

from typing import Annotated, Final, TypeAlias

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest
from dwd.wire.mount_figures import MountFigures, OperationTimes

SLOW_S: Final = 0.005  # an operation, or a wait in it; what is quicker is in the histograms only
Seconds: TypeAlias = Annotated[float, msgspec.Meta(ge=0.0, le=1e12)]  # a stranger's mount could say nan, or inf
ROOM: Final = "room"  # as what was waited for: room in the write buffer


class Stretch(msgspec.Struct, frozen=True, array_like=True):
    """Of time; `what`: the request to the daemon that was waited for, or ROOM, or empty."""

    began: Seconds
    ended: Seconds
    what: str = ""


class Slow(msgspec.Struct, frozen=True, array_like=True):
    """An operation that took long, or lasts."""

    operation: str
    began: Seconds
    ended: Seconds
    pid: int = 0  # the process that asked; 0: not known
    program: str = ""
    number: int = 0  # the inode that it was about, or the directory of `name`
    name: bytes = b""
    failure: str = ""
    waits: tuple[Stretch, ...] = ()
    lasts: bool = False

    @property
    def seconds(self) -> float:
        """How long it took, until now if it lasts."""
        return self.ended - self.began


class Listing(msgspec.Struct, array_like=True):
    """Of a large directory, from its first name on: many quick operations that are slow together."""

    number: int
    entries: int  # that the directory has
    pid: int
    program: str
    ended: Seconds  # the last of them, so far
    seconds: Seconds = 0.0  # that they took
    quick: Seconds = 0.0  # of that, what was quick each: the others stand among the slow, too


class Requester(msgspec.Struct, frozen=True, array_like=True):
    """A process that uses the mount, since it began to."""

    pid: int
    program: str  # empty: it has ended
    operations: int
    seconds: Seconds


class Question(msgspec.Struct, frozen=True, array_like=True):
    """What a mount is asked for: a look, and the inode under a path from its root."""

    path: tuple[bytes, ...] = ()


class Look(msgspec.Struct, frozen=True, array_like=True):
    """All of it now."""

    clock: Seconds
    pid: int
    data: bytes  # the folder of its daemon
    daemon: int  # the process at the other end of its connection; 0: there is none
    number: int  # of the path that was asked for; 0: there is no such file, or the daemon did not say so in time
    slow: tuple[Slow, ...]
    listings: tuple[Listing, ...]
    late: tuple[Stretch, ...]  # the mount itself came late to what was due, so requests waited in the kernel
    starved: tuple[Stretch, ...]  # the mount or its daemon waited for a core longer than it had one
    away: tuple[Stretch, ...]  # there was no connection to a daemon
    operations: tuple[OperationTimes, ...]
    requesters: tuple[Requester, ...]
    figures: MountFigures
    exclusive: bool
    tasks: int = 0  # of trio, that live


def decode_question(body: bytes | bytearray) -> Question:
    """Read what a mount is asked.

    Raises:
        BadRequest: it is no question.
    """
    try:
        return msgspec.msgpack.decode(body, type=Question)
    except UNDECODABLE as error:
        raise BadRequest(f"not a question: {error}") from error


def decode_look(body: bytes | bytearray) -> Look:
    """Read what a mount answers.

    Raises:
        BadRequest: it is no look.
    """
    try:
        return msgspec.msgpack.decode(body, type=Look)
    except UNDECODABLE as error:
        raise BadRequest(f"not a look: {error}") from error


def address_of(device: str) -> bytes:
    """Where the mount with a device number (as mountinfo has it) answers: a socket without a file."""
    return b"\0dwfs/" + device.encode("ascii")
