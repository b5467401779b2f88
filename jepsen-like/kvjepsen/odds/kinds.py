"""The requests of an availability trial besides its plain puts: one write of each kind, and a read, at level QUORUM.

Each is named PROTOCOL/KIND, such as `redis/collection`. All must be served exactly when a majority is alive. Real
clusters get them through each protocol (protocols.py), and simulated ones directly (simulated.py).
"""

import asyncio
import zlib
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from kvjepsen.odds.write import ATTEMPT_ERRORS, NEXT_NODE_AFTER_S, Attempt, WriteOutcome, failed_attempt, try_nodes

READ: Final = "read"
SETTING: Final = "setting"
# Long enough that nothing expires before the trial has been verified.
TTL_S: Final = 3_600
# The setting that trials change. They delete nothing, so it has no effect on them.
SETTING_NAME: Final = "tombstones_max"
_SETTING_VALUE_MIN: Final = 100_000
_SETTING_VALUES: Final = 1_000_000
# The deadline if the plain put was not served. A node can then acknowledge a request only without waiting for a
# majority, which takes no time. Some protocols hold a request for seconds before they refuse it.
_WITHOUT_QUORUM_S: Final = 0.2


class Request(NamedTuple):
    """One request to the node named `node`, which has `left_s` seconds to respond. A read ignores `value`."""

    node: str
    key: str
    value: str
    left_s: float


class KindSender(Protocol):
    """Sends requests of several kinds to the nodes of a cluster."""

    @property
    def kinds(self) -> Sequence[str]:
        """The names of the requests that it can send."""
        ...

    async def send(self, kind: str, request: Request) -> bytes | None:
        """Send one request. A read returns the key's value. Raises KvError, CannotConnect or ConnectionLost."""
        ...


def kind_of(name: str) -> str:
    """Return the kind in the name PROTOCOL/KIND."""
    return name.partition("/")[2]


def kind_key(key_prefix: str, kind: str) -> str:
    """Return the key that the write named `kind` creates."""
    return f"{key_prefix}/{kind}"


def setting_value(key: str) -> int:
    """Return the value to which the write with this `key` changes SETTING_NAME, so that it can be recognized."""
    return _SETTING_VALUE_MIN + zlib.crc32(key.encode()) % _SETTING_VALUES


async def try_each_kind(
    sender: KindSender, names: Sequence[str], key_prefix: str, put: WriteOutcome, deadline_s: float
) -> dict[str, Attempt]:
    """Send all kinds concurrently, each to the nodes in the order of `names`, and return the final attempt of each.

    `put` is the trial's plain put at QUORUM. The reads ask for its key.
    """
    timing = (deadline_s, NEXT_NODE_AFTER_S) if put.outcome == "acknowledged" else (_WITHOUT_QUORUM_S, 0.0)

    async def attempt(kind: str, name: str, left_s: float) -> Attempt:
        key = put.key if kind_of(kind) == READ else kind_key(key_prefix, kind)
        try:
            async with asyncio.timeout(left_s):
                return Attempt("acknowledged", value=await sender.send(kind, Request(name, key, "written", left_s)))
        except ATTEMPT_ERRORS as error:
            return failed_attempt(error)

    attempts = await asyncio.gather(*(try_nodes(partial(attempt, kind), names, *timing) for kind in sender.kinds))
    return dict(zip(sender.kinds, attempts, strict=True))
