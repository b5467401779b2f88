"""Publish and subscribe, and notices of changed keys."""

import asyncio
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import chain, compress
from typing import Final, NamedTuple

import structlog

from kvstore import limits
from kvstore.errors import KvError
from kvstore.model import permissions, steps
from kvstore.model.permissions import Need
from kvstore.model.primitives import Level
from kvstore.model.results import Change
from kvstore.redis import sentinel_events
from kvstore.redis.command import Client, Command, Session, check_key, name_memory, upper
from kvstore.redis.patterns import Glob, match_size
from kvstore.redis.transactions.view import View
from kvstore.redis.wire.error_replies import LAGGED, CommandError, error_reply, too_large
from kvstore.redis.wire.replies import NO_REPLY, Error, Push, Reply, error
from kvstore.service.guards import GuardedWatch
from kvstore.util import slices

# Keyspace notifications, built on the store's watches.
#
#     __keyspace@0__:KEY      the message is what happened: set, or del
#     __keyevent@0__:EVENT    the message is the key
#
# Nothing is left out: a subscriber that is too slow gets LAGGED, and its connection is closed.

_log = structlog.get_logger("kvstore.redis")

SPACE: Final = b"__keyspace@0__:"
EVENT: Final = b"__keyevent@0__:"
_RESERVED: Final = (b"__keyspace@", b"__keyevent@")
SET: Final = b"set"
DEL: Final = b"del"

Messages = Callable[[Change], list[Push]]

_CHANGE_ITEMS: Final = 4
_PATTERN_SIZE: Final = 8  # compiling a pattern costs so many times as much as matching a text of its length


def _change_size(change: Change) -> int:
    return match_size(change.key)


def channels_of(change: Change) -> tuple[tuple[bytes, bytes], tuple[bytes, bytes]]:
    """(channel, message) of both channels on which `change` is published."""
    event = DEL if change.record is None else SET
    return (SPACE + change.key, event), (EVENT + event, change.key)


class Topic(NamedTuple):
    """A keyspace subscription: its watch, and the messages for a change."""

    key: bytes
    prefix: bool
    messages: Messages


def _watched_by_channel(channel: bytes) -> tuple[bytes, bool]:
    """The key, or the prefix of all keys, that a channel is about. Raises CommandError for an unknown channel."""
    if channel.startswith(SPACE) and len(channel) > len(SPACE):
        key = channel[len(SPACE) :]
        if len(key) > limits.KEY_BYTES_MAX:
            raise too_large(f"a key may have at most {limits.KEY_BYTES_MAX:,} bytes")
        return key, False
    if channel in (EVENT + SET, EVENT + DEL):
        return b"", True
    raise _unknown_channel_error(channel)


def _watched_by_pattern(pattern: bytes, head: bytes) -> bytes:
    """The prefix of all keys that a pattern of channels is about, which begins with `head`. Raises CommandError."""
    if head.startswith(SPACE):
        return head[len(SPACE) :]
    # It may begin with a star in the place of more: then all keys are watched, and the channel decides.
    if any(channel.startswith(head) for channel in (SPACE, EVENT + SET, EVENT + DEL)):
        return b""
    raise _unknown_channel_error(pattern)


def _unknown_channel_error(channel: bytes) -> CommandError:
    shown = channel[:64].decode("ascii", "backslashreplace")
    return CommandError(
        f"'{shown}' is not a keyspace channel of this store; "
        f"there are {SPACE.decode()}KEY, {EVENT.decode()}set and {EVENT.decode()}del"
    )


def by_channel(channel: bytes) -> Topic:
    """The topic of a keyspace channel. Raises CommandError."""

    def messages(change: Change) -> list[Push]:
        return [Push([b"message", name, message]) for name, message in channels_of(change) if name == channel]

    return Topic(*_watched_by_channel(channel), messages)


def by_pattern(pattern: bytes) -> Topic:
    """The topic of a pattern of keyspace channels. Raises CommandError."""
    if len(pattern) > len(SPACE) + limits.REDIS_PATTERN_BYTES_MAX:
        raise too_large(f"a pattern may have at most {limits.REDIS_PATTERN_BYTES_MAX:,} bytes")
    glob = Glob(pattern)

    def messages(change: Change) -> list[Push]:
        events = channels_of(change)
        return [Push([b"pmessage", pattern, name, message]) for name, message in events if glob.matches(name)]

    return Topic(_watched_by_pattern(pattern, glob.prefix), True, messages)


