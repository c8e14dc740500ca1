"""A node's TLS credentials: mutual TLS 1.3 with certificates from the cluster's certificate authority (CA).

The client presents its certificate, verifies the server's, and checks that it names the intended node. The server
verifies any certificate that is presented. A connection without one may only be used to join or to enroll a
mount, and one with a mount certificate only to mount. The gateway enforces both.

Nodes of remote regions connect to the same port and request the TLS server name REGIONS_NAME. Such connections trust
only the CAs of remote regions, and all others trust only the local CA. A remote region's certificate therefore never
passes as a local node's, whatever it claims, and vice versa.
"""

import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Final, TypeVar

from dwd.model.data_peer import DataPeer
from dwd.model.errors import CorruptIdentity, NotTrusted, RegionNotTrusted
from dwd.model.ids import NodeId, VolumeId
from dwd.model.log_history import HistoryCheck
from dwd.system.host.durable_files import read_small
from dwd.system.native._native import TlsContext
from dwd.system.pki.certificates import (
    CertificateIdentity,
    certified,
    data_peer,
    der_of,
    is_issued_by,
    is_requested_by_holder,
    mount_access_key,
    renewal_due,
    split_bundle,
)

_CHANGED: Final = (
    "; a node that was removed before the cluster's CA was rotated (`dwd ca rotate`), or by `dwd recover "
    "--force-new-cluster`, must rejoin with an empty data directory"
)
_UNKNOWN: Final = " (this region was removed there, or has not been added there yet)"
REGIONS_NAME: Final = "regions.dwfs"
_ContextT = TypeVar("_ContextT", bound=ssl.SSLContext)


class _RegionsContext(ssl.SSLContext):
    """The server context for connections from remote regions, which are recognized by this type."""


class Credentials:
    """A node's certificates and TLS contexts, loaded from files. See reload()."""

    server_name: str | None = None  # the TLS server name to request when connecting

    def __init__(
        self, authority: Path, certificate: Path, key: Path, *, run: bytes, histories: HistoryCheck | None
    ) -> None:
        """Load the files. Raises CorruptIdentity or NotTrusted if they are invalid."""
        self.files: Final = (authority, certificate, key)
        self.run: Final = run  # distinguishes the process that serves the node from a copy; empty in others
        self.histories: Final = histories  # None in a process that exchanges no log with its peers
        self._regions: Mapping[VolumeId, tuple[bytes, ...]] = {}  # the CA certificates of each remote region
        self._load()

    def reload(self) -> None:
        """Reload the files for use in new connections. Raises as the constructor does."""
        self._load()

    def _load(self) -> None:
        authority, certificate, key = self.files
        try:
            self.authority = read_small(authority)
            self._trusted = split_bundle(self.authority)
            self.pem = read_small(certificate)
            self.certificate = der_of(self.pem)
            own = certified(self.certificate)
            pems = (b"".join(self._trusted), self.pem, read_small(key))
            # Set before `client`, which the threads of a connection pool read first to tell outdated connections.
            self.data_server, self.data_client = TlsContext(*pems, is_server=True), TlsContext(*pems)
            self._server = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), authority, *self.files[1:])
            self._client = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), authority, *self.files[1:])
            self._for_regions = self._regions_context()
        except (OSError, ValueError, CorruptIdentity) as error:  # an SSLError is an OSError
            raise CorruptIdentity(
                f"{certificate.parent}: {error}; restore this directory from a backup, or rejoin the cluster with "
                "an empty data directory"
            ) from error
        self._server.sni_callback = self._choose
        self.volume = own.volume
        self.node = own.node
        self.ends_ns = own.ends_ns

    def _regions_context(self) -> _RegionsContext | None:
        """Build the server context for remote regions, or return None if there are none."""
        bundle = b"".join(authority for authorities in self._regions.values() for authority in authorities)
        return _context(_RegionsContext(ssl.PROTOCOL_TLS_SERVER), bundle, *self.files[1:]) if bundle else None

    def _choose(self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> int | None:
        """Select the trusted CAs by server name. TLS calls this before it verifies the client certificate."""
        if name == REGIONS_NAME:
            if self._for_regions is None:
                return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
            connection.context = self._for_regions
        return None

    def trust_regions(self, authorities: Mapping[VolumeId, bytes]) -> None:
        """Trust these CAs (PEM, one or more per region), each only for the nodes of its own region.

        Raises CorruptIdentity, without changing anything, if a certificate cannot be read.
        """
        found = {volume: split_bundle(pem) for volume, pem in authorities.items() if volume != self.volume}
        if found != self._regions:
            self._regions = found
            self._for_regions = self._regions_context()

    @property
    def server(self) -> ssl.SSLContext:
        """The TLS context for incoming connections. The client certificate is optional."""
        return self._server

    @property
    def client(self) -> ssl.SSLContext:
        """The TLS context for outgoing connections."""
        return self._client

    def peer_of(self, connection: ssl.SSLSocket) -> CertificateIdentity | None:
        """Return the identity in the peer's certificate, or None if it presented none.

        Raises:
            NotTrusted: the certificate is not for a node of this volume or, on a region link, of a trusted region.
        """
        der = connection.getpeercert(binary_form=True)
        if der is None:
            return None
        found = certified(der)
        if isinstance(connection.context, _RegionsContext):
            if not self.trusts(der, found.volume):
                raise NotTrusted(
                    f"the certificate is for volume {found.volume.hex()}, but was not issued by that volume's CA"
                )
        elif found.volume != self.volume:
            raise NotTrusted(f"the certificate is for volume {found.volume.hex()}, not for {self.volume.hex()}")
        return found

    def access_key_of(self, connection: ssl.SSLSocket) -> str | None:
        """Return the access key if the client presented a mount certificate from the local CA, otherwise None."""
        der = connection.getpeercert(binary_form=True)
        if der is None or not connection.server_side or isinstance(connection.context, _RegionsContext):
            return None
        return mount_access_key(der, self.volume)

    def data_peer(self, der: bytes) -> DataPeer:
        """Return the holder of a certificate that a data connection has verified. Raises NotTrusted."""
        return data_peer(der, self.volume)

    def trusts(self, der: bytes, volume: VolumeId) -> bool:
        """Return whether a previously presented certificate for a node of `volume` is still trusted."""
        authorities = self._trusted if volume == self.volume else self._regions.get(volume, ())
        return any(is_issued_by(der, authority) for authority in authorities)

    def is_renewal_due(self, now_ns: int) -> bool:
        """Return whether the loaded certificate is near its end, or is not yet valid."""
        return renewal_due(self.pem, now_ns)

    def holder_of(self, certificate: bytes, csr: bytes) -> NodeId:
        """Return the node that asks to renew a certificate (PEM), whatever its dates. Raises Refusal, Fault."""
        der = der_of(certificate)
        identity = certified(der)
        if identity.volume != self.volume or not self.trusts(der, self.volume):
            raise NotTrusted(f"the certificate was not issued by this cluster's CA{_CHANGED}")
        if not is_requested_by_holder(certificate, csr):
            raise NotTrusted("the signing request is not for the key of the certificate")
        return identity.node

    def check_peer(self, connection: ssl.SSLSocket, node: NodeId) -> None:
        """Check that the peer is the intended node. Raises NotTrusted."""
        found = self.peer_of(connection)
        check_node(None if found is None else found.node, node)


class RegionCredentials(Credentials):
    """Credentials for connecting to one remote region. Only that region's CA is trusted for the server."""

    server_name: str | None = REGIONS_NAME

    def __init__(self, own: Credentials, volume: VolumeId, authority: bytes) -> None:
        """Trust the remote region's `volume` and CA `authority` (PEM). Raises CorruptIdentity, NotTrusted."""
        self._remote: Final = (volume, authority)
        super().__init__(*own.files, run=b"", histories=own.histories)

    def _load(self) -> None:
        super()._load()
        self.volume, authority = self._remote
        self._trusted = split_bundle(authority)
        self._client = _context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), authority, *self.files[1:])

    def check_peer(self, connection: ssl.SSLSocket, _: NodeId) -> None:
        """Check that the peer is any node of the remote region. Raises NotTrusted."""
        if self.peer_of(connection) is None:
            raise NotTrusted("the peer at that address is not a node of that region")


