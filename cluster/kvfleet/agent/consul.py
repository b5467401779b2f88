"""Consul's read API, for programs that discover services with it: agent, catalog and health, with blocking queries.

Writes (registrations, checks, keys, sessions) are not served: register with the agent's own API. A parameter that would
change the result and is not served is an error.
"""

import re
import uuid
from collections.abc import Iterable
from typing import Any, Final

import msgspec
from aiohttp import web

from kvfleet import limits
from kvfleet.agent.api import guard, wait_until_informed
from kvfleet.registry.agent import Agent
from kvfleet.registry.registry import Placed, Service
from kvstore.errors import BadRequest, Unavailable

_VERSION: Final = "1.15.0"  # the Consul version whose responses are imitated
_UNIT_S: Final = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0}
_DURATION_PART: Final = re.compile(rf"([0-9]{{1,12}}(?:\.[0-9]{{1,9}})?)({'|'.join(_UNIT_S)})")
_BOOLEANS: Final = dict.fromkeys(("", "1", "t", "true"), True) | dict.fromkeys(("0", "f", "false"), False)
_NOT_SERVED: Final = ("filter", "peer", "sameness-group", "ns", "partition")
_WAIT_S: Final = 300.0


class ConsulApi:
    """Consul's API for an agent's registry, as an aiohttp `application`."""

    def __init__(self, agent: Agent, datacenter: str, allowed_hosts: Iterable[str] = ()) -> None:
        self._agent = agent
        self._registry = agent.registry
        self._datacenter = datacenter
        self.application = web.Application(middlewares=[guard(agent, allowed_hosts)], handler_args={"access_log": None})
        self.application.add_routes(
            [
                web.get("/v1/agent/self", self._self),
                web.get("/v1/status/leader", self._leader),
                web.get("/v1/catalog/datacenters", self._datacenters),
                web.get("/v1/catalog/nodes", self._nodes),
                web.get("/v1/catalog/services", self._services),
                web.get("/v1/catalog/service/{name}", self._catalog),
                web.get("/v1/health/service/{name}", self._health),
                web.get("/v1/health/state/{state}", self._states),
            ]
        )

    async def _self(self, _request: web.Request) -> web.Response:
        name, address = self._agent.name, self._agent.address
        config = {
            "Datacenter": self._datacenter,
            "PrimaryDatacenter": self._datacenter,
            "NodeName": name,
            "NodeID": _id_of(name),
            "Server": False,
            "Version": _VERSION,
        }
        return self._respond({"Config": config, "Member": {"Name": name, "Addr": address, "Status": 1}}, 0)

    async def _leader(self, _request: web.Request) -> web.Response:
        return self._respond(f"{self._agent.address}:8300" if self._agent.informed else "", 0)

    async def _datacenters(self, _request: web.Request) -> web.Response:
        return self._respond([self._datacenter], 0)

    async def _nodes(self, request: web.Request) -> web.Response:
        await self._wait(request, "")
        hosts = [each for each in sorted(self._registry.hosts.items()) if self._has_meta(request, each[0])]
        return self._respond([self._node(name, host.address) for name, host in hosts], self._registry.index)

    async def _services(self, request: web.Request) -> web.Response:
        await self._wait(request, "")
        body = {
            name: sorted({tag for each in instances for tag in each.instance.tags})
            for name in self._registry.names()
            if (instances := self._select(request, self._registry.service(name).instances))
        }
        return self._respond(body, self._registry.index)

    async def _catalog(self, request: web.Request) -> web.Response:
        service = await self._service(request)
        body = []
        for each in self._select(request, service.instances):
            instance, node = each.instance, self._node_of(each)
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

    async def _health(self, request: web.Request) -> web.Response:
        """With `passing`, return the instances that the registry deems usable, which depends on more than
        their check.
        """
        service = await self._service(request)
        passing = _BOOLEANS.get(request.query.get("passing", "false").lower())
        if passing is None:
            raise BadRequest("'passing' is true or false")
        body = []
        for each in self._select(request, service.healthy if passing else service.instances):
            instance = each.instance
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
            checks = [self._check(each, usable=each in service.healthy)]
            body.append({"Node": self._node_of(each), "Service": entry, "Checks": checks})
        return self._respond(body, service.index)

    async def _states(self, request: web.Request) -> web.Response:
        await self._wait(request, "")
        wanted = request.match_info["state"]
        if wanted not in ("any", "passing", "warning", "critical"):
            raise BadRequest(f"{wanted!r} is none of any, passing, warning, critical")
        body = [
            self._check(each, usable=each in service.healthy)
            for name in self._registry.names()
            for service in (self._registry.service(name),)
            for each in self._select(request, service.instances)
        ]
        return self._respond([each for each in body if wanted in ("any", each["Status"])], self._registry.index)

    def _select(self, request: web.Request, instances: tuple[Placed, ...]) -> list[Placed]:
        tags = set(request.query.getall("tag", []))
        return [
            each for each in instances if tags <= set(each.instance.tags) and self._has_meta(request, each.host_name)
        ]

    def _has_meta(self, request: web.Request, host: str) -> bool:
        wanted = (each.partition(":") for each in request.query.getall("node-meta", []))
        return all(self._labels(host).get(key) == value for key, _, value in wanted)

    # -- response formats

    def _labels(self, name: str) -> dict[str, str]:
        host = self._registry.hosts.get(name)
        return {} if host is None or host.roles is None else host.roles.labels

    def _node_of(self, placed: Placed) -> dict[str, Any]:
        host = self._registry.hosts.get(placed.host_name)
        return self._node(placed.host_name, placed.instance.host if host is None else host.address)

    def _node(self, name: str, address: str) -> dict[str, Any]:
        return {
            "ID": _id_of(name),
            "Node": name,
            "Address": address,
            "Datacenter": self._datacenter,
            "TaggedAddresses": {"lan": address, "wan": address},
            "Meta": self._labels(name),
        }

    def _check(self, placed: Placed, *, usable: bool) -> dict[str, Any]:
        instance = placed.instance
        return {
            "Node": placed.host_name,
            "CheckID": f"service:{instance.id}",
            "Name": f"Service {instance.service_name!r} check",
            "Status": "passing" if usable else "critical",
            "Notes": "" if placed.connected else "the agent of this host is silent",
            "Output": instance.maintenance or instance.health_status.error_message,
            "ServiceID": instance.id,
            "ServiceName": instance.service_name,
            "ServiceTags": instance.tags,
            "Type": instance.check.kind,
        }

    # -- blocking queries

    async def _service(self, request: web.Request) -> Service:
        name = request.match_info["name"]
        await self._wait(request, name)
        return self._registry.service(name)

    async def _wait(self, request: web.Request, name: str) -> None:
        """Checks the parameters that all queries share, and blocks if the client has the current index."""
        query = request.query
        if (dc := query.get("dc") or self._datacenter) != self._datacenter:
            raise BadRequest(f"there is no datacenter {dc!r} here")
        if unserved := [each for each in _NOT_SERVED if query.get(each, "") not in ("", "default")]:
            raise BadRequest(f"the parameter {unserved[0]!r} is not supported; 'tag' and 'node-meta' select instances")
        index, wait_s = query.get("index") or "0", duration_s(query.get("wait") or "0") or _WAIT_S
        if not (index.isascii() and index.isdecimal() and len(index) <= 20):
            raise BadRequest("'index' is a whole number")
        try:
            await wait_until_informed(self._agent)
        except Unavailable:
            raise web.HTTPInternalServerError(text="No cluster leader") from None
        current = self._registry.service(name).index if name else self._registry.index
        if int(index) == _consul_index(current):
            await self._registry.wait(name, current, min(wait_s, limits.FLEET_WAIT_S_MAX))

    def _respond(self, body: Any, index: int) -> web.Response:
        age_s = self._agent.age_s()
        headers = {
            "X-Consul-Index": str(_consul_index(index)),
            "X-Consul-KnownLeader": "true" if self._agent.informed and not self._agent.problems else "false",
            "X-Consul-LastContact": "0" if age_s == float("inf") else str(int(1000 * age_s)),
        }
        return web.Response(body=msgspec.json.encode(body), content_type="application/json", headers=headers)


def _consul_index(index: int) -> int:
    """Consul's clients treat 0 as no index, and the registry's index is 0 before the first change."""
    return index + 1


def duration_s(text: str) -> float:
    """A duration as Go writes it, such as 5m0s or 1.5s, or a number of seconds. Raises BadRequest."""
    if text.isascii() and text.isdecimal():
        text += "s"
    if _DURATION_PART.sub("", text):
        raise BadRequest(f"{text[:32]!r} is not a duration, such as 30s, 5m0s or 120000ms")
    return sum(float(number) * _UNIT_S[unit] for number, unit in _DURATION_PART.findall(text))


def _id_of(name: str) -> str:
    """A stable UUID for a node, which Consul's clients expect."""
    return str(uuid.uuid5(uuid.NAMESPACE_DNS, name))