class Listener:
    """One subscription of one connection: forwards the changes of its watch, until either ends."""

    def __init__(self, client: Client, watch: GuardedWatch, messages: Messages) -> None:
        self._client = client
        self._watch = watch
        self._messages = messages
        self._task: asyncio.Task[None] | None = client.services.loop.create_task(self._forward())

    def end(self) -> None:
        """Unsubscribe."""
        self._watch.close()
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
            self._task = None  # its traceback will refer to this listener, which would be a reference cycle

    def _refusal(self) -> Error | None:
        """The error, if the client has lost its permission."""
        refused = self._watch.refused
        return refused.reply if isinstance(refused, CommandError) else None

    async def _forward_changes(self) -> None:
        client = self._client
        loop = client.services.loop
        while isinstance(changes := await self._watch.changes(loop.time() + limits.WATCH_PROGRESS_S), list):
            async for part in slices.split(changes, weight=_CHANGE_ITEMS, size=_change_size):
                if not self._watch.allowed():
                    client.end(self._refusal())
                    return
                client.push(*chain.from_iterable(map(self._messages, part)))
                if not await client.writable():
                    return
        client.end(self._refusal() or _closing_error(changes.why))

    async def _forward(self) -> None:
        client = self._client
        try:
            with client.services.store.on_unavailable(lambda _reason: self._watch.close()):
                await self._forward_changes()
        except KvError as exc:
            client.end(error_reply(exc))
        except Exception as exc:
            _log.error("redis_subscription_failed", exc_info=exc)
            client.end(error("INTERNAL", "the server failed; see its log"))
        finally:
            self._watch.close()


def _closing_error(why: str) -> Error | None:
    """Client libraries subscribe again after a lost connection, but not after an error."""
    return None if why == "closed" else LAGGED


# The commands. Published messages are delivered by `kvstore.redis.channels`.

_CHANNEL: Final = "subscribe"
_PATTERN: Final = "psubscribe"
_MISSPELT_EVENT: Final = b"switch-master"  # node-redis subscribes to this pattern together with Sentinel's events


class _Subscription:
    """A subscription to keyspace notifications, published messages or Sentinel's events. A pattern may select all."""

    def __init__(self) -> None:
        self.on_end: list[Callable[[], None]] = []

    def end(self) -> None:
        while self.on_end:
            self.on_end.pop()()


class _Request(NamedTuple):
    """What a channel or pattern selects."""

    topic: Topic | None = None
    need: Need | None = None
    """The permission for published messages; None if it selects none."""
    accepts: Callable[[bytes], bool] | None = None
    """Whether the user may receive a channel, if `need` does not cover all that are selected."""
    events: frozenset[bytes] = frozenset()
    """Those of Sentinel, which are open to every user."""


def _allows(client: Client, need: Need) -> bool:
    return not client.services.authenticator.enabled or client.session.login.allows(need)


def _channel_request(client: Client, channel: bytes) -> _Request:
    if channel in sentinel_events.CHANNELS or client.session.on_sentinel_port:
        return _Request(events=sentinel_events.CHANNELS & {check_key(channel)})
    if channel.startswith(_RESERVED):
        return _Request(by_channel(channel))
    return _Request(need=permissions.subscribe(check_key(channel), prefix=False))


def _channel_glob(pattern: bytes) -> Glob:
    if len(pattern) > limits.REDIS_CHANNEL_PATTERN_BYTES_MAX:
        raise too_large(f"a pattern of channels may have at most {limits.REDIS_CHANNEL_PATTERN_BYTES_MAX} bytes")
    return Glob(pattern)


def _pattern_request(client: Client, pattern: bytes) -> _Request:
    if pattern.startswith(_RESERVED) and not client.session.on_sentinel_port:
        return _Request(by_pattern(pattern))
    glob = _channel_glob(pattern)
    events = sentinel_events.matching(glob)
    if client.session.on_sentinel_port:
        return _Request(events=events)
    topic, need = _topic_of_wide_pattern(client, pattern, glob.prefix), permissions.subscribe(glob.prefix, prefix=True)
    if not (events or pattern == _MISSPELT_EVENT) or _allows(client, need):
        return _Request(topic, need, events=events)

    def accepts(channel: bytes) -> bool:
        return _allows(client, permissions.subscribe(channel, prefix=False))

    return _Request(topic, permissions.any_user, accepts, events)


