"""Replies that are too large for one turn of the event loop: an estimate of their size, and encoding in slices."""

from collections.abc import Iterable
from itertools import chain, islice
from typing import Final

from kvstore import limits
from kvstore.redis.wire.error_replies import CommandError, above_budget, reply_too_large
from kvstore.redis.wire.replies import AGGREGATES, RESP2, Paged, Pairs, Reply, Stepwise, encode, encode_small, header
from kvstore.util import slices
from kvstore.util.memory_budget import Account

_SAMPLES: Final = 8
_ELEMENT_BYTES: Final = 8
_COPY_BYTES: Final = 16  # of each element of a Paged reply
_STEPWISE_BYTES: Final = 64  # of each input element, with its share of a hash table


def estimate_bytes(reply: Reply) -> int:
    """Roughly the memory that encoding `reply` takes."""
    if type(reply) is Paged and reply.size is not None:
        return reply.size
    return min(_estimate(reply), limits.REDIS_REPLY_BYTES_MAX)


def _estimate(reply: Reply) -> int:
    kind = type(reply)
    if kind is Stepwise:
        return int(reply.elements) * _STEPWISE_BYTES
    if kind is Paged:
        sample = reply.part(slice(0, None, max(1, len(reply) // _SAMPLES)))
        return len(reply) * (_estimate(sample) // len(sample) + _COPY_BYTES)
    if kind not in AGGREGATES:
        return _ELEMENT_BYTES + (len(reply) if kind is bytes else 0)
    sample = list(islice(reply.items(), _SAMPLES)) if kind is dict else reply[:: max(1, len(reply) // _SAMPLES)]
    return sum(map(_estimate, sample)) * len(reply) // max(1, len(sample))


def _counted_bytes(part: Reply) -> int:
    """What a part of a Paged reply counts towards REDIS_REPLY_BYTES_MAX: its strings, without scores."""
    strings: Iterable[bytes] = part
    count = len(part)
    if type(part) is dict:
        strings = chain(part, part.values())
        count = 2 * count
    elif type(part) is Pairs:
        strings = [string for pair in part for string in pair if type(string) is bytes]
        count = len(strings)
    return sum(map(len, strings)) + _ELEMENT_BYTES * count


class LargeReply:
    """Encodes one reply. `account` is charged for the chunks; if it is closed, encoding stops early.

    `bytes_max` is the most that the memory budget admits.
    """

    def __init__(self, protocol: int, account: Account, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._protocol = protocol
        self._account = account
        self._chunks: list[bytes] = []
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._size = 0
        self._room = limits.REDIS_REPLY_BYTES_MAX

    async def encode(self, reply: Reply) -> list[bytes]:
        """The encoded reply in chunks. Raises CommandError if it is a Paged reply above its bound."""
        await self._add(reply)
        self._end_chunk()
        return self._chunks

    async def _add(self, reply: Reply) -> None:
        if type(reply) is Stepwise:
            reply = await self._compute(reply)
        if type(reply) is Paged:
            await self._add_pages(reply)
        elif type(reply) in AGGREGATES:
            await self._add_elements(reply)
        else:
            await slices.take(1, _estimate(reply))
            self._append(encode(reply, self._protocol))

    async def _compute(self, reply: Stepwise) -> Reply:
        while not self._account.closed:
            await slices.take(limits.SLICE_ITEMS_MAX)
            self._account.touch()
            try:
                next(reply.steps)
            except StopIteration as end:
                return end.value
        return None

    async def _add_elements(self, reply: Reply) -> None:
        protocol = self._protocol
        kind = type(reply)
        self._append(header(kind, len(reply), protocol))
        elements: Iterable[Reply] = reply
        if kind is dict or (kind is Pairs and protocol == RESP2):
            elements = chain.from_iterable(reply.items() if kind is dict else reply)

        cost = limits.SLICE_ITEMS_MAX  # since the last slice was taken; the first element takes one
        for element in elements:
            if cost >= limits.SLICE_ITEMS_MAX:
                await slices.take(limits.SLICE_ITEMS_MAX)
                cost = 0
                if self._account.closed:
                    return

            data = encode_small(element, protocol)
            if data is None:
                await self._add_or_error(element)
            else:
                self._append(data)
                cost += 1 + len(data) // (limits.SLICE_ITEM_BYTES if type(element) is bytes else 4 * _ELEMENT_BYTES)

    async def _add_or_error(self, element: Reply) -> None:
        """An element above its bound becomes an error, so that the other replies of a transaction stay."""
        self._end_chunk()
        earlier_chunks = len(self._chunks)
        earlier_size = self._size
        try:
            await self._add(element)
        except CommandError as error:
            del self._chunks[earlier_chunks:]
            self._pending = []
            self._pending_bytes = 0
            self._size = earlier_size
            self._append(encode(error.reply, self._protocol))

    async def _add_pages(self, reply: Paged) -> None:
        protocol = self._protocol
        account = self._account
        if reply.size is not None and (missing := self._size + reply.size - account.size) > 0:
            if not account.admits(missing):
                raise above_budget()
            account.add(missing)

        self._append(header(type(reply.part(slice(0))), len(reply), protocol))
        step = max(1, limits.SLICE_ITEMS_MAX // reply.weight)
        for start in range(0, len(reply), step):
            await slices.take(step * reply.weight)
            if account.closed:
                return

            part = reply.part(slice(start, start + step))
            size = _counted_bytes(part)
            if reply.size is None:
                self._room -= size
                if self._room < 0:
                    raise reply_too_large()
            elif self._size > self._bytes_max:  # many short fields take more than `size` says
                raise above_budget()

            slices.spend(0, size)
            own_header = header(type(part), len(part), protocol)  # that of the whole reply stands for it
            self._append(encode(part, protocol)[len(own_header) :])

    def _append(self, data: bytes) -> None:
        self._account.touch()
        self._pending.append(data)
        self._pending_bytes += len(data)
        if self._pending_bytes >= limits.REDIS_WRITE_BUFFER_BYTES_MAX:
            self._end_chunk()

    def _end_chunk(self) -> None:
        if self._pending:
            self._chunks.append(b"".join(self._pending))
            self._size += self._pending_bytes
            self._pending = []
            self._pending_bytes = 0
            self._account.set(max(self._account.size, self._size))
