"""What the commands of keys and collections share: their rows, numbers, pops and scans."""

import asyncio
import math
import random
import re
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from decimal import Context, Decimal
from typing import Any, Final

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.model import steps
from kvstore.redis.command import Client, Command, Repetition, Served, integer, options, pattern, upper, value_of
from kvstore.redis.transactions.view import Function, View
from kvstore.redis.wire.error_replies import CommandError, syntax_error, too_large
from kvstore.redis.wire.replies import NIL_ARRAY, Paged, Pairs, Reply, Stepwise
from kvstore.state.datatypes.collection_types import Scannable
from kvstore.state.effects import work

# The positions of a command's keys: the first, the last, and the step.
ONE_KEY: Final = (1, 1, 1)
TWO_KEYS: Final = (1, 2, 1)
ALL_KEYS: Final = (1, -1, 1)
NO_KEYS: Final = (0, 0, 0)
# Short names for the column `repetition`.
SAME: Final = Repetition.SAME
OTHER_REPLY: Final = Repetition.OTHER_REPLY
ADDS: Final = Repetition.ADDS

POPS: Final = "read write"
"""The permissions of a command that removes elements and returns them."""

_FLOAT: Final = re.compile(rb"[-+]?(?:(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d{1,6})?|(?P<infinity>inf|infinity))", re.IGNORECASE)
_DECIMAL: Final = Context(prec=400)  # enough for the 309 digits of the largest double, and 17 decimal places
_CURSOR_DIGITS_MAX: Final = 20  # enough for any number of 64 bits
# Whatever COUNT says, a page has this many members, as long as they take no more than this many bytes.
_PAGE_MEMBERS_MIN: Final = 100
_PAGE_BYTES: Final = 1 << 20
_SCAN_WORK: Final = 8 * work.VISIT_COST  # to order a member and match it


def rows_of(group: str) -> Callable[..., Command]:
    """A function that makes the rows of a group of commands. Those that need more than `read` are writes."""

    def row(name: str, arity: int, pure: Function, needs: str, summary: str, **fields: Any) -> Command:
        flags: tuple[str, ...] = ("write",)
        if needs == "read":
            flags = ("readonly",)
        elif name.startswith("B") and "served" in fields:  # BLPOP, but not BITOP
            flags = ("write", "blocking")
        fields = {"keys": ONE_KEY, "since": "2.0.0", "blind": needs != "read", **fields}
        return Command(name, arity, flags=flags, group=group, summary=summary, pure=pure, needs=needs, **fields)

    return row


def keys_after_count(arguments: Sequence[bytes], position: int) -> range:
    """The positions of the keys whose number is the argument at `position`. Raises CommandError."""
    count = at_least(arguments[position], 1, "numkeys should be greater than 0")
    if position + count >= len(arguments):
        raise syntax_error()
    return range(position + 1, position + 1 + count)


def counted_keys(position: int) -> Callable[[Sequence[bytes]], Sequence[int]]:
    """`keys_after_count` as `Command.keys_in`. A wrong number is reported when the command runs, as in Redis."""

    def keys_in(arguments: Sequence[bytes]) -> Sequence[int]:
        try:
            return keys_after_count(arguments, position)
        except CommandError:
            return ()

    return keys_in


# Numbers.


def at_least(written: bytes, least: int, message: str) -> int:
    """An integer that is not below `least`. Raises CommandError with `message`."""
    try:
        value = integer(written)
    except CommandError:
        raise CommandError(message) from None
    if value < least:
        raise CommandError(message)
    return value


def count_of(written: bytes) -> int:
    """The count of a pop. Raises CommandError."""
    return at_least(written, 0, "value is out of range, must be positive")


def number(written: bytes, message: str = "value is not a valid float") -> float:
    """A double, which may be infinite but not NaN. Raises CommandError with `message`."""
    match = _FLOAT.fullmatch(written) if len(written) <= limits.REDIS_NUMBER_BYTES_MAX else None
    if match is None:
        raise CommandError(message)

    value = float(written)
    if math.isinf(value) and not match["infinity"]:  # an overflow, such as 1e999
        raise CommandError(message)
    return value


