"""The clients of `tests.bench.everyday`. It runs as a script, with the Python of the release that it measures.

    python one_client.py kvstore|etcd FILE

FILE has a JSON object with a `key` and a `value` on each line. The first input line is a `Server` in JSON. For each
further line `CLIENT OPERATION`, the script runs that operation, checks its result, and prints the number of calls,
their seconds, and their seconds of CPU time.
"""

import atexit
import json
import os
import random
import resource
import ssl
import subprocess
import sys
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import grpc

from kvstore.client import Client, Put, Tls
from kvstore.etcd.methods import METHODS
from kvstore.model.primitives import prefix_end

PREFIX: Final = "app/"
"""Of all keys. No value contains it."""

CALLS: Final = {"command": 5, "Python": 200, "HTTP": 200}
"""How many keys each client puts, gets and deletes in one turn."""

# etcd's default limits are 128 operations and 1.5 MiB for a transaction.
_BATCH_KEYS_MAX: Final = 128
_BATCH_BYTES_MAX: Final = 1 << 20
_CLEARED_KEYS_MAX: Final = 5_000
_TIMEOUT_S: Final = 60
_RANGE: Final = {"key": PREFIX.encode(), "range_end": prefix_end(PREFIX.encode())}

Batch = list[tuple[str, bytes]]


class Server(NamedTuple):
    """A node. With TLS and auth, commands log in at each call, and the other clients have the `token`."""

    address: str
    ca: str | None = None
    user: str | None = None
    password: str | None = None
    token: str | None = None

    @property
    def url(self) -> str:
        return f"{'https' if self.ca else 'http'}://{self.address}"


