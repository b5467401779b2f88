"""Webhooks: the events of a stream, sent to a URL as CloudEvents over HTTP.

WH1. A webhook is a consumer group of its stream, so the stream retains its undelivered events. One agent at a time
     sends, elected among those configured for it.
WH2. Events are sent in order, each after the previous one was accepted (2xx). A redelivered event has the same id, so a
     receiver that remembers ids processes each event once.
WH3. A failed delivery is retried with growing pauses. After the webhook's number of `tries` the event becomes a dead
     letter: an event of the stream STREAM.dead, appended in the transaction that acknowledges it.
WH4. Acknowledgements succeed only while the agent leads. So a leader that was paused loses no event.
WH5. A user who may add a webhook can make this host connect to addresses that only it can reach. So redirects are not
     followed, response bodies are not read, and the resolved address is checked at connection time (`AllowedNetworks`).
WH6. After the status 410 (Gone) nothing more is sent until the webhook is added again (CloudEvents webhooks, 2.2). Its
     events stay in the stream.
WH7. A deleted stream takes its groups with it. Once it has events again, the webhook's group is created anew, before
     the first of them.
"""

import asyncio
import base64
import hashlib
import hmac
import ipaddress
import random
import socket
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from functools import partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit

import aiohttp
import msgspec
import structlog

from kvfleet import limits
from kvfleet.leader_election import ElectedWorker
from kvfleet.registry.events import ensure_bounded_stream
from kvstore import __version__
from kvstore.client import AsyncClient, Event, txn
from kvstore.client.locks import AsyncElection
from kvstore.client.tables import Cache, Entry, Table
from kvstore.errors import (
    BadRequest,
    EventNotPending,
    Forbidden,
    GroupExists,
    KvError,
    LocalError,
    StreamFull,
    StreamNotFound,
    TooLarge,
)
from kvstore.model.streams import parse_id
from kvstore.util.cloudevents import of_event, to_binary, to_structured
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

DEAD_LETTER_SUFFIX: Final = ".dead"
ELECTION_KEY: Final = "fleet/events"
WEBHOOKS_PREFIX: Final = "fleet/webhook/"
_BASE64_PREFIX: Final = "whsec_"
_BATCH_SIZE: Final = 100
_CONSUME_WAIT_S: Final = 10.0
_RETRY_S: Final = 2.0
_LEADERSHIP_CHECK_INTERVAL_S: Final = 1.0
_DOUBLINGS_MAX: Final = 30  # keeps the power in `backoff_s` from overflowing


class Webhook(msgspec.Struct, frozen=True, omit_defaults=True):
    """A URL that receives the events of `stream`.

    `structured`: send the whole event as one JSON object, instead of sending its attributes as headers.
    `secret`: the key that signs each request, as in Standard Webhooks (https://www.standardwebhooks.com). It is stored
        either as "whsec_" followed by base64, or as plain text. `set_webhook` adds the prefix to a secret that is bare
        base64.
    """

    stream: str
    url: str
    structured: bool = False
    secret: str = ""
    tries: int = limits.WEBHOOK_TRIES_DEFAULT
    """The number of delivery attempts after which an event becomes a dead letter."""
    timeout_s: float = 10.0

    @property
    def has_plain_text_secret(self) -> bool:
        """Whether the secret is plain text rather than base64. Standard Webhooks libraries expect base64."""
        return bool(self.secret) and not self.secret.startswith(_BASE64_PREFIX)

    def __repr__(self) -> str:
        """Omit the secret, so that it is never printed."""
        return f"Webhook({self.stream!r}, {self.url!r})"


def webhooks_table(client: AsyncClient) -> Table[Webhook]:
    """All webhooks, by name."""
    return Table(client, WEBHOOKS_PREFIX, Webhook)


def consumer_group_name(name: str) -> str:
    """The name of a webhook's consumer group on its stream."""
    return f"webhook/{name}"