def add_decimals(present: bytes, amount: bytes) -> bytes:
    """The sum of two valid numbers as INCRBYFLOAT writes it: without an exponent, to 17 places."""
    if not math.isfinite(float(present) + float(amount)):
        raise CommandError("increment would produce NaN or Infinity")
    total = _DECIMAL.add(Decimal(present.decode()), Decimal(amount.decode()))
    text = f"{total:.17f}".rstrip("0").rstrip(".")
    return b"0" if text == "-0" else text.encode()


def one_of(written: bytes, first: str, second: str) -> int:
    """1 for the option `first`, 0 for `second`. Raises CommandError."""
    if upper(written) not in (first, second):
        raise syntax_error()
    return int(upper(written) == first)


# Pops.


def pop(
    view: View, names: Sequence[bytes], kind: int, left: int, count: int, shape: Callable[..., Reply], nothing: Reply
) -> Reply:
    """Pop from the first of `names` that exists. The reply is `shape(name, elements)`, or `nothing`."""
    if all(map(view.seems_absent, names)):
        for name in names:
            view.rely(name)
        return nothing  # polling an empty queue costs no log entry
    context = view.context  # `reply` runs later, when the view may have another command's context

    def reply(popped: tuple[bytes, tuple[Any, ...], int] | None) -> Reply:
        if popped is None:
            return nothing
        name, elements, handout = popped
        if handout and context.on_handout is not None:
            context.on_handout(handout)
        return shape(name.removeprefix(context.prefix), elements)

    hold_ms = 0 if context.on_handout is None else limits.HANDOUT_HOLD_MS
    return view.defer([steps.Pop(tuple(names), kind, left, count, hold_ms)], reply)


def multi_pop_arguments(arguments: list[bytes], position: int, ends: tuple[str, str]) -> tuple[list[bytes], int, int]:
    """Parse `numkeys key... end [COUNT count]` from `position` on. Raises CommandError.

    Returns (keys, end, count), where `end` is 1 for the first of `ends` and 0 for the second.
    """
    keys = [arguments[key_position] for key_position in keys_after_count(arguments, position)]
    rest = arguments[position + 1 + len(keys) :]
    if not rest:
        raise syntax_error()

    end = one_of(rest[0], *ends)
    count = 1
    if len(rest) > 2 and upper(rest[1]) == "COUNT":
        count = at_least(rest[2], 1, "count should be greater than 0")
        del rest[1:3]
    if len(rest) > 1:
        raise syntax_error()
    return keys, end, count


def timeout_of(written: bytes) -> float:
    """The timeout of a blocking command in seconds; infinite for 0. Raises CommandError."""
    seconds = number(written, "timeout is not a float or out of range")
    if seconds < 0:
        raise CommandError("timeout is negative")
    if seconds * 1_000 >= 1 << 63:  # the milliseconds must fit into a signed number of 64 bits
        raise CommandError("timeout is out of range")
    return seconds or math.inf


def blocking(kind: int, *, timeout_at: int = -1, sources: slice = slice(None)) -> Served:
    """The blocking form of a command: its pure form is repeated until it finds an element in its `sources` keys."""

    async def serve(client: Client, arguments: list[bytes]) -> Reply:
        services = client.services
        command = services.commands[upper(arguments[0])]
        keys = command.keys_of(arguments)

        async def attempt() -> Reply:
            """Try once; None if there is no element. A blocking client also waits while the node is overloaded."""
            deadline = services.loop.time() + limits.REDIS_COMMAND_S_MAX
            while True:
                call = client.call(command, arguments)
                try:
                    reply = await services.executor.execute(command, keys, call, client.session)
                except Overloaded:
                    if services.loop.time() >= deadline:
                        raise
                    await client.block(asyncio.sleep(limits.ATOMIC_BATCH_RETRY_S))
                else:
                    return None if reply is NIL_ARRAY else reply

        reply = await attempt()
        if reply is None:
            reply = await services.waiters.block(
                keys[sources],
                kind,
                attempt,
                wait_s=timeout_of(arguments[timeout_at]),
                timeout_s=limits.REDIS_COMMAND_S_MAX,
                interruptible=client.block,
            )
        return NIL_ARRAY if reply is None else reply

    return serve


# Reads of collections.


