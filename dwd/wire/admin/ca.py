"""Admin commands for the certificate authority (CA) that signs node certificates."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, Routing, option
from dwd.wire.admin.reports import Report, UnixTime

StageName: TypeAlias = Literal["trust", "issue", "settled"]


class AuthorityNodeRow(msgspec.Struct, frozen=True, kw_only=True):
    """One node's progress in a CA rotation, as reported by that node."""

    id: int
    name: str
    done: bool  # the node has completed the current stage
    waits: str  # what it is waiting for; empty if done


class AuthorityReport(Report, frozen=True, kw_only=True):
    """The CA that signs node certificates, and the state of the latest rotation.

    In stage `trust`, every node starts to trust both CAs. In stage `issue`, every node gets a certificate from the new
    CA. In stage `settled`, only one CA is trusted.
    """

    stage: StageName
    under_way: bool
    authority: str  # hex SHA-256 fingerprint of the signing CA's certificate, as shown by openssl
    other: str  # the other trusted CA; empty if there is none
    begun: UnixTime | None  # start of the latest rotation; None if there has been none
    since: UnixTime | None  # start of the current stage
    nodes: tuple[AuthorityNodeRow, ...]
    dry_run: bool = False


class AuthorityRotateRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd ca rotate`."""

    dry_run: Annotated[bool, option("check whether a rotation could start, without starting it")] = False

    @property
    def endangers(self) -> bool:
        """True except for a dry run, because a rotation cannot be undone."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, which here concerns access rather than data."""
        return "invalidates all join tokens and all certificates issued by the old CA"


class AuthorityStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd ca status`."""


CA_ROTATE: Final = AdminCommand(
    "ca rotate", "replace the cluster's certificate authority (CA) and wait until the old one is no longer trusted",
    AuthorityRotateRequest, AuthorityReport, Permission.OWN, AuditClass.DESTRUCTIVE, streams=True,
    routing=Routing.LEADER,
)  # fmt: skip
CA_STATUS: Final = AdminCommand(
    "ca status", "show the current certificate authority and the nodes that a rotation is waiting for",
    AuthorityStatusRequest, AuthorityReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER,
)  # fmt: skip

COMMANDS: Final = (CA_ROTATE, CA_STATUS)
