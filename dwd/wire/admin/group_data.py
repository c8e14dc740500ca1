"""The commands of group processes by which a node's daemon copies and retains their data."""

from typing import Final

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request
from dwd.wire.admin.reports import Report


class FlushRequest(Request, frozen=True, kw_only=True):
    """Collect the changes that mounts have buffered. With `pack`, also move inline data to segments."""

    pack: bool = False


class FlushReport(Report, frozen=True, kw_only=True):
    """The mounts that did not respond."""

    silent: tuple[str, ...] = ()


class PinReport(Report, frozen=True, kw_only=True):
    """A state that a replica keeps until it is copied or released, or is not renewed for a while."""

    id: int
    served: str  # see dwd.partitions.core.cuts


class PinRequest(Request, frozen=True, kw_only=True):
    """Renew, release or copy a pinned state."""

    id: int


class CheckpointRequest(Request, frozen=True, kw_only=True):
    """Make sure that a checkpoint in the bucket includes a log index. Without one, take the scheduled checkpoint."""

    index: int = 0


class CutReport(Report, frozen=True, kw_only=True):
    """A copy of a replica's state store, which is kept until it has been read or is left unread for a while."""

    id: int
    length: int


class ReadCutRequest(Request, frozen=True, kw_only=True):
    """Read the next part of a copy."""

    id: int
    offset: int


class SegmentsRequest(Request, frozen=True, kw_only=True):
    """Read the records of live or dead segments."""

    segments: tuple[int, ...]


class DataReport(Report, frozen=True, kw_only=True):
    """A part of a copy, or the records that exist."""

    parts: tuple[bytes, ...] = ()


class HoldRequest(Request, frozen=True, kw_only=True):
    """Open one garbage hold and then close another. Both are sessions in hexadecimal, or empty."""

    opened: str = ""
    closed: str = ""


class RewrapRequest(Request, frozen=True, kw_only=True):
    """Adopt the node's wrapped volume key, given as JSON, and replace the checkpoints that have the previous one."""

    key: str


class LinksReport(Report, frozen=True, kw_only=True):
    """The `GroupSettings.certificates` that all of a replica's connections use; empty while some are outdated."""

    certificates: bytes


_INTERNAL: Final = (Permission.OWN, AuditClass.NONE)
GROUP_FLUSH: Final = AdminCommand("group flush", "", FlushRequest, FlushReport, *_INTERNAL, streams=True)
GROUP_CUT: Final = AdminCommand("group cut", "", Request, CutReport, *_INTERNAL, streams=True)
GROUP_READ_CUT: Final = AdminCommand("group read-cut", "", ReadCutRequest, DataReport, *_INTERNAL)
GROUP_SEGMENTS: Final = AdminCommand("group segments", "", SegmentsRequest, DataReport, *_INTERNAL)
GROUP_HOLD: Final = AdminCommand("group hold", "", HoldRequest, DataReport, *_INTERNAL)
GROUP_REWRAP: Final = AdminCommand("group rewrap", "", RewrapRequest, DataReport, *_INTERNAL, streams=True)
GROUP_LINKS: Final = AdminCommand("group links", "", Request, LinksReport, *_INTERNAL)
GROUP_PIN: Final = AdminCommand("group pin", "", Request, PinReport, *_INTERNAL)
GROUP_RENEW_PIN: Final = AdminCommand("group renew-pin", "", PinRequest, DataReport, *_INTERNAL)
GROUP_RELEASE_PIN: Final = AdminCommand("group release-pin", "", PinRequest, DataReport, *_INTERNAL)
GROUP_COPY_PIN: Final = AdminCommand("group copy-pin", "", PinRequest, CutReport, *_INTERNAL, streams=True)
GROUP_CHECKPOINT: Final = AdminCommand("group checkpoint", "", CheckpointRequest, DataReport, *_INTERNAL, streams=True)
