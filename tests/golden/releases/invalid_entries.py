"""Creates the data sets `invalid-*`: directories whose log has an operation that stops 0.14.0 at every start.

    python -m tests.golden.releases.invalid_entries KV tests/golden/releases/0.14.0

The files are those described in make.py.
"""

import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.golden.releases.clients import TIMEOUT_S, HttpClient, exchange, redis_connection
from tests.golden.releases.make import DataSetWriter, Writer, b64, free_ports


def add_role_with_line_end(client: HttpClient, _port: int) -> None:
    client.request("POST", "/v1/auth/roles", {"name": "app\n"})


def grant_empty_range(_client: HttpClient, port: int) -> None:
    grant = {"name": "empty", "perm": {"key": b64(b"b"), "range_end": b64(b"a")}}
    HttpClient(f"http://127.0.0.1:{port}").request("POST", "/v3/auth/role/grant", grant)


def watch_empty_key(_client: HttpClient, port: int) -> None:
    with redis_connection(port) as connection:
        exchange(connection, ['WATCH ""', "MULTI", "SET refused 1", "EXEC"])


DATA_SETS = {
    "invalid-name": (add_role_with_line_end, []),
    "invalid-permission": (grant_empty_range, ["--listen-etcd=127.0.0.1:{port}"]),
    "invalid-transaction": (watch_empty_key, ["--listen-redis=127.0.0.1:{port}", "--feature-level-max=6"]),
}


def write_data_set(data_sets: DataSetWriter, stack: ExitStack, name: str) -> None:
    send_invalid_request, settings = DATA_SETS[name]
    port, _ = free_ports(["n1"])["n1"]
    (node,) = data_sets.nodes(stack, name, 1, [setting.format(port=port) for setting in settings])
    client, writer = node.client, Writer(node.client)
    client("POST", "/v1/auth/roles", {"name": "empty"})
    compacted = client("PUT", "/v1/kv/shared", b"last before")["revision"]
    client("POST", "/v1/compact", {"revision": compacted})
    writer.write("1")
    expected = writer.expectations(compacted)
    with suppress(OSError):
        send_invalid_request(client, port)
    assert node.process.wait(TIMEOUT_S)
    node.start()
    assert node.process.wait(TIMEOUT_S)
    data_sets.archive(name, expected)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as running:
        for each in DATA_SETS:
            write_data_set(DataSetWriter(sys.argv[1], Path(sys.argv[2]), Path(scratch)), running, each)
