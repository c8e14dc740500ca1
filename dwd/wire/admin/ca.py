"""Admin commands for the certificate authority (CA) that signs node certificates."""

from typing import Annotated, Final

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, option
from dwd.wire.admin.reports_ca import AuthorityReport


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
)  # fmt: skip
CA_STATUS: Final = AdminCommand(
    "ca status", "show the current certificate authority and the nodes that a rotation is waiting for",
    AuthorityStatusRequest, AuthorityReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
