"""The key file that verifies external tokens.

It is a key set in JSON (RFC 7517), `{"keys": [{"kid", "alg", "kty", ...}]}`.

It is checked at most once a second, when a token is presented, and reloaded if it has changed. So keys are added and
removed without a restart, and several are valid at a time. A file that has become unusable is logged, and the
previous keys stay in force.
"""

import json
import os
from collections.abc import Callable, Mapping
from typing import Any

import structlog

from kvstore import limits
from kvstore.auth.jwt_tokens import BadKey, Key, key_of
from kvstore.errors import LocalError
from kvstore.util.text_files import read_by_everybody

log = structlog.get_logger("kvstore.auth")


class BadKeyFile(LocalError):
    """A file of keys that cannot be used."""

    exit_code = 7


class KeyFile:
    """The keys in the file at `path`; `generation` rises whenever they change. Raises BadKeyFile."""

    def __init__(self, path: str, now: Callable[[], float]) -> None:
        self.generation = 0
        self.keys: Mapping[str, Key] = {}
        self._path = path
        self._now = now
        self._checked_at = now()
        self._seen = self._file_signature()
        self.keys = parse(self._read())
        self._warn_if_readable()

    def refresh(self) -> int:
        """Reloads the file if it has changed, checking at most once a second. Returns the generation."""
        if self._now() - self._checked_at < limits.TOKEN_KEYS_LOOK_S:
            return self.generation

        self._checked_at = self._now()
        try:
            signature = self._file_signature()
            if signature != self._seen:
                self._seen = signature
                self.keys = parse(self._read())
                self.generation += 1
                log.info("token_keys_read", file=self._path, keys=sorted(self.keys))
                self._warn_if_readable()
        except BadKeyFile as error:
            log.error("token_keys_kept", file=self._path, error=str(error))
        return self.generation

    def _warn_if_readable(self) -> None:
        """Anyone who can read a secret key can sign tokens for every user. Public keys may be readable."""
        if any(key.is_secret for key in self.keys.values()) and read_by_everybody(self._path):
            log.warning("key_readable_by_everybody", key=self._path, advice="chmod 600")

    def _file_signature(self) -> tuple[int, int, int]:
        """The file's time, size and inode. On failure, resets `_seen`, so that the file is read once it is back."""
        try:
            status = os.stat(self._path)
        except OSError as error:
            self._seen = (0, 0, 0)
            raise BadKeyFile(f"{self._path}: {error.strerror}") from None
        return status.st_mtime_ns, status.st_size, status.st_ino

    def _read(self) -> bytes:
        try:
            with open(self._path, "rb") as file:
                return file.read(limits.TOKEN_KEYS_FILE_BYTES_MAX + 1)
        except OSError as error:
            raise BadKeyFile(f"{self._path}: {error.strerror}") from None


def parse(data: bytes) -> dict[str, Key]:
    """The keys of a key set, by their ids. Unusable ones are logged and ignored (RFC 7517, section 5). Raises
    BadKeyFile, also if no key is left.
    """
    try:
        return _usable_keys(_rows_of(data))
    except (BadKey, ValueError, RecursionError) as error:
        # The message about invalid JSON shows only a position.
        raise BadKeyFile(f"the token key file cannot be used: {error}") from None


def _rows_of(data: bytes) -> list[dict[str, Any]]:
    """The JSON object of each key in a key set."""
    if len(data) > limits.TOKEN_KEYS_FILE_BYTES_MAX:
        raise BadKey(f"the file is larger than {limits.TOKEN_KEYS_FILE_BYTES_MAX} bytes")

    document = json.loads(data)
    rows = document.get("keys") if isinstance(document, dict) else None
    if not isinstance(rows, list) or not all(isinstance(row, dict) for row in rows):
        raise BadKey('it is not of the form {"keys": [{...}]}')
    if len(rows) > limits.TOKEN_KEYS_MAX:
        raise BadKey(f"it has more than {limits.TOKEN_KEYS_MAX} keys")
    return rows


def _usable_keys(rows: list[dict[str, Any]]) -> dict[str, Key]:
    """Parse `rows`, and log the unusable ones. If all are unusable, raise the BadKey of the first."""
    keys: dict[str, Key] = {}
    ignored: dict[int, BadKey] = {}
    for position, row in enumerate(rows, 1):
        kid = row.get("kid")
        try:
            if not isinstance(kid, str) or not kid:
                raise BadKey("each key must have a unique kid")
            key = key_of(row)
        except BadKey as error:
            ignored[position] = error
            continue
        if kid in keys:  # unlike a missing id, this refuses the whole file: either key could be the one that is meant
            raise BadKey("each key must have a unique kid")
        keys[kid] = key

    for position, reason in ignored.items():
        if not keys:
            raise reason  # no key is usable, so the first reason becomes the file's error
        log.warning("token_key_ignored", position=position, reason=str(reason))
    return keys
