"""The cluster's own certificates: an authority, and one certificate for each node (X.509, EC P-256).

Rules: a node's certificate names it in one URI, dwfs://VOLUME/node/NUMBER, and nothing else of it counts. It is valid
from a day before it was issued, because clocks differ, for 90 days; the authority for as long as the volume may live.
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

from dwd.model.errors import BadRequest, CorruptIdentity, NotTrusted
from dwd.model.ids import NodeId, VolumeId

NODE_DAYS: Final = 90
_RENEW_DAYS: Final = NODE_DAYS // 3  # left
SERVER_NAME: Final = "dwfs-metrics"
_AUTHORITY_DAYS: Final = 36_500
_CLOCKS_DIFFER: Final = dt.timedelta(days=1)
_NAME: Final = re.compile(r"dwfs://([0-9a-f]{32})/node/([1-9][0-9]{0,17})", re.ASCII)
_PRIVATE: Final = b"-----BEGIN PRIVATE KEY-----"
_CURVE: Final = ec.SECP256R1
_UNREADABLE: Final = (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion)


@attrs.frozen
class Authority:
    """What signs the nodes' certificates."""

    certificate: bytes  # PEM
    key: bytes = attrs.field(repr=False)  # PEM


@attrs.frozen
class Certified:
    """What a certificate says."""

    volume: VolumeId
    node: NodeId
    ends_ns: int  # since 1970


def make_key() -> bytes:
    """A new private key (PEM)."""
    return _private(ec.generate_private_key(_CURVE()))


