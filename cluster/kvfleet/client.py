"""`Fleet`: service registration and discovery for Python programs, through the agent of their host.

```python
async with Fleet() as fleet, fleet.register("shop", port=8000, http="/up"):
    for instance in fleet.healthy("users"):       # from memory: never waits
        print(instance.host, instance.port)
```

1. A `Fleet` receives every service once at the start, and each change from then on. While the agent is unreachable it
   answers from its local copy, and `age_s` says how old that copy is.
2. A registration is repeated periodically, so a service can still be discovered after its agent has lost its data.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from types import TracebackType
from typing import Any, Final, Self
from urllib.parse import quote

import msgspec

from kvfleet import limits
from kvfleet.registry.rows import Check, ServiceInstance
from kvstore.client._calls.base import JSON, Calls, query
from kvstore.client.transport import AttemptFailed, RepeatableRequest, Request, Stream
from kvstore.client.watch import Parser
from kvstore.errors import CannotConnect, ConnectionLost, InternalError, KvError, LocalError, NotFound
from kvstore.util.tasks import Tasks

DEFAULT_AGENT: Final = "http://127.0.0.1:8490"
_AGENT_VARIABLE: Final = "KV_AGENT"
_NO_AGENT_ADVICE: Final = (
    f"start one with 'kv agent', or set {_AGENT_VARIABLE}=http://HOST:PORT if it listens elsewhere"
)
_RETRY_S: Final = 1.0
_STREAM_IDLE_TIMEOUT_S: Final = 15.0


class NoAgent(LocalError):
    """No agent responds at the configured address."""

    exit_code = 3


class FoundInstance(ServiceInstance, frozen=True):
    """An instance that was found in the registry. `connected` is False while the agent of its host is silent (its lease
    has expired).
    """

    host_name: str = ""
    connected: bool = True
    usable: bool = msgspec.field(default=False, name="healthy")
    """Whether the instance should get requests. In JSON, this field is called `healthy`."""


class AgentClient(Calls):
    """A client for an agent's HTTP API (`kvfleet.agent.api`), with the retries and errors of the store's client.
    `agent` is the agent's URL; the default is the environment variable KV_AGENT, or else http://127.0.0.1:8490. `token`
    authenticates the caller in deployment requests, and in registrations with a deployed service's name or route.
    """

    _default_port = 8490

    def __init__(self, agent: str | None = None, *, timeout_s: float = 5.0, token: str | None = None) -> None:
        address = agent or os.environ.get(_AGENT_VARIABLE) or DEFAULT_AGENT
        super().__init__(address, timeout_s=timeout_s, sessions=False, stamps=False, token=token)

    async def request(self, method: str, path: str, body: Any = None, parameters: dict[str, Any] | None = None) -> Any:
        """Send a request to the agent, and return the decoded response. Raises KvError if the agent refuses the
        request, and NoAgent if it does not respond.
        """
        headers = JSON if body is None else {**JSON, "Content-Type": "application/json"}
        content = None if body is None else msgspec.json.encode(body)
        query_string = query((parameters or {}).items())
        write = method != "GET"

        # An agent cannot recognize a repeated write, and a late copy could undo a later change. Only a heartbeat is
        # safe to repeat, because it counts only until the next one.
        request_type = RepeatableRequest if method == "POST" and path.endswith("/heartbeat") else Request
        message = request_type(method, path, query_string, headers, content, write=write, timed=False)

        try:
            response = await self._send(message, timeout_s=None)
            return msgspec.json.decode(response.body)
        except CannotConnect as error:
            raise NoAgent(f"no agent answers: {error}; {_NO_AGENT_ADVICE}") from None
        except msgspec.DecodeError as error:
            raise InternalError(f"{self.endpoints[0]} is not an agent: {error}", read=not write) from None

    async def register(self, instance_id: str, registration: Any) -> ServiceInstance:
        """Register an instance, replacing any with this id, and return it as registered."""
        return msgspec.convert(await self.request("PUT", _instance_path(instance_id), registration), ServiceInstance)

    async def deregister(self, instance_id: str) -> None:
        """Remove an instance from the registry. Raises NotFound."""
        await self.request("DELETE", _instance_path(instance_id))

    async def maintain(self, instance_id: str, reason: str) -> ServiceInstance:
        """Put an instance in maintenance, so that it gets no requests. An empty `reason` ends the maintenance. Raises
        NotFound.
        """
        path = f"{_instance_path(instance_id)}/maintenance"
        if reason:
            document = await self.request("PUT", path, {"reason": reason})
        else:
            document = await self.request("DELETE", path)
        return msgspec.convert(document, ServiceInstance)

    async def beat(self, instance_id: str, problem: str | None = None) -> None:
        """Send a heartbeat for an instance that has a TTL check. If `problem` is given, report it as a failed check
        instead. Raises NotFound, BadRequest.
        """
        await self.request("POST", f"{_instance_path(instance_id)}/heartbeat", {"problem": problem})

    async def service(self, name: str) -> list[FoundInstance]:
        """All instances of a service."""
        document = await self.request("GET", f"/v1/services/{quote(name, safe='')}")
        return msgspec.convert(document["instances"], list[FoundInstance])

    async def watch(self) -> Stream:
        """Open a stream of events that reports every change to any service. Raises AttemptFailed, KvError."""
        request = Request("GET", "/v1/watch", "", {"Accept": "text/event-stream"}, None, write=False, timed=False)
        deadline = self._pacing.now() + self._timeout_s
        attempt = self._failover.attempt(0, deadline)  # endpoint 0 is the agent
        return await attempt.open(request, begin_s=self._timeout_s, idle_s=_STREAM_IDLE_TIMEOUT_S)


def _instance_path(instance_id: str) -> str:
    return "/v1/instances/" + quote(instance_id, safe="")


class Fleet:
    """A client for service discovery and registration, which keeps a local copy of the registry up to date.

    Use it as an async context manager. `agent` is the URL of this host's agent (see AgentClient for the default).
    `timeout_s` limits each request to the agent, and the initial load of the registry. With auth, registering with
    the name or route of a deployed service needs the `token` of a user who may deploy it.
    """

    def __init__(self, agent: str | None = None, *, timeout_s: float = 5.0, token: str | None = None) -> None:
        self.agent = AgentClient(agent, timeout_s=timeout_s, token=token)
        self._timeout_s = timeout_s
        self._services: dict[str, list[FoundInstance]] = {}
        self._loaded = asyncio.Event()
        self._changed = asyncio.Event()
        self._synced_at = float("-inf")
        self._tasks = Tasks("service discovery")

    async def __aenter__(self) -> Self:
        """Load all services from the agent. Raises NoAgent if it does not respond in time."""
        self._tasks.start(self._watch_services())
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._loaded.wait()
        except TimeoutError:
            await self.__aexit__(None, None, None)
            raise NoAgent(f"no agent answers at {self.agent.endpoints[0]}; {_NO_AGENT_ADVICE}") from None
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._tasks.stop()
        await self.agent.close()

    # -- discovery

    def services(self) -> list[str]:
        """The names of all services that have an instance."""
        return sorted(self._services)

    def instances(self, service: str) -> list[FoundInstance]:
        """All instances of `service`, healthy or not, sorted by id."""
        return list(self._services.get(service, ()))

    def healthy(self, service: str, *, tag: str | None = None) -> list[FoundInstance]:
        """The instances that should get requests, optionally only those with `tag`."""
        return [
            instance
            for instance in self._services.get(service, ())
            if instance.usable and (tag is None or tag in instance.tags)
        ]

    def age_s(self) -> float:
        """The maximum staleness of the local copy of the registry, in seconds."""
        return asyncio.get_running_loop().time() - self._synced_at

    async def wait_change(self) -> None:
        """Wait for the next change of any service."""
        await self._changed.wait()

    async def _watch_services(self) -> None:
        while True:
            try:
                stream = await self.agent.watch()
                try:
                    await self._apply_events(stream)
                finally:
                    stream.close()
            except AttemptFailed, KvError, LocalError, ValueError:
                await asyncio.sleep(_RETRY_S)

    async def _apply_events(self, stream: Stream) -> None:
        """Apply the events of a watch stream to the local copy of the registry. A stream begins by sending every
        service, followed by a progress event. Any service that was not sent before that event is removed from the local
        copy.
        """
        parser = Parser()
        received = set[str]()
        while chunk := await stream.read():
            for event in parser.feed(chunk):
                document = msgspec.json.decode(event.data)
                if event.name == "service":
                    received.add(document["service"])
                    self._set_instances(
                        document["service"], msgspec.convert(document["instances"], list[FoundInstance])
                    )
                elif event.name == "progress":
                    for name in self._services.keys() - received:
                        self._set_instances(name, [])
                    # The age is -1 if the agent has never reached the store.
                    if document["age_ms"] >= 0:
                        self._synced_at = asyncio.get_running_loop().time() - document["age_ms"] / 1000
                    self._loaded.set()

    def _set_instances(self, service: str, instances: list[FoundInstance]) -> None:
        if instances:
            self._services[service] = instances
        else:
            self._services.pop(service, None)
        # Wake the present callers of `wait_change`; later ones wait for a new event.
        self._changed.set()
        self._changed = asyncio.Event()

    # -- registration

    @asynccontextmanager
    async def register(
        self,
        service: str,
        *,
        port: int,
        host: str = "",
        instance_id: str = "",
        http: str = "",
        tcp: bool = False,
        ttl_s: float = 0.0,
        interval_s: float = 10.0,
        tags: Iterable[str] = (),
        weight: int = 1,
        metadata: dict[str, str] | None = None,
    ) -> AsyncIterator[str]:
        """Register an instance of `service` while the block runs, and yield its id. Raises KvError if it cannot be
        registered.

        The health check is a GET of the path `http`, a TCP connection if `tcp` is set, or a TTL check, which requires a
        call of `beat` every `ttl_s`.
        """
        name = instance_id or f"{service}-{port}"
        registration = {
            "service_name": service,
            "port": port,
            "host": host,
            "tags": list(tags),
            "weight": weight,
            "metadata": metadata or {},
            "check": Check(http=http, tcp=tcp, ttl_s=ttl_s, interval_s=interval_s),
        }

        await self.agent.register(name, registration)
        renewal = self._tasks.start(self._keep_registered(name, registration))
        try:
            yield name
        finally:
            renewal.cancel()
            await asyncio.gather(renewal, return_exceptions=True)
            # If the agent cannot be reached, the instance's health check will fail instead.
            with suppress(NoAgent, ConnectionLost, NotFound):
                await self.agent.deregister(name)

    async def beat(self, instance_id: str, problem: str | None = None) -> None:
        """Send a heartbeat for an instance that has a TTL check. If `problem` is given, report it as a failed check
        instead.
        """
        await self.agent.beat(instance_id, problem)

    async def _keep_registered(self, name: str, registration: Any) -> None:
        """Repeat the registration periodically, in case the agent has lost it. Registering is idempotent."""
        while True:
            await asyncio.sleep(limits.FLEET_LEASE_S)
            with suppress(KvError, LocalError):
                await self.agent.register(name, registration)
