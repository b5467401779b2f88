"""Envelope encryption: per-file data keys wrapped by master keys, which are reloaded while the node runs."""

import asyncio
import hashlib
import hmac
import os
from collections.abc import Callable, Mapping
from typing import Final

import structlog

from kvstore import limits
from kvstore.encryption.cipher import KEY_BYTES, NONCE_BYTES, TAG_BYTES, BrokenSeal, Cipher
from kvstore.encryption.keys import PLAIN, BadKeys, KeyRing, KeySource
from kvstore.errors import CorruptData, LocalError
from kvstore.util.reloader import Reloader

# Data keys: a random one for each file, wrapped by the master key that is active when the file is begun.
#
# A wrapped key is
#
#     fingerprint 8 | nonce 12 | AES-256-GCM(master key, nonce, data key, context) 48
#
# `context` is the rest of the file's header, including the number of the master key.

_FINGERPRINT_BYTES: Final = 8
WRAPPED_BYTES: Final = _FINGERPRINT_BYTES + NONCE_BYTES + KEY_BYTES + TAG_BYTES
_CHANGED: Final = (
    "The file was tampered with: the key is correct, and the header's checksum was adjusted to match. Put back a good "
    "copy of the file, or replace this member by a new one."
)


class WrongKey(LocalError):
    """A file is encrypted with a key that is missing, or configured under another number.

    The file was neither read nor changed. `key_id` is the number of the key that it needs.
    """

    exit_code = 7

    def __init__(self, path: str, key_id: int, problem: str) -> None:
        super().__init__(f"{path}: {problem}")
        self.path = path
        self.key_id = key_id


class Vault:
    """A node's master keys, which wrap and unwrap the data keys of files. Thread-safe. `NO_KEYS` has none."""

    def __init__(self, ring: KeyRing, entropy: Callable[[int], bytes] = os.urandom) -> None:
        self._ring = ring
        self._entropy = entropy
        self.has_keys = bool(ring.keys)
        """Whether files may be encrypted, now or later."""

    @property
    def active(self) -> int:
        """Number of the key for new files; PLAIN: they are written in clear."""
        return self._ring.active

    @property
    def numbers(self) -> tuple[int, ...]:
        """Numbers of all keys."""
        return tuple(sorted(self._ring.keys))

    def replace(self, ring: KeyRing) -> None:
        """Use these keys from now on."""
        self._ring = ring

    def changed(self, ring: KeyRing) -> tuple[int, ...]:
        """The numbers whose key in `ring` differs from the current one."""
        return tuple(sorted(n for n, key in ring.keys.items() if self._ring.keys.get(n, key) != key))

    def wrap(self, key_id: int, context: bytes) -> tuple[bytes, Cipher]:
        """A new data key for a file, wrapped by the key with this number, which was `active` a moment ago."""
        master = self._ring.keys[key_id]
        data_key, nonce = self._entropy(KEY_BYTES), self._entropy(NONCE_BYTES)
        wrapped = Cipher(master).seal(nonce, data_key, context)
        return _fingerprint(master) + nonce + wrapped, Cipher(data_key)

    def unwrap(self, path: str, key_id: int, wrapped: bytes, context: bytes) -> Cipher:
        """The data key of the file at `path`. Raises WrongKey, and CorruptData if `context` or `wrapped` was modified
        although the checksums match.
        """
        master = self._ring.keys.get(key_id)
        if master is None:
            given = f"only {_join_numbers(self.numbers)} are there" if self.numbers else "no keys were given"
            raise WrongKey(
                path,
                key_id,
                f"it is encrypted with key {key_id}, and {given}. Give that key by --encryption-key-file or "
                "--encryption-key-command",
            )
        if not hmac.compare_digest(wrapped[:_FINGERPRINT_BYTES], _fingerprint(master)):
            raise WrongKey(
                path, key_id, f"it is encrypted with another key {key_id} than the one that was given under that number"
            )
        nonce = wrapped[_FINGERPRINT_BYTES : _FINGERPRINT_BYTES + NONCE_BYTES]
        try:
            return Cipher(Cipher(master).open(nonce, wrapped[_FINGERPRINT_BYTES + NONCE_BYTES :], context))
        except (BrokenSeal, ValueError):
            problem = f"the header has changed since key {key_id} sealed it"
            raise CorruptData(path, 0, problem, _CHANGED) from None


