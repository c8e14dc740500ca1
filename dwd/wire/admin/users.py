"""Admin commands for users and their credentials."""

from typing import Annotated, Final

from dwd.model.identity import Identity
from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, option
from dwd.wire.admin.reports import Report

# A gateway may rely on a lookup for this long after it sent the request. Revocation waits as long before it returns.
CREDENTIAL_CACHE_S: Final = 1.0


class CredentialRequest(Request, frozen=True, kw_only=True):
    """A credential that a client has presented to a gateway. Exactly one field is set."""

    token: Annotated[str, option("a bearer token")] = ""
    access_key: Annotated[str, option("an S3 access key")] = ""


class CredentialReport(Report, frozen=True, kw_only=True):
    """The owner of a valid credential."""

    identity: Identity
    valid_s: float  # how long the result may be cached: at most CREDENTIAL_CACHE_S, and never past the expiry
    secret_key: str = ""  # for an access key


# Sent by gateways only: it is served on the admin socket, but is not in the registry. Fails with `unauthenticated`.
CREDENTIAL_LOOKUP: Final = AdminCommand(
    "credential lookup", "find the owner of a token or an S3 access key",
    CredentialRequest, CredentialReport, Permission.OWN, AuditClass.NONE,
)  # fmt: skip

COMMANDS: Final = ()
