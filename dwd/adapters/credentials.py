"""What a node shows other nodes, and what it wants to see of them: TLS 1.3, certificates of the cluster's authority.

Rules: who dials shows a certificate, checks that of the other end, and that it names the node that was dialled. Who
listens checks what it is shown; a connection without any is for joining only, and the gateway sees to that.

Nodes of other regions come to the same port and ask for REGIONS_NAME (TLS's server name). For such a connection only
the authorities of other regions count, and for any other only our own: so no certificate of another region ever passes
for one of a node of ours, whatever it says, and none of ours for another region's.
"""

import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Final, TypeVar

from dwd.adapters.certificates import Certified, certified, certified_pem, each_of, is_issued_by
from dwd.adapters.durable_files import read_small
from dwd.model.errors import CorruptIdentity, NotTrusted, ShutOut
from dwd.model.ids import NodeId, VolumeId

_CHANGED: Final = (
    "; a node that was removed before the cluster's authority was changed (`dwd ca rotate`) joins anew, with an empty "
    "folder"
)
_UNKNOWN: Final = " (this one was removed there, or is not known there yet)"
REGIONS_NAME: Final = "regions.dwfs"
_ContextT = TypeVar("_ContextT", bound=ssl.SSLContext)


class _RegionsContext(ssl.SSLContext):
    """For connections of other regions; a connection is known by it."""


class Credentials:
    """The certificates of a node, as its files have them: see reload()."""

    server_name: str | None = None  # to ask for when dialling

    def __init__(self, authority: Path, certificate: Path, key: Path) -> None:
        """Read the files. Raises CorruptIdentity, NotTrusted: they are not what they should be."""
        self.files: Final = (authority, certificate, key)
        self._regions: Mapping[VolumeId, tuple[bytes, ...]] = {}  # the authorities of each
        self._load()

    def reload(self) -> None:
        """Use what the files have now for connections from now on. Raises as the constructor does."""
        self._load()

    def _load(self) -> None:
        authority, certificate, _ = self.files
        try:
            self.authority = read_small(authority)
            self._trusted = each_of(self.authority)
            own = certified_pem(read_small(certificate))
            self._server = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), authority, *self.files[1:])
            self._client = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), authority, *self.files[1:])
            self._for_regions = self._regions_context()
        except (OSError, CorruptIdentity) as error:  # an SSLError is an OSError
            raise CorruptIdentity(
                f"{certificate.parent}: {error}; restore this folder from a backup, or join anew with an empty one"
            ) from error
        self._server.sni_callback = self._choose
        self.volume = own.volume
        self.node = own.node
        self.ends_ns = own.ends_ns

    def _regions_context(self) -> _RegionsContext | None:
        """What other regions are shown, and have to show; None: there are none."""
        every = b"".join(one for authorities in self._regions.values() for one in authorities)
        return _context(_RegionsContext(ssl.PROTOCOL_TLS_SERVER), every, *self.files[1:]) if every else None

    def _choose(self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> int | None:
        """Whose authorities count for a connection: TLS asks before it looks at a certificate."""
        if name == REGIONS_NAME:
            if self._for_regions is None:
                return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
            connection.context = self._for_regions
        return None

    def trust_regions(self, authorities: Mapping[VolumeId, bytes]) -> None:
        """Let these (PEM, one certificate or more) count for the other regions, each for its own nodes only.

        Raises CorruptIdentity: one cannot be read; then nothing has changed.
        """
        found = {volume: each_of(pem) for volume, pem in authorities.items() if volume != self.volume}
        if found != self._regions:
            self._regions = found
            self._for_regions = self._regions_context()

    @property
    def server(self) -> ssl.SSLContext:
        """For a connection that was accepted. Its other end may have no certificate."""
        return self._server

    @property
    def client(self) -> ssl.SSLContext:
        """For a connection that is dialled."""
        return self._client

    def peer_of(self, connection: ssl.SSLSocket) -> Certified | None:
        """Whom the certificate of the other end names; None: it showed none.

        Raises:
            NotTrusted: it names no node of this volume.
        """
        der = connection.getpeercert(binary_form=True)
        if der is None:
            return None
        found = certified(der)
        if isinstance(connection.context, _RegionsContext):
            if not self.trusts(der, found.volume):
                raise NotTrusted(f"the certificate is for volume {found.volume.hex()}, whose authority is another")
        elif found.volume != self.volume:
            raise NotTrusted(f"the certificate is for volume {found.volume.hex()}, not for {self.volume.hex()}")
        return found

    def trusts(self, der: bytes, volume: VolumeId) -> bool:
        """Whether a certificate for a node of this volume, as the other end showed it then, would be taken now."""
        authorities = self._trusted if volume == self.volume else self._regions.get(volume, ())
        return any(is_issued_by(der, authority) for authority in authorities)

    def check_peer(self, connection: ssl.SSLSocket, node: NodeId) -> None:
        """Whether the other end is the node that was dialled. Raises NotTrusted: it is not."""
        found = self.peer_of(connection)
        if found is None or found.node != node:
            who = "nobody" if found is None else f"node {found.node}"
            raise NotTrusted(f"{who} answers there, not node {node}: its address has changed hands")


class RegionCredentials(Credentials):
    """What a node shows one other region, whose authority alone counts for whoever answers there."""

    server_name: str | None = REGIONS_NAME

    def __init__(self, own: Credentials, volume: VolumeId, authority: bytes) -> None:
        """`volume` and `authority` (PEM): of the other region. Raises CorruptIdentity, NotTrusted."""
        self._theirs: Final = (volume, authority)
        super().__init__(*own.files)

    def _load(self) -> None:
        super()._load()
        self.volume, authority = self._theirs
        self._trusted = each_of(authority)
        self._client = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), authority, *self.files[1:])

    def check_peer(self, connection: ssl.SSLSocket, _: NodeId) -> None:
        """Whether the other end is of that region: any node of it will do. Raises NotTrusted."""
        if self.peer_of(connection) is None:
            raise NotTrusted("nobody answers there who is of that region")


