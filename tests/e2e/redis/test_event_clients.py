"""Third-party event libraries work unchanged: FastStream over the Redis protocol, and `cloudevents` over HTTP."""

import json
import subprocess
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from kvcluster.lifecycle import bring_up
from kvcluster.supervisor import Cluster
from kvstore.client import Client
from tests.support.commands import ROOT
from tests.support.fleet.hosts import PATIENCE_S, AgentProcess
from tests.support.steady import wait_for

pytestmark = pytest.mark.long

INSTALL_EXTRAS = ROOT / "cluster/install-extras.sh"
ORDER_COUNT = 300

WORKER_SCRIPT = """
import asyncio, sys
from faststream import FastStream
from faststream.redis import RedisBroker, StreamSub

url, name, stops_at = sys.argv[1], sys.argv[2], int(sys.argv[3])
broker = RedisBroker(url)

async def bill(order: int) -> int:
    if order == stops_at:
        print("stopped", flush=True)
        await asyncio.sleep(3600)
    return order

for idle_ms in (None, 1_000):  # new events, and those abandoned by other consumers
    sub = StreamSub("orders", group="billing", consumer=name, polling_interval=100, min_idle_time=idle_ms)
    broker.subscriber(stream=sub)(broker.publisher(stream="invoices")(bill))

asyncio.run(FastStream(broker).run())
"""

PRODUCER_SCRIPT = """
import asyncio, sys
from faststream.redis import RedisBroker

async def main():
    async with RedisBroker(sys.argv[1]) as broker:
        for order in range(int(sys.argv[2])):
            await broker.publish(order, stream="orders")

asyncio.run(main())
"""

CLOUDEVENTS_SENDER_SCRIPT = """
import sys, urllib.request
from cloudevents.core.bindings.http import to_binary_event, to_structured_event
from cloudevents.core.v1.event import CloudEvent

for encode in (to_binary_event, to_structured_event):
    attributes = {"type": "order.created", "source": "/shop", "id": encode.__name__}
    attributes |= {"subject": "7 \\u20ac", "tries": "1"}
    message = encode(CloudEvent(attributes | {"datacontenttype": "application/json"}, {"id": 7}))
    urllib.request.urlopen(urllib.request.Request(sys.argv[1], message.body, message.headers)).read()
"""

CLOUDEVENTS_READER_SCRIPT = """
import json, sys
from cloudevents.core.bindings.http import HTTPMessage, from_binary_event, from_structured_event

for line in sys.stdin:
    headers, body = json.loads(line)
    structured = headers["content-type"].startswith("application/cloudevents+json")
    event = (from_structured_event if structured else from_binary_event)(HTTPMessage(headers, body.encode()))
    print(json.dumps([event.get_type(), event.get_source(), event.get_subject(), event.get_data()]))
"""


@pytest.fixture(scope="module")
def extras_python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Python interpreter that has these libraries installed."""
    directory = tmp_path_factory.mktemp("extras")
    subprocess.run([INSTALL_EXTRAS, "--events", directory], check=True, timeout=600, stdout=subprocess.DEVNULL)
    return directory / "bin/python"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = bring_up(tmp_path_factory.mktemp("events") / "cluster", nodes=3, redis=True)
    yield cluster
    for name in cluster.topology.processes:
        cluster.kill(name)


def test_faststream_loses_nothing_when_a_worker_and_a_node_die(extras_python: Path, cluster: Cluster) -> None:
    urls = [f"redis://{cluster.topology.node(name).redis}" for name in ("n1", "n2", "n3")]

    def start(program: str, *arguments: object) -> subprocess.Popen[str]:
        command = [extras_python, "-c", program, *map(str, arguments)]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    first = start(WORKER_SCRIPT, urls[0], "first", ORDER_COUNT // 3)
    second: subprocess.Popen[str] | None = None
    try:
        with Client([cluster.topology.node("n3").http]) as kv:
            wait_for(lambda: kv.streams("orders"))

        assert start(PRODUCER_SCRIPT, urls[1], ORDER_COUNT).wait(PATIENCE_S) == 0
        assert first.stdout is not None
        assert any(line == "stopped\n" for line in first.stdout)

        first.kill()
        second = start(WORKER_SCRIPT, urls[2], "second", -1)
        with Client([cluster.topology.node("n3").http]) as kv:
            wait_for(lambda: kv.stream("invoices")["events"] > ORDER_COUNT // 2)
            cluster.kill("n1")
            wait_for(lambda: kv.stream("invoices")["events"] >= ORDER_COUNT)
            wait_for(lambda: [group["pending"] for group in kv.stream("orders")["groups"]] == [0])
            billed = kv.events("invoices", after="0", limit=2 * ORDER_COUNT)
            # An order that the killed worker had not acknowledged is billed again by the other.
            billed_orders = {event.fields["__data__"].partition(b"application/json")[2] for event in billed}
            assert billed_orders == {b"%d" % order for order in range(ORDER_COUNT)}
    finally:
        for worker in (first, second):
            if worker is not None:
                worker.kill()
                worker.wait()
        cluster.start("n1")


class WebhookReceiver(BaseHTTPRequestHandler):
    received: list[tuple[dict[str, str], str]] = []

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.received.append(({name.lower(): value for name, value in self.headers.items()}, body.decode()))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


def test_cloudevents_library_reads_back_the_events_it_sent(
    extras_python: Path, cluster: Cluster, tmp_path: Path
) -> None:
    host = AgentProcess(
        "web", tmp_path, cluster.topology.node("n2").http, '[agent]\nlisten = "127.0.0.1:0"\nevents = true\n'
    )
    server = HTTPServer(("127.0.0.1", 0), WebhookReceiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    host.start()

    try:
        for name, flags in (("plain", []), ("whole", ["--structured"])):
            url = f"http://127.0.0.1:{server.server_port}/{name}"
            host.run("events", "webhook", "add", name, "shop", url, *flags)
        subprocess.run(
            [extras_python, "-c", CLOUDEVENTS_SENDER_SCRIPT, f"{cluster.topology.node('n3').http}/v1/streams/shop"],
            check=True,
        )
        wait_for(lambda: len(WebhookReceiver.received) == 4)
    finally:
        host.stop()
        server.shutdown()
        server.server_close()

    lines = "".join(json.dumps(each) + "\n" for each in WebhookReceiver.received)
    output = subprocess.run(
        [extras_python, "-c", CLOUDEVENTS_READER_SCRIPT], input=lines, capture_output=True, text=True, check=True
    ).stdout
    assert [json.loads(line) for line in output.splitlines()] == [["order.created", "/shop", "7 €", {"id": 7}]] * 4