def validate_webhook(webhook: Webhook) -> Webhook:
    """Validate and return a webhook. Raises BadRequest."""
    try:
        parts = urlsplit(webhook.url)
        has_credentials = "@" in parts.netloc
        valid = parts.scheme in ("http", "https") and parts.hostname and not has_credentials and parts.port != 0
    except ValueError:  # an invalid port or IPv6 address
        valid = False
    if not valid:
        raise BadRequest("the URL of a webhook must begin with http:// or https://, and have no password")

    try:
        _signing_key(webhook.secret)
    except ValueError:
        raise BadRequest("a secret that begins with whsec_ must continue in base64") from None

    if not webhook.stream:
        raise BadRequest("a webhook needs a stream")
    if not 1 <= webhook.tries <= limits.WEBHOOK_TRIES_MAX:
        raise BadRequest(f"tries must be 1 to {limits.WEBHOOK_TRIES_MAX}")
    if not 0 < webhook.timeout_s <= limits.WEBHOOK_S_MAX:
        raise BadRequest(f"timeout_s must be above 0 and at most {limits.WEBHOOK_S_MAX:g}")
    return webhook


async def set_webhook(
    client: AsyncClient, name: str, webhook: Webhook, after: str | datetime | None = None, kept: Iterable[str] = ()
) -> Webhook:
    """Add or change a webhook, and return it as stored.

    Delivery starts after the stream position `after` (an event id or a time). If that is None, a new webhook starts
    with the next event, and an existing webhook keeps its position. If the secret is empty or unchanged, the stored
    secret is kept, and so are the fields named in `kept`.
    """
    webhooks = webhooks_table(client)
    existing = await webhooks.get(name)
    keeps_position = after is None and existing is not None and existing.row.stream == webhook.stream
    try:
        await client.add_group(webhook.stream, consumer_group_name(name), after="0" if keeps_position else after)  # WH7
    except GroupExists:
        if after is not None:
            await client.move_group(webhook.stream, consumer_group_name(name), after=after)

    if existing is not None:
        webhook = msgspec.structs.replace(webhook, **{field: getattr(existing.row, field) for field in kept})
    if existing is not None and webhook.secret in ("", existing.row.secret):
        webhook = msgspec.structs.replace(webhook, secret=existing.row.secret)
    elif _is_base64(webhook.secret):
        webhook = msgspec.structs.replace(webhook, secret=_BASE64_PREFIX + webhook.secret)
    await webhooks.put(name, webhook)

    if existing is not None and existing.row.stream != webhook.stream:
        # The old stream would keep its events for ever.
        with suppress(StreamNotFound):
            await client.delete_group(existing.row.stream, consumer_group_name(name))
    return webhook


def _is_base64(secret: str) -> bool:
    try:
        return bool(base64.b64decode(secret, validate=True))
    except ValueError:
        return False


class ReceiverGone(Exception):
    """The webhook's receiver has responded with the HTTP status 410 (Gone)."""


class DeliveryFailed(Exception):
    """The receiver did not accept an event. `after_s`: the delay that it asked for before a retry, if any."""

    def __init__(self, reason: str, after_s: float = 0.0) -> None:
        super().__init__(reason)
        self.after_s = after_s


class AllowedNetworks:
    """The networks that events may be sent to, such as 10.0.0.0/8. If none are configured, all addresses are allowed
    except multicast, unspecified and link-local ones. Link-local addresses are excluded because cloud providers serve a
    machine's credentials there.
    """

    def __init__(self, networks: Sequence[str] = ()) -> None:
        """Raises ValueError for an invalid network."""
        self._networks = [ipaddress.ip_network(network) for network in networks]

    def allows(self, address: str) -> bool:
        """Whether events may be sent to this address."""
        without_zone, _, _ = address.partition("%")  # as in "fe80::1%eth0"
        ip = ipaddress.ip_address(without_zone)
        ip = getattr(ip, "ipv4_mapped", None) or ip  # "::ffff:10.0.0.1" is judged as "10.0.0.1"
        if self._networks:
            return any(ip in network for network in self._networks)
        return not (ip.is_link_local or ip.is_multicast or ip.is_unspecified)

    def create_socket(self, address: tuple[Any, ...]) -> socket.socket:
        """Create a socket for an address in the form that `getaddrinfo` returns. Raises OSError, also if the address is
        not allowed.
        """
        family, kind, protocol, _, sockaddr = address
        ip = sockaddr[0]
        if not self.allows(ip):
            raise PermissionError(f"this host may not send events to {ip}")
        return socket.socket(family, kind, protocol)