def joining_context(authority: bytes | None) -> ssl.SSLContext:
    """For one that has no certificate: it trusts this authority (PEM), or, without one, whoever answers.

    Raises:
        CorruptIdentity: that is no authority.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    if authority is None:
        context.verify_mode = ssl.CERT_NONE
    else:
        _trust(context, authority)
    return context


def _trust(context: ssl.SSLContext, authority: bytes) -> None:
    """Another machine sent it: what stands beside its certificates is left out, for OpenSSL takes ASCII alone.

    Raises:
        CorruptIdentity: that is no authority.
    """
    try:
        context.load_verify_locations(cadata=b"".join(each_of(authority)).decode("ascii"))
    except ssl.SSLError as error:
        raise CorruptIdentity(f"an authority cannot be used: {error}") from error


def _context(context: _ContextT, authority: Path | bytes, certificate: Path, key: Path) -> _ContextT:
    """`authority`: a file, or its content (PEM)."""
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # nodes are known by their numbers
    if isinstance(authority, bytes):
        _trust(context, authority)
    else:
        context.load_verify_locations(cafile=authority)
    context.load_cert_chain(certificate, key)
    if context.protocol is ssl.PROTOCOL_TLS_SERVER:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.num_tickets = 0  # nobody resumes
    return context


def trust_error(where: str, error: OSError, server_name: str | None = None) -> NotTrusted | None:
    """What the failure of a connection says, if it is a matter of trust. `server_name`: what was asked for."""
    if not isinstance(error, ssl.SSLError):
        return None
    is_region = server_name == REGIONS_NAME
    hint = "" if is_region else _CHANGED
    if isinstance(error, ssl.SSLCertVerificationError):
        return NotTrusted(
            f"{where}: its certificate is not of this cluster, or not valid now: {error.verify_message}{hint}"
        )
    reason = error.reason or ""
    if "UNRECOGNIZED_NAME" in reason:
        return ShutOut(f"{where} knows of no other region{_UNKNOWN}")
    is_unknown = "ALERT" in reason and ("UNKNOWN_CA" in reason or "DECRYPT" in reason)
    if is_unknown and is_region:
        return ShutOut(f"{where} does not know this region's authority{_UNKNOWN}")
    if is_unknown or ("ALERT" in reason and "CERTIFICATE" in reason):
        said = reason.replace("_", " ").lower()
        return NotTrusted(f"{where} does not accept this node's certificate: {said}{hint}")
    return None
