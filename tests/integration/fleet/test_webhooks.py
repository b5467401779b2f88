"""Webhooks deliver a stream's events, whatever the receiver responds.

The tests use an HTTP server with an in-memory store.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web

from kvfleet import limits as fleet_limits
from kvfleet.events import webhooks
from kvfleet.events.webhooks import (
    AllowedNetworks,
    Webhook,
    WebhookDispatcher,
    WebhookSender,
    consumer_group_name,
    set_webhook,
    signature_headers,
    validate_webhook,
    webhooks_table,
)
from kvstore import limits
from kvstore.client import AsyncClient, Event
from kvstore.errors import BadRequest, LeaseLost
from tests.support.open_files import needs_many_open_files
from tests.support.servers.http_server import HttpFixture
from tests.support.steady import eventually
from tests.support.store.machines import with_settings


class Receiver:
    """A webhook endpoint. `statuses` holds the status of each response; the last one repeats."""

    def __init__(self) -> None:
        self.statuses = [204]
        self.headers: dict[str, str] = {}
        self.requests: list[tuple[dict[str, str], bytes]] = []
        self.url = ""
        self.hanging = 0

    async def respond(self, request: web.Request) -> web.Response:
        self.requests.append((dict(request.headers), await request.read()))
        status = self.statuses.pop(0) if len(self.statuses) > 1 else self.statuses[0]
        return web.Response(status=status, headers=self.headers)

    async def hang(self, request: web.Request) -> web.Response:
        self.hanging += 1
        await asyncio.sleep(30)
        raise AssertionError("the sender should have given up")

    async def respond_endlessly(self, request: web.Request) -> web.StreamResponse:
        """Sends an endless response."""
        self.requests.append((dict(request.headers), await request.read()))
        answer = web.StreamResponse()
        await answer.prepare(request)
        with suppress(ConnectionError):
            while True:
                await answer.write(bytes(1 << 16))
        return answer

    @property
    def ids(self) -> list[str]:
        return [headers["ce-id"] for headers, _ in self.requests]


@pytest.fixture
async def receiver() -> AsyncIterator[Receiver]:
    receiver = Receiver()
    application = web.Application()
    application.router.add_post("/hook", receiver.respond)
    application.router.add_post("/hang", receiver.hang)
    application.router.add_post("/talk", receiver.respond_endlessly)
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    receiver.url = f"http://127.0.0.1:{runner.addresses[0][1]}/hook"
    yield receiver
    await runner.cleanup()


@pytest.fixture
async def client(node: HttpFixture, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr(fleet_limits, "WEBHOOK_PAUSE_S_MIN", 0.01)
    monkeypatch.setattr(webhooks, "_CONSUME_WAIT_S", 0.1)
    host, port = node.server.address
    async with AsyncClient(f"http://{host}:{port}") as client:
        await client.add_group("orders", consumer_group_name("billing"), after="0")
        yield client


async def wait_until_acknowledged(client: AsyncClient) -> None:
    """Waits until no event is pending. The receiver has an event before the sender acknowledges it."""
    async with asyncio.timeout(10):
        while any(group["pending"] for group in (await client.stream("orders"))["groups"]):
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("structured", [False, True])
async def test_events_arrive_in_their_order_as_cloud_events(
    client: AsyncClient, receiver: Receiver, structured: bool
) -> None:
    ids = [await client.publish("orders", {"type": "order.created", "data": f'{{"n": {n}}}'}) for n in range(3)]
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url, structured, "whsec_c2VjcmV0"))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: len(receiver.requests) == 3)
    await sender.stop()

    headers, body = receiver.requests[0]
    if structured:
        bodies = [json.loads(body) for _, body in receiver.requests]
        assert [each["id"] for each in bodies] == ids
        assert (bodies[0]["type"], bodies[0]["source"]) == ("order.created", "/streams/orders")
        assert bodies[2]["data"] == {"n": 2}
    else:
        assert (receiver.ids, body) == (ids, b'{"n": 0}')
        assert (headers["ce-type"], headers["Content-Type"]) == ("order.created", "application/json")
    expected = signature_headers("whsec_c2VjcmV0", ids[0], body, int(headers["webhook-timestamp"]))
    assert headers["webhook-signature"] == expected["webhook-signature"]


async def test_rejected_event_is_resent_with_its_id_before_later_events(
    client: AsyncClient, receiver: Receiver
) -> None:
    receiver.statuses = [500, 302, 429, 200]
    ids = [await client.publish("orders", {"n": str(number)}) for number in range(2)]
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: len(receiver.requests) == 5)
    await sender.stop()

    assert receiver.ids == [ids[0]] * 4 + [ids[1]]


async def test_undeliverable_event_becomes_a_dead_letter_and_can_be_replayed(
    node: HttpFixture, client: AsyncClient, receiver: Receiver
) -> None:
    receiver.statuses = [400, 400, 200]
    first, second = [await client.publish("orders", {"n": str(number)}) for number in range(2)]
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url, tries=2))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: len(receiver.requests) == 3)
    assert receiver.ids == [first, first, second]

    (letter,) = await client.events("orders.dead")
    assert (letter.text("deadid"), letter.text("deadgroup")) == (first, "webhook/billing")
    assert (letter.text("deadreason"), letter.text("deadtries"), letter.text("n")) == ("answered 400", "2", "0")
    bounds = (await client.stream("orders.dead"))["bounds"]
    assert (bounds["events"], bounds["discard"]) == (10_000, True)

    await wait_until_acknowledged(client)
    await client.consume("orders", consumer_group_name("billing"), "replay", ids=[first])
    node.store.advance_log_time(10)
    await eventually(lambda: len(receiver.requests) == 4)
    await sender.stop()
    assert receiver.ids[3] == first


async def test_largest_event_does_not_block_later_events(client: AsyncClient, receiver: Receiver) -> None:
    receiver.statuses = [413, 200]
    large = await client.publish("orders", {"data": "x" * (limits.EVENT_BYTES_MAX - 100)})
    following = await client.publish("orders", {"n": "1"})
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url, tries=1))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: len(receiver.requests) == 2)
    await sender.stop()

    assert receiver.ids == [large, following]
    (letter,) = await client.events("orders.dead")
    assert (letter.text("deadid"), letter.text("deadreason")) == (large, "answered 413")


def test_unusable_signing_secret_is_refused() -> None:
    with pytest.raises(BadRequest, match="must continue in base64"):
        validate_webhook(Webhook("orders", "http://host/", secret="whsec_abcde"))


async def test_successor_starts_with_the_pending_events_of_its_predecessor(
    node: HttpFixture, client: AsyncClient, receiver: Receiver
) -> None:
    ids = [await client.publish("orders", {"n": str(number)}) for number in range(3)]
    await client.consume("orders", consumer_group_name("billing"), "dead-host", limit=2)
    node.store.advance_log_time(10)
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))

    sender = WebhookDispatcher(client, "h2")
    await sender.start()
    await eventually(lambda: len(receiver.requests) == 3)
    await sender.stop()

    assert receiver.ids == ids


async def test_any_number_of_inherited_pending_events_precede_later_ones(
    node: HttpFixture, client: AsyncClient, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(webhooks, "_BATCH_SIZE", 2)
    ids = [await client.publish("orders", {"n": str(number)}) for number in range(5)]
    await client.consume("orders", consumer_group_name("billing"), "dead-host", limit=5)
    node.store.advance_log_time(10)
    ids.append(await client.publish("orders", {"n": "5"}))
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))

    sender = WebhookDispatcher(client, "h2")
    await sender.start()
    await eventually(lambda: len(receiver.requests) == 6)
    await sender.stop()

    assert receiver.ids == ids


async def test_events_from_a_lost_consume_response_are_delivered_before_later_ones(
    client: AsyncClient, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lost_first(self: AsyncClient, stream: str, group: str, consumer: str, **options: Any) -> list[Event]:
        """Simulates a request that was sent twice, where the first copy was executed late."""
        monkeypatch.setattr(AsyncClient, "consume", consume)
        await self.consume(stream, group, consumer, limit=1)
        return await self.consume(stream, group, consumer, limit=1)

    ids = [await client.publish("orders", {"n": str(number)}) for number in range(3)]
    consume = AsyncClient.consume
    monkeypatch.setattr(AsyncClient, "consume", lost_first)
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: len(receiver.requests) == 3)
    await sender.stop()

    assert receiver.ids == ids


async def test_replayed_events_are_delivered_while_new_ones_keep_arriving(
    node: HttpFixture, client: AsyncClient, receiver: Receiver
) -> None:
    async def publish() -> None:
        while True:
            await client.publish("orders", {"n": "1"})

    first = await client.publish("orders", {"n": "0"})
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))
    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: receiver.requests)
    await wait_until_acknowledged(client)

    publishing = asyncio.create_task(publish())
    await client.consume("orders", consumer_group_name("billing"), "replay", ids=[first])
    node.store.advance_log_time(10)
    await eventually(lambda: receiver.ids.count(first) == 2)
    publishing.cancel()
    await sender.stop()


async def test_dead_letter_that_cannot_be_stored_is_kept_and_not_resent(
    node: HttpFixture, client: AsyncClient, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(webhooks, "_RETRY_S", 0.02)
    receiver.statuses = [400]
    await client.publish("orders", {"data": "x" * 1_000})
    node.store.install(with_settings(node.store.machine, streams_bytes_max=1_100))

    host, port = node.server.address
    async with AsyncClient(f"http://{host}:{port}", timeout_s=0.2) as short_timeout_client:
        await webhooks_table(client).put("billing", Webhook("orders", receiver.url, tries=1))
        sender = WebhookDispatcher(short_timeout_client, "h1")
        await sender.start()
        await eventually(lambda: "no room for its dead letter" in sender.problem)
        await asyncio.sleep(0.5)

        node.store.install(with_settings(node.store.machine, streams_bytes_max=1 << 20))
        async with asyncio.timeout(10):
            while not await client.events("orders.dead"):
                await asyncio.sleep(0.01)
        await sender.stop()

    assert len(receiver.requests) == 1


async def test_former_leader_sends_nothing(client: AsyncClient, receiver: Receiver) -> None:
    def lost() -> None:
        raise LeaseLost("it stood still for too long")

    await client.publish("orders", {"n": "0"})
    events = await client.consume("orders", consumer_group_name("billing"), "h1")
    webhook = Webhook("orders", receiver.url)

    async with webhooks._http_session(AllowedNetworks()) as session:
        sender = WebhookSender(client, session, SimpleNamespace(check=lost), "billing", webhook, "h1", lambda *_: None)
        with pytest.raises(LeaseLost):
            await sender._send(events)
    assert receiver.requests == []


@needs_many_open_files
async def test_hanging_or_endless_receivers_block_no_other_webhook(client: AsyncClient, receiver: Receiver) -> None:
    hanging = 101  # more connections than the library opens by default
    for number in range(hanging):
        await client.add_group("orders", consumer_group_name(f"hangs-{number}"), after="0")
        await webhooks_table(client).put(f"hangs-{number}", Webhook("orders", receiver.url.replace("/hook", "/hang")))
    ids = [await client.publish("orders", {"n": str(number)}) for number in range(2)]

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: receiver.hanging == hanging)

    await webhooks_table(client).put("billing", Webhook("orders", receiver.url.replace("/hook", "/talk")))
    await eventually(lambda: len(receiver.requests) == 2)
    await sender.stop()
    assert receiver.ids == ids


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_events_are_sent_to_networks_that_the_host_allows(
    client: AsyncClient, receiver: Receiver, host: str
) -> None:
    await client.publish("orders", {"n": "0"})
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url.replace("127.0.0.1", host)))

    sender = WebhookDispatcher(client, "h1", AllowedNetworks(("10.0.0.0/8", "fd00::/8")))
    await sender.start()
    await eventually(lambda: "may not send events to" in sender.problem)
    await sender.stop()
    assert receiver.requests == []


def test_link_local_addresses_are_excluded_by_default() -> None:
    networks = AllowedNetworks()
    assert all(map(networks.allows, ["127.0.0.1", "10.1.2.3", "::1", "2001:db8::1", "::ffff:10.1.2.3"]))
    assert not any(map(networks.allows, ["169.254.7.7", "::ffff:169.254.7.7", "fe80::1%eth0", "0.0.0.0", "224.0.0.1"]))
    with pytest.raises(ValueError, match="does not appear to be"):
        AllowedNetworks(("everywhere",))


async def test_error_report_reveals_neither_secret_nor_address(client: AsyncClient) -> None:
    async def garble(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/9.x nonsense\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(garble, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/hooks/T0K3N"
    webhook = Webhook("orders", url, secret="S3CR3T", tries=1)
    assert "S3CR3T" not in repr(webhook)
    await client.publish("orders", {"n": "0"})
    await webhooks_table(client).put("billing", webhook)

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    async with asyncio.timeout(10):
        while not (letters := await client.events("orders.dead")):
            await asyncio.sleep(0.01)
    await sender.stop()
    server.close()

    assert "T0K3N" not in letters[0].text("deadreason") != ""


async def test_updated_webhook_keeps_its_secret_and_leaves_nothing_behind(client: AsyncClient) -> None:
    await webhooks.set_webhook(client, "billing", Webhook("orders", "http://host/", secret="s"))
    await webhooks.set_webhook(client, "billing", Webhook("paid", "http://host/"), after="0")

    entry = await webhooks_table(client).get("billing")
    assert entry is not None
    assert (entry.row.stream, entry.row.secret) == ("paid", "s")
    assert (await client.stream("orders"))["groups"] == []
    assert [group["name"] for group in (await client.stream("paid"))["groups"]] == [consumer_group_name("billing")]


async def test_unusable_webhook_is_reported_and_the_others_continue(client: AsyncClient, receiver: Receiver) -> None:
    await client.publish("orders", {"data": "[" * 100_000})  # JSON that cannot be parsed
    await webhooks_table(client).put("broken", Webhook("orders", "http://[::1", tries=0))
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url, structured=True))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: receiver.requests)
    assert sender.problem.startswith("webhook broken: the URL")
    await sender.stop()


@pytest.mark.parametrize(
    "url", ["http://[::1", "http://x:99999/", "ftp://x", "http://", "http://user:secret@host/", "host:80"]
)
def test_invalid_url_is_refused(url: str) -> None:
    with pytest.raises(BadRequest):
        validate_webhook(Webhook("orders", url))


async def test_new_secrets_are_base64_and_old_secrets_sign_as_before(
    client: AsyncClient,
) -> None:
    async def stored(name: str, secret: str) -> str:
        return (await webhooks.set_webhook(client, name, Webhook("orders", "http://host/", secret=secret))).secret

    assert await stored("a", "c2VjcmV0") == await stored("b", "whsec_c2VjcmV0") == "whsec_c2VjcmV0"
    assert await stored("c", "no base64!") == "no base64!"
    await webhooks_table(client).put("old", Webhook("orders", "http://host/", secret="c2VjcmV0"))
    assert await stored("old", "c2VjcmV0") == await stored("old", "") == "c2VjcmV0"


@pytest.mark.parametrize(
    ("header", "pause_s"),
    [
        ("120", 120),
        ("Thu, 01 Jan 1970 00:02:00 GMT", 100),
        ("Thursday, 01-Jan-70 00:02:00 GMT", 100),
        ("Thu Jan  1 00:02:00 1970", 100),
        ("Thu, 01 Jan 1970 00:00:01 GMT", 0),
        ("soon", 0),
        ("²", 0),
    ],
)
def test_retry_after_is_seconds_or_a_date(header: str, pause_s: float) -> None:
    assert webhooks.retry_after_s(header, 20.0) == pause_s


async def test_after_410_nothing_is_sent_until_the_webhook_is_added_again(
    client: AsyncClient, receiver: Receiver
) -> None:
    ids = [await client.publish("orders", {"n": str(n)}) for n in range(3)]
    receiver.statuses = [204, 410, 204]
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: "410 (Gone)" in sender.problem)
    assert receiver.ids == ids[:2]

    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))
    await eventually(lambda: len(receiver.requests) == 4)
    await sender.stop()
    assert receiver.ids == [*ids[:2], *ids[1:]]


async def test_retry_after_of_the_last_attempt_delays_the_next_event(
    client: AsyncClient, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests_before_pause = []
    sleep = asyncio.sleep

    async def skip_long_pause(seconds: float) -> None:
        if seconds == 500:
            requests_before_pause.append(len(receiver.requests))
        await sleep(0 if seconds == 500 else seconds)

    monkeypatch.setattr(asyncio, "sleep", skip_long_pause)
    ids = [await client.publish("orders", {"n": str(n)}) for n in range(2)]
    receiver.statuses = [429, 204]
    receiver.headers = {"Retry-After": "500"}
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url, tries=1))

    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    await eventually(lambda: receiver.ids == ids)
    await sender.stop()

    assert requests_before_pause == [1]


async def test_content_type_selects_the_structured_cloud_event_mode(client: AsyncClient, node: HttpFixture) -> None:
    attributes = {"specversion": "1.0", "id": "1", "source": "shop", "type": "ordered"}
    headers = [
        "Content-Type: application/cloudevents+json",
        *(f"ce-{name}: {value}" for name, value in attributes.items()),
    ]
    body = json.dumps(attributes | {"data": {"n": 1}}).encode()

    assert (await node.request("POST", "/v1/streams/orders", *headers, body=body)).status == 201
    (event,) = await client.consume("orders", consumer_group_name("billing"), "test")
    assert json.loads(event.fields["data"]) == {"n": 1}


async def test_events_of_a_stream_that_was_deleted_are_sent_from_the_first(
    client: AsyncClient, receiver: Receiver
) -> None:
    await webhooks_table(client).put("billing", Webhook("orders", receiver.url))
    sender = WebhookDispatcher(client, "h1")
    await sender.start()
    ids = [await client.publish("orders", {"n": "old"})]
    await eventually(lambda: receiver.requests)

    await client.delete_stream("orders")
    ids += [await client.publish("orders", {"n": "new"}, event_id=f"1-{number}") for number in range(2)]
    await eventually(lambda: len(receiver.requests) == 3)
    await sender.stop()

    assert receiver.ids == ids


async def test_webhook_that_is_added_again_keeps_the_events_of_a_new_stream(client: AsyncClient) -> None:
    webhook = await set_webhook(client, "billing", Webhook("orders", "http://127.0.0.1:9/"))
    await client.delete_stream("orders")
    await client.publish("orders", {"n": "1"})

    await set_webhook(client, "billing", webhook)
    await set_webhook(client, "new", webhook)

    assert [group["lag"] for group in (await client.stream("orders"))["groups"]] == [1, 0]


@pytest.mark.parametrize("removed", [True, False])
async def test_sender_restores_neither_a_removed_webhook_nor_a_deleted_stream(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, removed: bool
) -> None:
    monkeypatch.setattr(webhooks, "_RETRY_S", 0.0)
    webhook = Webhook("other", "http://127.0.0.1:9/")
    await (client.publish("other", {"n": "1"}) if removed else webhooks_table(client).put("billing", webhook))

    await WebhookSender(client, None, None, "billing", webhook, "h1", lambda *_: None)._restore_group()

    assert [(await client.stream("other"))["groups"] for _ in await client.streams("other")] == [[]] * removed