class WebhookDispatcher(ElectedWorker):
    """Delivers the events of all webhooks while this host is the elected leader."""

    def __init__(self, client: AsyncClient, host: str, networks: AllowedNetworks | None = None) -> None:
        self.problems: dict[str, str] = {}
        """By webhook name, the reason why its events cannot be delivered."""
        self._networks = networks or AllowedNetworks()
        self._webhooks: Cache[Webhook] = webhooks_table(client).cache()
        super().__init__(client, ELECTION_KEY, host, self._webhooks)
        self._senders = Tasks("webhooks", essential=True)

    def _log_problem(self, problem: str) -> None:
        log.info("cannot lead webhook delivery", problem=problem)

    async def _lead(self, election: AsyncElection) -> None:
        log.info("elected webhook sender")
        senders: dict[str, tuple[Entry[Webhook], asyncio.Task[None]]] = {}
        async with _http_session(self._networks) as session:
            try:
                while not election.lost:
                    self._changed.clear()
                    webhooks = self._valid_webhooks()

                    # Stop the senders of webhooks that have changed or are gone.
                    for name, (entry, task) in list(senders.items()):
                        if webhooks.get(name) != entry:
                            task.cancel()
                            await asyncio.gather(task, return_exceptions=True)
                            del senders[name]
                            self._set_problem(name, "")

                    # Start a sender for each webhook that has none.
                    for name, entry in webhooks.items():
                        if name not in senders:
                            sender = WebhookSender(
                                self._client, session, election, name, entry.row, self._host, self._set_problem
                            )
                            senders[name] = entry, self._senders.start(sender.run())
                    await self._wait_for_change(_LEADERSHIP_CHECK_INTERVAL_S)
            finally:
                await self._senders.stop()
                self.problems.clear()
                self.problem = ""

    def _valid_webhooks(self) -> dict[str, Entry[Webhook]]:
        """The webhooks that pass validation, by name. For each invalid webhook, the error is recorded as its
        problem.
        """
        for removed_name in self.problems.keys() - self._webhooks.keys():
            self._set_problem(removed_name, "")

        usable = {}
        for name, entry in self._webhooks.items():
            try:
                validate_webhook(entry.row)
                usable[name] = entry
            except BadRequest as error:
                self._set_problem(name, str(error))
        return usable

    def _set_problem(self, name: str, problem: str) -> None:
        """Record why the events of a webhook do not arrive; "" clears the problem."""
        if self.problems.get(name, "") == problem:
            return

        if problem:
            if name not in self.problems:
                log.warning("webhook delivery fails", webhook=name, problem=problem)
            self.problems[name] = problem
        else:
            del self.problems[name]
        self._summarize_problems()

    def _summarize_problems(self) -> None:
        """Set `problem` to the first of `problems`, and to their number if there are several."""
        self.problem = ""
        if self.problems:
            first_name, first_problem = next(iter(self.problems.items()))
            self.problem = f"webhook {first_name}: {first_problem}"
        if len(self.problems) > 1:
            self.problem += f" ({len(self.problems)} webhooks have problems)"


def _http_session(networks: AllowedNetworks) -> aiohttp.ClientSession:
    """An HTTP session without a connection limit. Each webhook uses one connection; with a limit, hung receivers would
    block the others.
    """
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0, socket_factory=networks.create_socket),
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=limits.WEBHOOK_CONNECT_S_MAX),
        headers={"User-Agent": f"kvstore/{__version__}"},
        auto_decompress=False,
    )


