"""A node with a kernel memory limit survives clients that try to make it buffer far more than that limit."""

import resource
import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import redis

from kvstore import limits

MIB = 1 << 20
# The allocator does not reuse everything at once, and each write has copies in the log.
CAP_BYTES = limits.BUFFER_BYTES_MIN * 2 + 64 * MIB


def encode_command(*words):
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)


def status_bytes(pid, name):
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return int(fields[name].split()[0]) << 10


def open_transactions(send, client):
    for _ in range(150):
        send("redis", encode_command(b"MULTI") + encode_command(b"SET", b"k", bytes(40_000)) * 100)


def unread_lists(send, client):
    for _ in range(20):
        send("redis", encode_command(b"LRANGE", b"list", b"0", b"-1"))


def unread_values(send, client):
    for _ in range(300):
        send("redis", encode_command(b"GET", b"value") * 20)


def unread_http_responses(send, client):
    for _ in range(100):
        send("http", b"GET /v1/kv?prefix=range HTTP/1.1\r\nHost: localhost\r\n\r\n")


def stuck_subscribers(send, client):
    for number in range(50):
        send("redis", encode_command(b"PSUBSCRIBE", b"news" + b"*" * (1 + number))).recv(1)
    for _ in range(120):
        client.publish("news", bytes(100_000))


@pytest.mark.long
@pytest.mark.parametrize(
    "load", [open_transactions, unread_lists, unread_values, unread_http_responses, stuck_subscribers]
)
def test_node_stays_within_a_cap_on_its_memory(steady_cluster, load):
    cluster = steady_cluster(1, env={"KV_BUFFER_BYTES_MAX": str(limits.BUFFER_BYTES_MIN)}, redis=True)
    node = cluster.topology.nodes[0]
    ports = {"redis": int(node.redis.rpartition(":")[2]), "http": urlsplit(node.http).port}
    pid = cluster.process(node.name).pid

    with ExitStack() as stack:
        client = stack.enter_context(redis.Redis(port=ports["redis"], socket_timeout=120))
        for number in range(14):
            client.rpush("list", *[bytes(1_000)] * 1_000)
            client.set(f"range{number % 5}", bytes(MIB))
        client.set("value", bytes(MIB))

        before_bytes = status_bytes(pid, "VmRSS")
        resource.prlimit(pid, resource.RLIMIT_DATA, (status_bytes(pid, "VmData") + CAP_BYTES,) * 2)

        def send(protocol, data):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", ports[protocol]), timeout=120))
            with suppress(ConnectionError):
                connection.sendall(data)
            return connection

        load(send, client)

        assert len(client.lrange("list", 0, -1)) == 14_000
        grown_bytes = status_bytes(pid, "VmHWM") - before_bytes
        print(f"{load.__name__}: the node grew by {grown_bytes // MIB} MiB")
        assert grown_bytes < CAP_BYTES
        assert cluster.process(node.name).pid == pid
    assert "MemoryError" not in cluster.topology.log_path(node.name).read_text()
