"""The concatenated key files of several nodes, for commands that read their directories and backups.

Nodes may have different keys under one number. The fingerprint in a file's header tells them apart. A node itself
refuses such a key file, because it tracks a rotation by the numbers.
"""

from contextlib import suppress

from kvstore.encryption.cipher import Cipher
from kvstore.encryption.envelope import Vault, WrongKey
from kvstore.encryption.keys import KeyRing, KeySource


class CombinedVault(Vault):
    """Decrypts with any key of `source`, and encrypts with the first. Raises BadKeys."""

    def __init__(self, source: KeySource) -> None:
        active, keys = source.load_concatenated()
        super().__init__(KeyRing(active, dict(reversed(keys))))  # the first key of each number
        self._candidates = [Vault(KeyRing(number, {number: key})) for number, key in keys]

    def unwrap(self, path: str, key_id: int, wrapped: bytes, context: bytes) -> Cipher:
        for candidate in self._candidates:
            with suppress(WrongKey):
                return candidate.unwrap(path, key_id, wrapped, context)
        return super().unwrap(path, key_id, wrapped, context)  # raises WrongKey, with all numbers in its message