def listing(view: View, length: int, part: Callable[[slice], Reply]) -> Reply:
    """The reply of `length` elements that `part` builds from a copy; see `Paged`. A small one is built at once, and so
    is one that a script may need. Raises CommandError.
    """
    if length > limits.SLICE_ITEMS_MAX and not view.suspended:
        view.charge(length, work.COMPARE_COST)
        return Paged(length, part)

    reply = part(slice(None))
    if type(reply) is Pairs:
        view.counted(member for member, _ in reply)
    elif type(reply) is dict:
        view.counted(reply.keys())
        view.counted(reply.values())
    else:
        view.counted(reply)
    return reply


def array(view: View, elements: list[bytes]) -> Reply:
    """`listing` for a list that nothing else changes."""
    return listing(view, len(elements), lambda positions: elements[positions])


def sample(view: View, members: Collection[bytes], count: int) -> list[bytes]:
    """`count` distinct members at random; for a negative count that many, with repetitions. Raises CommandError."""
    view.charge(len(members), work.COMPARE_COST)
    listed = list(members)
    return [listed[position] for part in _random_positions(len(listed), count) for position in part]


def sample_reply(view: View, members: Mapping[bytes, Any], count: int, *, with_values: bool) -> Reply:
    """`sample` as a reply, which may have the members' values or scores. A large one is drawn in slices."""
    if abs(count) <= limits.SLICE_ITEMS_MAX or not members or view.suspended:
        chosen = view.counted(sample(view, members, count))
        if not with_values:
            return chosen
        pairs = Pairs((member, members[member]) for member in chosen)
        view.counted(value for _, value in pairs if type(value) is bytes)
        return pairs

    view.charge(len(members), work.COMPARE_COST)
    names = list(members)
    values = list(members.values()) if with_values else []
    position_slices = _random_positions(len(names), count)
    positions: list[int] = []

    def part(page: slice) -> Reply:
        if with_values:
            return Pairs((names[position], values[position]) for position in positions[page])
        return [names[position] for position in positions[page]]

    def draw() -> Generator[None, None, Reply]:
        for drawn in position_slices:
            positions.extend(drawn)
            yield
        return Paged(len(positions), part)

    return Stepwise(draw(), len(names))


def _random_positions(length: int, count: int) -> Iterator[list[int]]:
    """The positions of the members of a `sample`, a slice at a time. Raises CommandError at once."""
    allows_repeats = count < 0
    draw_count = -count if allows_repeats else min(count, length)
    if length == 0:
        draw_count = 0
    if allows_repeats and draw_count > limits.REDIS_KEYS_MAX:
        raise too_large(f"a sample may have at most {limits.REDIS_KEYS_MAX:,} members")
    moved: dict[int, int] = {}

    def draw(drawn: int) -> int:
        """The next position, after `drawn` earlier ones."""
        if allows_repeats:
            return random.randrange(length)
        # A step of the Fisher-Yates shuffle on the positions, of which only the moved ones are stored.
        chosen = random.randrange(drawn, length)
        position = moved.get(chosen, chosen)
        moved[chosen] = moved.pop(drawn, drawn)
        return position

    draws = range(draw_count)
    step = limits.SLICE_ITEMS_MAX
    return ([*map(draw, draws[first : first + step])] for first in range(0, len(draws), step))


def scan(view: View, source: Scannable, arguments: list[bytes]) -> tuple[bytes, list[bytes]]:
    """(next cursor, members) for `key cursor [MATCH pattern] [COUNT count]`."""
    written_cursor = arguments[2]
    if not written_cursor.isdigit() or len(written_cursor) > _CURSOR_DIGITS_MAX:
        raise CommandError("invalid cursor")
    if not len(source):
        return b"0", []

    glob = None
    count = 1
    for name, rest in options(arguments, 3):
        if name == "MATCH":
            glob = pattern(value_of(rest))
        elif name == "COUNT":
            count = integer(value_of(rest))
            if count < 1:
                raise syntax_error()
        else:
            raise syntax_error()

    members_that_fit = _PAGE_BYTES * len(source) // source.size  # by their mean size
    count_min = min(_PAGE_MEMBERS_MIN, members_that_fit)
    count = max(count_min, min(count, limits.REDIS_SCAN_COUNT_MAX))

    next_cursor, page = source.scan(int(written_cursor), count)
    view.charge(len(page), _SCAN_WORK)
    if glob is not None:
        page = list(filter(glob.matches, page))
    return b"%d" % next_cursor, page
