"""The definition of an admin command: its request and response types, permission and audit class.

A request's fields are the command-line options. Each has a description; argument() instead of option() makes it
positional. File names are escaped by dwd.model.escaping.
"""

import enum
from collections.abc import Mapping
from typing import Annotated, Final, Generic, TypeAlias, TypeVar

import attrs
import msgspec

from dwd.model.identity import Role
from dwd.model.quantities import Unit
from dwd.wire.admin.reports import Report


class Permission(enum.IntEnum):
    """The permission that a command requires. Each level includes the lower ones."""

    OBSERVE = 1  # view state
    OPERATE = 2  # start work on the node, without persistent changes
    OWN = 3  # everything


class AuditClass(enum.StrEnum):
    """The effect of a command, as recorded in the audit log."""

    NONE = "none"
    READ = "read"
    CHANGE = "change"
    DESTRUCTIVE = "destructive"  # the command line asks for confirmation


class Routing(enum.Enum):
    """The node that runs a command. The node that receives it always authorizes the caller."""

    LOCAL = enum.auto()  # the receiving node
    LEADER = enum.auto()  # the leader; not repeated if the connection fails, because it may have run
    LEADER_WITH_RETRY = enum.auto()  # the leader; safe to repeat, so retried while the leader is unreachable
    LEADER_OR_LOCAL = enum.auto()  # the leader if it is reachable, otherwise the receiving node


class Scheduling(enum.Enum):
    """Whether `dwd schedule add` accepts a command, and the node that then runs it."""

    NEVER = enum.auto()
    ON_NODE = enum.auto()  # the node on which it was scheduled, because it uses that host's files or environment
    ON_LEADER = enum.auto()


class Delegation(enum.Enum):
    """The users on whose behalf a gateway may run a command."""

    BY_PERMISSION = enum.auto()  # those whose role has the command's permission
    OWNERS = enum.auto()  # those whose role has OWN, because the reply holds a secret or file contents
    AUDITORS = enum.auto()  # those whose role has OWN, and auditors
    NEVER = enum.auto()


class PathKind(enum.StrEnum):
    """The kind of a path argument, which determines how the command line resolves it."""

    VOLUME = "volume"  # relative to the volume's root; the user may also give a path on a mount
    VOLUME_TEXT = "volume-text"  # the same, but text that is not on a mount is sent as it is, even if relative
    FOLDER = "folder"  # a path on the daemon's host
    BRICK = "brick"  # the same, or a URL
    TARGET = "target"  # a path on the daemon's host, a URL, or - for a standard stream


def option(description: str, path: PathKind | None = None, *, unit: Unit | None = None) -> msgspec.Meta:
    """Return the annotation for a field that is given as --name. With `unit`, a number may be typed in other units."""
    extra = {name: value for name, value in (("path", path), ("bare", unit)) if value is not None}
    return msgspec.Meta(description=description, extra=extra or None)


def argument(description: str, path: PathKind | None = None, *, unit: Unit | None = None) -> msgspec.Meta:
    """Return the annotation for a positional field."""
    return msgspec.Meta(description=description, extra={"positional": True, "path": path, "bare": unit})


# A request with this field needs omit_defaults, because release 0.2.0 refuses unknown fields.
ExpectedInode: TypeAlias = Annotated[int | None, option("refuse the change unless the path has this inode number")]


class Request(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base class of all admin requests."""

    @property
    def endangers(self) -> bool:
        """Whether this request may lose data or reduce redundancy, and so needs confirmation."""
        return False

    @property
    def risk(self) -> str:
        """The risk, as a phrase that follows the command name in a sentence."""
        return "may lose data or reduce redundancy"

    def check_repeatable(self) -> None:
        """Raise Refusal if this request cannot succeed more than once, and so must not be scheduled."""


RequestT_co = TypeVar("RequestT_co", bound=Request, covariant=True)
ReportT_co = TypeVar("ReportT_co", bound=Report, covariant=True)


@attrs.frozen
class AdminCommand(Generic[RequestT_co, ReportT_co]):
    """The definition of one admin command."""

    name: str  # as typed on the command line, such as "volume show"
    summary: str
    request: type[RequestT_co]
    report: type[ReportT_co]
    permission: Permission
    audit: AuditClass
    streams: bool = False  # long-running: reports progress, and stops waiting if the caller disconnects
    routing: Routing = Routing.LOCAL
    scheduling: Scheduling = Scheduling.NEVER
    delegation: Delegation = Delegation.BY_PERMISSION

    @property
    def words(self) -> tuple[str, ...]:
        """The words of the command name."""
        return tuple(self.name.split())


AnyAdminCommand: TypeAlias = AdminCommand[Request, Report]

_GRANTS: Final[Mapping[Role, frozenset[Permission]]] = {
    Role.VIEWER: frozenset({Permission.OBSERVE}),
    Role.AUDITOR: frozenset({Permission.OBSERVE}),
    Role.OPERATOR: frozenset({Permission.OBSERVE, Permission.OPERATE}),
    Role.ADMIN: frozenset({Permission.OBSERVE, Permission.OPERATE, Permission.OWN}),
}


def allows(role: Role, command: AnyAdminCommand) -> bool:
    """Return whether a user with this role may run a command. A role without grants may run none."""
    if command.delegation is Delegation.AUDITORS:
        return role in {Role.ADMIN, Role.AUDITOR}
    needed = Permission.OWN if command.delegation is Delegation.OWNERS else command.permission
    return command.delegation is not Delegation.NEVER and needed in _GRANTS.get(role, ())
