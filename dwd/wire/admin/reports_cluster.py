"""Responses of the cluster and node commands."""

from typing import Literal, TypeAlias

import msgspec

from dwd.wire.admin.reports import Report, UnixTime
from dwd.wire.admin.reports_bricks import ExposureRow

NodeAdminStateName: TypeAlias = Literal["active", "draining", "leaving", "removed"]
ReadLevelName: TypeAlias = Literal["strong", "quorum", "local", "eventual"]
RoleName: TypeAlias = Literal["leader", "voter", "learner", "witness", "none"]


class InitReport(Report, frozen=True, kw_only=True):
    """The result of `dwd init`: a volume that was created, or will be by the first `dwd serve`."""

    data: str
    volume: str  # hex
    name: str
    address: str
    bricks: tuple[str, ...]
    protection: str


class JoinReport(Report, frozen=True, kw_only=True):
    """The result of `dwd join`: a node that has joined and can be started with `dwd serve`."""

    data: str
    volume: str  # hex
    id: int
    name: str
    address: str
    bricks: tuple[str, ...]


class TokenReport(Report, frozen=True, kw_only=True):
    """A join token. Its bearer can add one node until it expires."""

    token: str
    expires: UnixTime
    address: str  # address of the issuing node
    began_to_listen: bool  # the node started listening for peers because of this command


class NodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """One node's recorded state, and its status as seen by the leader."""

    id: int
    name: str
    address: str
    region: str
    zone: str
    rack: str
    standing: NodeAdminStateName
    role: RoleName
    connected: bool  # connected to the responding node
    lag: int | None  # log entries it is behind by; None if unknown
    bricks: int  # excluding removed bricks
    since: UnixTime  # when its admin state last changed


class NodeListReport(Report, frozen=True, kw_only=True):
    """All nodes and the position of the log. `answered_by` is the leader, unless no leader is known."""

    leader: int | None
    answered_by: int
    term: int
    commit: int
    applied: int
    changing: bool  # a membership change is in progress
    nodes: tuple[NodeRow, ...]
    problem: str = ""  # what is blocking a membership change


class NodeReport(Report, frozen=True, kw_only=True):
    """The result of a node command or, with `dry_run`, its predicted result."""

    id: int
    name: str
    standing: NodeAdminStateName
    dry_run: bool
    bricks: tuple[int, ...]  # the node's affected bricks
    warning: str = ""
    exposed: tuple[ExposureRow, ...] = ()  # data that is lost or less protected as a result


class OkToStopReport(Report, frozen=True, kw_only=True):
    """Whether a set of nodes can safely be stopped together and, if not, why."""

    ok: bool
    nodes: tuple[int, ...]
    voters: int
    needed: int  # voters needed for a quorum
    left: int  # voters that would remain online
    unreadable: int  # segments that would be unreadable without these nodes
    zero_margin: int
    reasons: tuple[str, ...]

    @property
    def clean(self) -> bool:
        """Whether the nodes can safely be stopped."""
        return self.ok


class TransferReport(Report, frozen=True, kw_only=True):
    """The leader after a leadership transfer."""

    leader: int
    name: str
    term: int


class ReadLevelReport(Report, frozen=True, kw_only=True):
    """The read consistency level of a file or directory."""

    path: str
    level: ReadLevelName
    inherited: bool  # the level is the volume's default
    changed: int  # number of files and directories changed
