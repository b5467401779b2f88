"""Channels of PUBLISH. A message travels through the log, and every node delivers it to its own subscribers."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import Final, NamedTuple, Protocol

from kvstore import limits
from kvstore.errors import Overloaded
from kvstore.model.permissions import Need
from kvstore.node.store import NodeStore
from kvstore.node.subscriber_counts import THIS_PROCESS, Row, Source
from kvstore.redis.patterns import Glob, match_size
from kvstore.redis.transactions import claims
from kvstore.redis.wire.error_replies import LAGGED, CommandError
from kvstore.redis.wire.replies import Push, Reply, encode
from kvstore.util import slices

_DELIVERY_ITEMS: Final = 4
_MESSAGE_OVERHEAD_BYTES: Final = 200


class Message:
    """A message for many subscribers, encoded once for each protocol."""

    __slots__ = ("_encoded", "_push")

    def __init__(self, push: Push) -> None:
        self._push = push
        self._encoded: dict[int, bytes] = {}

    def encoded(self, protocol: int) -> bytes:
        """In RESP2 or RESP3."""
        if protocol not in self._encoded:
            self._encoded[protocol] = encode(self._push, protocol)
        return self._encoded[protocol]


class _Published(NamedTuple):
    number: int
    channel: bytes
    payload: bytes

    @property
    def size(self) -> int:
        return len(self.channel) + len(self.payload) + _MESSAGE_OVERHEAD_BYTES


class _Subscription(NamedTuple):
    need: Need
    first: int
    """The number of the first message that it gets."""
    accepts: Callable[[bytes], bool] | None


class Subscriber(Protocol):
    """A connection."""

    def deliver(self, message: Message) -> None:
        """Send a message, or end a subscriber that is too slow."""

    def permit(self, need: Need) -> None:
        """Raises CommandError unless the client has the permission."""

    def end(self, last: Reply | None = None) -> None:
        """Send `last` and close the connection."""


class Channels:
    """The subscriptions of one node. Messages wait in a backlog, and are delivered in order and in slices."""

    def __init__(self, store: NodeStore, loop: asyncio.AbstractEventLoop) -> None:
        self._store = store
        self._loop = loop
        self.by_channel: dict[bytes, dict[Subscriber, _Subscription]] = {}
        self.by_pattern: dict[bytes, dict[Subscriber, _Subscription]] = {}
        self._counts = store.subscriber_counts
        self._globs = {pattern: Glob(pattern) for pattern in self._counts.patterns()}
        """The patterns of the whole cluster, and some that are no longer in use."""
        self._counts.observers.append(self._compile_patterns)
        self._published = 0
        self._backlog: deque[_Published] = deque()
        self._account = store.budget.account("messages", self._drop_backlog)
        self._delivering: asyncio.Task[None] | None = None
        store.on_collections_changed(self._on_applied)
        self._listening = ExitStack()  # to the node's health, while there are subscribers

    def subscribe(
        self,
        subscriber: Subscriber,
        name: bytes,
        need: Need,
        *,
        pattern: bool,
        accepts: Callable[[bytes], bool] | None = None,
    ) -> Callable[[], None]:
        """Subscribe to a channel or a pattern. Returns the function that unsubscribes; repeating it is harmless.

        The subscriber is disconnected when it loses `need`. Channels that `accepts` rejects are skipped.
        """
        if not (self.by_channel or self.by_pattern):
            self._listening.enter_context(self._store.on_unavailable(lambda _reason: self._disconnect_all()))
        table = self.by_pattern if pattern else self.by_channel
        table.setdefault(name, {})[subscriber] = _Subscription(need, self._published, accepts)
        self._counts.update(THIS_PROCESS, [(name, pattern, len(table[name]))])

        def unsubscribe() -> None:
            if table.get(name, {}).pop(subscriber, None) is None:
                return
            self._counts.update(THIS_PROCESS, [(name, pattern, len(table[name]))])
            if not table[name]:
                del table[name]
                if not (self.by_channel or self.by_pattern):
                    self._listening.close()

        return unsubscribe

    def count(self, channel: bytes) -> int:
        """The number of subscriptions in the cluster that match `channel`."""
        total = 0
        for table in self._counts.tables.values():
            total += table.channels.get(channel, 0)
            total += sum(count for pattern, count in table.patterns.items() if self._globs[pattern].matches(channel))
        return total

    def _compile_patterns(self, _source: Source, rows: Sequence[Row] | None) -> None:
        if self._globs and len(self._globs) > 2 * sum(len(table.patterns) for table in self._counts.tables.values()):
            self._globs = {pattern: self._globs[pattern] for pattern in self._counts.patterns()}
        for name, is_pattern, count in rows or ():
            if is_pattern and count and name not in self._globs:
                self._globs[name] = Glob(name)

    def _on_applied(self, filled: Iterable[bytes] | None, published: Sequence[tuple[bytes, bytes]]) -> None:
        if filled is None:
            self._disconnect_all()  # a snapshot has replaced entries that may have held messages
        elif published and (self.by_channel or self.by_pattern):
            public = (each for each in published if each[0] != claims.CHANNEL)
            added = [_Published(number, *each) for number, each in enumerate(public, self._published)]
            self._published += len(added)
            self._backlog.extend(added)
            self._account.add(sum(each.size for each in added))
            if self._delivering is None:
                self._delivering = self._loop.create_task(self._deliver_backlog())

    async def _deliver_backlog(self) -> None:
        try:
            while self._backlog:
                published, account = self._backlog.popleft(), self._account
                await slices.take()
                await self._deliver(published, [b"message"], self.by_channel.get(published.channel, {}))
                weight = 1 + match_size(published.channel) // limits.SLICE_ITEM_BYTES
                async for globs in slices.split([(each, self._globs[each]) for each in self.by_pattern], weight=weight):
                    for pattern in [pattern for pattern, glob in globs if glob.matches(published.channel)]:
                        await self._deliver(published, [b"pmessage", pattern], self.by_pattern.get(pattern, {}))
                account.add(-published.size)
        finally:
            self._delivering = None

    async def _deliver(
        self, published: _Published, head: list[bytes], subscribers: dict[Subscriber, _Subscription]
    ) -> None:
        message, size = Message(Push([*head, published.channel, published.payload])), published.size
        for subscriber in list(subscribers):
            if size > limits.BUFFER_SMALL_BYTES:
                await self._wait_for_room(size)
            await slices.take(_DELIVERY_ITEMS, size)
            subscription = subscribers.get(subscriber)
            if subscription is not None and subscription.first <= published.number:
                try:
                    subscriber.permit(subscription.need)
                except CommandError as error:
                    subscriber.end(error.reply)
                else:
                    if subscription.accepts is None or subscription.accepts(published.channel):
                        subscriber.deliver(message)

    async def _wait_for_room(self, size: int) -> None:
        """Give subscribers time to read large messages, unless the backlog grows meanwhile."""
        self._account.touch()
        while self._account.size < limits.REDIS_SUBSCRIBER_BYTES_MAX and not self._store.budget.admits(size):
            await asyncio.sleep(limits.BUFFER_POLL_S)
            self._account.touch()

    def _drop_backlog(self, _reason: Overloaded) -> None:
        self._backlog.clear()
        self._account = self._store.budget.account("messages", self._drop_backlog)
        self._disconnect_all(LAGGED)

    def _disconnect_all(self, reason: Reply | None = None) -> None:
        """Client libraries subscribe again after a lost connection, but not after an error."""
        for subscribers in [*self.by_channel.values(), *self.by_pattern.values()]:
            for subscriber in list(subscribers):
                subscriber.end(reason)