def make_authority(volume: VolumeId, now_ns: int) -> Authority:
    """An authority that nobody else has."""
    key = ec.generate_private_key(_CURVE())
    name = _authority_name(volume)
    made = (
        _begun(key.public_key(), name, name, now_ns, _AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return Authority(made.public_bytes(Encoding.PEM), _private(key))


def make_request(key: bytes) -> bytes:
    """Ask for a certificate for this key (PEM): whom it is for, the issuer says."""
    private = _load_key(key)
    builder = x509.CertificateSigningRequestBuilder().subject_name(_subject("node"))
    return builder.sign(private, hashes.SHA256()).public_bytes(Encoding.PEM)


def key_of(csr: bytes) -> bytes:
    """BLAKE3 of the public key in a request: who asks again after a lost reply is known by it.

    Raises:
        BadRequest: it is no request of ours.
    """
    found = _load_request(csr)
    return blake3(found.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()


def issue(authority: Authority, csr: bytes, volume: VolumeId, node: NodeId, now_ns: int) -> bytes:
    """A certificate (PEM) for a node.

    Raises:
        BadRequest: that is no request of ours.
        CorruptIdentity: the authority's own files cannot be read.
    """
    public = _load_request(csr)
    issuer, key = _load_certificate(authority.certificate), _load_key(authority.key)
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(f"dwfs://{volume.hex()}/node/{node}")]
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    made = (
        _begun(public, _subject(f"node {node}"), issuer.subject, now_ns, NODE_DAYS)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=True)
        .add_extension(x509.SubjectAlternativeName(names), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return made.public_bytes(Encoding.PEM)


def issue_metrics(
    authority: Authority, volume: VolumeId, now_ns: int, days: int, *, server_name: str | None
) -> tuple[bytes, bytes]:
    """A certificate (PEM) and its key for who reads figures; with a `server_name`, for who serves them.

    It names no node, so no node takes it for another's. Raises CorruptIdentity: the authority's files cannot be read.
    """
    issuer, key = _load_certificate(authority.certificate), _load_key(authority.key)
    private = ec.generate_private_key(_CURVE())
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(_metrics_name(volume))]
    if server_name is not None:
        names.append(x509.DNSName(server_name))
    purpose = ExtendedKeyUsageOID.CLIENT_AUTH if server_name is None else ExtendedKeyUsageOID.SERVER_AUTH
    made = (
        _begun(private.public_key(), _subject("metrics"), issuer.subject, now_ns, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([purpose]), critical=True)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(private.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return made.public_bytes(Encoding.PEM), _private(private)


def may_read_metrics(der: bytes | None, volume: VolumeId) -> bool:
    """Whether a certificate, whose signature has been verified, is for reading the figures of a volume."""
    if der is None:
        return False
    try:
        found = x509.load_der_x509_certificate(der)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (*_UNREADABLE, x509.ExtensionNotFound, x509.DuplicateExtension):
        return False
    return names.get_values_for_type(x509.UniformResourceIdentifier) == [_metrics_name(volume)]


def _metrics_name(volume: VolumeId) -> str:
    return f"dwfs://{volume.hex()}/metrics"


def check_authority(authority: Authority, volume: VolumeId) -> None:
    """Whether it may sign for the nodes of a volume. Raises BadRequest."""
    try:
        found = _load_certificate(authority.certificate)
        constraints = found.extensions.get_extension_for_class(x509.BasicConstraints).value
        is_ours = constraints.ca and found.subject == _authority_name(volume)
        is_whole = belong_together(authority.certificate, authority.key)
    except (*_UNREADABLE, CorruptIdentity, x509.ExtensionNotFound, x509.DuplicateExtension) as error:
        raise BadRequest(f"not an authority: {error}") from error
    if not (is_ours and is_whole):
        raise BadRequest("not an authority of this volume, with its key")


def each_of(pem: bytes) -> tuple[bytes, ...]:
    """The certificates of a file, one or more, each as PEM. Raises CorruptIdentity."""
    try:
        return tuple(one.public_bytes(Encoding.PEM) for one in x509.load_pem_x509_certificates(pem))
    except _UNREADABLE as error:
        raise CorruptIdentity(f"certificates cannot be read: {error}") from error


def taken_apart(pem: bytes) -> Authority:
    """An authority of which certificate and key stand in one file. Raises CorruptIdentity."""
    key = pem[max(pem.find(_PRIVATE), 0) :]
    return Authority(each_of(pem)[0], _private(_load_key(key)))


def is_issued_by(der: bytes, authority: bytes) -> bool:
    """Whether an authority (PEM) has signed a certificate. Raises CorruptIdentity: the authority's cannot be read."""
    try:
        x509.load_der_x509_certificate(der).verify_directly_issued_by(_load_certificate(authority))
    except (*_UNREADABLE, InvalidSignature):
        return False
    return True


def der_of(certificate: bytes) -> bytes:
    """The certificate of a file, as TLS shows it. Raises CorruptIdentity."""
    return _load_certificate(certificate).public_bytes(Encoding.DER)


def fingerprint(certificate: bytes) -> bytes:
    """SHA-256 of a certificate (PEM), as openssl shows it. Raises CorruptIdentity: it cannot be read."""
    return _load_certificate(certificate).fingerprint(hashes.SHA256())


def certified(der: bytes) -> Certified:
    """What a certificate says whose signature has been verified.

    Raises:
        NotTrusted: it is no node's.
    """
    try:
        found = x509.load_der_x509_certificate(der)
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    except (*_UNREADABLE, x509.ExtensionNotFound, x509.DuplicateExtension) as error:
        raise NotTrusted(f"the certificate is no node's: {error}") from error
    match = _NAME.fullmatch(uris[0]) if len(uris) == 1 else None
    if match is None:
        raise NotTrusted(f"the certificate is no node's: it names {uris}")
    return Certified(VolumeId(bytes.fromhex(match[1])), NodeId(int(match[2])), _ns(found.not_valid_after_utc))


def certified_pem(certificate: bytes) -> Certified:
    """As certified(), of a file's content. Raises NotTrusted, CorruptIdentity."""
    return certified(der_of(certificate))


def renewal_due(certificate: bytes, now_ns: int) -> bool:
    """Whether a third of a certificate's time is left, or less; or a clock that was ahead made it, and nobody takes it.

    Raises:
        CorruptIdentity: it cannot be read.
    """
    found, now = _load_certificate(certificate), _time(now_ns)
    return now < found.not_valid_before_utc or found.not_valid_after_utc - now <= dt.timedelta(days=_RENEW_DAYS)


def belong_together(certificate: bytes, key: bytes) -> bool:
    """Whether a certificate is for a key. Raises CorruptIdentity: one of them cannot be read."""
    return _load_certificate(certificate).public_key() == _load_key(key).public_key()


def _begun(
    public: ec.EllipticCurvePublicKey, subject: x509.Name, issuer: x509.Name, now_ns: int, days: int
) -> x509.CertificateBuilder:
    now = _time(now_ns)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCKS_DIFFER)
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
        raise CorruptIdentity("a private key is of another kind than EC")
    return key


def _load_certificate(pem: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(pem)
    except _UNREADABLE as error:
        raise CorruptIdentity(f"a certificate cannot be read: {error}") from error


def _load_request(pem: bytes) -> ec.EllipticCurvePublicKey:
    """The public key of a request that is signed with it."""
    try:
        request = x509.load_pem_x509_csr(pem)
        sound = request.is_signature_valid
        public = request.public_key()
    except (*_UNREADABLE, InvalidSignature) as error:
        raise BadRequest(f"not a request for a certificate: {error}") from error
    if not sound or not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, _CURVE):
        raise BadRequest("not a request for a certificate: it is not signed with an EC P-256 key of its own")
    return public
