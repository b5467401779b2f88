"""One server of kvstore, Redis or etcd behind a common interface, for `tests.bench.size`. All fsync before replying."""

import re
import time
import urllib.request
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import grpc
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from kvcluster.topology import HOST, free_ports
from kvstore.client import Client
from kvstore.etcd.methods import METHODS
from tests.bench.support.processes import NotAvailable, Servers, cpu_s, find_program, wait_for

TIMEOUT_S = 300.0
_IDLE_WINDOW_S = 0.5
_IDLE_CPU_SHARE_MAX = 0.05


class Server(Servers, ABC):
    """A server that is not started yet."""

    @abstractmethod
    def put(self, values: dict[bytes, bytes]) -> None:
        """Writes `values` in one request."""

    @abstractmethod
    def get(self, key: bytes) -> bytes | None:
        """The value of `key`, empty if it is absent. None while the server does not answer."""

    @abstractmethod
    def add_user(self, name: str) -> None:
        """Creates a user without a password."""

    def has_longest_log(self) -> bool:
        """Whether a restart would now replay about as much as it ever does. True if the server does not say."""
        return True

    def start_and_read(self, key: bytes) -> bytes:
        """Starts the server, and returns the value of `key` as soon as it can be read."""
        self.start()
        return wait_for("the start", lambda: self.get(key) if self.pids else None, TIMEOUT_S)

    def written_bytes(self) -> int:
        """What the process and its ended children have written to the disk."""
        return int(re.findall(r"^write_bytes: (\d+)", Path(f"/proc/{self.pids[0]}/io").read_text(), re.M)[0])

    def wait_until_idle(self) -> None:
        """Waits for the end of background work, such as a snapshot."""
        wait_for("background work", lambda: self._is_idle() or None, TIMEOUT_S)

    def _is_idle(self) -> bool:
        before_s = cpu_s(self.pids[0])
        written = self.written_bytes()
        time.sleep(_IDLE_WINDOW_S)
        return cpu_s(self.pids[0]) - before_s < _IDLE_WINDOW_S * _IDLE_CPU_SHARE_MAX and self.written_bytes() == written


class RedisProtocolServer(Server):
    """A server that `client` reaches through the Redis protocol."""

    def __init__(self, command: list[str], port: int, directory: Path) -> None:
        super().__init__([command], directory / "log")
        self.client = redis.Redis(HOST, port, socket_timeout=TIMEOUT_S, retry=Retry(NoBackoff(), retries=0))

    def put(self, values: dict[bytes, bytes]) -> None:
        self.client.mset(values)

    def get(self, key: bytes) -> bytes | None:
        try:
            return self.client.get(key) or b""
        except redis.RedisError:
            return None


class Kvstore(RedisProtocolServer):
    """A cluster of one node, which `program` runs. Its bound on stored data is raised."""

    def __init__(self, directory: Path, program: str) -> None:
        http, peer, port = free_ports(3)
        command = [program, "serve", "--data-dir", str(directory / "data"), "--data-bytes-max", "16GiB"]
        command += ["--listen", f"{HOST}:{http}", "--listen-peer", f"{HOST}:{peer}", "--listen-redis", f"{HOST}:{port}"]
        super().__init__(command, port, directory)
        self._url = f"http://{HOST}:{http}"

    def add_user(self, name: str) -> None:
        with Client([self._url]) as client:
            client.add_user(name)

    def has_longest_log(self) -> bool:
        with urllib.request.urlopen(f"{self._url}/metrics", timeout=TIMEOUT_S) as response:
            metrics = dict(re.findall(r"^(kv_\w+) (\S+)", response.read().decode(), re.M))
        return float(metrics["kv_journal_since_snapshot_bytes"]) / float(metrics["kv_snapshot_log_limit_bytes"]) >= 0.9


class Redis(RedisProtocolServer):
    """Redis with an append-only file."""

    def __init__(self, directory: Path) -> None:
        (port,) = free_ports(1)
        command = [_program("redis-server"), "--bind", HOST, "--port", str(port), "--dir", str(directory)]
        super().__init__([*command, "--save", "", "--appendonly", "yes", "--appendfsync", "always"], port, directory)

    def add_user(self, name: str) -> None:
        self.client.execute_command("ACL", "SETUSER", name)

    def _is_idle(self) -> bool:
        return super()._is_idle() and not self.client.info("persistence")["aof_rewrite_in_progress"]


class Etcd(Server):
    """A cluster of one member. Its bounds on data and transactions are raised, and its history is never compacted."""

    def __init__(self, directory: Path) -> None:
        client, peer = (f"http://{HOST}:{port}" for port in free_ports(2))
        command = [_program("etcd"), "--data-dir", str(directory / "data"), "--initial-cluster", f"default={peer}"]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        command += ["--quota-backend-bytes", str(8 << 30), "--max-txn-ops", "10000"]
        super().__init__([command], directory / "log")

        backoff = [(f"grpc.{which}_reconnect_backoff_ms", 100) for which in ("initial", "max")]
        self._channel = grpc.insecure_channel(client.removeprefix("http://"), [("grpc.enable_http_proxy", 0), *backoff])

    def put(self, values: dict[bytes, bytes]) -> None:
        self._call("KV/Txn", success=[{"request_put": {"key": key, "value": value}} for key, value in values.items()])

    def get(self, key: bytes) -> bytes | None:
        try:
            return b"".join(each.value for each in self._call("KV/Range", key=key).kvs)
        except grpc.RpcError:
            return None

    def add_user(self, name: str) -> None:
        self._call("Auth/UserAdd", name=name, options={"no_password": True})

    def _call(self, path: str, **fields: Any) -> Any:
        method = METHODS[f"/etcdserverpb.{path}"]
        call = self._channel.unary_unary(method.path, method.request.SerializeToString, method.response.FromString)
        return call(method.request(**fields), timeout=TIMEOUT_S)


def _program(name: str) -> str:
    if (path := find_program(name)) is None:
        raise NotAvailable(f"{name} is not installed (cluster/install-extras.sh)")
    return path
