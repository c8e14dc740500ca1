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
_DISTINCT_MIN: Final = 17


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
    text = "".join(_words(raw))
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
            "or base64), not a passphrase. Create one with `dwd key generate FILE`"
        )
    return SecretKey(secret)


def resembles_passphrase(raw: bytes, key: SecretKey) -> bool:
    """Return whether `raw`, which decodes to `key`, seems typed. A random key almost never does."""
    as_text = "".join(key.secret.decode(errors="surrogateescape").split())
    if as_text.isprintable() or len(set(key.secret)) < _DISTINCT_MIN:
        return True
    text = "".join(words := _words(raw))
    is_base64 = len(raw) != KEY_BYTES and len(text) != 2 * KEY_BYTES
    return is_base64 and not text.endswith("=") and (len(words) > 1 or text.islower() or text.isupper())


def _words(raw: bytes) -> list[str]:
    is_wide = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return raw.decode("utf-16" if is_wide else "utf-8-sig", "replace").split()