class WebhookSender:
    """Sends the events of one webhook."""

    def __init__(
        self,
        client: AsyncClient,
        session: aiohttp.ClientSession,
        election: AsyncElection,
        name: str,
        webhook: Webhook,
        host: str,
        set_problem: Callable[[str, str], None],
    ) -> None:
        """`set_problem` is called with the webhook's name and the reason why its events cannot be delivered."""
        self._client = client
        self._session = session
        self._election = election
        self._name = name
        self._webhook = webhook
        self._group = consumer_group_name(name)
        self._host = host
        self._set_problem = partial(set_problem, name)
        self._dead_letters_bounded = False  # whether this sender has tried to limit the dead-letter stream's size

    async def run(self) -> None:
        """Send events until cancelled, or until the receiver responds with 410 (Gone)."""
        internal_errors = 0
        while True:
            try:
                try:
                    await self._send(await self._next_batch())
                except StreamNotFound:
                    await self._restore_group()
                internal_errors = 0
            except ReceiverGone:
                self._set_problem(
                    "the receiver responded with 410 (Gone); add the webhook again to resume, or remove it"
                )
                return
            except (KvError, LocalError) as error:
                self._set_problem(str(error))
                await asyncio.sleep(random.uniform(_RETRY_S / 2, _RETRY_S))
            except Exception as error:
                log.exception("internal error", webhook=self._name)
                self._set_problem(f"internal error in the agent: {type(error).__name__}")
                internal_errors += 1
                await asyncio.sleep(backoff_s(internal_errors))

    async def _restore_group(self) -> None:
        """Wait a while for the deleted stream to have events again, and then create the webhook's group (WH7)."""
        stream = self._webhook.stream
        self._set_problem("")
        if not await self._client.events(stream, limit=1, wait_s=_CONSUME_WAIT_S):
            return

        # Removing a webhook deletes its row and then its group, and the cache of the rows may be behind.
        entry = await webhooks_table(self._client).get(self._name)
        if entry is not None and entry.row.stream == stream:
            await self._client.add_group(stream, self._group, start="0", exist_ok=True)
        else:
            await asyncio.sleep(_RETRY_S)  # until the dispatcher stops this sender

    async def _next_batch(self) -> list[Event]:
        """The next events to send, oldest first. Events that were fetched but never acknowledged come first: a previous
        leader may have fetched them, or the store's response to an earlier fetch may have been lost.
        """
        stream = self._webhook.stream
        consume = partial(self._client.consume, stream, self._group, self._host, limit=_BATCH_SIZE, idle_s=0.0)
        events = await consume(wait_s=_CONSUME_WAIT_S)
        if events and all(event.deliveries == 1 for event in events):
            # If the group has more pending events than these new ones, the others are older and must be sent first.
            groups = (await self._client.stream(stream))["groups"]
            if any(group["name"] == self._group and group["pending"] > len(events) for group in groups):
                events = await consume()
        return sorted(events, key=lambda event: parse_id(event.id))

    async def _send(self, events: list[Event]) -> None:
        """Send `events` in order, retrying each until it is accepted or becomes a dead letter."""
        accepted: list[str] = []  # the ids that the receiver has accepted, and that are not yet acknowledged
        for event in events:
            deliveries: int | None = event.deliveries  # None once the event is given up
            while deliveries is not None:
                # Stop if deposed: the new leader may already have sent this event, and later ones.
                self._election.check()
                try:
                    await self._post(event)
                    self._set_problem("")
                    accepted.append(event.id)
                    break
                except ReceiverGone:
                    await self._acknowledge(accepted)
                    raise
                except DeliveryFailed as error:
                    await self._acknowledge(accepted)
                    accepted = []
                    deliveries = await self._prepare_retry(event, error, deliveries)
        await self._acknowledge(accepted)

    async def _prepare_retry(self, event: Event, error: DeliveryFailed, deliveries: int) -> int | None:
        """Pause after a failed delivery, and return the number of the next one. Returns None if there is no next one,
        because the event has become a dead letter or was deleted meanwhile.
        """
        self._set_problem(f"{event.id}: {error}")
        log.info("event not accepted", webhook=self._name, id=event.id, tries=deliveries, why=str(error))

        requested_s = min(error.after_s, limits.WEBHOOK_PAUSE_S_MAX)
        if deliveries >= self._webhook.tries:
            await self._publish_dead_letter(event, str(error), deliveries)
            await asyncio.sleep(requested_s)  # Retry-After applies to the next event too
            return None

        await asyncio.sleep(max(backoff_s(deliveries), requested_s))
        self._election.check()
        # Claiming the event again counts the attempt in the store, where the next leader finds it.
        claimed = await self._client.consume(self._webhook.stream, self._group, self._host, ids=[event.id])
        return claimed[0].deliveries if claimed else None

    async def _acknowledge(self, ids: list[str]) -> None:
        """Acknowledge events, provided that this agent is still the leader."""
        if ids:
            await self._commit_as_leader([txn.Acknowledge(self._webhook.stream, self._group, ids)])

    async def _publish_dead_letter(self, event: Event, reason: str, tries: int) -> None:
        """Append an undeliverable event to the dead-letter stream, and acknowledge the event in the same
        transaction.
        """
        dead_letter_stream = self._webhook.stream + DEAD_LETTER_SUFFIX
        if not self._dead_letters_bounded:
            with suppress(Forbidden, StreamFull):  # appending the dead letter then reports the error
                await ensure_bounded_stream(self._client, dead_letter_stream)
            self._dead_letters_bounded = True

        details = {"deadid": event.id, "deadgroup": self._group, "deadreason": reason[:500], "deadtries": str(tries)}
        acknowledge = txn.Acknowledge(self._webhook.stream, self._group, [event.id])
        letter: dict[str, str | bytes] = {**event.fields, **details}

        while True:
            self._election.check()
            try:
                await self._commit_as_leader([txn.Append(dead_letter_stream, letter), acknowledge])
                break
            except TooLarge:  # omit the event's fields: it is still in its stream, and the letter has its id
                letter = {**details}
            except StreamFull as error:  # nothing is sent to the receiver meanwhile
                self._set_problem(f"{event.id}: no room for its dead letter: {error}")
                await asyncio.sleep(_RETRY_S)
        log.warning("dead letter", webhook=self._name, id=event.id, why=reason)

    async def _commit_as_leader(self, steps: list[txn.Step]) -> None:
        try:
            result = await self._client.txn([self._election.guard], steps)
        except EventNotPending:
            return  # already applied by an attempt whose response was lost
        if not result.succeeded:
            self._election.check()

    async def _post(self, event: Event) -> None:
        webhook = self._webhook
        cloud_event = of_event(event.fields, event.id, webhook.stream)
        headers, body = to_structured(cloud_event) if webhook.structured else to_binary(cloud_event)
        if webhook.secret:
            headers |= signature_headers(webhook.secret, cloud_event.attributes["id"], body, int(time.time()))

        try:
            async with asyncio.timeout(webhook.timeout_s):
                response = await self._session.post(webhook.url, data=body, headers=headers, allow_redirects=False)
                response.release()
        except TimeoutError:
            raise DeliveryFailed(f"no answer within {webhook.timeout_s:g} s") from None
        except aiohttp.ClientConnectorError as error:
            raise DeliveryFailed(f"cannot be reached: {error.os_error.strerror or error.os_error}") from None
        except (aiohttp.ClientError, OSError, ValueError) as error:
            # Omit the error's text: it can contain the URL, which may hold the receiver's secrets.
            raise DeliveryFailed(f"invalid response: {type(error).__name__}") from None

        if response.status == HTTPStatus.GONE:
            raise ReceiverGone
        if not 200 <= response.status < 300:
            after_s = retry_after_s(response.headers.get("Retry-After", ""), time.time())
            raise DeliveryFailed(f"answered {response.status}", after_s)


