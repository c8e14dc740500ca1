"""The errors of CSI calls."""

from enum import Enum, auto


class Status(Enum):
    """The gRPC status codes that the driver returns, by name."""

    INVALID_ARGUMENT = auto()
    NOT_FOUND = auto()
    ALREADY_EXISTS = auto()
    PERMISSION_DENIED = auto()
    RESOURCE_EXHAUSTED = auto()
    FAILED_PRECONDITION = auto()
    ABORTED = auto()
    OUT_OF_RANGE = auto()
    INTERNAL = auto()
    UNAVAILABLE = auto()


class CallError(Exception):
    """A failed call. Kubernetes shows the message in an event of the claim or pod."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.status = status
