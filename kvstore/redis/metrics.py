"""Redis commands in the terms of `kv_requests_total`."""

from collections.abc import Iterator

from kvstore.redis.commands import find
from kvstore.redis.wire.error_replies import status_of
from kvstore.telemetry.meters import RedisMeter
from kvstore.telemetry.requests import Requests, outcome_of


def requests_of(meter: RedisMeter) -> Iterator[Requests]:
    """The commands that `meter` has counted."""
    for (name, prefix), number in list(meter.counts.items()):
        yield Requests(_kind(name), "ok" if prefix == "ok" else outcome_of(status_of(prefix)), number)


def _kind(name: str) -> str:
    command = find(name.encode())
    if command is None:
        return "other"
    if command.writes or name == "EXEC":
        return "write"
    return "read" if "readonly" in command.flags else "other"
