"""A scripted transport in virtual time, for tests of what the client retries, when, and at which node."""

import asyncio
import json
from collections.abc import Callable

from kvstore.client.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.client.transport import AttemptFailed, Reply, Request, TimedOut
from kvstore.errors import KvError

A = "http://a:1"
B = "http://b:1"
C = "http://c:1"

WRITTEN = Reply(
    200,
    {"Content-Type": "application/json"},
    b'{"key":"k","revision":7,"version":2,"level":"quorum","required":2,"acked":2,"outcome":"committed","receipt":null}',
)
PENDING = Reply(
    202,
    {"Content-Type": "application/json"},
    b'{"key":"k","revision":null,"version":null,"level":"one","required":1,"acked":1,"outcome":"pending",'
    b'"receipt":"n1.e1.1"}',
)
RECORD = Reply(
    200,
    {"Content-Type": "application/json"},
    b'{"key":"k","value_base64":"dg==","create_revision":1,"mod_revision":7,"version":2,"lease":0,"stamp":"5.0.n.1.0"}',
)

Step = Reply | AttemptFailed
Script = Callable[[str, int], Step]


def problem(error: KvError, retry_after: str | None = None) -> Reply:
    """The error response for `error`."""
    headers = {"Content-Type": "application/problem+json"}
    if retry_after is not None:
        headers["Retry-After"] = retry_after
    return Reply(error.status, headers, json.dumps(error.to_problem()).encode())


class ScriptedTransport:
    """A transport that responds to each attempt with `script(endpoint, number)`.

    A scripted timeout advances virtual time. Requests that open and close sessions succeed without the script, and
    sessions are numbered from 1. If `opening` is given, it is the script for requests that open a session.
    """

    def __init__(self, script: Script, opening: Script | None = None) -> None:
        self.script = script
        self.opening = opening
        self.clock_s = 0.0
        self.attempts: list[tuple[str, Request]] = []
        self.granted: list[tuple[float, float]] = []
        self.opening_timeouts_s: list[float] = []
        self.opened = 0
        self.closed: list[str] = []
        self.pauses: list[float] = []

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        await asyncio.sleep(0)
        if request.path == "/v1/sessions":
            self.opening_timeouts_s.append(total_s)
            step = self.opening(endpoint, self.openings) if self.opening else self._new_session()
        elif request.path.startswith("/v1/sessions/"):
            self.closed.append(request.path)
            step = Reply(200, {"Content-Type": "application/json"}, b'{"session":1}')
        else:
            self.attempts.append((endpoint, request))
            self.granted.append((total_s, idle_s))
            step = self.script(endpoint, len(self.attempts))

        if isinstance(step, TimedOut):
            self.clock_s += min(total_s, idle_s)
        if isinstance(step, AttemptFailed):
            raise step
        return step

    def _new_session(self) -> Reply:
        self.opened += 1
        headers = {"Content-Type": "application/json"}
        return Reply(201, headers, b'{"session":%d}' % self.opened)

    async def close(self) -> None:
        pass

    async def sleep(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self.clock_s += seconds
        await asyncio.sleep(0)

    @property
    def openings(self) -> int:
        """The number of attempts to open a session."""
        return len(self.opening_timeouts_s)

    @property
    def visited(self) -> list[str]:
        return [endpoint for endpoint, _ in self.attempts]

    def headers(self, name: str) -> list[str | None]:
        """The value of the header `name` in each attempt."""
        return [request.headers.get(name) for _, request in self.attempts]


def client(net: ScriptedTransport, *endpoints: str, timeout_s: float = 5.0, sessions: bool = True) -> AsyncClient:
    """A client that uses `net`, and whose random backoff always takes its maximum."""
    pacing = Pacing(now=lambda: net.clock_s, sleep=net.sleep, uniform=lambda low, high: high)
    return AsyncClient(endpoints or (A, B, C), timeout_s=timeout_s, sessions=sessions, transport=net, pacing=pacing)


def by_endpoint(**steps: Step) -> Script:
    """A script with one fixed step for each endpoint: a=..., b=..., c=..."""
    return lambda endpoint, number: steps[endpoint.removeprefix("http://").removesuffix(":1")]