class Data:
    """The keys and values of a file."""

    def __init__(self, file: Path) -> None:
        self.file = file
        with file.open("rb") as lines:
            self.items = [(item["key"], item["value"].encode()) for item in map(json.loads, lines)]

    def batches(self) -> Iterator[Batch]:
        size = min(_BATCH_KEYS_MAX, max(1, _BATCH_BYTES_MAX // len(self.items[0][1])))
        return (self.items[first : first + size] for first in range(0, len(self.items), size))


class Driver(Protocol):
    """One client of one system. A request that fails raises an exception."""

    def put(self, key: str, value: bytes) -> None: ...

    def get(self, key: str) -> bytes: ...

    def delete(self, key: str) -> None: ...

    def list_all(self) -> int:
        """Reads all keys with their values, and returns their number."""

    def import_all(self, data: Data) -> None: ...


def _output(settings: dict[str, str | None], *command: str, stdin: bytes = b"") -> bytes:
    environment = os.environ | {name: value for name, value in settings.items() if value is not None}
    process = subprocess.run(command, input=stdin, env=environment, capture_output=True, check=False)
    if process.returncode:
        raise RuntimeError(f"{' '.join(command)}: {process.stderr.decode()}")
    return process.stdout


class _Http:
    """One connection. `scheme` precedes the token in the header Authorization."""

    def __init__(self, server: Server, scheme: str) -> None:
        self._headers = {"Authorization": scheme + server.token} if server.token else {}
        if server.ca:
            context = ssl.create_default_context(cafile=server.ca)
            self._connection = HTTPSConnection(server.address, timeout=_TIMEOUT_S, context=context)
        else:
            self._connection = HTTPConnection(server.address, timeout=_TIMEOUT_S)

    def send(self, method: str, path: str, body: bytes | None = None) -> bytes:
        self._connection.request(method, path, body, self._headers)
        response = self._connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {content!r}")
        return content


class KvCommand:
    def __init__(self, server: Server) -> None:
        settings = {"KV_CACERT": server.ca, "KV_USER": server.user, "KV_PASSWORD": server.password}
        self._run = partial(_output, settings, str(Path(sys.executable).with_name("kv")), f"--endpoints={server.url}")

    def put(self, key: str, value: bytes) -> None:
        self._run("put", key, "-", stdin=value)

    def get(self, key: str) -> bytes:
        return self._run("get", key)

    def delete(self, key: str) -> None:
        self._run("delete", key)

    def list_all(self) -> int:
        return self._run("get", "--prefix", PREFIX).count(PREFIX.encode())

    def import_all(self, data: Data) -> None:
        self._run("import", str(data.file))


class KvPython:
    def __init__(self, server: Server) -> None:
        tls = Tls(server.ca) if server.ca else None
        self._client = Client([server.url], tls=tls, token=server.token, timeout_s=_TIMEOUT_S)
        atexit.register(self._client.close)

    def put(self, key: str, value: bytes) -> None:
        self._client.put(key, value)

    def get(self, key: str) -> bytes:
        return self._client.get(key).value

    def delete(self, key: str) -> None:
        self._client.delete(key)

    def list_all(self) -> int:
        return sum(1 for _ in self._client.scan(PREFIX))

    def import_all(self, data: Data) -> None:
        for batch in data.batches():
            self._client.batch([Put(key, value) for key, value in batch])

    def clear(self) -> None:
        """One request deletes only so many keys."""
        while page := self._client.range(prefix=PREFIX, limit=_CLEARED_KEYS_MAX).records:
            self._client.delete_range(start=PREFIX, end=page[-1][0] + b"\0")


class KvHttp:
    def __init__(self, server: Server) -> None:
        self._send = _Http(server, scheme="Bearer ").send

    def put(self, key: str, value: bytes) -> None:
        self._send("PUT", f"/v1/kv/{key}", value)

    def get(self, key: str) -> bytes:
        return self._send("GET", f"/v1/kv/{key}")

    def delete(self, key: str) -> None:
        self._send("DELETE", f"/v1/kv/{key}")

    def list_all(self) -> int:
        count = 0
        path = f"/v1/kv?prefix={PREFIX}"
        while True:
            page = json.loads(self._send("GET", path))
            count += len([b64decode(record["value_base64"]) for record in page["records"]])
            if page["cursor"] is None:
                return count
            path = f"/v1/kv?prefix={PREFIX}&cursor={page['cursor']}"

    def import_all(self, data: Data) -> None:
        for batch in data.batches():
            puts = [{"op": "put", "key": key, "value_base64": _base64(value)} for key, value in batch]
            self._send("POST", "/v1/batch", json.dumps({"ops": puts}).encode())


class EtcdCommand:
    def __init__(self, server: Server) -> None:
        settings = {"ETCDCTL_CACERT": server.ca, "ETCDCTL_USER": server.user, "ETCDCTL_PASSWORD": server.password}
        options = (f"--endpoints={server.url}", f"--command-timeout={_TIMEOUT_S}s")
        self._run = partial(_output, settings, "etcdctl", *options)
        self.import_all = EtcdPython(server).import_all  # etcdctl has no import

    def put(self, key: str, value: bytes) -> None:
        self._run("put", key, stdin=value)

    def get(self, key: str) -> bytes:
        return self._run("get", "--print-value-only", key).removesuffix(b"\n")

    def delete(self, key: str) -> None:
        self._run("del", key)

    def list_all(self) -> int:
        return self._run("get", "--prefix", PREFIX).count(PREFIX.encode())


class EtcdPython:
    def __init__(self, server: Server) -> None:
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
        if server.ca:
            credentials = grpc.ssl_channel_credentials(Path(server.ca).read_bytes())
            channel = grpc.secure_channel(server.address, credentials, options)
        else:
            channel = grpc.insecure_channel(server.address, options)

        self._metadata = [("token", server.token)] if server.token else None
        self._calls = {}
        for name in ("Put", "Range", "DeleteRange", "Txn", "Compact"):
            method = METHODS[f"/etcdserverpb.KV/{name}"]
            call = channel.unary_unary(method.path, method.request.SerializeToString, method.response.FromString)
            self._calls[name] = (call, method.request)

    def put(self, key: str, value: bytes) -> None:
        self._call("Put", key=key.encode(), value=value)

    def get(self, key: str) -> bytes:
        return self._call("Range", key=key.encode()).kvs[0].value

    def delete(self, key: str) -> None:
        self._call("DeleteRange", key=key.encode())

    def list_all(self) -> int:
        return len([(each.key, each.value) for each in self._call("Range", **_RANGE).kvs])

    def import_all(self, data: Data) -> None:
        for batch in data.batches():
            self._call("Txn", success=[{"request_put": {"key": key.encode(), "value": value}} for key, value in batch])

    def clear(self) -> None:
        """Also compacts, because etcd's history would otherwise grow with each round."""
        revision = self._call("DeleteRange", **_RANGE).header.revision
        self._call("Compact", revision=revision, physical=True)

    def _call(self, name: str, **fields: Any) -> Any:
        call, request = self._calls[name]
        return call(request(**fields), metadata=self._metadata, timeout=_TIMEOUT_S)


class EtcdHttp:
    def __init__(self, server: Server) -> None:
        self._send = _Http(server, scheme="").send

    def put(self, key: str, value: bytes) -> None:
        self._post("put", key=key.encode(), value=value)

    def get(self, key: str) -> bytes:
        return b64decode(self._post("range", key=key.encode())["kvs"][0]["value"])

    def delete(self, key: str) -> None:
        self._post("deleterange", key=key.encode())

    def list_all(self) -> int:
        return len([b64decode(each["value"]) for each in self._post("range", **_RANGE).get("kvs", ())])

    def import_all(self, data: Data) -> None:
        for batch in data.batches():
            self._post("txn", success=[{"request_put": {"key": key.encode(), "value": value}} for key, value in batch])

    def _post(self, method: str, **fields: Any) -> Any:
        body = json.dumps(fields, default=_base64).encode()
        return json.loads(self._send("POST", f"/v3/kv/{method}", body))


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


_DRIVERS: Final[dict[str, dict[str, Callable[[Server], Driver]]]] = {
    "kvstore": {"command": KvCommand, "Python": KvPython, "HTTP": KvHttp},
    "etcd": {"command": EtcdCommand, "Python": EtcdPython, "HTTP": EtcdHttp},
}


def _calls(driver: Driver, operation: str, data: Data, sample: Batch) -> list[tuple[Callable[[], object], object]]:
    """The calls of an operation, each with the result that it must have. The list checks the import."""
    match operation:
        case "import":
            return [(partial(driver.import_all, data), None)]
        case "list":
            return [(driver.list_all, len(data.items))]
        case "put":
            return [(partial(driver.put, f"{key}/copy", value), None) for key, value in sample]
        case "get":
            return [(partial(driver.get, f"{key}/copy"), value) for key, value in sample]
        case "delete":
            return [(partial(driver.delete, f"{key}/copy"), None) for key, _ in sample]
    raise ValueError(operation)


def _cpu_s() -> float:
    """Of this process, and of the commands that it has run."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + commands.ru_utime + commands.ru_stime


def _measure(calls: list[tuple[Callable[[], object], object]]) -> tuple[int, float, float]:
    began_s = time.perf_counter()
    began_cpu_s = _cpu_s()
    for call, expected in calls:
        if (result := call()) != expected:
            raise RuntimeError(f"expected {expected!r:.80}, got {result!r:.80}")
    return len(calls), time.perf_counter() - began_s, _cpu_s() - began_cpu_s


def main() -> None:
    system, file = sys.argv[1:]
    server = Server(*json.loads(sys.stdin.readline()))
    data = Data(Path(file))
    drivers = {client: make(server) for client, make in _DRIVERS[system].items()}
    print("ready", flush=True)

    for line in sys.stdin:
        client, operation = line.split()
        if client == "HTTP":  # a node closes an idle connection, and only the other clients then open a new one
            drivers[client] = _DRIVERS[system][client](server)

        if operation == "clear":
            calls = [(drivers["Python"].clear, None)]
        else:
            sample = random.Random(client).sample(data.items, min(CALLS[client], len(data.items)))
            calls = _calls(drivers[client], operation, data, sample)
        print(*_measure(calls), flush=True)


if __name__ == "__main__":
    main()
