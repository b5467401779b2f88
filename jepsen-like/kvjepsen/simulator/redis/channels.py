"""Subscribers to channels, patterns and keyspace notifications. None misses a message silently.

1. What a subscription receives is a run of the matching messages in their order, without a gap.
2. The run begins no later than with the first message that was sent after the subscription was confirmed.
3. Each subscriber receives the acknowledged messages or is disconnected in time, also while a fault lasts, unless its
   node's process is stalled.
4. An acknowledged message is published once, and a refused one is not.
"""

import asyncio
from collections import Counter
from collections.abc import Container, Sequence
from typing import Final, NamedTuple

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Command, Connection, Failure, outcome_of
from kvjepsen.simulator.redis.workload import Workload

NEWS: Final = b"e:news"
NOTES: Final = b"e:notes"
KEYS: Final = b"e:key:"
_KEYSPACE: Final = b"__keyspace@0__:"
# A node admits within 5 s that it cannot serve, and then disconnects its subscribers.
_SILENCE_S_MAX: Final = 6.5
_POLL_S: Final = 0.05
_LAST_ATTEMPTS_MAX: Final = 10


class _Topic(NamedTuple):
    """A subscription's command, and the sources of its messages: channels, or KEYS for the keys with that prefix."""

    command: Command
    sources: tuple[bytes, ...]


_TOPICS: Final = (
    _Topic(("SUBSCRIBE", NEWS), (NEWS,)),
    _Topic(("SUBSCRIBE", NOTES), (NOTES,)),
    _Topic(("PSUBSCRIBE", "e:n*s"), (NEWS, NOTES)),
    _Topic(("PSUBSCRIBE", "?:*[^a-v]*s"), (NEWS,)),
    _Topic(("PSUBSCRIBE", r"*\:*otes*"), (NOTES,)),  # it must match no keyspace channel of other workloads
    _Topic(("PSUBSCRIBE", _KEYSPACE + KEYS + b"*"), (KEYS,)),
)


def _message(source: bytes, number: bytes, padding: bytes) -> Command:
    return ("SET", KEYS + number, "x") if source == KEYS else ("PUBLISH", source, number + padding)


class _Sent(NamedTuple):
    source: bytes
    at_s: float
    outcome: str


class _Subscription(NamedTuple):
    connection: Connection
    topic: _Topic
    confirmed_s: float

    def received(self) -> list[int]:
        """The numbers of the messages so far."""
        messages = (
            reply for reply in self.connection.unread if not isinstance(reply, Failure) and b"message" in reply[0]
        )
        # A keyspace notification has the number in its key, and a published message in its text.
        return [int(channel.rpartition(b":")[2] if text == b"set" else text) for *_, channel, text in messages]


