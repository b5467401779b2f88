"""Keys of all types, for the tests of the commands that read and move them."""

import json
from pathlib import Path
from typing import NamedTuple

from kvstore.client import KeyPart
from kvstore.model.dumps import StreamEvent
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.keyspace import contents

HOUR_MS = 3_600_000
KEYS = [
    KeyPart(b"plain", "string", [b"1"]),
    KeyPart(b"session", "string", [b"ada"], ttl_ms=10 * HOUR_MS),
    KeyPart(b"queue", "list", [b"a", b"\xff\n"]),
    KeyPart(b"user", "hash", [(b"name", b"ada")], ttl_ms=10 * HOUR_MS),
    KeyPart(b"tags", "set", [b"x"]),
    KeyPart(b"ranking", "zset", [(b"ada", 1.5), (b"bob", 2.0)]),
    KeyPart(b"events", "stream", [StreamEvent("1-1", ((b"f", b"v"),))]),
]


class Printed(NamedTuple):
    out: str
    err: str


def typed_values(store: MemoryStore, prefix: bytes = b"") -> dict:
    """The contents and the time to live in hours of each key under `prefix`. The prefix is removed from the keys."""
    return {
        (name.removeprefix(prefix), kind): (value, ttl and round(ttl / HOUR_MS))
        for (name, kind), (value, ttl) in contents(store.machine).items()
        if name.startswith(prefix)
    }


def write_lines(*records: dict) -> None:
    Path("file").write_text("".join(json.dumps(record) + "\n" for record in records))
