"""Recognizes the data files of other stores. Only their servers read them."""

import re
from typing import Final

ADVICE: Final = "Start its server on a copy, and import from that: see 'Backup files' in docs/guides/moving.md"
HEAD_BYTES: Final = 512
"""How much of a file `kind_of` needs."""

_RDB: Final = re.compile(rb"(REDIS\d{4}|VALKEY\d{3})[\xf0-\xff]")
# Commands; the manifest of a directory of files; or the snapshot that the commands continue.
_APPEND_ONLY: Final = re.compile(
    rb"(#TS:\d+\r\n)?\*\d+\r\n\$\d+\r\n|file \S+ seq \d+ type [bih]|(REDIS|VALKEY).*aof-(base|preamble)\xc0\x01", re.S
)
_BBOLT: Final = re.compile(rb".{16}\xed\xda\x0c\xed", re.S)


def kind_of(head: bytes) -> str | None:
    """What the file that begins with `head` is; None if that is not known."""
    if _APPEND_ONLY.match(head, endpos=HEAD_BYTES):
        return "an append-only file of Redis or Valkey"
    if _RDB.match(head):
        return "an RDB file of Redis or Valkey"
    if _BBOLT.match(head):
        return "a snapshot of etcd"
    return None
