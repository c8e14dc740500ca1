"""The algorithms that a volume uses."""

from typing import Final

from dwd.wire.admin.compliance import AlgorithmRow

_AT_REST: Final = (
    ("File data, log, audit log and backups at rest; key wrapping", "AES-256-GCM", True),
    ("State store at rest (SQLCipher)", "AES-256-CBC with HMAC-SHA-512", True),
    ("Key derivation", "HKDF-SHA-256", True),
)
_ALWAYS: Final = (
    ("Local journal of a mount", "AES-256-GCM with keys from HKDF-SHA-256", True),
    ("Disk cache of a mount", "AES-256-GCM with keys from HMAC-SHA-256", True),
    ("Nodes, client-only mounts and metrics_tls", "TLS 1.3 with ECDSA P-256 certificates", True),
    ("Data connections", "TLS 1.3 with ECDSA P-256 certificates", True),
    ("Read tickets", "AES-256-GCM", True),
    ("Gateways and SIEM sinks with TLS", "TLS 1.2 or 1.3", True),
    ("TLS options that a peer may negotiate outside FIPS mode", "X25519, ChaCha20-Poly1305", False),
    ("Signatures of audit checkpoints and backups", "Ed25519", True),
    ("Audit tree and S3 signature version 4", "SHA-256, HMAC-SHA-256", True),
    ("S3 signature version 2, if a client uses it", "HMAC-SHA-1", True),
    ("Content digests of segments and backup objects", "BLAKE3", False),
    ("Checksums against accidental damage", "xxh3, XXH64", False),
    ("S3 ETags and the upload checksums that clients choose", "MD5, CRC", False),
)


def algorithms(*, is_encrypted: bool) -> tuple[AlgorithmRow, ...]:
    """Return the algorithms in use."""
    at_rest = _AT_REST if is_encrypted else (("Data at rest", "none", False),)
    return tuple(AlgorithmRow(use=use, algorithm=name, nist_approved=ok) for use, name, ok in (*at_rest, *_ALWAYS))
