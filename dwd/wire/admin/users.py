"""Admin commands for users and their credentials."""

import re
from typing import Annotated, Final, Literal

import msgspec

from dwd.model.identity import Identity, Role
from dwd.wire.admin.command import AdminCommand, AuditClass, Delegation, PathKind, Permission, Request, argument, option
from dwd.wire.admin.reports import Report, UnixTime

# A gateway may rely on a lookup for this long after it sent the request. Revocation waits as long before it returns.
CREDENTIAL_CACHE_S: Final = 1.0
USER_NAME: Final = re.compile(r"\w[\w.@-]{0,63}", re.ASCII)
NEVER: Final = "never"
_LIFETIME: Final = "90d"
_EXPIRES: Final = f"how long the credential is valid, such as 12h or 30d, or {NEVER} (default: {_LIFETIME})"


class CredentialRequest(Request, frozen=True, kw_only=True):
    """A credential that a client has presented to a gateway. Exactly one field is set."""

    token: Annotated[str, option("a bearer token")] = ""
    access_key: Annotated[str, option("an S3 access key")] = ""


class CredentialReport(Report, frozen=True, kw_only=True):
    """The owner of a valid credential."""

    identity: Identity
    valid_s: float  # how long the result may be cached: at most CREDENTIAL_CACHE_S, and never past the expiry
    secret_key: str = ""  # for an access key
    requires_tls: bool = False  # a compliance profile is enabled
    is_protected: bool = False  # access to files needs a grant, and must be recorded beforehand
    is_granted: bool = False


class UserAddRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd user add`. Defaults are not sent, because an older daemon refuses fields that it lacks."""

    name: Annotated[str, argument("a name for the user")]
    uid: Annotated[int, option("the user id for file ownership and permissions; 0 overrides permissions")]
    gid: Annotated[int | None, option("the primary group id (default: the uid)")] = None
    groups: Annotated[str, option("supplementary group ids, such as 100,2000")] = ""
    role: Annotated[
        Literal["user", "viewer", "operator", "admin", "auditor", "mount"],
        option("what the user may do besides accessing files (default: user, which is nothing)"),
    ] = "user"
    expires: Annotated[str, option(_EXPIRES)] = _LIFETIME
    path: Annotated[str | None, option("limit the user's mounts to this directory", PathKind.VOLUME_TEXT)] = None
    read_only: Annotated[bool, option("refuse all changes from the user's mounts")] = False
    squash: Annotated[bool, option("check all requests of the user's mounts as this uid and these groups")] = False

    @property
    def is_scoped(self) -> bool:
        """Whether the user's mounts are limited."""
        return self.path is not None or self.read_only or self.squash


class UserListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd user ls`."""


class UserRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd user rm`."""

    name: Annotated[str, argument("the user")]
    dry_run: Annotated[bool, option("show the user without removing it")] = False

    @property
    def endangers(self) -> bool:
        """Whether the user is really removed."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "revokes all credentials of the user and disconnects its mounts"


class CredentialAddRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd user credential add`."""

    name: Annotated[str, argument("the user")]
    expires: Annotated[str, option(_EXPIRES)] = _LIFETIME


class CredentialListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd user credential ls`."""

    name: Annotated[str, argument("the user")]


class CredentialRevokeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd user credential revoke`."""

    access_key: Annotated[str, argument("the credential's access key")]
    dry_run: Annotated[bool, option("show the credential without revoking it")] = False

    @property
    def endangers(self) -> bool:
        """Whether the credential is really revoked."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, for the confirmation prompt."""
        return "locks out every client and mount that uses the credential"


class IssuedReport(Report, frozen=True, kw_only=True):
    """A new credential. Its token and secret key are shown only once."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    role: Role
    token: str
    access_key: str
    secret_key: str
    expires: UnixTime | None  # None: never
    scope: str = ""  # of a new user's mounts
    unconfirmed_regions: tuple[str, ...] = ()  # those that may not have the change yet


class UserRow(msgspec.Struct, frozen=True, kw_only=True):
    """One user."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    role: Role
    credentials: int  # those that have not expired
    expires: UnixTime | None  # when the last of them does; None if one never does or there are none
    scope: str = ""  # of its mounts


class UsersReport(Report, frozen=True, kw_only=True):
    """All users, or the one that was removed."""

    users: tuple[UserRow, ...]
    dry_run: bool = False
    unconfirmed_regions: tuple[str, ...] = ()  # those that may not have the change yet


class CredentialRow(msgspec.Struct, frozen=True, kw_only=True):
    """One credential, without its secrets."""

    access_key: str
    state: Literal["valid", "expired"]
    created: UnixTime
    expires: UnixTime | None  # None: never


class CredentialsReport(Report, frozen=True, kw_only=True):
    """A user's credentials, or the one that was revoked."""

    name: str
    credentials: tuple[CredentialRow, ...]
    as_of: UnixTime | None = None  # by the clock that decides on their expiry
    dry_run: bool = False
    unconfirmed_regions: tuple[str, ...] = ()  # those that may not have the change yet


class ReplicationRequest(Request, frozen=True, kw_only=True):
    """Arguments of the `dwd user replication` commands."""


class ReplicationRow(msgspec.Struct, frozen=True, kw_only=True):
    """The users of one remote region."""

    region: str
    state: Literal["current", "syncing", "disabled", "refused", "unreachable"]
    problem: str = ""


class ReplicationReport(Report, frozen=True, kw_only=True):
    """The replication of users from this region."""

    enabled: bool
    regions: tuple[ReplicationRow, ...]


USER_ADD: Final = AdminCommand(
    "user add", "create a user and show its token and S3 keys, once",
    UserAddRequest, IssuedReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
USER_LS: Final = AdminCommand(
    "user ls", "list the users with their ids and roles",
    UserListRequest, UsersReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip
USER_RM: Final = AdminCommand(
    "user rm", "remove a user and revoke its credentials; its files remain",
    UserRemoveRequest, UsersReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
CREDENTIAL_ADD: Final = AdminCommand(
    "user credential add", "issue a further token and S3 keys; the existing ones stay valid",
    CredentialAddRequest, IssuedReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
CREDENTIAL_LS: Final = AdminCommand(
    "user credential ls", "list a user's credentials, without their secrets",
    CredentialListRequest, CredentialsReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip
CREDENTIAL_REVOKE: Final = AdminCommand(
    "user credential revoke", "revoke one token and its S3 keys",
    CredentialRevokeRequest, CredentialsReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
REPLICATION_ENABLE: Final = AdminCommand(
    "user replication enable", "share users, credentials and grants with the regions that also enable this",
    ReplicationRequest, ReplicationReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REPLICATION_DISABLE: Final = AdminCommand(
    "user replication disable", "stop sharing new users, credentials and grants; revocations are still exchanged",
    ReplicationRequest, ReplicationReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REPLICATION_STATUS: Final = AdminCommand(
    "user replication status", "show whether each region has the same users as this one",
    ReplicationRequest, ReplicationReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip

# Sent by gateways only: it is served on the admin socket, but is not in the registry. Fails with `unauthenticated`.
CREDENTIAL_LOOKUP: Final = AdminCommand(
    "credential lookup", "find the owner of a token or an S3 access key",
    CredentialRequest, CredentialReport, Permission.OWN, AuditClass.NONE, delegation=Delegation.NEVER,
)  # fmt: skip

COMMANDS: Final = (
    *(USER_ADD, USER_LS, USER_RM, CREDENTIAL_ADD, CREDENTIAL_LS, CREDENTIAL_REVOKE),
    *(REPLICATION_ENABLE, REPLICATION_DISABLE, REPLICATION_STATUS),
)