def _fingerprint(master: bytes) -> bytes:
    return hashlib.blake2b(b"kvstore", digest_size=_FINGERPRINT_BYTES, key=master, person=b"kv-at-rest").digest()


def _join_numbers(numbers: tuple[int, ...]) -> str:
    return ", ".join(str(number) for number in numbers)


NO_KEYS: Final = Vault(KeyRing(PLAIN, {}))


# The keys of a node while it runs: the key file is checked every few seconds, by content, and at once on request;
# the key command is run only on request. Keys that cannot be used, or that lack one that a file still needs, change
# nothing but a counter and the log: those that were good stay.

_log = structlog.get_logger("kvstore.encryption")


def open_vault(source: KeySource) -> tuple[Vault, bytes]:
    """A vault with the keys as they are now, and the digest of what was read. Blocks. Raises BadKeys."""
    content = source.read()
    return Vault(source.parse(content)), _digest(content)


class KeyReloader(Reloader):
    """Reloads a node's keys. `in_use` counts the files by key; `rotated` is called when the active key changes;
    `on_problem` receives the problem with the current keys, or None if there is none.
    """

    def __init__(
        self,
        source: KeySource,
        vault: Vault,
        digest: bytes,
        in_use: Callable[[], Mapping[int, int]],
        rotated: Callable[[], None],
        on_problem: Callable[[str | None], None],
        *,
        check_s: float = limits.ENCRYPTION_KEYS_CHECK_S,
    ) -> None:
        super().__init__(check_s if source.file else None)
        self.reloads = {"ok": 0, "failed": 0}
        self._source = source
        self._vault = vault
        self._in_use = in_use
        self._rotated = rotated
        self._on_problem = on_problem
        self._now = digest
        self._refused = b""

    def refresh_now(self) -> None:
        """Reload the keys now, without waiting for the next interval."""
        _log.info("encryption_keys_looked_at")
        super().refresh_now()

    async def refresh(self) -> None:
        digest = b"unreadable"
        try:
            content = await asyncio.to_thread(self._source.read)
            digest = _digest(content)
            if digest == self._now:
                if self._refused:
                    self._refused = b""
                    self._on_problem(None)
                return
            ring = await asyncio.to_thread(self._source.parse, content)
            self._check(ring)
        except BadKeys as error:
            if digest != self._refused:
                self._refused = digest
                self.reloads["failed"] += 1
                self._on_problem(f"the node keeps its previous keys, but a restart would fail: {error}")
                _log.error("encryption_keys_not_reloaded", problem=str(error), kept=list(self._vault.numbers))
            return
        before = self._vault.active
        self._vault.replace(ring)
        self._now, self._refused = digest, b""
        self.reloads["ok"] += 1
        self._on_problem(None)
        _log.info("encryption_keys_reloaded", keys=list(self._vault.numbers), active=ring.active, before=before)
        if ring.active != before:
            self._rotated()

    def _check(self, ring: KeyRing) -> None:
        missing = sorted(
            number for number, files in self._in_use().items() if number and files and number not in ring.keys
        )
        if missing:
            numbers = ", ".join(str(number) for number in missing)
            raise BadKeys(f"files of this node still need a key that was removed: key {numbers}")
        changed = self._vault.changed(ring)
        if changed:
            numbers = ", ".join(str(number) for number in changed)
            raise BadKeys(f"a different key reuses the number of an old one: {numbers}; give it a number of its own")


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=32).digest()
