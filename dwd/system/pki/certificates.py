"""The cluster's certificate authority (CA) and node certificates (X.509, EC P-256).

A node certificate identifies its node by a single URI, dwfs://VOLUME/node/NUMBER; no other field is used for identity.
It is valid for 90 days and is backdated by one day to allow for clock skew. The CA is valid for the lifetime of the
volume.
"""

import datetime as dt
import re
from typing import Final

import attrs
from blake3 import blake3
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dwd.model.data_peer import DataPeer
from dwd.model.errors import BadRequest, CorruptIdentity, NotTrusted
from dwd.model.ids import NodeId, VolumeId

NODE_DAYS: Final = 90
_RENEW_DAYS: Final = NODE_DAYS // 3  # renew when this many days remain
SERVER_NAME: Final = "dwfs-metrics"
_AUTHORITY_DAYS: Final = 36_500
_DAY_NS: Final = 86_400 * 1_000_000_000
_CLOCK_SKEW: Final = dt.timedelta(days=1)
_NAME: Final = re.compile(r"dwfs://([0-9a-f]{32})/node/([1-9][0-9]{0,17})", re.ASCII)
_MOUNT_NAME: Final = re.compile(r"dwfs://([0-9a-f]{32})/mount/(\w+)", re.ASCII)
_READER_NAME: Final = re.compile(r"dwfs://([0-9a-f]{32})/reader/([1-9][0-9]{0,17})", re.ASCII)
_MOUNT_DAYS: Final = 7  # a mount gets a new certificate when it next connects
_PRIVATE: Final = b"-----BEGIN PRIVATE KEY-----"
_CURVE: Final = ec.SECP256R1
_UNREADABLE: Final = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)


@attrs.frozen
class CertificateAuthority:
    """A certificate authority: its certificate and private key."""

    certificate: bytes  # PEM
    key: bytes = attrs.field(repr=False)  # PEM


@attrs.frozen
class CertificateIdentity:
    """The identity and expiry time stated in a node certificate."""

    volume: VolumeId
    node: NodeId
    ends_ns: int  # since the Unix epoch


def make_key() -> bytes:
    """Generate a private key (PEM)."""
    return _private(ec.generate_private_key(_CURVE()))


def make_authority(volume: VolumeId, now_ns: int) -> CertificateAuthority:
    """Generate a new self-signed CA for a volume. It is valid from 1970, in case the clock is ahead."""
    key = ec.generate_private_key(_CURVE())
    name = _authority_name(volume)
    certificate = (
        _new_builder(key.public_key(), name, name, 0, now_ns // _DAY_NS + _AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return CertificateAuthority(certificate.public_bytes(Encoding.PEM), _private(key))


def make_request(key: bytes) -> bytes:
    """Create a certificate signing request (CSR, PEM) for this key. The issuer decides the identity."""
    private = _load_key(key)
    builder = x509.CertificateSigningRequestBuilder().subject_name(_subject("node"))
    return builder.sign(private, hashes.SHA256()).public_bytes(Encoding.PEM)


def key_of(csr: bytes) -> bytes:
    """Return the BLAKE3 hash of a CSR's public key, which identifies a retry after a lost reply.

    Raises:
        BadRequest: the CSR is invalid.
    """
    found = _load_request(csr)
    return blake3(found.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()


def issue(authority: CertificateAuthority, csr: bytes, volume: VolumeId, node: NodeId, now_ns: int) -> bytes:
    """Issue a certificate (PEM) for a node.

    Raises:
        BadRequest: the CSR is invalid.
        CorruptIdentity: the CA's certificate or key cannot be read.
    """
    public = _load_request(csr)
    issuer, key = _load_certificate(authority.certificate), _load_key(authority.key)
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(f"dwfs://{volume.hex()}/node/{node}")]
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        _new_builder(public, _subject(f"node {node}"), issuer.subject, now_ns, NODE_DAYS)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=True)
        .add_extension(x509.SubjectAlternativeName(names), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM)


def issue_metrics(
    authority: CertificateAuthority, volume: VolumeId, now_ns: int, days: int, *, server_name: str | None
) -> tuple[bytes, bytes]:
    """Issue a certificate and key (PEM) for a metrics client, or for a server if `server_name` is given.

    The certificate names no node, so it is never accepted as a node certificate. Raises CorruptIdentity if the CA's
    certificate or key cannot be read.
    """
    issuer, key = _load_certificate(authority.certificate), _load_key(authority.key)
    private = ec.generate_private_key(_CURVE())
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(_metrics_name(volume))]
    if server_name is not None:
        names.append(x509.DNSName(server_name))
    purpose = ExtendedKeyUsageOID.CLIENT_AUTH if server_name is None else ExtendedKeyUsageOID.SERVER_AUTH
    certificate = (
        _new_builder(private.public_key(), _subject("metrics"), issuer.subject, now_ns, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([purpose]), critical=True)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM), _private(private)