def _topic_of_wide_pattern(client: Client, pattern: bytes, head: bytes) -> Topic | None:
    """The keyspace notifications of a pattern that also selects other channels, and starts with the literal `head`."""
    is_too_short = b"*" not in pattern and len(pattern) <= len(SPACE)
    if is_too_short or not (SPACE.startswith(head) or EVENT.startswith(head)):
        return None
    topic = by_pattern(pattern)
    # A user who has all channels but no keys may use a pattern that starts with a wildcard.
    return topic if head or _allows(client, _need_of(topic)) else None


def _check_count(session: Session, kind: str, new: Collection[bytes]) -> None:
    if len(session.subscriptions) + len(new) > limits.REDIS_CHANNELS_MAX:
        raise too_large(f"a connection may have at most {limits.REDIS_CHANNELS_MAX:,} channels")

    def costly(subscriptions: Iterable[tuple[str, bytes]]) -> int:
        return sum(each == _PATTERN or name.startswith(_RESERVED) for each, name in subscriptions)

    added = costly((kind, name) for name in new)
    if added and costly(session.subscriptions) + added > limits.REDIS_SUBSCRIPTIONS_MAX:
        raise too_large(
            f"a connection may have at most {limits.REDIS_SUBSCRIPTIONS_MAX} subscriptions to patterns and keyspace "
            f"channels"
        )


async def _subscribe(
    client: Client, kind: str, names: list[bytes], parse: Callable[[Client, bytes], _Request]
) -> Reply:
    session, services = client.session, client.services
    _check_count(session, kind, {name for name in names if (kind, name) not in session.subscriptions})
    # All are checked before one begins.
    requests = await slices.each(partial(parse, client), names, size=lambda name: _PATTERN_SIZE * match_size(name))
    for request in requests:
        client.permit(permissions.all_of(request.need or permissions.any_user, _need_of(request.topic)))
    if any(request.need is not None for request in requests):
        session.uses_collections = True
        await services.executor.wait_until_fresh(Level.QUORUM, ())  # so that no earlier message is delivered
    for name, request in zip(names, requests, strict=True):
        await slices.take(_CHANGE_ITEMS)
        if (kind, name) not in session.subscriptions:
            session.subscriptions[kind, name] = await _begin(client, name, request, pattern=kind == _PATTERN)
            session.subscribed_memory += name_memory(name)
        session.settle()
        client.push(Push([kind.encode(), name, len(session.subscriptions)]))
    return NO_REPLY


async def _begin(client: Client, name: bytes, request: _Request, *, pattern: bool) -> _Subscription:
    services, subscription = client.services, _Subscription()
    topic, need, accepts, events = request
    if topic is not None:
        timeout_s = limits.REDIS_COMMAND_S_MAX
        watch = await services.store.watch(topic.key, prefix=topic.prefix, start=None, timeout_s=timeout_s)
        # The listener starts in a later turn of the loop: after the confirmation.
        guarded = GuardedWatch(watch, services.authenticator, partial(client.permit, _need_of(topic)))
        subscription.on_end.append(Listener(client, guarded, topic.messages).end)
    if need is not None:
        subscription.on_end.append(services.channels.subscribe(client, name, need, pattern=pattern, accepts=accepts))
    if events:
        subscription.on_end.append(services.sentinel_events.subscribe(client, events, name if pattern else None))
    return subscription


def _need_of(topic: Topic | None) -> Need:
    return permissions.any_user if topic is None else permissions.watch(topic.key, prefix=topic.prefix)


async def subscribe(client: Client, arguments: list[bytes]) -> Reply:
    """SUBSCRIBE channel..."""
    return await _subscribe(client, _CHANNEL, arguments[1:], _channel_request)


async def psubscribe(client: Client, arguments: list[bytes]) -> Reply:
    """PSUBSCRIBE pattern..."""
    return await _subscribe(client, _PATTERN, arguments[1:], _pattern_request)


