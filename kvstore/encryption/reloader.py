"""Reloads a running node's master keys.

The key file is checked for changed content every few seconds, and on request; the key command runs only on request.
Keys that are invalid, or that omit one that a file still needs, are counted and logged, and the previous keys stay in
use.
"""

import asyncio
import hashlib
from collections.abc import Callable, Mapping

import structlog

from kvstore import limits
from kvstore.encryption.envelope import Vault
from kvstore.encryption.keys import BadKeys, KeyRing, KeySource
from kvstore.util.reloader import Reloader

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
        self._digest_in_use = digest
        self._refused_digest = b""

    def refresh_now(self) -> None:
        """Reload the keys now, without waiting for the next interval."""
        _log.info("encryption_keys_looked_at")
        super().refresh_now()

    async def refresh(self) -> None:
        digest = b"unreadable"  # stands for the content if reading fails
        try:
            content = await asyncio.to_thread(self._source.read)
            digest = _digest(content)
            if digest == self._digest_in_use:
                if self._refused_digest:  # the content in use was put back
                    self._refused_digest = b""
                    self._on_problem(None)
                return
            ring = await asyncio.to_thread(self._source.parse, content)
            self._check(ring)
        except BadKeys as error:
            if digest != self._refused_digest:  # the same bad content is reported only once
                self._refused_digest = digest
                self.reloads["failed"] += 1
                self._on_problem(f"the node keeps its previous keys, but a restart would fail: {error}")
                _log.error("encryption_keys_not_reloaded", problem=str(error), kept=list(self._vault.numbers))
            return

        old_active = self._vault.active
        self._vault.replace(ring)
        self._digest_in_use = digest
        self._refused_digest = b""
        self.reloads["ok"] += 1
        self._on_problem(None)
        _log.info("encryption_keys_reloaded", keys=list(self._vault.numbers), active=ring.active, before=old_active)
        if ring.active != old_active:
            self._rotated()

    def _check(self, ring: KeyRing) -> None:
        """Raise BadKeys if a file of this node could not be read with `ring`."""
        needed = {number for number, file_count in self._in_use().items() if number and file_count}
        missing = sorted(needed - ring.keys.keys())
        if missing:
            numbers = ", ".join(str(number) for number in missing)
            raise BadKeys(f"files of this node still need a key that was removed: key {numbers}")

        changed = self._vault.changed(ring)
        if changed:
            numbers = ", ".join(str(number) for number in changed)
            raise BadKeys(f"a different key reuses the number of an old one: {numbers}; give it a number of its own")


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=32).digest()
