"""The formats of a user's access key and token, and the values that are derived from a token.

An access key is public. It begins with a digest of the user's name, which is the name of the user's document, so a
credential is found with one read. A token is the access key followed by 256 random bits.
"""

import base64
import hashlib
import hmac
import re
from typing import Final

from dwd.model.errors import Unauthenticated

SECRET_BYTES: Final = 32
SERIAL_BYTES: Final = 5
_USER_CHARACTERS: Final = 10
_ACCESS_KEY: Final = re.compile(r"DW[A-Z2-7]{18}")
_TOKEN: Final = re.compile(rf"dwfs_({_ACCESS_KEY.pattern})_[0-9a-f]{{64}}")


def user_key(name: str) -> str:
    """Return the name of a user's document."""
    return base64.b32encode(hashlib.sha256(name.encode()).digest()).decode()[:_USER_CHARACTERS]


def new_access_key(name: str, serial: bytes) -> str:
    """Return the access key for a user and SERIAL_BYTES random bytes."""
    return f"DW{user_key(name)}{base64.b32encode(serial).decode()}"


def new_token(access_key: str, secret: bytes) -> str:
    """Return the token for an access key and SECRET_BYTES random bytes."""
    return f"dwfs_{access_key}_{secret.hex()}"


def user_key_of(access_key: str) -> str | None:
    """Return the name of the document that would hold an access key, or None if the key is malformed."""
    return access_key[2 : 2 + _USER_CHARACTERS] if _ACCESS_KEY.fullmatch(access_key) else None


def access_key_of(token: str) -> str:
    """Return the access key that a token belongs to. Raises Unauthenticated if the token is malformed."""
    found = _TOKEN.fullmatch(token)
    if found is None:
        raise Unauthenticated("the token is malformed; a token from `dwd user add` begins with dwfs_")
    return found[1]


def token_hash(token: str) -> bytes:
    """Return the stored form of a token."""
    return hashlib.sha256(token.encode()).digest()


def server_key(token: str) -> bytes:
    """Return the key with which a node proves that it knows a credential. It cannot be used as the token."""
    return hmac.digest(token.encode(), b"dwfs server key", "sha256")
