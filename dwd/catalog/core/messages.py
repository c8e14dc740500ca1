"""The messages between the daemon and its children: lines of JSON, of which the first on stdin is the job."""

from typing import TypeAlias

import msgspec

Value: TypeAlias = int | float | str | None
Row: TypeAlias = tuple[Value, ...]
Bindings: TypeAlias = tuple[Value, ...] | dict[str, Value]


class BrickFacts(msgspec.Struct, frozen=True):
    """What the daemon knows about a brick beyond its record."""

    path: str
    state: str
    total: int
    free: int


class BuildJob(msgspec.Struct, frozen=True):
    """The inputs of a projection."""

    descriptor: int  # of the empty memory file
    checkpoint: bytes  # a path
    audit: bytes  # a path
    volume: bytes
    key: bytes | None
    protection: str  # the volume's default
    bricks: dict[int, BrickFacts]
    bytes_max: int
    with_segments: bool = False


class QueryJob(msgspec.Struct, frozen=True):
    """A statement to run on a projection."""

    descriptor: int
    query: str
    bindings: Bindings
    rows_max: int
    timeout_s: int


class Advanced(msgspec.Struct, frozen=True, tag=True):
    """The progress of a build, in inodes."""

    done: int
    total: int


class NeedsGroup(msgspec.Struct, frozen=True, tag=True):
    """A request for the checkpoint of the next group. The reply is its path."""

    group: int


class Built(msgspec.Struct, frozen=True, tag=True):
    """A complete projection."""

    usage: tuple[Row, ...]  # the result of USAGE_QUERY for the root
    audit_warning: str  # why the audit table is incomplete, or empty


class Answered(msgspec.Struct, frozen=True, tag=True):
    """The result of a query."""

    columns: tuple[str, ...]
    rows: tuple[Row, ...]
    truncation: str  # why rows were left out, or empty
    reads_audit: bool


class Stopped(msgspec.Struct, frozen=True, tag=True):
    """The error that ended a job."""

    code: str
    message: str


Message: TypeAlias = Advanced | NeedsGroup | Built | Answered | Stopped