def backoff_s(deliveries: int) -> float:
    """The pause after this many failed deliveries: exponential backoff with jitter, up to a limit."""
    doublings = min(deliveries - 1, _DOUBLINGS_MAX)
    longest = min(limits.WEBHOOK_PAUSE_S_MIN * 2.0**doublings, limits.WEBHOOK_PAUSE_S_MAX)
    return random.uniform(longest / 2, longest)


def _signing_key(secret: str) -> bytes:
    """The bytes of a stored secret. Raises ValueError if its base64 is invalid."""
    if secret.startswith(_BASE64_PREFIX):
        return base64.b64decode(secret.removeprefix(_BASE64_PREFIX))
    return secret.encode()


def signature_headers(secret: str, event_id: str, body: bytes, now_s: int) -> dict[str, str]:
    """The Standard Webhooks signature headers, which prove who has sent `body`, and when."""
    digest = hmac.digest(_signing_key(secret), f"{event_id}.{now_s}.".encode() + body, hashlib.sha256)
    signature = f"v1,{base64.b64encode(digest).decode()}"
    return {"webhook-id": event_id, "webhook-timestamp": str(now_s), "webhook-signature": signature}


def retry_after_s(header: str, now_s: float) -> float:
    """Parse a Retry-After header into the number of seconds to wait. The header is either a number of seconds or a date
    (RFC 9110, 10.2.3); any other value gives 0.
    """
    if header.isascii() and header.isdecimal():
        return float(header)
    try:
        date = parsedate_to_datetime(header)
        return max(0.0, date.replace(tzinfo=date.tzinfo or UTC).timestamp() - now_s)
    except ValueError, OverflowError:
        return 0.0
