"""Responses of the brick commands."""

from typing import Literal, TypeAlias

import msgspec

from dwd.wire.admin.reports import ByteCount, Report, Seconds, UnixTime

BrickAdminStateName: TypeAlias = Literal["active", "draining", "ejected", "removed"]
ConditionName: TypeAlias = Literal["online", "suspected", "missing", "faulted", "other-volume"]


class BrickRow(msgspec.Struct, frozen=True, kw_only=True):
    """The current health and the recorded state of one brick."""

    id: int
    path: str
    state: ConditionName
    standing: BrickAdminStateName
    weight: float
    domain: str
    total: ByteCount  # capacity of its device
    free: ByteCount
    shards: int  # shards recorded as stored on it
    held: ByteCount  # size of those shards
    metadata: bool  # whether it holds a metadata mirror
    since: UnixTime  # when its admin state last changed
    evidence: str  # the reason for its health state or admin state


class BrickListReport(Report, frozen=True, kw_only=True):
    """All bricks of this node that have not been removed."""

    bricks: tuple[BrickRow, ...]


class ExposureRow(msgspec.Struct, frozen=True, kw_only=True):
    """The files and bytes for which `fate` would be the worst effect of a loss."""

    fate: Literal["unreadable", "zero-margin", "degraded"]
    files: int
    bytes: ByteCount
    segments: int
    some: tuple[str, ...]  # the first few paths


class BrickReport(Report, frozen=True, kw_only=True):
    """The result of a brick command or, with `dry_run`, its predicted result."""

    id: int
    path: str
    standing: BrickAdminStateName
    weight: float
    dry_run: bool
    shards: int  # shards that are or were on the brick
    bytes_to_move: ByteCount  # off or onto the brick
    seconds: Seconds | None  # estimated duration; None if unknown
    warning: str  # describes data that has reduced protection until it is repaired
    exposed: tuple[ExposureRow, ...]  # data that is lost or less protected as a result


class BalanceReport(Report, frozen=True, kw_only=True):
    """The amount of data that a rebalance moves."""

    dry_run: bool
    bytes_to_move: ByteCount
    least: ByteCount  # the minimum that any plan must move to match the weights
    seconds: Seconds | None
