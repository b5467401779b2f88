"""The result of a request, and a put whose client tries every node until a deadline (for over_time.py).

The nodes are tried in order. After a rejection the client moves on at once. After `next_node_after_s` without a
response it moves on too, but a late response still counts until the deadline. All attempts share one
idempotency key, so it takes effect at most once. A round without success is repeated until the deadline, since an
election may be in progress. But the client gives up after two whole rounds in which every rejection is of a kind that
waiting cannot fix.
"""

import asyncio
import statistics
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Final, NamedTuple

from kvjepsen.odds.results import Outcome
from kvstore.errors import CannotConnect, ConnectionLost, KvError
from kvstore.util.tasks import Tasks

NEXT_NODE_AFTER_S: Final = 0.25
CONNECTION_REFUSED: Final = "nobody_listens"
NO_RESPONSE: Final = "silent"
_ROUND_PAUSE_S: Final = 0.05
_PERMANENT_ERRORS: Final = frozenset({"no_quorum", "members_unreachable", CONNECTION_REFUSED})
_PERMANENT_ERROR_ROUNDS: Final = 2


class Attempt(NamedTuple):
    """The result of a request at one node.

    `code` is the error code, and `receipt` the receipt of a write at ONE.
    """

    outcome: Outcome
    code: str = ""
    receipt: str | None = None


ATTEMPT_ERRORS: Final = (KvError, CannotConnect, ConnectionLost, TimeoutError)


def failed_attempt(error: Exception) -> Attempt:
    """Return the attempt that ended with `error`, one of ATTEMPT_ERRORS."""
    if isinstance(error, KvError):
        return Attempt("refused" if error.outcome == "not_applied" else "unknown", error.code)
    # Without a connection nothing was sent; with one, the outcome is unknown.
    if isinstance(error, CannotConnect):
        return Attempt("refused", CONNECTION_REFUSED)
    return Attempt("unknown", NO_RESPONSE)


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
    final = await try_nodes(
        lambda name, left_s: attempt(name, key, value, level, left_s), names, deadline_s, next_node_after_s
    )
    return WriteOutcome(key, value, final.outcome, final.receipt)


async def try_nodes(
    attempt: Callable[[str, float], Awaitable[Attempt]],
    names: Sequence[str],
    deadline_s: float,
    next_node_after_s: float,
) -> Attempt:
    """Call `attempt` with each node's name and the seconds left, until one acknowledges the request.

    Return that attempt. Otherwise the outcome is unknown if that of any attempt was, and the code is the most frequent
    one of the nodes that responded.
    """
    loop = asyncio.get_running_loop()
    until = loop.time() + deadline_s
    attempts: list[Attempt] = []
    hopeless_rounds = 0

    async def begin(name: str) -> Attempt:
        return await attempt(name, max(until - loop.time(), 0.001))

    while names and hopeless_rounds < _PERMANENT_ERROR_ROUNDS:
        this_round = await _try_each_node(begin, names, next_node_after_s)
        attempts += this_round
        if this_round[-1].outcome == "acknowledged":
            return this_round[-1]

        is_hopeless = all(result.outcome == "refused" and result.code in _PERMANENT_ERRORS for result in this_round)
        hopeless_rounds = hopeless_rounds + 1 if is_hopeless else 0
        if loop.time() + _ROUND_PAUSE_S >= until:
            break
        await asyncio.sleep(_ROUND_PAUSE_S)

    unknown = any(result.outcome == "unknown" for result in attempts)
    codes = [result.code for result in attempts if result.code not in (CONNECTION_REFUSED, NO_RESPONSE)]
    if codes:
        code = statistics.mode(codes)
    elif unknown:
        code = NO_RESPONSE
    else:
        code = CONNECTION_REFUSED
    return Attempt("unknown" if unknown else "refused", code)


async def _try_each_node(
    begin: Callable[[str], Coroutine[None, None, Attempt]], names: Sequence[str], next_node_after_s: float
) -> list[Attempt]:
    """Try each node once, stopping at the first acknowledgement, which is then the last attempt in the list."""
    open_tasks: set[asyncio.Future[Attempt]] = set()
    ended: list[Attempt] = []
    untried = list(names)
    async with Tasks("attempts") as attempts:
        while untried or open_tasks:
            if untried:
                open_tasks.add(attempts.start(begin(untried.pop(0)), awaited=True))
            done, open_tasks = await asyncio.wait(
                open_tasks, timeout=next_node_after_s if untried else None, return_when=asyncio.FIRST_COMPLETED
            )
            ended += sorted((task.result() for task in done), key=lambda result: result.outcome == "acknowledged")
            if ended and ended[-1].outcome == "acknowledged":
                break
    return ended