class ChannelsWorkload(Workload):
    """One publisher, and three subscribers that subscribe again when they are disconnected."""

    EXPECTED_ERRORS = ()

    def prepare(self) -> None:
        self._sent: list[_Sent] = []
        self._subscriptions: list[_Subscription] = []

    async def run(self) -> None:
        await asyncio.gather(self._publish(), self._listen(), self._listen(), self._listen())
        await self._await_messages()

    async def _publish(self) -> None:
        while self.active:
            await self.pause(0.4)
            await self._send(await self.connect(), self.rng.choices((NEWS, NOTES, KEYS), k=self.rng.randint(1, 2)))

    async def _send(self, connection: Connection, sources: Sequence[bytes]) -> bool:
        """Send one message from each source. Returns whether all were acknowledged."""
        at_s = self.now
        padding = b" " * self.rng.choice((0, 0, 1_500))
        numbered = enumerate(sources, len(self._sent))
        replies = await connection.request(*(_message(source, b"%d" % number, padding) for number, source in numbered))
        connection.close()
        self._sent += [_Sent(source, at_s, outcome_of(reply)) for source, reply in zip(sources, replies, strict=True)]
        return not any(isinstance(reply, Failure) for reply in replies)

    async def _listen(self) -> None:
        while self.active:
            await self.pause(0.4)
            connection = await self.connect()
            topic = self.rng.choice(_TOPICS)
            _, confirmation = await connection.request(("HELLO", self.rng.choice((2, 3))), topic.command)
            if isinstance(confirmation, Failure):
                connection.close()
                continue

            self._subscriptions.append(_Subscription(connection, topic, self.now))
            slow = self.rng.random() < 0.25
            if slow:
                connection.socket.pause_reading()
            while connection.open and self.active:
                await self.pause(0.3)
                if self.rng.random() < 0.04:
                    self.leave(connection)
            connection.socket.resume_reading()

    async def finish(self, voters: Sequence[str]) -> None:
        for _ in range(_LAST_ATTEMPTS_MAX):
            connection = await self.connect(self.rng.choice(voters))
            is_acknowledged = await self._send(connection, (NEWS, NOTES, KEYS))
            if is_acknowledged:
                break
        else:
            raise Violation("no message can be published after the faults")
        await self._await_messages()

    async def _await_messages(self) -> None:
        await asyncio.gather(*map(self._await_messages_of, self._subscriptions))

    async def _await_messages_of(self, subscription: _Subscription) -> None:
        """Wait until it has the acknowledged messages that were sent after its confirmation, or is disconnected."""
        connection = subscription.connection
        silent_s = 0.0
        due = {
            number
            for number, sent in enumerate(self._sent)
            if sent.outcome == "committed" and sent.at_s > subscription.confirmed_s
            if sent.source in subscription.topic.sources
        }

        while connection.reaches_server and (missing := due.difference(subscription.received())):
            if silent_s > _SILENCE_S_MAX:
                raise Violation(
                    f"a subscriber missed messages silently: {connection.name} at {connection.node} is still "
                    f"connected, and lacks {sorted(missing)} after {_SILENCE_S_MAX:g} s"
                )
            await asyncio.sleep(_POLL_S)
            is_stalled = Excuse.BLOCKED_PROCESS.covers(self.redis.is_stalled(connection.node), connection.node)
            silent_s = 0.0 if is_stalled else silent_s + _POLL_S

    def check(self) -> None:
        # There is one publisher, so the acknowledged messages have the order of their numbers.
        acknowledged = [(sent.source, number) for number, sent in enumerate(self._sent) if sent.outcome == "committed"]
        unknown = {number for number, sent in enumerate(self._sent) if sent.outcome == "unknown"}
        self.check_order(acknowledged, ignored=unknown)
        self.counts["messages"] += sum(len(subscription.received()) for subscription in self._subscriptions)

    def check_order(self, published: list[tuple[bytes, int]], ignored: Container[int] = ()) -> None:
        """Check rules 1, 2 and 4, given the source and number of each message in their order."""
        times = Counter(number for _, number in published)
        allowed_times = {"committed": (1,), "not_applied": (0,), "unknown": (0, 1)}
        for number, sent in enumerate(self._sent):
            if times[number] not in allowed_times[sent.outcome]:
                raise Violation(f"a message was published {times[number]} times: number {number}, {sent.outcome}")

        for subscription in self._subscriptions:
            received = [number for number in subscription.received() if number not in ignored]
            matching = [number for source, number in published if source in subscription.topic.sources]
            self._check_run(subscription, received, matching)

    def _check_run(self, subscription: _Subscription, received: list[int], matching: list[int]) -> None:
        """Rules 1 and 2: `received` must be a slice of `matching` that begins early enough."""
        if not received:
            return

        first = matching.index(received[0]) if received[0] in matching else 0
        skipped = any(self._sent[number].at_s > subscription.confirmed_s for number in matching[:first])
        if skipped or received != matching[first : first + len(received)]:
            connection = subscription.connection
            raise Violation(
                f"a subscriber missed messages silently: {connection.name} at {connection.node} has {received} of "
                f"{matching}"
            )
