"""A simulated HAProxy, which the real `Proxy` configures. It sends a steady rate of requests to one service."""

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from kvfleet.proxy.haproxy import ProxyUnavailable, Stats
from kvfleet.proxy.haproxy_config import Server, parse_server_slots, structure_digest
from kvjepsen.simulator.platform.machines import Process

REQUESTS_PER_S: Final = 100
"""The request rate at each HAProxy."""

_FAULTY_FAILS_EVERY: Final = 5
_TOKEN_RULE: Final = re.compile(r"str\((\S+)\) if \{ var\(txn\.token\) -m str (\w+) \}")
_CALLER_RULE: Final = re.compile(r"acl caller var\(txn\.caller\) -m str (\S+)")


class Served(NamedTuple):
    """The requests that one process received in a second, and how many of them failed."""

    process: Process
    requests: int
    failures: int


class SimHAProxy:
    """Has the interface of `kvfleet.proxy.haproxy.RuntimeApi`. `listener` finds the process at an address and port."""

    def __init__(self, file: Path, service: str, listener: Callable[[str, int], Process | None]) -> None:
        self.runs = True
        self.response_ms = 10
        """The service's response time, which does not depend on the number of instances."""
        self._file = file
        self._service = service
        self._listener = listener
        self._config = ""
        self._worker_id = 0

        # By slot number:
        self._servers: list[Server] = []
        self._successes = Counter[int]()
        self._failures = Counter[int]()
        self._remainders: dict[int, float] = {}  # the fraction of a request that carries over to the next second

    def load(self) -> None:
        """Start a new worker from the configuration file. Its counters begin at 0."""
        self.runs = True
        self._config = self._file.read_text()
        self._servers = parse_server_slots(self._config).get(self._service, [])
        self._worker_id += 1
        self._successes.clear()
        self._failures.clear()

    # -- the interface of RuntimeApi

    async def query(self, _line: str) -> str:
        """Answer `show info`. If the structure of the configuration file has changed, reload it first."""
        if not self.runs:
            raise ProxyUnavailable("HAProxy does not run")

        if structure_digest(self._file.read_text()) != structure_digest(self._config):
            self.load()
        return f"description: {structure_digest(self._config)}"

    async def execute(self, commands: Iterable[str]) -> None:
        """Execute commands such as `set server shop/s1 weight 10`."""
        if not self.runs:
            return

        for command in commands:
            name, *change = command.removeprefix("set server ").split()
            slot = int(name.rpartition("/s")[2]) - 1
            server = self._servers[slot]
            match change:
                case ["addr", host, "port", port]:
                    self._servers[slot] = server._replace(host=host, port=int(port))
                case ["state", state]:
                    self._servers[slot] = server._replace(state=state)
                case ["weight", weight]:
                    self._servers[slot] = server._replace(weight=int(weight))
                case _:
                    raise ValueError(f"not simulated: {command}")

    async def stats(self) -> tuple[str, list[Stats], dict[tuple[str, str], int]]:
        """Answer `show stat`, omitting the slots that were never used."""
        if not self.runs:
            raise ProxyUnavailable("HAProxy does not run")

        rows = []
        for slot, server in enumerate(self._servers):
            if server.state != "maint" or self._successes[slot]:
                problem = "" if self._process_at(server) else "refused"
                responses = _by_status_class(self._successes[slot], self._failures[slot])
                rows.append(Stats(self._service, f"s{slot + 1}", problem, responses))

        responses = _by_status_class(self._successes.total(), self._failures.total())
        rows.append(Stats(self._service, "BACKEND", None, responses, self.response_ms))
        return str(self._worker_id), rows, {}

    # -- requests

    def admits(self, token: str) -> bool:
        """Whether a request with this bearer token reaches the service."""
        if "only the callers" not in self._config:
            return True

        callers = {digest: name for name, digest in _TOKEN_RULE.findall(self._config)}
        caller = callers.get(hashlib.sha256(token.encode()).hexdigest())
        return caller in _CALLER_RULE.findall(self._config)

    def serve(self) -> list[Served]:
        """Distribute one second's requests by weighted round robin."""
        usable = {
            slot: process
            for slot, server in enumerate(self._servers)
            if server.state == "ready" and server.weight and (process := self._process_at(server))
        }
        total_weight = sum(self._servers[slot].weight for slot in usable)

        served = []
        for slot, process in usable.items():
            due = self._remainders.get(slot, 0.0) + REQUESTS_PER_S * self._servers[slot].weight / total_weight
            requests = int(due)
            self._remainders[slot] = due - requests

            failures = _send(process, requests)
            self._successes[slot] += requests - failures
            self._failures[slot] += failures
            served.append(Served(process, requests, failures))
        return served

    def _process_at(self, server: Server) -> Process | None:
        process = self._listener(server.host, server.port)
        return process if process is not None and process.service == self._service else None


def _send(process: Process, requests: int) -> int:
    """Send requests to a process, and return how many of them fail."""
    before = process.requests
    process.requests += requests
    if process.kind != "faulty":
        return 0
    return process.requests // _FAULTY_FAILS_EVERY - before // _FAULTY_FAILS_EVERY


def _by_status_class(successes: int, failures: int) -> tuple[int, ...]:
    """The numbers of 1xx, 2xx, 3xx, 4xx and 5xx responses."""
    return 0, successes, 0, 0, failures
