"""AES-256-GCM. The only module that imports `cryptography` for encryption at rest."""

from functools import cache
from typing import Any, Final

KEY_BYTES: Final = 32
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


class BrokenSeal(Exception):
    """Decryption failed: the key, nonce or context is wrong, or the data was modified."""


@cache
def _library() -> tuple[Any, type[Exception]]:
    # Imported when it is needed: it is not small, and most nodes have no use for it.
    from cryptography.exceptions import InvalidTag
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    return AESGCM, InvalidTag


class Cipher:
    """One key of 32 bytes. A nonce of 12 bytes must never be used twice to seal."""

    __slots__ = ("_aead", "_invalid")

    def __init__(self, key: bytes) -> None:
        if len(key) != KEY_BYTES:
            raise ValueError("a key must have 32 bytes")
        aead, self._invalid = _library()
        self._aead = aead(key)

    def seal(self, nonce: bytes, plain: bytes, context: bytes) -> bytes:
        """Encrypt `plain` and append a 16-byte tag that authenticates it and `context`."""
        sealed: bytes = self._aead.encrypt(nonce, plain, context)
        return sealed

    def open(self, nonce: bytes, sealed: bytes, context: bytes) -> bytes:
        """Verify and decrypt `sealed`. Raises BrokenSeal."""
        try:
            plain: bytes = self._aead.decrypt(nonce, sealed, context)
        except self._invalid, ValueError:
            raise BrokenSeal from None
        return plain
