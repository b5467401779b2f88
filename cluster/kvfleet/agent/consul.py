"""The read-only part of Consul's HTTP API, for programs that use Consul for service discovery. It covers the agent,
catalog and health endpoints, with blocking queries.

Writes (registrations, checks, keys, sessions) are not supported: register with the agent's own API. An unsupported
parameter that would change the result is rejected with an error.
"""

import uuid
from collections.abc import Iterable
from typing import Any, Final

import msgspec
from aiohttp import web

from kvfleet import limits
from kvfleet.agent.api import guard_middleware, wait_for_registry
from kvfleet.registry.agent import Agent
from kvfleet.registry.registry import RegisteredInstance, Service
from kvstore.errors import BadRequest, Unavailable
from kvstore.util.durations import parse_with_units

_CONSUL_VERSION: Final = "1.15.0"  # the Consul version whose responses are imitated
_BOOLEAN_BY_TEXT: Final = dict.fromkeys(("", "1", "t", "true"), True) | dict.fromkeys(("0", "f", "false"), False)
_UNSUPPORTED_PARAMETERS: Final = ("filter", "peer", "sameness-group", "ns", "partition")
_DEFAULT_WAIT_S: Final = 300.0
_INDEX_DIGITS_MAX: Final = 20  # enough for 64 bits
_ALL_SERVICES: Final = ""  # in place of a service's name, when waiting for a change