def issue_mount(authority: CertificateAuthority, csr: bytes, volume: VolumeId, access_key: str, now_ns: int) -> bytes:
    """Issue a client certificate (PEM) that names a credential instead of a node. Raises as issue() does."""
    return _issue_client(authority, csr, f"dwfs://{volume.hex()}/mount/{access_key}", now_ns)


def issue_reader(authority: CertificateAuthority, csr: bytes, volume: VolumeId, node: NodeId, now_ns: int) -> bytes:
    """Issue a certificate (PEM) that lets a mount on a node open data connections. Raises as issue() does."""
    return _issue_client(authority, csr, f"dwfs://{volume.hex()}/reader/{node}", now_ns)


def _issue_client(authority: CertificateAuthority, csr: bytes, uri: str, now_ns: int) -> bytes:
    public = _load_request(csr)
    issuer, key = _load_certificate(authority.certificate), _load_key(authority.key)
    name = x509.UniformResourceIdentifier(uri)
    certificate = (
        _new_builder(public, _subject("mount"), issuer.subject, now_ns, _MOUNT_DAYS)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=True)
        .add_extension(x509.SubjectAlternativeName([name]), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return certificate.public_bytes(Encoding.PEM)


def mount_access_key(der: bytes, volume: VolumeId) -> str | None:
    """Return the access key in an already verified mount certificate of this volume, or None for any other."""
    uris = _uris(der)
    found = _MOUNT_NAME.fullmatch(uris[0]) if len(uris) == 1 else None
    return found[2] if found is not None and found[1] == volume.hex() else None


def data_peer(der: bytes, volume: VolumeId) -> DataPeer:
    """Return the holder of an already verified certificate. Raises NotTrusted if it allows no data connection."""
    if (access_key := mount_access_key(der, volume)) is not None:
        return DataPeer(access_key=access_key)
    uris = _uris(der)
    found = (_NAME.fullmatch(uris[0]) or _READER_NAME.fullmatch(uris[0])) if len(uris) == 1 else None
    if found is None or found[1] != volume.hex():
        raise NotTrusted(f"the certificate is not for a node or mount of this volume: it names {uris}")
    return DataPeer(NodeId(int(found[2])), is_node=found.re is _NAME)


def may_read_metrics(der: bytes | None, volume: VolumeId) -> bool:
    """Return whether a certificate with an already verified signature may read this volume's metrics."""
    return der is not None and _uris(der) == [_metrics_name(volume)]


def _uris(der: bytes) -> list[str]:
    try:
        found = x509.load_der_x509_certificate(der)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (*_UNREADABLE, x509.ExtensionNotFound, x509.DuplicateExtension):
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def _metrics_name(volume: VolumeId) -> str:
    return f"dwfs://{volume.hex()}/metrics"


def check_authority(authority: CertificateAuthority, volume: VolumeId) -> None:
    """Check that this is a CA of the volume and that its key matches. Raises BadRequest."""
    try:
        found = _load_certificate(authority.certificate)
        constraints = found.extensions.get_extension_for_class(x509.BasicConstraints).value
        is_ours = constraints.ca and found.subject == _authority_name(volume)
        key_matches = belong_together(authority.certificate, authority.key)
    except (*_UNREADABLE, CorruptIdentity, x509.ExtensionNotFound, x509.DuplicateExtension) as error:
        raise BadRequest(f"not a valid certificate authority: {error}") from error
    if not (is_ours and key_matches):
        raise BadRequest("the certificate authority does not belong to this volume, or its key does not match")


def split_bundle(pem: bytes) -> tuple[bytes, ...]:
    """Split a bundle of one or more certificates into individual PEM blocks. Raises CorruptIdentity."""
    try:
        return tuple(certificate.public_bytes(Encoding.PEM) for certificate in x509.load_pem_x509_certificates(pem))
    except _UNREADABLE as error:
        raise CorruptIdentity(f"certificates cannot be read: {error}") from error


def parse_ca(pem: bytes) -> CertificateAuthority:
    """Parse a CA from a file that holds both its certificate and its key. Raises CorruptIdentity."""
    key = pem[max(pem.find(_PRIVATE), 0) :]
    return CertificateAuthority(split_bundle(pem)[0], _private(_load_key(key)))


def is_issued_by(der: bytes, authority: bytes) -> bool:
    """Return whether a CA (PEM) signed a certificate (DER). Raises CorruptIdentity if the CA is unreadable."""
    try:
        x509.load_der_x509_certificate(der).verify_directly_issued_by(_load_certificate(authority))
    except (*_UNREADABLE, InvalidSignature):
        return False
    return True


def der_of(certificate: bytes) -> bytes:
    """Convert a certificate from PEM to DER, the form that TLS presents. Raises CorruptIdentity."""
    return _load_certificate(certificate).public_bytes(Encoding.DER)


def fingerprint(certificate: bytes) -> bytes:
    """Return a PEM certificate's SHA-256 fingerprint, as openssl computes it. Raises CorruptIdentity."""
    return _load_certificate(certificate).fingerprint(hashes.SHA256())


def certified(der: bytes) -> CertificateIdentity:
    """Return the identity in a certificate (DER) whose signature has already been verified.

    Raises:
        NotTrusted: it is not a node certificate.
    """
    try:
        found = x509.load_der_x509_certificate(der)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except (*_UNREADABLE, x509.ExtensionNotFound, x509.DuplicateExtension) as error:
        raise NotTrusted(f"not a node certificate: {error}") from error
    match = _NAME.fullmatch(uris[0]) if len(uris) == 1 else None
    if match is None:
        raise NotTrusted(f"not a node certificate: it names {uris}")
    return CertificateIdentity(VolumeId(bytes.fromhex(match[1])), NodeId(int(match[2])), _ns(found.not_valid_after_utc))


def certified_pem(certificate: bytes) -> CertificateIdentity:
    """Like certified(), but for a PEM certificate. Raises NotTrusted, CorruptIdentity."""
    return certified(der_of(certificate))


def renewal_due(certificate: bytes, now_ns: int) -> bool:
    """Return whether a certificate has at most a third of its lifetime left, or is not yet valid.

    A certificate is not yet valid, and is rejected by peers, if the issuer's clock was ahead.

    Raises:
        CorruptIdentity: the certificate cannot be read.
    """
    found, now = _load_certificate(certificate), _time(now_ns)
    return now < found.not_valid_before_utc or found.not_valid_after_utc - now <= dt.timedelta(days=_RENEW_DAYS)


def is_requested_by_holder(certificate: bytes, csr: bytes) -> bool:
    """Return whether a CSR is for the key of a certificate (PEM). Raises BadRequest, CorruptIdentity."""
    return _load_certificate(certificate).public_key() == _load_request(csr)


def belong_together(certificate: bytes, key: bytes) -> bool:
    """Return whether a certificate matches a private key. Raises CorruptIdentity if either is unreadable."""
    return _load_certificate(certificate).public_key() == _load_key(key).public_key()


def _new_builder(
    public: ec.EllipticCurvePublicKey, subject: x509.Name, issuer: x509.Name, now_ns: int, days: int
) -> x509.CertificateBuilder:
    now = _time(now_ns)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + dt.timedelta(days=days))
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _authority_name(volume: VolumeId) -> x509.Name:
    return _subject(f"DataWarehouse FS volume {volume.hex()}")


def _subject(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _time(ns: int) -> dt.datetime:
    return dt.datetime.fromtimestamp(ns // 1_000_000_000, tz=dt.UTC)


def _ns(time: dt.datetime) -> int:
    return int(time.timestamp()) * 1_000_000_000


def _private(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = load_pem_private_key(pem, password=None)
    except _UNREADABLE as error:
        raise CorruptIdentity(f"a private key cannot be read: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CorruptIdentity("a private key is not an EC key")
    return key


def _load_certificate(pem: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(pem)
    except _UNREADABLE as error:
        raise CorruptIdentity(f"a certificate cannot be read: {error}") from error


def _load_request(pem: bytes) -> ec.EllipticCurvePublicKey:
    """Verify a CSR's self-signature and return its public key."""
    try:
        request = x509.load_pem_x509_csr(pem)
        is_valid = request.is_signature_valid
        public = request.public_key()
    except (*_UNREADABLE, InvalidSignature) as error:
        raise BadRequest(f"invalid certificate signing request: {error}") from error
    if not is_valid or not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, _CURVE):
        raise BadRequest("invalid certificate signing request: it is not self-signed with an EC P-256 key")
    return public
