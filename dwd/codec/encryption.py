"""The volume key, and authenticated encryption of messages with AES-256-GCM.

Every use of the volume key derives its own key with HKDF-SHA-256, from a purpose and a random salt. A nonce is a
counter under one derived key, so it repeats only if a salt does. A sealed message is the salt (16 bytes), the counter
(u64), the ciphertext and the tag (16 bytes).
"""

import itertools
from collections.abc import Callable
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final

import attrs

from dwd.codec.buffer_pool import Buffer
from dwd.model.errors import DecryptionFailed

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
SALT_BYTES: Final = 16
TAG_BYTES: Final = 16
_COUNTER_BYTES: Final = 8
_NONCE_BYTES: Final = 12
_HEADER_BYTES: Final = SALT_BYTES + _COUNTER_BYTES
SEAL_OVERHEAD: Final = _HEADER_BYTES + TAG_BYTES
_CIPHERS_MAX: Final = 64  # cached per Sealer; the least recently used is dropped


@attrs.frozen
class SecretKey:
    """A 256-bit key from which other keys are derived."""

    secret: bytes = attrs.field(repr=False)

    def derive(self, purpose: str, salt: bytes = b"") -> bytes:
        """Return the key for a purpose."""
        from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415  # slow to load
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF  # noqa: PLC0415

        return HKDF(SHA256(), KEY_BYTES, salt or None, f"dwfs {purpose}".encode()).derive(self.secret)

    def cipher(self, purpose: str, salt: bytes) -> "AESGCM":
        """Return the cipher for a purpose."""
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415

        return AESGCM(self.derive(purpose, salt))


def nonce_of(counter: int) -> bytes:
    """Return the nonce for a counter."""
    return counter.to_bytes(_NONCE_BYTES, "little")


class Sealer:
    """Encrypts and authenticates the messages of one purpose. It may be used from several threads."""

    def __init__(self, key: SecretKey, purpose: str, salt: bytes) -> None:
        """Initialize the sealer. `salt` is SALT_BYTES fresh random bytes; any sealer of the purpose opens messages."""
        self._salt = salt
        self._counter = itertools.count()
        self._cipher: Callable[[bytes], AESGCM] = lru_cache(_CIPHERS_MAX)(partial(key.cipher, purpose))

    def seal(self, message: Buffer, context: bytes = b"") -> bytes:
        """Return the sealed message. `context` is authenticated but not stored."""
        counter = next(self._counter)
        header = self._salt + counter.to_bytes(_COUNTER_BYTES, "little")
        return header + self._cipher(self._salt).encrypt(nonce_of(counter), message, context)

    def open(self, sealed: Buffer, context: bytes = b"") -> bytes:
        """Return the message. Raises DecryptionFailed if it was altered, or the key or context differs."""
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415

        view = memoryview(sealed)
        counter = int.from_bytes(view[SALT_BYTES:_HEADER_BYTES], "little")
        try:
            return self._cipher(bytes(view[:SALT_BYTES])).decrypt(nonce_of(counter), view[_HEADER_BYTES:], context)
        except InvalidTag:
            raise DecryptionFailed("encrypted data was altered, or belongs to another volume") from None