def check_node(found: NodeId | None, node: NodeId) -> None:
    """Raise NotTrusted unless the node that has responded is the one that was dialed."""
    if found != node:
        responder = "nobody" if found is None else f"node {found}"
        raise NotTrusted(
            f"{responder} responded at that address instead of node {node}; the address has been reassigned"
        )


def joining_context(authority: bytes | None) -> ssl.SSLContext:
    """Return a TLS client context for a joining node, which has no certificate yet.

    The context trusts the CA `authority` (PEM), or any server if that is None.

    Raises:
        CorruptIdentity: `authority` is not a usable CA certificate.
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
    """Trust a CA bundle from another host, dropping any surrounding text: OpenSSL accepts only ASCII.

    Raises:
        CorruptIdentity: `authority` is not a usable CA certificate.
    """
    try:
        context.load_verify_locations(cadata=b"".join(split_bundle(authority)).decode("ascii"))
    except ssl.SSLError as error:
        raise CorruptIdentity(f"a CA certificate cannot be used: {error}") from error


def _context(context: _ContextT, authority: Path | bytes, certificate: Path, key: Path) -> _ContextT:
    """Configure a TLS context. `authority` is a CA file or its content (PEM)."""
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # nodes are identified by ID, not by host name
    if isinstance(authority, bytes):
        _trust(context, authority)
    else:
        context.load_verify_locations(cafile=authority)
    context.load_cert_chain(certificate, key)
    if context.protocol is ssl.PROTOCOL_TLS_SERVER:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.num_tickets = 0  # sessions are never resumed
    return context


def trust_error(where: str, error: OSError, server_name: str | None = None) -> NotTrusted | None:
    """Translate a connection error caused by a trust failure; return None for any other error.

    `server_name` is the TLS server name that was requested.
    """
    if not isinstance(error, ssl.SSLError):
        return None
    is_region = server_name == REGIONS_NAME
    hint = "" if is_region else _CHANGED
    if isinstance(error, ssl.SSLCertVerificationError):
        return NotTrusted(
            f"{where}: its certificate does not belong to this cluster or is not currently valid: "
            f"{error.verify_message}{hint}"
        )
    reason = error.reason or ""
    if "UNRECOGNIZED_NAME" in reason:
        return RegionNotTrusted(f"{where} has no remote regions configured{_UNKNOWN}")
    is_unknown = "ALERT" in reason and ("UNKNOWN_CA" in reason or "DECRYPT" in reason)
    if is_unknown and is_region:
        return RegionNotTrusted(f"{where} does not trust this region's CA{_UNKNOWN}")
    if is_unknown or ("ALERT" in reason and "CERTIFICATE" in reason):
        alert = reason.replace("_", " ").lower()
        return NotTrusted(f"{where} does not accept this node's certificate: {alert}{hint}")
    return None
