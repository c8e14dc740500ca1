"""The kinds of clients and endpoints of a node, as compliance profiles distinguish them."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

import msgspec

from dwd.model.cluster_version import SECURITY

DRILL_LABEL: Final = "drill"
_GATEWAY: Final = "gateway"  # the label of a local mount is an absolute path


class ClientKind(StrEnum):
    """A way in which data or metrics leave a node."""

    MOUNT = "mount"
    SNAPSHOT_MOUNT = "snapshot mount"
    GATEWAY = "gateway"  # uses TLS, checks grants and audits
    PLAINTEXT_GATEWAY = "gateway without TLS"
    OLD_GATEWAY = "gateway of an earlier release"
    DRILL = "drill"
    PLAINTEXT_ENDPOINT = "endpoint without TLS"  # metrics or traces, other than on loopback


class Client(msgspec.Struct, frozen=True):
    """A connected client, or an endpoint in use."""

    kind: ClientKind
    label: str
    pid: int = 0  # 0: unknown
    host: str = ""  # of the standby that relays it
    user: str = ""  # of a client-only mount
    is_auditable: bool = False  # a mount that announces its accesses when the daemon requires that


def gateway_label(urls: Mapping[str, str]) -> str:
    """Return the session label of a gateway with these interfaces."""
    return " ".join((_GATEWAY, *(f"{api}={url}" for api, url in urls.items())))


def kind_of(label: str, version: int, *, is_remote: bool) -> ClientKind:
    """Classify a session by the label and cluster version in its Hello."""
    first, *interfaces = label.split(" ")
    if not is_remote and label == DRILL_LABEL:
        return ClientKind.DRILL
    if is_remote or first != _GATEWAY or not interfaces:
        return ClientKind.MOUNT
    if version < SECURITY:
        return ClientKind.OLD_GATEWAY
    is_secure = all(interface.partition("=")[2].startswith("https://") for interface in interfaces)
    return ClientKind.GATEWAY if is_secure else ClientKind.PLAINTEXT_GATEWAY
