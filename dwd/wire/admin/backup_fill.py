"""The calls with which `dwd backup fill` has the leaders store a backup's segments. They are not in the registry."""

from typing import Annotated, Final, NamedTuple, TypeAlias

import msgspec

from dwd.model.ids import SegmentId
from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, Permission, Request, Routing
from dwd.wire.admin.reports import Report

SEGMENTS_PER_QUERY: Final = 256
SEGMENTS_PER_FILL: Final = 2

_Number: TypeAlias = Annotated[SegmentId, msgspec.Meta(ge=1)]
_ObjectText: TypeAlias = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16} [0-9a-f]{64} [0-9a-f]{6}\Z")]


class UnfilledRequest(Request, frozen=True, kw_only=True):
    """A request for those of some segments that are in use and have no shards."""

    segments: Annotated[tuple[_Number, ...], msgspec.Meta(max_length=SEGMENTS_PER_QUERY)] = ()


class UnfilledReport(Report, frozen=True, kw_only=True):
    """Those segments, and the backup that has their data."""

    backup: str
    merkle_root: str
    segments: tuple[SegmentId, ...]


class SegmentObject(NamedTuple):
    """The object of a segment in a target."""

    segment: SegmentId
    digest: bytes
    length: int

    @property
    def text(self) -> str:
        """Its form in a request, whose fields can only be text and numbers."""
        return f"{self.segment:016x} {self.digest.hex()} {self.length:06x}"


class FillRequest(Request, frozen=True, kw_only=True):
    """A request to store segments. One that is locked, or that the group does not have, is skipped."""

    target: str  # escaped
    listed: Annotated[tuple[_ObjectText, ...], msgspec.Meta(max_length=SEGMENTS_PER_FILL)]
    key: Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{64})?\Z")] = ""  # if the backup seals the segments

    @property
    def objects(self) -> list[SegmentObject]:
        """The listed objects."""
        return [
            SegmentObject(SegmentId(int(segment, 16)), bytes.fromhex(digest), int(length, 16))
            for segment, digest, length in map(str.split, self.listed)
        ]


class FillReport(Report, frozen=True, kw_only=True):
    """The segments whose objects are damaged or missing, with the reasons."""

    damaged: tuple[tuple[SegmentId, str], ...] = ()


_INTERNAL: Final = (Permission.OWN, AuditClass.NONE)
UNFILLED: Final = AdminCommand(
    "backup unfilled", "", UnfilledRequest, UnfilledReport, *_INTERNAL, delegation=Delegation.NEVER
)
FILL_SEGMENTS: Final = AdminCommand(
    "backup fill segments", "", FillRequest, FillReport, *_INTERNAL, delegation=Delegation.NEVER
)
FILL_IN_GROUP: Final = AdminCommand(
    "group fill",
    "",
    FillRequest,
    FillReport,
    *_INTERNAL,
    routing=Routing.LEADER_WITH_RETRY,
    delegation=Delegation.NEVER,
)
END_FILL: Final = AdminCommand(
    "backup fill end", "", Request, FillReport, Permission.OWN, AuditClass.CHANGE, delegation=Delegation.NEVER
)
