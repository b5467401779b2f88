"""The HTTP API of an agent. It manages the instances on the agent's host, and answers queries about all services from
the agent's in-memory copy of the registry.

    GET    /v1/services                        names, with how many instances each has
    GET    /v1/services/NAME                   its instances; ?healthy=true, ?tag=TAG
    GET    /v1/hosts                           hosts, alive or silent
    GET    /v1/agent                           this agent, and its problems
    GET    /v1/watch                           every service that changes, as server-sent events; all of them first
    GET    /v1/targets                         for Prometheus (http_sd); ?service=NAME, ?tag=TAG
    GET    /metrics                            for Prometheus
    GET    /v1/instances                       what is registered on this host
    PUT    /v1/instances/ID                    register
    DELETE /v1/instances/ID                    deregister
    POST   /v1/instances/ID/heartbeat          for an instance with a TTL check
    PUT    /v1/instances/ID/maintenance        start maintenance (no requests), with a reason; DELETE ends it

Responses about services give their maximum staleness in `KV-Age-Ms`, and their version in `KV-Index`. With
`?index=N&wait=SECONDS` a request blocks until the index differs from N. Errors have the store's format.
An agent that has never reached the store responds with 503, not an empty list. Only programs of this host may
register, and for the name or route of a deployed service they need the token of a user who may deploy it.
"""

import asyncio
import ipaddress
import socket
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from types import MethodType
from typing import Any, Final

import msgspec
import structlog
from aiohttp import hdrs, web
from aiohttp.typedefs import Handler, Middleware

from kvfleet import limits
from kvfleet.agent.callers import TrafficGuard, caller_token
from kvfleet.agent.metrics import metric_readers
from kvfleet.registry.agent import Agent
from kvfleet.registry.registry import RegisteredInstance, Service
from kvfleet.registry.rows import Check, ServiceInstance, row_to_dict, validate_instance
from kvstore.errors import (
    BadRequest,
    Forbidden,
    InternalError,
    KvError,
    MethodNotAllowed,
    Overloaded,
    RouteNotFound,
    TooLarge,
    Unavailable,
)
from kvstore.telemetry.metrics import agent_exposition

log = structlog.get_logger("kvfleet")

_JSON_CONTENT_TYPE: Final = "application/json"
_WATCH_PROGRESS_S: Final = 5.0
_POLL_S: Final = 0.02
_DEFAULT_WAIT_S: Final = 60
_NUMBER_DIGITS_MAX: Final = 19
_ALL_SERVICES: Final = ""  # in place of a service's name, when waiting for a change


