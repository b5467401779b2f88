"""Sealed boxes for secrets: anyone can encrypt with a public key, and only the private key's holder can decrypt.

X25519 with an ephemeral key, HKDF-SHA256, AES-256-GCM. This is the only module here that imports the library
`cryptography`.
"""

import base64
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvstore.encryption.cipher import KEY_BYTES, NONCE_BYTES, BrokenSeal, Cipher
from kvstore.errors import LocalError
from kvstore.util.atomic_file import write_atomically

_HKDF_INFO: Final = b"kvstore fleet secret"


class CannotDecrypt(LocalError):
    """A secret cannot be decrypted, because this host lacks the key."""

    exit_code = 6


class PrivateKey:
    """A private key, which opens the boxes that were sealed with its `public` key."""

    def __init__(self, private: bytes | None = None) -> None:
        """Load the raw key `private`, or generate a new key if it is None."""
        x25519, _, _ = _import_cryptography()
        self._key = x25519.X25519PrivateKey.generate() if private is None else _load_private_key(private)
        self.public = to_base64(self._key.public_key().public_bytes_raw())

    @property
    def private(self) -> bytes:
        """The raw private key. Store it where only its holder can read it."""
        raw: bytes = self._key.private_bytes_raw()
        return raw

    def open(self, box: str, context: str) -> bytes:
        """Decrypt a box that was sealed for this key. Raises CannotDecrypt."""
        try:
            data = base64.b64decode(box, validate=True)
            ephemeral_public = data[:KEY_BYTES]
            sealed = data[KEY_BYTES:]
            shared = self._key.exchange(_load_public_key(ephemeral_public))
            cipher = _derive_cipher(shared, ephemeral_public, base64.b64decode(self.public))
            return cipher.open(bytes(NONCE_BYTES), sealed, context.encode())
        except BrokenSeal, ValueError:
            raise CannotDecrypt(f"{context} was not sealed for this key, or has changed") from None


def seal(public: str, plain: bytes, context: str) -> str:
    """Encrypt `plain` with the public key `public`, and return the sealed box. It can be decrypted only with the
    matching private key and the same `context`. Raises ValueError for an invalid key.
    """
    x25519, _, _ = _import_cryptography()
    ephemeral = x25519.X25519PrivateKey.generate()
    recipient = base64.b64decode(public, validate=True)
    ephemeral_public: bytes = ephemeral.public_key().public_bytes_raw()
    # Each ephemeral key is used once, so a constant nonce is safe.
    cipher = _derive_cipher(ephemeral.exchange(_load_public_key(recipient)), ephemeral_public, recipient)
    return to_base64(ephemeral_public + cipher.seal(bytes(NONCE_BYTES), plain, context.encode()))


def seal_for(readers: Mapping[str, str], plain: bytes, context: str) -> dict[str, str]:
    """Encrypt `plain` separately for each of `readers`, which maps names to public keys. A reader with an invalid key
    is skipped, so that one host that publishes a bad key cannot prevent the other hosts from receiving secrets.
    """
    boxes = {}
    for name, public in readers.items():
        with suppress(ValueError):
            boxes[name] = seal(public, plain, context)
    return boxes


def to_base64(raw: bytes) -> str:
    """Encode bytes as base64 text, the form in which keys and ciphertexts are stored."""
    return base64.b64encode(raw).decode()


def load_or_create_key(path: str) -> PrivateKey:
    """Load the private key in the file `path`, or generate one and save it there. Raises CannotDecrypt if the file
    is invalid.
    """
    try:
        with open(path, "rb") as file:
            raw = file.read()
    except FileNotFoundError:
        raw = b""
    if raw:
        try:
            return PrivateKey(raw)
        except ValueError:
            raise CannotDecrypt(f"{path} is not a key. Move it away, and this host generates a new one") from None

    key = PrivateKey()
    write_atomically(Path(path), key.private, mode=0o600)
    return key


def _derive_cipher(shared: bytes, ephemeral_public: bytes, recipient_public: bytes) -> Cipher:
    _, hkdf, sha256 = _import_cryptography()
    info = _HKDF_INFO + ephemeral_public + recipient_public
    return Cipher(hkdf(algorithm=sha256(), length=KEY_BYTES, salt=None, info=info).derive(shared))


def _load_private_key(raw: bytes) -> Any:
    return _import_cryptography()[0].X25519PrivateKey.from_private_bytes(raw)


def _load_public_key(raw: bytes) -> Any:
    return _import_cryptography()[0].X25519PublicKey.from_public_bytes(raw)


def _import_cryptography() -> tuple[Any, Any, Any]:
    # Imported when it is needed: most commands that import this module seal nothing.
    from cryptography.hazmat.primitives.asymmetric import x25519
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return x25519, HKDF, SHA256
