"""Secrets that only some hosts can read: boxes that anybody may fill, and only the holder of a private key opens.

X25519 with a key for once, HKDF-SHA256, AES-256-GCM. The one file here that knows the library `cryptography`, which is
an optional extra.
"""

import base64
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from kvstore.encryption.cipher import KEY_BYTES, NONCE_BYTES, BrokenSeal, Cipher, installed
from kvstore.errors import LocalError
from kvstore.util.atomic_file import write_atomically

_PURPOSE: Final = b"kvstore fleet secret"
MISSING: Final = "secrets need the package cryptography: pip install cryptography"


class CannotOpen(LocalError):
    """A secret that this host has no key for, or no library to open it with."""

    exit_code = 6


class PrivateKey:
    """A key that opens boxes; `public` is what they are filled with."""

    def __init__(self, private: bytes | None = None) -> None:
        """A new one, unless `private` is given. Raises CannotOpen without the library."""
        x25519, _, _ = _library()
        self._key = x25519.X25519PrivateKey.generate() if private is None else _private(private)
        self.public = text_of_key(self._key.public_key().public_bytes_raw())

    @property
    def private(self) -> bytes:
        """To be kept where only its holder reads."""
        raw: bytes = self._key.private_bytes_raw()
        return raw

    def open(self, box: str, context: str) -> bytes:
        """What is in a box that was filled for this key. Raises CannotOpen."""
        try:
            data = base64.b64decode(box, validate=True)
            theirs, sealed = data[:KEY_BYTES], data[KEY_BYTES:]
            shared = self._key.exchange(_public(theirs))
            cipher = _cipher(shared, theirs, base64.b64decode(self.public))
            return cipher.open(bytes(NONCE_BYTES), sealed, context.encode())
        except (BrokenSeal, ValueError):
            raise CannotOpen(f"{context} was not sealed for this key, or has changed") from None


def seal(public: str, plain: bytes, context: str) -> str:
    """A box for the holder of `public`. It opens only with the same `context`. Raises CannotOpen without the library,
    ValueError for what is no key.
    """
    x25519, _, _ = _library()
    once, theirs = x25519.X25519PrivateKey.generate(), base64.b64decode(public, validate=True)
    mine: bytes = once.public_key().public_bytes_raw()
    # Each key seals once, so that its nonce may always be the same.
    cipher = _cipher(once.exchange(_public(theirs)), mine, theirs)
    return text_of_key(mine + cipher.seal(bytes(NONCE_BYTES), plain, context.encode()))


def seal_for(readers: Mapping[str, str], plain: bytes, context: str) -> dict[str, str]:
    """A box for each of `readers`, who have a name and a public key. Whoever names something else gets none: hosts
    write their keys themselves, and one that is wrong must not keep secrets from the others.
    """
    found = {}
    for name, public in readers.items():
        with suppress(ValueError):
            found[name] = seal(public, plain, context)
    return found


def text_of_key(raw: bytes) -> str:
    """As it stands in rows."""
    return base64.b64encode(raw).decode()


def load_or_make(path: str) -> PrivateKey | None:
    """The key in a file, a new one if there is none; None without the library. Raises CannotOpen for another file."""
    if not installed():
        return None
    try:
        with open(path, "rb") as file:
            raw = file.read()
    except FileNotFoundError:
        raw = b""
    if raw:
        try:
            return PrivateKey(raw)
        except ValueError:
            raise CannotOpen(f"{path} is no key. Move it away, and this host gets a new one") from None
    key = PrivateKey()
    write_atomically(Path(path), key.private, mode=0o600)
    return key


def _cipher(shared: bytes, once: bytes, theirs: bytes) -> Cipher:
    _, hkdf, sha256 = _library()
    return Cipher(hkdf(algorithm=sha256(), length=KEY_BYTES, salt=None, info=_PURPOSE + once + theirs).derive(shared))


def _private(raw: bytes) -> Any:
    return _library()[0].X25519PrivateKey.from_private_bytes(raw)


def _public(raw: bytes) -> Any:
    return _library()[0].X25519PublicKey.from_public_bytes(raw)


def _library() -> tuple[Any, Any, Any]:
    if not installed():
        raise CannotOpen(MISSING)
    from cryptography.hazmat.primitives.asymmetric import x25519
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return x25519, HKDF, SHA256
