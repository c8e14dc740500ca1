"""Signed checkpoints in the C2SP tlog-checkpoint format, and the anchors that keep them in the replicated log."""

from base64 import b64decode, b64encode
from hashlib import sha256
from typing import Final

import msgspec

from dwd.model.errors import AuditDamaged

RESTORED: Final = "restored from a backup"  # in Anchor.acknowledged: the log has ended, but is still verified
_ED25519: Final = b"\x01"  # the signature type of a signed note
_KEY_ID_BYTES: Final = 4
_SPKI_PREFIX: Final = bytes.fromhex("302a300506032b6570032100")
_PUBLIC_KEY_BYTES: Final = 32


class Head(msgspec.Struct, frozen=True):
    """The size and root hash of a log's tree, and the signature of their checkpoint."""

    size: int = 0
    root: bytes = sha256().digest()
    signature: bytes = b""


class Anchor(msgspec.Struct, frozen=True, kw_only=True):
    """What the cluster knows of one log. The log must always begin with the records that `head` covers."""

    node: int
    public_key: bytes
    head: Head
    first: int = 0  # the records before it may be pruned
    acknowledged: str = ""  # an administrator's reason for the log's loss


def log_of(origin: str) -> str:
    """Return the id of the log that has this origin."""
    return origin.rpartition("/")[2]


def signed_text(origin: str, size: int, root: bytes) -> bytes:
    """Return the part of a checkpoint that is signed."""
    return b"%s\n%d\n%s\n" % (origin.encode(), size, b64encode(root))


def encode_checkpoint(origin: str, head: Head, public_key: bytes) -> bytes:
    """Return a checkpoint as a signed note."""
    key_id = sha256(origin.encode() + b"\n" + _ED25519 + public_key).digest()[:_KEY_ID_BYTES]
    line = f"\n\N{EM DASH} {origin} {b64encode(key_id + head.signature).decode()}\n"
    return signed_text(origin, head.size, head.root) + line.encode()


def decode_checkpoint(note: bytes) -> tuple[str, Head]:
    """Return the origin and head of a checkpoint, without checking its signature. Raises AuditDamaged."""
    try:
        origin, size, root, _, line, _ = note.decode().split("\n")
        signature = b64decode(line.rpartition(" ")[2], validate=True)[_KEY_ID_BYTES:]
        return origin, Head(int(size), b64decode(root, validate=True), signature)
    except ValueError as error:
        raise AuditDamaged("the checkpoint is malformed") from error


def encode_public_key(public_key: bytes) -> bytes:
    """Return an Ed25519 public key as PEM."""
    return b"-----BEGIN PUBLIC KEY-----\n%s\n-----END PUBLIC KEY-----\n" % b64encode(_SPKI_PREFIX + public_key)


def decode_public_key(pem: bytes) -> bytes:
    """Reverse encode_public_key(). Raises AuditDamaged."""
    try:
        key = b64decode(b"".join(pem.splitlines()[1:-1]), validate=True).removeprefix(_SPKI_PREFIX)
    except ValueError:
        key = b""
    if len(key) != _PUBLIC_KEY_BYTES:
        raise AuditDamaged("the public key is not an Ed25519 key in PEM form")
    return key


def fingerprint(public_key: bytes) -> str:
    """Return the SHA-256 hash of a public key's DER form."""
    return f"SHA256:{sha256(_SPKI_PREFIX + public_key).hexdigest()}"