class ConsulApi:
    """Consul's API for an agent's registry, as an aiohttp `application`."""

    def __init__(self, agent: Agent, datacenter: str, allowed_hosts: Iterable[str] = ()) -> None:
        self._agent = agent
        self._registry = agent.registry
        self._datacenter = datacenter
        self.application = web.Application(
            middlewares=[guard_middleware(agent, allowed_hosts)], handler_args={"access_log": None}
        )
        self.application.add_routes(
            [
                web.get("/v1/agent/self", self._get_agent_self),
                web.get("/v1/status/leader", self._get_leader),
                web.get("/v1/catalog/datacenters", self._get_datacenters),
                web.get("/v1/catalog/nodes", self._get_nodes),
                web.get("/v1/catalog/services", self._get_services),
                web.get("/v1/catalog/service/{name}", self._get_catalog_service),
                web.get("/v1/health/service/{name}", self._get_service_health),
                web.get("/v1/health/state/{state}", self._get_checks_in_state),
            ]
        )

    async def _get_agent_self(self, _request: web.Request) -> web.Response:
        name = self._agent.name
        address = self._agent.address
        config = {
            "Datacenter": self._datacenter,
            "PrimaryDatacenter": self._datacenter,
            "NodeName": name,
            "NodeID": _node_id(name),
            "Server": False,
            "Version": _CONSUL_VERSION,
        }
        member = {"Name": name, "Addr": address, "Status": 1}  # 1: alive
        return self._respond({"Config": config, "Member": member}, index=0)

    async def _get_leader(self, _request: web.Request) -> web.Response:
        leader = f"{self._agent.address}:8300" if self._agent.has_registry else ""  # the port of a Consul server
        return self._respond(leader, index=0)

    async def _get_datacenters(self, _request: web.Request) -> web.Response:
        return self._respond([self._datacenter], index=0)

    async def _get_nodes(self, request: web.Request) -> web.Response:
        await self._block_on_index(request, _ALL_SERVICES)
        nodes = [
            self._node_json(name, host.address)
            for name, host in sorted(self._registry.hosts.items())
            if self._matches_node_meta(request, name)
        ]
        return self._respond(nodes, self._registry.index)

    async def _get_services(self, request: web.Request) -> web.Response:
        await self._block_on_index(request, _ALL_SERVICES)
        body = {}
        for name in self._registry.names():
            instances = self._filter_instances(request, self._registry.service(name).instances)
            if instances:
                body[name] = sorted({tag for registered in instances for tag in registered.instance.tags})
        return self._respond(body, self._registry.index)

    async def _get_catalog_service(self, request: web.Request) -> web.Response:
        service = await self._query_service(request)
        body = []
        for registered in self._filter_instances(request, service.instances):
            instance = registered.instance
            node = self._instance_node_json(registered)
            body.append(
                {
                    **{name: value for name, value in node.items() if name != "Meta"},
                    "NodeMeta": node["Meta"],
                    "ServiceID": instance.id,
                    "ServiceName": instance.service_name,
                    "ServiceAddress": instance.host,
                    "ServicePort": instance.port,
                    "ServiceTags": instance.tags,
                    "ServiceMeta": instance.metadata,
                    "ServiceWeights": {"Passing": instance.weight, "Warning": 1},
                    "ServiceEnableTagOverride": False,
                    "CreateIndex": service.index,
                    "ModifyIndex": service.index,
                }
            )
        return self._respond(body, service.index)

    async def _get_service_health(self, request: web.Request) -> web.Response:
        """List the instances of a service with their health checks. The query parameter `passing` selects only the
        instances that should get requests. That depends not only on their checks, but also on maintenance and on
        whether their hosts are alive.
        """
        service = await self._query_service(request)
        passing = _BOOLEAN_BY_TEXT.get(request.query.get("passing", "false").lower())
        if passing is None:
            raise BadRequest("'passing' must be true or false")

        body = []
        for registered in self._filter_instances(request, service.healthy if passing else service.instances):
            instance = registered.instance
            entry = {
                "ID": instance.id,
                "Service": instance.service_name,
                "Address": instance.host,
                "Port": instance.port,
                "Tags": instance.tags,
                "Meta": instance.metadata,
                "Weights": {"Passing": instance.weight, "Warning": 1},
                "EnableTagOverride": False,
                "CreateIndex": service.index,
                "ModifyIndex": service.index,
            }
            checks = [self._health_check_json(registered, usable=registered in service.healthy)]
            body.append({"Node": self._instance_node_json(registered), "Service": entry, "Checks": checks})
        return self._respond(body, service.index)

    async def _get_checks_in_state(self, request: web.Request) -> web.Response:
        await self._block_on_index(request, _ALL_SERVICES)
        state = request.match_info["state"]
        if state not in ("any", "passing", "warning", "critical"):
            raise BadRequest(f"{state!r} is not one of any, passing, warning, critical")

        checks = []
        for name in self._registry.names():
            service = self._registry.service(name)
            checks += [
                self._health_check_json(registered, usable=registered in service.healthy)
                for registered in self._filter_instances(request, service.instances)
            ]
        if state != "any":
            checks = [check for check in checks if check["Status"] == state]
        return self._respond(checks, self._registry.index)

    def _filter_instances(
        self, request: web.Request, instances: tuple[RegisteredInstance, ...]
    ) -> list[RegisteredInstance]:
        tags = set(request.query.getall("tag", []))
        return [
            registered
            for registered in instances
            if tags <= set(registered.instance.tags) and self._matches_node_meta(request, registered.host_name)
        ]

    def _matches_node_meta(self, request: web.Request, host: str) -> bool:
        required_labels = (label.partition(":") for label in request.query.getall("node-meta", []))
        return all(self._host_labels(host).get(key) == value for key, _, value in required_labels)

    # -- response formats

    def _host_labels(self, name: str) -> dict[str, str]:
        host = self._registry.hosts.get(name)
        return {} if host is None else host.roles.labels

    def _instance_node_json(self, registered: RegisteredInstance) -> dict[str, Any]:
        host = self._registry.hosts.get(registered.host_name)
        return self._node_json(registered.host_name, registered.instance.host if host is None else host.address)

    def _node_json(self, name: str, address: str) -> dict[str, Any]:
        return {
            "ID": _node_id(name),
            "Node": name,
            "Address": address,
            "Datacenter": self._datacenter,
            "TaggedAddresses": {"lan": address, "wan": address},
            "Meta": self._host_labels(name),
        }

    def _health_check_json(self, registered: RegisteredInstance, *, usable: bool) -> dict[str, Any]:
        instance = registered.instance
        return {
            "Node": registered.host_name,
            "CheckID": f"service:{instance.id}",
            "Name": f"Service {instance.service_name!r} check",
            "Status": "passing" if usable else "critical",
            "Notes": "" if registered.connected else "the agent of this host is silent",
            "Output": instance.maintenance or instance.health_status.error_message,
            "ServiceID": instance.id,
            "ServiceName": instance.service_name,
            "ServiceTags": instance.tags,
            "Type": instance.check.kind,
        }

    # -- blocking queries

    async def _query_service(self, request: web.Request) -> Service:
        name = request.match_info["name"]
        await self._block_on_index(request, name)
        return self._registry.service(name)

    async def _block_on_index(self, request: web.Request, name: str) -> None:
        """Validate the parameters that all queries share. If the client already has the current index, block until the
        index changes or the `wait` time is over. `name` is a service, or _ALL_SERVICES.
        """
        query = request.query
        datacenter = query.get("dc")
        if datacenter and datacenter != self._datacenter:
            raise BadRequest(f"there is no datacenter {datacenter!r} here")
        for parameter in _UNSUPPORTED_PARAMETERS:
            if query.get(parameter, "") not in ("", "default"):
                raise BadRequest(
                    f"the parameter {parameter!r} is not supported; 'tag' and 'node-meta' select instances"
                )

        index = query.get("index") or "0"
        wait_s = parse_duration_s(query.get("wait") or "0") or _DEFAULT_WAIT_S  # a wait of 0 also means the default
        if not (index.isascii() and index.isdecimal() and len(index) <= _INDEX_DIGITS_MAX):
            raise BadRequest("'index' must be a whole number")

        try:
            await wait_for_registry(self._agent)
        except Unavailable:
            raise web.HTTPInternalServerError(text="No cluster leader") from None

        current = self._registry.service(name).index if name else self._registry.index
        if int(index) == _consul_index(current):
            await self._registry.wait(name, current, min(wait_s, limits.FLEET_WAIT_S_MAX))

    def _respond(self, body: Any, index: int) -> web.Response:
        age_s = self._agent.age_s()
        headers = {
            "X-Consul-Index": str(_consul_index(index)),
            "X-Consul-KnownLeader": "true" if self._agent.has_registry and not self._agent.problems else "false",
            "X-Consul-LastContact": "0" if age_s == float("inf") else str(int(1000 * age_s)),
        }
        return web.Response(body=msgspec.json.encode(body), content_type="application/json", headers=headers)


def _consul_index(index: int) -> int:
    """Convert a registry index to a Consul index by adding 1. Registry indexes start at 0, which Consul's clients treat
    as "no index".
    """
    return index + 1


def parse_duration_s(text: str) -> float:
    """Parse a duration into seconds. `text` is in Go's format, such as 5m0s or 1.5s, or is a plain number of seconds.
    Raises BadRequest.
    """
    seconds = parse_with_units(f"{text}s" if text.isdecimal() else text)
    if seconds is None:
        raise BadRequest(f"{text[:32]!r} is not a duration, such as 30s, 5m0s or 120000ms")
    return seconds


def _node_id(name: str) -> str:
    """A stable UUID for a node, which Consul's clients expect."""
    return str(uuid.uuid5(uuid.NAMESPACE_DNS, name))
