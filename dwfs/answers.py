"""What an answer of the daemon means here: the reply that was expected, or the failure that it reports."""

import errno
from typing import Final, TypeVar

from dwd.model.errors import DwError, Fault, NamespaceRefusal, NoSpace
from dwd.wire.messages import Failed, Reply

ANEW_MAX: Final = 8  # times that one change is asked for anew; then its refusal stands
_Expected = TypeVar("_Expected", bound=Reply)


class DaemonFault(Fault):
    """The daemon reports a Fault of its own, with the errno that it chose."""

    def __init__(self, code: str, number: int, message: str) -> None:
        super().__init__(f"{code}: {message}")
        self.reported = code
        self.number = number


def expect(reply: Reply, kind: type[_Expected]) -> _Expected:
    """The reply, as what it must be.

    Raises:
        DaemonFault: it is another.
    """
    if not isinstance(reply, kind):
        raise DaemonFault("bad-reply", errno.EIO, f"{type(reply).__name__} where {kind.__name__} belongs")
    return reply


def is_to_be_asked_anew(error: DwError) -> bool:
    """Whether a change was declined while its directory was closed among regions: it has not happened (ADR 37)."""
    return isinstance(error, NamespaceRefusal) and error.number == errno.EAGAIN


def failure_of(failed: Failed) -> DwError:
    """What the daemon reports, as an exception."""
    if failed.code == NoSpace.code:
        return NoSpace(failed.message)
    if failed.code == NamespaceRefusal.code:
        return NamespaceRefusal(failed.number, failed.message)
    return DaemonFault(failed.code, failed.number, failed.message)
