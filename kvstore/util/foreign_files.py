"""Recognizes the data files of other stores, and says how to bring their data over. Only their servers read them."""

import os
import re
import shlex
from typing import Final, NamedTuple

HEAD_BYTES: Final = 512
"""How much of a file `recognize` needs."""

_RDB: Final = re.compile(rb"(REDIS\d{4}|VALKEY\d{3})[\xf0-\xff]")
# Commands; the manifest of a directory of files; or the snapshot that the commands continue.
_APPEND_ONLY: Final = re.compile(
    rb"(#TS:\d+\r\n)?\*\d+\r\n\$\d+\r\n|file \S+ seq \d+ type [bih]|(REDIS|VALKEY).*aof-(base|preamble)\xc0\x01", re.S
)
_BBOLT: Final = re.compile(rb".{16}\xed\xda\x0c\xed", re.S)

_REDIS_OPTIONS: Final = "--bind 127.0.0.1 --port 6390 --save ''"
_REDIS_IMPORT: Final = "kv import redis://127.0.0.1:6390/0"
_ETCD_URL: Final = "http://127.0.0.1:2390"


class ForeignFile(NamedTuple):
    """What a file is, and the instructions for importing it, with one command on each further line."""

    kind: str
    advice: str


def recognize(head: bytes, path: str) -> ForeignFile | None:
    """The kind of the file at `path` that begins with `head`; None if it is not known."""
    product = "valkey" if b"valkey-ver" in head[:HEAD_BYTES] else "redis"
    # The loop also ends if the server in the background has exited.
    wait_until_loaded = f"while kill -0 $! && ! {product}-cli -p 6390 ping | grep -q PONG; do sleep 1; done"
    if _APPEND_ONLY.match(head, endpos=HEAD_BYTES):
        return _with_commands(
            "an append-only file of Redis or Valkey",
            "Start that server in a copy of its whole data directory, and import each database",
            f"{product}-server {_REDIS_OPTIONS} --appendonly yes &",
            wait_until_loaded,
            _REDIS_IMPORT,
        )
    if _RDB.match(head):
        directory, name = map(shlex.quote, os.path.split(os.path.abspath(path)))
        return _with_commands(
            "an RDB file of Redis or Valkey",
            "Start that server on it, and import each database",
            f"{product}-server {_REDIS_OPTIONS} --dir {directory} --dbfilename {name} &",
            wait_until_loaded,
            _REDIS_IMPORT,
        )
    if _BBOLT.match(head):
        return _with_commands(
            "a snapshot of etcd",
            "Restore it (from etcd 3.6 on with etcdutl), start etcd, and import its keys",
            f"etcdctl snapshot restore {shlex.quote(path)} --data-dir restored.etcd",
            f"etcd --data-dir restored.etcd --listen-client-urls {_ETCD_URL} --advertise-client-urls {_ETCD_URL} "
            "--listen-peer-urls http://127.0.0.1:2391 &",
            # etcdctl itself waits for the server, up to its timeout.
            f"etcdctl --endpoints {_ETCD_URL} --command-timeout 10m get --prefix '' -w json "
            "| kv import --skip-leased -",
        )
    return None


def _with_commands(kind: str, instruction: str, *commands: str) -> ForeignFile:
    return ForeignFile(kind, "\n    ".join([f"{instruction}:", *commands]))
