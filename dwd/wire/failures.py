"""Transport of Refusals and Faults between daemons. The error code identifies the exception class."""

from types import MappingProxyType
from typing import Final

from dwd.model import errors
from dwd.model.errors import DwError, Fault, NamespaceRefusal
from dwd.wire.peer_messages import PeerFailed

_CLASSES: Final = MappingProxyType(
    {
        kind.code: kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, DwError) and kind is not NamespaceRefusal
    }
)


def failed(failure: DwError) -> PeerFailed:
    """Convert an error to a reply. Any underlying errno is included, since it shows whether a disk failed."""
    number = 0
    if isinstance(failure, NamespaceRefusal):
        number = failure.number
    elif isinstance(failure.__cause__, OSError):
        number = failure.__cause__.errno or 0
    return PeerFailed(failure.code, number, str(failure))


def revived(failed: PeerFailed) -> DwError:
    """Rebuild the exception from an error reply. An unknown code from a newer daemon becomes a Fault."""
    if failed.code == NamespaceRefusal.code:
        return NamespaceRefusal(failed.number)
    kind = _CLASSES.get(failed.code)
    if kind is None:
        return Fault(f"{failed.code}: {failed.message}")
    failure = kind(failed.message)
    if failed.number:
        failure.__cause__ = OSError(failed.number, failed.message)
    return failure
