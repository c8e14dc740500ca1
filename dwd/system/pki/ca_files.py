"""The certificate authority (CA) files in DATA/cluster, and the `CertificateIssuer` implementation.

The files record which CAs the node trusts and which one signs. Each change atomically replaces one file, and the next
poll can resume from any state that a crash leaves between two changes. A CA's key is stored before its certificate is
trusted. A CA is identified by its fingerprint.
"""

from collections.abc import Sequence
from pathlib import Path

from dwd.model.errors import CorruptIdentity, NotPermitted
from dwd.model.ids import NodeId, VolumeId
from dwd.ports import WallClock
from dwd.system.host.durable_files import replace_file, sync_directory
from dwd.system.pki import certificates
from dwd.system.pki.certificates import CertificateAuthority
from dwd.system.pki.cluster_files import CA, CA_KEY, CA_NEXT, NODE, reading, storing
from dwd.wire.peer_messages import CaStatusReply


class CaFiles:
    """The CA files of one node. All methods block."""

    def __init__(self, directory: Path) -> None:
        """Use the files in `directory`, which is DATA/cluster."""
        self._directory = directory

    # -- Queries -------------------------------------------------------------------------------------------------------

    def trusted(self) -> tuple[bytes, ...]:
        """Return the certificates (PEM) of all trusted CAs, the signing CA first. Raises CorruptIdentity."""
        with reading(self._directory / CA) as raw:
            return certificates.split_bundle(raw)

    def signing(self) -> CertificateAuthority:
        """Return the signing CA, with an empty key if this node does not hold it. Raises CorruptIdentity."""
        certificate = self.trusted()[0]
        return self.find(certificate) or CertificateAuthority(certificate, b"")

    def find(self, certificate: bytes) -> CertificateAuthority | None:
        """Return the CA with this certificate, or None if this node lacks its key. Raises CorruptIdentity."""
        found = certificates.fingerprint(certificate)
        return next(
            (authority for authority in self._held() if certificates.fingerprint(authority.certificate) == found), None
        )

    def _held(self) -> list[CertificateAuthority]:
        """Return all CAs whose key this node holds."""
        held: list[CertificateAuthority] = []
        if (self._directory / CA_KEY).exists():
            with reading(self._directory / CA_KEY) as key:
                trusted = self.trusted()
                held += [
                    CertificateAuthority(certificate, key)
                    for certificate in trusted
                    if certificates.belong_together(certificate, key)
                ]
        offered = self._offered()
        return held if offered is None else [*held, offered]

    def _offered(self) -> CertificateAuthority | None:
        path = self._directory / CA_NEXT
        if not path.exists():
            return None
        with reading(path) as raw:
            return certificates.parse_ca(raw)

    def status(self, *, current: bool) -> CaStatusReply:
        """Report which CAs this node trusts, holds keys for, and has its certificate from.

        `current` says whether all connections present the node's current certificate. Raises CorruptIdentity.
        """
        trusted = self.trusted()
        with reading(self._directory / NODE) as raw:
            issuers = [
                authority for authority in trusted if certificates.is_issued_by(certificates.der_of(raw), authority)
            ]
        return CaStatusReply(
            trusted=tuple(map(certificates.fingerprint, trusted)),
            shows=certificates.fingerprint(issuers[0]) if issuers else b"",
            holds=tuple(certificates.fingerprint(authority.certificate) for authority in self._held()),
            current=current,
        )

    # -- Updates -------------------------------------------------------------------------------------------------------

    def offer(self, authority: CertificateAuthority) -> None:
        """Durably store the next CA, replacing any pending one. Raises StoreFailed."""
        with storing(self._directory / CA_NEXT):
            replace_file(self._directory / CA_NEXT, authority.certificate + authority.key)

    def trust(self, authorities: Sequence[bytes]) -> None:
        """Trust exactly these CA certificates (PEM); the first is the signing CA. Raises StoreFailed."""
        with storing(self._directory / CA):
            replace_file(self._directory / CA, b"".join(authorities))

    def sign_with(self, certificate: bytes) -> None:
        """Make an already trusted CA the signing CA.

        A witness holds no CA key, so only the order of its certificates changes. Raises CorruptIdentity, StoreFailed.
        """
        if (self._directory / CA_KEY).exists():
            found = self.find(certificate)
            if found is None:
                raise CorruptIdentity(f"{self._directory}: the key of the new certificate authority is missing")
            with storing(self._directory / CA_KEY):
                replace_file(self._directory / CA_KEY, found.key)
        self.trust([certificate, *(other for other in self.trusted() if other != certificate)])

    def trust_only(self, certificate: bytes) -> None:
        """Stop trusting every CA except this one. Raises StoreFailed."""
        self.trust([certificate])
        with storing(self._directory / CA_NEXT):
            (self._directory / CA_NEXT).unlink(missing_ok=True)
            sync_directory(self._directory)


class Issuer:
    """The `CertificateIssuer` implementation, which uses the signing CA as of the last reload()."""

    def __init__(self, volume: VolumeId, files: CaFiles, clock: WallClock) -> None:
        """Load the signing CA. Raises CorruptIdentity."""
        self._volume = volume
        self._files = files
        self._clock = clock
        self.reload()

    def reload(self) -> None:
        """Reload the signing CA, which may have changed. Raises CorruptIdentity."""
        self._authority = self._files.signing()

    @property
    def ca(self) -> bytes:
        """The CA certificate (PEM)."""
        return self._authority.certificate

    @property
    def ca_key(self) -> bytes:
        """The CA key (PEM), which every full member receives. Empty on a witness."""
        return self._authority.key

    @property
    def fingerprint(self) -> bytes:
        """The SHA-256 of the CA certificate, which join tokens pin."""
        return certificates.fingerprint(self._authority.certificate)

    def key_of(self, csr: bytes) -> bytes:
        """Return the BLAKE3 hash of the public key in a CSR. Raises BadRequest if the CSR is invalid."""
        return certificates.key_of(csr)

    def issue(self, node: NodeId, csr: bytes) -> bytes:
        """Issue a certificate (PEM) for a node.

        Raises:
            BadRequest: the CSR is invalid.
            NotPermitted: this node is a witness.
        """
        if not self._authority.key:
            raise NotPermitted(
                "this node is a witness and has no CA key, so it cannot issue certificates; use another node"
            )
        return certificates.issue(self._authority, csr, self._volume, node, self._clock.now_ns())

    def issue_reader(self, node: NodeId) -> tuple[bytes, bytes]:
        """Issue a certificate and key (PEM) for a mount on a node. Must not be called on a witness."""
        key = certificates.make_key()
        csr = certificates.make_request(key)
        return certificates.issue_reader(self._authority, csr, self._volume, node, self._clock.now_ns()), key

    def issue_mount(self, access_key: str, csr: bytes) -> bytes:
        """Issue a certificate (PEM) for a client-only mount. Must not be called on a witness. Raises BadRequest."""
        return certificates.issue_mount(self._authority, csr, self._volume, access_key, self._clock.now_ns())
