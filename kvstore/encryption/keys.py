"""The keys of a node, as its operator gives them: a file that only its owner may read, or what a command prints.

    # number, key (32 bytes in base64); the first line is the active one, with which new files are written
    20261130 mZ0kq3rG...=
    20250601 0b5QyO7D...=

If the first line is `plain`, new files are written in clear, and the keys are there to read old ones.
No message of this module, and no `repr`, ever has a key in it.
"""

import base64
import binascii
import os
import re
import shlex
import signal
import stat
import subprocess
import threading
from collections.abc import Mapping
from contextlib import suppress
from types import MappingProxyType
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.encryption.cipher import KEY_BYTES
from kvstore.errors import LocalError
from kvstore.util.shell import shell_line
from kvstore.util.text_files import NotText, text_of

PLAIN: Final = 0
"""Stands for "no key" where the number of a key is expected."""

_PLAIN_WORD: Final = b"plain"
_NUMBER: Final = re.compile(rb"[1-9][0-9]{0,9}")
_BASE64: Final = re.compile(rb"[A-Za-z0-9+/]{43}=")  # 32 bytes
_KEY_NUMBER_MAX: Final = (1 << 32) - 1
_BYTES_MAX: Final = limits.ENCRYPTION_KEYS_BYTES_MAX


class BadKeys(LocalError):
    """The key file or the key command is unusable."""

    exit_code = 7


class KeyRing:
    """Keys by their numbers; `active` is the number of the one for new files, or PLAIN."""

    __slots__ = ("active", "keys")

    def __init__(self, active: int, keys: Mapping[int, bytes]) -> None:
        self.active = active
        self.keys = MappingProxyType(dict(keys))

    def __repr__(self) -> str:
        return f"KeyRing(active={self.active}, numbers={sorted(self.keys)})"


class KeySource(NamedTuple):
    """The source of the keys: `file`, or the output of `command`. Both are empty if there are no keys."""

    file: str = ""
    command: str = ""

    def __bool__(self) -> bool:
        return bool(self.file or self.command)

    def read(self) -> bytes:
        """The raw content of the source. Blocks. Raises BadKeys."""
        return _read_file(self.file) if self.file else _run_command(self.command)

    def load(self) -> KeyRing:
        """Read and parse the keys. Blocks. Raises BadKeys."""
        return self.parse(self.read())

    def parse(self, content: bytes) -> KeyRing:
        """Parse the result of `read`. Raises BadKeys."""
        return _parse(content, self.file or "the output of the key command")

    def load_concatenated(self) -> tuple[int, list[tuple[int, bytes]]]:
        """Like `load`, but numbers, keys and `plain` may repeat. Returns the active number, and all numbered keys."""
        where = self.file or "the output of the key command"
        try:
            text = text_of(self.read()).encode()
        except NotText as error:
            raise BadKeys(f"{where} {error}") from None

        lines = [_words(line) for line in text.splitlines()]
        keys = [
            _key(words, f"{where}, line {number}")
            for number, words in enumerate(lines, 1)
            if words and words != [_PLAIN_WORD]
        ]
        if not keys:
            raise BadKeys(f"{where} has no key in it; each line must be a number and 32 bytes in base64")

        first_line = next(words for words in lines if words)
        first_key_id, _ = keys[0]
        active = PLAIN if first_line == [_PLAIN_WORD] else first_key_id
        return active, keys


