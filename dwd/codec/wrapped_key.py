"""The volume key as it is stored: encrypted with the root key, which the operator keeps elsewhere."""

import base64
import binascii
import codecs
from typing import Final

import msgspec

from dwd.codec.encryption import KEY_BYTES, Sealer, SecretKey
from dwd.model.errors import DecryptionFailed, WrongKey

_PURPOSE: Final = "volume key"
_ID_BYTES: Final = 8


class WrappedKey(msgspec.Struct, frozen=True, array_like=True):
    """A volume key that a root key has sealed."""

    key_id: str  # of the root key
    sealed: bytes
    since: int  # when that root key came into use, in seconds since 1970


def key_id(root: SecretKey) -> str:
    """Return the public identifier of a root key."""
    return root.derive("key id")[:_ID_BYTES].hex()


def wrap(key: SecretKey, root: SecretKey, salt: bytes, now_s: int) -> WrappedKey:
    """Seal a volume key. `salt` is fresh and random."""
    return WrappedKey(key_id(root), Sealer(root, _PURPOSE, salt).seal(key.secret), now_s)


def unwrap(wrapped: WrappedKey, root: SecretKey) -> SecretKey | None:
    """Return the volume key, or None if it was sealed with another root key."""
    try:
        return SecretKey(Sealer(root, _PURPOSE, b"").open(wrapped.sealed))
    except DecryptionFailed:
        return None


def parse_root_key(raw: bytes, origin: str) -> SecretKey:
    """Decode 32 bytes, given as they are, in hexadecimal or in base64. Raises WrongKey, which never quotes them."""
    if len(raw) == KEY_BYTES:
        return SecretKey(raw)
    is_wide = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = "".join(raw.decode("utf-16" if is_wide else "utf-8-sig", "replace").split())
    try:
        if len(text) == 2 * KEY_BYTES:
            secret = bytes.fromhex(text)
        else:
            secret = base64.b64decode(text.rstrip("=") + "=", altchars=b"-_", validate=True)
    except (ValueError, binascii.Error):
        secret = b""
    if len(secret) != KEY_BYTES:
        raise WrongKey(
            f"{origin} is not a key: it has {len(raw)} bytes, and a key is {KEY_BYTES} random bytes (raw, hexadecimal "
            f"or base64). Create one with `head -c {KEY_BYTES} /dev/urandom`"
        )
    return SecretKey(secret)