def _unsubscribe(client: Client, kind: str, names: list[bytes]) -> Reply:
    session = client.session
    ending: list[bytes | None] = list(names) or [name for of_kind, name in session.subscriptions if of_kind == kind]
    word, confirmations = b"unsubscribe" if kind == _CHANNEL else b"punsubscribe", []
    for name in ending or [None]:
        listener = None if name is None else session.subscriptions.pop((kind, name), None)
        if name is not None and listener is not None:
            listener.end()
            session.subscribed_memory -= name_memory(name)
        confirmations.append(Push([word, name, len(session.subscriptions)]))
    client.push(*confirmations)
    session.settle()
    return NO_REPLY


def unsubscribe(client: Client, arguments: list[bytes]) -> Reply:
    """UNSUBSCRIBE [channel...]"""
    return _unsubscribe(client, _CHANNEL, arguments[1:])


def punsubscribe(client: Client, arguments: list[bytes]) -> Reply:
    """PUNSUBSCRIBE [pattern...]"""
    return _unsubscribe(client, _PATTERN, arguments[1:])


def publish(view: View, arguments: list[bytes]) -> Reply:
    """PUBLISH channel message"""
    _, channel, message = arguments
    if check_key(channel).startswith(_RESERVED) or channel in sentinel_events.CHANNELS:
        raise CommandError("only the store publishes to keyspace channels and to those of Sentinel's events")
    subscribers = view.context.subscribers
    return view.step(steps.Publish((channel,), message), shape=lambda _: subscribers(channel))


async def pubsub(client: Client, arguments: list[bytes]) -> Reply:
    """PUBSUB CHANNELS [pattern] | NUMSUB channel... | NUMPAT"""
    action, given, store = upper(arguments[1]), arguments[2:], client.services.store
    await store.refresh_subscriber_counts()
    counts = store.subscriber_counts
    if action == "NUMPAT" and not given:
        return len(counts.patterns())
    if action == "NUMSUB":
        client.permit(permissions.all_of(*(permissions.subscribe(channel, prefix=False) for channel in given)))
        return [part for channel in given for part in (channel, counts.of_channel(channel))]
    if action != "CHANNELS" or len(given) > 1:
        raise CommandError(f"PUBSUB {action} is not supported with these arguments")
    glob = _channel_glob(given[0] if given else b"*")
    client.permit(permissions.subscribe(glob.prefix, prefix=True))
    names = list(counts.channels())
    return list(compress(names, await slices.each(glob.matches, names, size=match_size)))


_NONE: Final = (0, 0, 0)
_FLAGS: Final = ("pubsub", "noscript", "loading", "stale")
_DIFFERS: Final = "See Channels."

COMMANDS: Final = (
    Command(
        "SUBSCRIBE",
        -2,
        _NONE,
        _FLAGS,
        "pubsub",
        "2.0.0",
        "Subscribes to channels.",
        _DIFFERS,
        None,
        None,
        subscribe,
        True,
        needs="channels",
    ),
    Command(
        "PSUBSCRIBE",
        -2,
        _NONE,
        _FLAGS,
        "pubsub",
        "2.0.0",
        "Subscribes to patterns of channels.",
        _DIFFERS,
        None,
        None,
        psubscribe,
        True,
        needs="channels",
    ),
    Command(
        "UNSUBSCRIBE",
        -1,
        _NONE,
        _FLAGS,
        "pubsub",
        "2.0.0",
        "Ends it.",
        "",
        None,
        unsubscribe,
        None,
        True,
        needs="known",
    ),
    Command(
        "PUNSUBSCRIBE",
        -1,
        _NONE,
        _FLAGS,
        "pubsub",
        "2.0.0",
        "Ends it.",
        "",
        None,
        punsubscribe,
        None,
        True,
        needs="known",
    ),
    Command(
        "PUBLISH",
        3,
        _NONE,
        ("write", "pubsub"),
        "pubsub",
        "2.0.0",
        "Sends a message to a channel.",
        _DIFFERS,
        pure=publish,
        needs="publish",
        blind=True,
    ),
    Command(
        "PUBSUB",
        -2,
        _NONE,
        _FLAGS,
        "pubsub",
        "2.8.0",
        "CHANNELS, NUMSUB, NUMPAT.",
        _DIFFERS,
        served=pubsub,
        needs="channels",
    ),
)