def _read_file(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise BadKeys(f"{path} is not a regular file")
            if status.st_mode & _forbidden_mode_bits(status.st_uid, status.st_gid):
                raise BadKeys(
                    f"{path} holds keys, but is accessible to other users: {shell_line('chmod', '600', path)}"
                )
            content = file.read(_BYTES_MAX + 1)  # one more byte reveals a file that is too long
    except OSError as error:
        raise BadKeys(f"the key file {path} cannot be read: {error.strerror or error}") from None
    if len(content) > _BYTES_MAX:
        raise BadKeys(f"{path} is longer than {_BYTES_MAX} bytes")
    return content


def _forbidden_mode_bits(owner: int, group: int) -> int:
    """The permission bits that a key file must not have.

    A file owned by root may be group-readable, because Kubernetes mounts Secrets that way. The exception is a file of
    root's own group in a process that runs as root.
    """
    is_root_in_own_group = group == 0 and os.geteuid() == 0
    forbidden = stat.S_IRWXG | stat.S_IRWXO  # any access by the group, or by others
    if owner == 0 and not is_root_in_own_group:
        return forbidden & ~stat.S_IRGRP
    return forbidden


def _run_command(command: str) -> bytes:
    """The standard output of `command`. It runs without a shell and with a timeout; its stderr is not captured."""
    try:
        words = shlex.split(command)
        process = subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, start_new_session=True, close_fds=True
        )
    except (OSError, ValueError, IndexError) as error:
        raise BadKeys(f"the key command cannot be started: {error}") from None

    watchdog = threading.Timer(limits.ENCRYPTION_KEY_COMMAND_S_MAX, _kill, (process.pid,))
    watchdog.daemon = True
    watchdog.start()
    try:
        assert process.stdout is not None
        with process.stdout:
            content = process.stdout.read(_BYTES_MAX + 1)
        if len(content) > _BYTES_MAX:
            _kill(process.pid)
            raise BadKeys(f"the key command printed more than {_BYTES_MAX} bytes")
        status = process.wait()
    finally:
        watchdog.cancel()
        with suppress(ProcessLookupError):
            if process.poll() is None:
                _kill(process.pid)
                process.wait()

    if status != 0:
        ending = f"status {status}" if status > 0 else f"signal {-status}"
        raise BadKeys(f"the key command ended with {ending} (it has {limits.ENCRYPTION_KEY_COMMAND_S_MAX:.0f} s)")
    return content


def _kill(group: int) -> None:
    """Kills the key command and its children. It has a session of its own, so its pid is their process group."""
    with suppress(ProcessLookupError):
        os.killpg(group, signal.SIGKILL)


def _parse(content: bytes, where: str) -> KeyRing:
    """Parse a key file. Errors cite an invalid line only by its number, because it may contain a key."""
    active: int | None = None
    keys: dict[int, bytes] = {}
    try:
        lines = text_of(content).encode().splitlines()
    except NotText as error:
        raise BadKeys(f"{where} {error}") from None

    for line_number, line in enumerate(lines, 1):
        words = _words(line)
        if not words:
            continue
        if words == [_PLAIN_WORD]:
            if active is not None:
                raise BadKeys(f"{where}, line {line_number}: `plain` is allowed only as the first key")
            active = PLAIN
            continue

        key_id, key = _key(words, f"{where}, line {line_number}")
        if key_id in keys or key in keys.values():
            raise BadKeys(f"{where}, line {line_number}: key {key_id} occurs twice")
        if active is None:
            active = key_id
        keys[key_id] = key
        if len(keys) > limits.ENCRYPTION_KEYS_MAX:
            raise BadKeys(f"{where} has more than {limits.ENCRYPTION_KEYS_MAX} keys")

    if active is None or not keys:
        raise BadKeys(f"{where} has no key in it; each line must be a number and 32 bytes in base64")
    return KeyRing(active, keys)


def _words(line: bytes) -> list[bytes]:
    """The words of a line, without its comment."""
    before_comment, _, _ = line.partition(b"#")
    return before_comment.split()


def _key(words: list[bytes], where: str) -> tuple[int, bytes]:
    """The number and the key in the words of one line. `where` names that line in errors."""
    if len(words) != 2 or not _NUMBER.fullmatch(words[0]) or int(words[0]) > _KEY_NUMBER_MAX:
        raise BadKeys(f"{where}: not a number from 1 to {_KEY_NUMBER_MAX}, a space, and 32 bytes in base64")

    digits, encoded = words
    key_id = int(digits)
    if not _BASE64.fullmatch(encoded):
        raise BadKeys(f"{where}: key {key_id} is not 32 bytes in base64")

    try:
        key = base64.b64decode(encoded, validate=True)
    except binascii.Error:
        key = b""  # refused below
    is_all_zeros = not any(key)
    if len(key) != KEY_BYTES or is_all_zeros:
        raise BadKeys(f"{where}: key {key_id} is not 32 random bytes in base64")
    return key_id, key