class Registration(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a PUT request that registers an instance. `host` defaults to the agent's address."""

    service_name: str
    port: int
    host: str = ""
    tags: tuple[str, ...] = ()
    weight: int = 1
    metadata: dict[str, str] = {}
    check: Check = Check()


class Maintenance(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request that puts an instance in maintenance."""

    reason: str


class Heartbeat(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a heartbeat; without a `problem` the instance is healthy."""

    problem: str | None = None


def guard_middleware(agent: Agent, allowed_hosts: Iterable[str]) -> Middleware:
    """Middleware that formats errors as the store does, and refuses two kinds of request: those sent by web pages (even
    after DNS rebinding), and writes from other hosts.
    """
    allowed_names = {
        name.lower() for name in (*allowed_hosts, agent.name, agent.address, socket.gethostname(), "localhost")
    }

    @web.middleware
    async def guarded(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            if _is_from_web_page(request):
                raise Forbidden("the request comes from a web page; the agent's API is for programs")
            if not _is_allowed_host(request.host, allowed_names):
                raise Forbidden(f"{request.host!r} is not a name of this host: add it to 'allowed_hosts' of the agent")
            if request.method != "GET" and not _is_loopback(request.remote):
                raise Forbidden("only programs on this host may change its registrations")
            return await handler(request)
        except KvError as error:
            return _problem_response(error, request)
        except web.HTTPRequestEntityTooLarge:
            return _problem_response(TooLarge(f"a body has at most {limits.FLEET_BODY_BYTES_MAX:,} bytes"), request)
        except web.HTTPMethodNotAllowed as error:
            allowed = ", ".join(sorted(error.allowed_methods))
            return _problem_response(MethodNotAllowed(f"{request.path} allows only {allowed}"), request)
        except web.HTTPNotFound:
            return _problem_response(RouteNotFound(f"there is no {request.path}"), request)
        except ConnectionError, web.HTTPException:
            raise
        except Exception as error:
            log.exception("internal error", path=request.path)
            return _problem_response(InternalError(f"internal error in the agent: {type(error).__name__}"), request)

    return guarded


def _is_from_web_page(request: web.Request) -> bool:
    # Browsers send these headers. Sec-Fetch-Site is "none" if the user has typed the address.
    return hdrs.ORIGIN in request.headers or request.headers.get("Sec-Fetch-Site", "none") != "none"


def _is_allowed_host(host: str, allowed_names: set[str]) -> bool:
    """Whether a request's Host header is allowed. Any IP address is allowed, but a name must match one of
    `allowed_names`.
    """
    name = host.lower()
    if ":" in name and not name.endswith("]"):  # it has a port, unlike "[::1]"
        name = name.rpartition(":")[0]

    try:
        ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
    except ValueError:
        return any(fnmatchcase(name.removesuffix("."), pattern) for pattern in allowed_names)
    return True


async def wait_for_registry(agent: Agent) -> None:
    """Wait briefly until the agent has loaded the registry. Raises Unavailable if the agent has never reached the
    store, because clients would treat an empty response as authoritative and drop the instances that they know.
    """
    deadline = asyncio.get_running_loop().time() + limits.FLEET_FIRST_CONTACT_S
    while not agent.has_registry:
        if asyncio.get_running_loop().time() >= deadline:
            problems = list(agent.problems.values()) or ["no reply"]
            raise Unavailable(f"the agent has not reached the store yet: {problems[0]}")
        await asyncio.sleep(_POLL_S)


class AgentApi:
    """The HTTP API of an agent, as an aiohttp `application`."""

    def __init__(self, agent: Agent, allowed_hosts: Iterable[str] = (), guard: TrafficGuard | None = None) -> None:
        """Without `guard`, any name and route may be registered."""
        self._agent = agent
        self._guard = guard
        self._blocking_requests = 0
        self.application = web.Application(
            middlewares=[guard_middleware(agent, allowed_hosts)],
            client_max_size=limits.FLEET_BODY_BYTES_MAX,
            handler_args={"access_log": None},
        )
        for method, path, handler in ROUTES:
            self.application.router.add_route(method, path, MethodType(handler, self))

    # -- services

    async def _get_services(self, request: web.Request) -> web.Response:
        registry = self._agent.registry
        # The agent knows its own instances even if it has never reached the store.
        if not self._agent.instances:
            await wait_for_registry(self._agent)
        await self._block_on_index(request, _ALL_SERVICES, registry.index)

        body = {}
        for name in registry.names():
            service = registry.service(name)
            body[name] = {"instances": len(service.instances), "healthy": len(service.healthy)}
        return self._respond({"services": body}, registry.index)

    async def _get_service(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        has_own_instance = any(instance.service_name == name for instance in self._agent.instances)
        if not has_own_instance:
            await wait_for_registry(self._agent)
        await self._block_on_index(request, name, self._agent.registry.service(name).index)

        service = self._agent.registry.service(name)
        only_healthy = _bool_parameter(request, "healthy")
        instances = service.healthy if only_healthy else service.instances
        if (tag := request.query.get("tag")) is not None:
            instances = tuple(registered for registered in instances if tag in registered.instance.tags)
        return self._respond(
            {"service": name, "instances": [instance_to_json(registered, service) for registered in instances]},
            service.index,
        )

    async def _get_hosts(self, _request: web.Request) -> web.Response:
        registry = self._agent.registry
        alive = {name: {"connected": True, **row_to_dict(host)} for name, host in registry.hosts.items()}
        silent = {name: {"connected": False} for name in registry.silent}
        return self._respond({"hosts": dict(sorted((alive | silent).items()))}, registry.index)

    async def _get_agent(self, _request: web.Request) -> web.Response:
        agent = self._agent
        registry = self._agent.registry
        body = {
            "name": agent.name,
            "address": agent.address,
            "problems": [
                *agent.problems.values(),
                *(component.problem for component in agent.components if component.problem),
            ],
            "silent_hosts": registry.silent,
            "widespread": registry.widespread_outage,
        }
        return self._respond(body, registry.index)

    async def _get_targets(self, request: web.Request) -> web.Response:
        """List the instances as Prometheus scrape targets. Unhealthy instances are included, so that monitoring shows
        that they are down.
        """
        await wait_for_registry(self._agent)
        service_name = request.query.get("service")
        tag = request.query.get("tag")
        registry = self._agent.registry
        names = registry.names() if service_name is None else [service_name]
        body = [
            _scrape_target(name, registered)
            for name in names
            for registered in registry.service(name).instances
            if tag is None or tag in registered.instance.tags
        ]
        return self._respond(body, registry.index)

    async def _get_watch(self, request: web.Request) -> web.StreamResponse:
        """Stream the registry's changes as server-sent events. A `service` event lists all instances of one service. A
        `progress` event reports how stale the agent's copy of the registry may be.
        """
        registry = self._agent.registry
        with self._count_blocking_request():
            response = web.StreamResponse(headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"})
            await response.prepare(request)

            sent_indexes: dict[str, int] = {}
            while True:
                index = registry.index
                # The names that were sent before are included, so that a service that is gone is reported as empty.
                for name in {*sent_indexes, *registry.names()}:
                    service = registry.service(name)
                    if sent_indexes.get(name) != service.index:
                        sent_indexes[name] = service.index
                        instances = [instance_to_json(registered, service) for registered in service.instances]
                        await response.write(_encode_event("service", {"service": name, "instances": instances}))
                await response.write(_encode_event("progress", {"index": index, "age_ms": self._age_ms()}))
                await registry.wait(_ALL_SERVICES, index, _WATCH_PROGRESS_S)

    async def _get_metrics(self, request: web.Request) -> web.Response:
        body, content_type = agent_exposition(metric_readers(self._agent), request.headers.get(hdrs.ACCEPT, ""))
        return web.Response(body=body, headers={hdrs.CONTENT_TYPE: content_type})

    # -- this host

    async def _get_instances(self, _request: web.Request) -> web.Response:
        return self._respond(
            {"instances": [row_to_dict(instance) for instance in self._agent.instances]}, self._agent.registry.index
        )

    async def _put_instance(self, request: web.Request) -> web.Response:
        body = await parse_body(request, Registration)
        host = body.host or self._agent.address
        instance = ServiceInstance(
            request.match_info["id"],
            body.service_name,
            host,
            body.port,
            created_at_ms=0,  # set by `register`
            tags=body.tags,
            weight=body.weight,
            metadata=body.metadata,
            check=body.check,
        )
        validate_instance(instance)
        deploys = () if self._guard is None else await self._guard.admit(instance, caller_token(request))
        return json_response(row_to_dict(await self._agent.register(instance, deploys=deploys)))

    async def _delete_instance(self, request: web.Request) -> web.Response:
        await self._agent.deregister(request.match_info["id"])
        return json_response({"id": request.match_info["id"]})

    async def _post_heartbeat(self, request: web.Request) -> web.Response:
        body = await parse_body(request, Heartbeat) if request.can_read_body else Heartbeat()
        self._agent.beat(request.match_info["id"], body.problem)
        return json_response({"id": request.match_info["id"]})

    async def _put_maintenance(self, request: web.Request) -> web.Response:
        body = await parse_body(request, Maintenance)
        if not body.reason:
            raise BadRequest("'reason' is required; use DELETE to end maintenance")
        return json_response(row_to_dict(await self._agent.maintain(request.match_info["id"], body.reason)))

    async def _delete_maintenance(self, request: web.Request) -> web.Response:
        return json_response(row_to_dict(await self._agent.maintain(request.match_info["id"], reason="")))

    # -- helpers

    def _age_ms(self) -> int:
        """The maximum staleness of the agent's copy of the registry; -1 if it has never reached the store."""
        age_s = self._agent.age_s()
        return -1 if age_s == float("inf") else int(1000 * age_s)

    def _respond(self, body: Any, index: int) -> web.Response:
        return json_response(body, {"KV-Index": str(index), "KV-Age-Ms": str(self._age_ms())})

    async def _block_on_index(self, request: web.Request, name: str, index: int) -> None:
        """Implement a blocking query. If the request's `index` parameter equals the current `index`, wait until the
        index changes or the request's `wait` time has passed. `name` is a service, or _ALL_SERVICES.
        """
        if "index" not in request.query or _int_parameter(request, "index") != index:
            return
        with self._count_blocking_request():
            wait_s = min(_int_parameter(request, "wait", _DEFAULT_WAIT_S), limits.FLEET_WAIT_S_MAX)
            await self._agent.registry.wait(name, index, wait_s)

    @contextmanager
    def _count_blocking_request(self) -> Iterator[None]:
        """Count the current request as a blocking query for the duration of the `with` block. Raises Overloaded if
        there are too many blocking queries.
        """
        if self._blocking_requests >= limits.FLEET_BLOCKING_REQUESTS_MAX:
            raise Overloaded(
                f"{limits.FLEET_BLOCKING_REQUESTS_MAX:,} blocking requests are already waiting at this agent", read=True
            )
        self._blocking_requests += 1
        try:
            yield
        finally:
            self._blocking_requests -= 1


ROUTES: Final = (
    ("GET", "/v1/services", AgentApi._get_services),
    ("GET", "/v1/services/{name}", AgentApi._get_service),
    ("GET", "/v1/hosts", AgentApi._get_hosts),
    ("GET", "/v1/agent", AgentApi._get_agent),
    ("GET", "/v1/watch", AgentApi._get_watch),
    ("GET", "/v1/targets", AgentApi._get_targets),
    ("GET", "/metrics", AgentApi._get_metrics),
    ("GET", "/v1/instances", AgentApi._get_instances),
    ("PUT", "/v1/instances/{id}", AgentApi._put_instance),
    ("DELETE", "/v1/instances/{id}", AgentApi._delete_instance),
    ("POST", "/v1/instances/{id}/heartbeat", AgentApi._post_heartbeat),
    ("PUT", "/v1/instances/{id}/maintenance", AgentApi._put_maintenance),
    ("DELETE", "/v1/instances/{id}/maintenance", AgentApi._delete_maintenance),
)


def instance_to_json(registered: RegisteredInstance, service: Service) -> dict[str, Any]:
    """An instance as the API returns it. The field `healthy` says whether the instance should receive requests."""
    return {
        **row_to_dict(registered.instance),
        "host_name": registered.host_name,
        "connected": registered.connected,
        "healthy": registered in service.healthy,
    }


def _scrape_target(service_name: str, registered: RegisteredInstance) -> dict[str, Any]:
    instance = registered.instance
    # With commas at both ends, a rule can match ",TAG," wherever the tag stands.
    tags = f",{','.join(instance.tags)}," if instance.tags else ""
    return {
        "targets": [_host_and_port(instance)],
        "labels": {"service": service_name, "instance_id": instance.id, "host": registered.host_name, "tags": tags},
    }


def _host_and_port(instance: ServiceInstance) -> str:
    return f"[{instance.host}]:{instance.port}" if ":" in instance.host else f"{instance.host}:{instance.port}"


def _encode_event(name: str, body: Any) -> bytes:
    return b"event: %b\ndata: %b\n\n" % (name.encode(), msgspec.json.encode(body))


def json_response(body: Any, headers: dict[str, str] | None = None) -> web.Response:
    """A JSON response."""
    return web.Response(body=msgspec.json.encode(body), content_type=_JSON_CONTENT_TYPE, headers=headers)


def _problem_response(error: KvError, request: web.Request) -> web.Response:
    # Only a write has an outcome.
    body = error.to_problem() | ({"outcome": None} if request.method == "GET" else {})
    return web.Response(status=error.status, body=msgspec.json.encode(body), content_type="application/problem+json")


async def parse_body[T](request: web.Request, kind: type[T]) -> T:
    """Decode the JSON body of a request as the type `kind`. Raises BadRequest."""
    try:
        return msgspec.json.decode(await request.read(), type=kind)
    except msgspec.DecodeError as error:
        raise BadRequest(str(error)) from None


def _int_parameter(request: web.Request, name: str, default: int = 0) -> int:
    text = request.query.get(name, str(default))
    if not (text.isascii() and text.isdecimal() and len(text) <= _NUMBER_DIGITS_MAX):
        raise BadRequest(f"{name} must be a whole number")
    return int(text)


def _bool_parameter(request: web.Request, name: str) -> bool:
    text = request.query.get(name, "false")
    if text not in ("true", "false"):
        raise BadRequest(f"{name} must be true or false")
    return text == "true"


def _is_loopback(remote: str | None) -> bool:
    if remote is None:
        return False
    address, _, _zone = remote.partition("%")  # as in fe80::1%eth0
    return ipaddress.ip_address(address).is_loopback
