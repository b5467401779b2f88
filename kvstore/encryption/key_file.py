"""Changes of a key file that cannot lose a key: the new content is written to FILE.new, synced, and renamed over it.
Whatever fails, and wherever a process ends, the old file is there or the new one, whole.

Concurrent changes wait for a lock. Owner, group and mode are kept, so that the node can still read the file.
"""

import base64
import fcntl
import os
import stat
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from kvstore.encryption.cipher import KEY_BYTES
from kvstore.encryption.keys import PLAIN, BadKeys, KeyRing, KeySource
from kvstore.util import secret_files
from kvstore.util.atomic_file import remove_leftovers, replacing
from kvstore.util.text_files import text_of

PLAIN_WORD: Final = "plain"


def add_key(path: str, number: int | None = None) -> KeyRing:
    """Insert a new key as the first, and so the active, one; create the file if needed.

    `number` defaults to today's date, or the next free number. Raises BadKeys, leaving the file unchanged.
    """

    def changed(ring: KeyRing, text: str) -> str:
        if number in ring.keys:
            raise BadKeys(f"{path} has a key {number} already")
        chosen = number or int(time.strftime("%Y%m%d"))
        while chosen in ring.keys:
            chosen += 1
        others = "".join(line for line in _lines(text) if _words(line) != [PLAIN_WORD])
        return _line(chosen, os.urandom(KEY_BYTES)) + others

    return _change(path, changed)


def move_key(path: str, number: int, to: str) -> KeyRing:
    """Move an inactive key from `path` to the file `to`, which is written first. Idempotent. Raises BadKeys."""
    if os.path.realpath(path) == os.path.realpath(to):
        raise BadKeys(f"{path} and {to} are one file")
    ring = KeySource(path).load()
    if number not in ring.keys:
        if os.path.exists(to) and number in KeySource(to).load().keys:
            return ring
        raise BadKeys(f"{path} has no key {number}")
    key = ring.keys[number]

    def added(there: KeyRing, text: str) -> str:
        if there.keys.get(number, key) != key:
            raise BadKeys(f"{to} has another key {number}")
        return text if number in there.keys else text + _line(number, key)

    def removed(ring: KeyRing, text: str) -> str:
        if number == ring.active or ring.keys.get(number, key) != key:
            raise BadKeys(f"{number} is the active key of {path}: add another one first")
        return "".join(line for line in _lines(text) if _words(line)[:1] != [str(number)])

    if number != ring.active:
        _change(to, added)
    return _change(path, removed)


def _change(path: str, changed: Callable[[KeyRing, str], str]) -> KeyRing:
    """Rewrite the key file. `changed` receives its keys and text (empty if there is no file) and returns
    the new text.
    """
    place = os.path.realpath(path)
    try:
        with _lock_directory(os.path.dirname(place)):
            source, ring, text = KeySource(place), KeyRing(PLAIN, {}), ""
            about = os.stat(place) if os.path.lexists(place) else None
            if about is not None:
                content = source.read()
                ring, text = source.parse(content), text_of(content)
            new = changed(ring, text if text[-1:] in ("", "\n") else text + "\n").encode()
            result = source.parse(new)  # what no node would take is not written
            _replace(place, new, about)
            return result
    except OSError as error:
        raise BadKeys(f"{path} cannot be changed: {error.strerror or error}") from None


@contextmanager
def _lock_directory(directory: str) -> Iterator[None]:
    """Lock `directory` against other changes of key files."""
    opened = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(opened, fcntl.LOCK_EX)
        yield
    finally:
        os.close(opened)  # and the lock with it


def _replace(place: str, content: bytes, about: os.stat_result | None) -> None:
    remove_leftovers(place)  # they hold keys
    Path(place + ".new").unlink(missing_ok=True)  # the temporary file up to 0.10.0
    if about is None:
        secret_files.mark_secret(Path(place))
    with replacing(place, mode=0o600 if about is None else stat.S_IMODE(about.st_mode)) as file:
        if about is not None and (about.st_uid, about.st_gid) != (os.geteuid(), os.getegid()):
            os.fchown(file.fileno(), about.st_uid, about.st_gid)
        file.write(content)


def _line(number: int, key: bytes) -> str:
    return f"{number} {base64.b64encode(key).decode()}\n"


def _lines(text: str) -> list[str]:
    return [line + "\n" for line in text.split("\n")[:-1]]


def _words(line: str) -> list[str]:
    return line.split("#", 1)[0].split()
