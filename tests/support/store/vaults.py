"""Encryption keys derived from their numbers, so that vaults with the same numbers can read each other's files."""

import base64
import hashlib

from kvstore.encryption.envelope import Vault
from kvstore.encryption.keys import KeyRing


def key(number: int) -> bytes:
    return hashlib.blake2b(str(number).encode(), digest_size=32).digest()


def ring(*numbers: int, active: int | None = None) -> KeyRing:
    """A key ring with these keys. The active key defaults to the first."""
    return KeyRing(numbers[0] if active is None else active, {number: key(number) for number in numbers})


def vault(*numbers: int, active: int | None = None) -> Vault:
    return Vault(ring(*numbers, active=active))


def line(number: int) -> str:
    """The key's line in a key file."""
    return f"{number} {base64.b64encode(key(number)).decode()}\n"
