"""The write that an availability trial makes: a client tries every node, at one consistency level, until a deadline.

The nodes are tried in order. After a rejection the client moves on at once. After `next_node_after_s` without a
response it moves on too, but a late response still counts until the deadline. All attempts share one idempotency key,
so the write takes effect at most once. A round without success is repeated until the deadline, since an election may be
in progress. But the client gives up after two whole rounds in which every rejection is of a kind that waiting cannot
fix.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

from kvjepsen.odds.results import Outcome

NEXT_NODE_AFTER_S: Final = 0.25
CONNECTION_REFUSED: Final = "nobody_listens"
_ROUND_PAUSE_S: Final = 0.05
_PERMANENT_ERRORS: Final = frozenset({"no_quorum", "members_unreachable", CONNECTION_REFUSED})
_PERMANENT_ERROR_ROUNDS: Final = 2


class Attempt(NamedTuple):
    """The result of a write at one node. `code` is the error code, and `receipt` the receipt of a write at ONE."""

    outcome: Outcome
    code: str = ""
    receipt: str | None = None


# Arguments: node, key, value, level, and the seconds left.
AttemptFunction = Callable[[str, str, bytes, str, float], Awaitable[Attempt]]


class WriteOutcome(NamedTuple):
    """A write's key, value and final outcome."""

    key: str
    value: bytes
    outcome: Outcome
    receipt: str | None


async def write_with_retries(
    attempt: AttemptFunction,
    names: Sequence[str],
    level: str,
    key_prefix: str,
    deadline_s: float,
    next_node_after_s: float = NEXT_NODE_AFTER_S,
) -> WriteOutcome:
    """Write the new key `key_prefix`/`level`, trying the nodes in the order of `names`."""
    key = f"{key_prefix}/{level}"
    value = f"{key} written".encode()
    loop = asyncio.get_running_loop()
    until = loop.time() + deadline_s
    attempts: list[Attempt] = []
    settled = 0

    async def begin(name: str) -> Attempt:
        return await attempt(name, key, value, level, max(until - loop.time(), 0.001))

    while names and settled < _PERMANENT_ERROR_ROUNDS:
        this_round = await _try_each_node(begin, names, next_node_after_s)
        attempts += this_round
        if this_round[-1].outcome == "acknowledged":
            return WriteOutcome(key, value, "acknowledged", this_round[-1].receipt)
        all_settled = all(each.outcome == "refused" and each.code in _PERMANENT_ERRORS for each in this_round)
        settled = settled + 1 if all_settled else 0
        if loop.time() + _ROUND_PAUSE_S >= until:
            break
        await asyncio.sleep(_ROUND_PAUSE_S)
    unknown = any(each.outcome == "unknown" for each in attempts)
    return WriteOutcome(key, value, "unknown" if unknown else "refused", None)


async def _try_each_node(
    begin: Callable[[str], Awaitable[Attempt]], names: Sequence[str], next_node_after_s: float
) -> list[Attempt]:
    """Try each node once, stopping at the first acknowledgement, which is then the last attempt in the list."""
    open_tasks: set[asyncio.Future[Attempt]] = set()
    ended: list[Attempt] = []
    waiting = list(names)
    try:
        while waiting or open_tasks:
            if waiting:
                open_tasks.add(asyncio.ensure_future(begin(waiting.pop(0))))
            done, open_tasks = await asyncio.wait(
                open_tasks, timeout=next_node_after_s if waiting else None, return_when=asyncio.FIRST_COMPLETED
            )
            ended += sorted((task.result() for task in done), key=lambda each: each.outcome == "acknowledged")
            if ended and ended[-1].outcome == "acknowledged":
                break
    finally:
        for task in open_tasks:
            task.cancel()
        await asyncio.gather(*open_tasks, return_exceptions=True)
    return ended
