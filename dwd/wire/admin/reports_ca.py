"""Responses of the certificate authority (CA) commands."""

from typing import Literal, TypeAlias

import msgspec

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
