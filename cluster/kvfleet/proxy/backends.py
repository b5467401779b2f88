"""Builds the HAProxy backend for a service in the registry.

1. If all instances of a service fail their agents' checks, they stay in the backend, and HAProxy's own checks decide
   which of them get requests.
2. HAProxy has one check for a whole backend. While the instances have different checks, as in a deployment that changes
   the check's path, HAProxy only tests that it can connect. Each instance's agent still runs the instance's own check.
"""

import asyncio
import ipaddress
import re
import socket
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from typing import Final

from kvfleet import limits
from kvfleet.deploy.deployed_services import DeployedService
from kvfleet.deploy.releases import DeploymentStatus
from kvfleet.deploy.routes import Route, route_from_metadata, route_from_spec
from kvfleet.deploy.traffic import Traffic, release_number, weights
from kvfleet.proxy.haproxy_config import Server
from kvfleet.registry.checks import Probe, probe_for
from kvfleet.registry.registry import Service
from kvfleet.registry.rows import URL_PATH, Check, ServiceInstance, validate_instance
from kvstore.errors import BadRequest
from kvstore.util.tasks import Tasks

_HOST_ADDRESS_PATTERN: Final = re.compile(r"[A-Za-z0-9._:-]+")
_SHA256_HEX_PATTERN: Final = re.compile(r"[0-9a-f]{64}")

BackendMembers = dict[Server, ServiceInstance]
"""The servers of a backend, each with its instance."""


def _is_valid_instance(instance: ServiceInstance) -> bool:
    """Whether an instance is safe to write into HAProxy's configuration. It is validated again here because another
    host has written it, and a line break in its name or address would inject a configuration line.
    """
    try:
        validate_instance(instance)
    except BadRequest:
        return False
    return _HOST_ADDRESS_PATTERN.fullmatch(instance.host) is not None


def _belongs_in_backend(instance: ServiceInstance) -> bool:
    """Whether an instance belongs in its service's backend: it must be valid and, if it is deployed, have a route.
    While a deployment adds or removes the route, only some instances have one.
    """
    return _is_valid_instance(instance) and (not instance.is_deployed or "route" in instance.metadata)


def route_from_instances(service: Service) -> Route | None:
    """The route in the metadata of the service's newest instance that has a route. None if no instance has a route, or
    if that route is invalid.
    """
    routed = [registered.instance for registered in service.instances if registered.instance.metadata.get("route")]
    newest = max(filter(_is_valid_instance, routed), key=lambda instance: instance.created_at_ms, default=None)
    if newest is None:
        return None
    try:
        return route_from_metadata(newest.metadata)
    except BadRequest:
        return None


def current_route(service: Service, deployed: DeployedService | None) -> Route | None:
    """A service's current route, if any. For a deployed service it comes from the release.

    The route is kept while the service has no instances, because otherwise its requests would go to a service with a
    broader route. The route of a service's first release takes effect only when its first instance appears.
    """
    if deployed is None or not deployed.releases:
        return route_from_instances(service)

    has_served = deployed.rollout.good and deployed.routed_spec is deployed.serving_spec
    if deployed.routed_spec is None or not (service.instances or has_served):
        return None

    route = route_from_spec(deployed.routed_spec)
    if route.balance == "leastconn" and deployed.traffic.candidate:
        # Among idle servers, leastconn ignores the weights, which give the new release its share.
        return route._replace(balance="roundrobin")
    return route


def caller_tokens(services: Mapping[str, DeployedService], running: Callable[[str], Collection[int]]) -> dict[str, str]:
    """Map the SHA-256 hash of each valid caller token to the service that it identifies. `running` returns the releases
    of a service that have instances.
    """
    tokens = {}
    for name, deployed in sorted(services.items()):
        current = {deployed.rollout.good, deployed.service.release}
        if deployed.rollout.deployments and deployed.rollout.latest.status is DeploymentStatus.FAILED:
            current.discard(deployed.rollout.latest.release)

        for number, release in sorted(deployed.releases.items()):
            if _SHA256_HEX_PATTERN.fullmatch(release.token_sha256) and (number in current or number in running(name)):
                tokens[release.token_sha256] = name
    return tokens


def backend_members(service: Service, route: Route, resolve: Callable[[str], str | None]) -> BackendMembers:
    """The servers of a service's backend: the instances that get requests, and those that are draining. If no instance
    is healthy, all instances that have been checked are included, and HAProxy's own checks decide. `resolve` returns
    the IP address of a host.
    """
    valid = [registered.instance for registered in service.instances if _belongs_in_backend(registered.instance)]
    ready = [registered.instance for registered in service.healthy if _belongs_in_backend(registered.instance)]
    if not ready:  # rule 1; `since_ms` is 0 while nothing is known of an instance's health
        ready = [instance for instance in valid if not instance.maintenance and instance.health_status.since_ms]

    draining = [instance for instance in valid if instance.maintenance]
    drain_state = "maint" if route.sticky else "drain"  # a server in "drain" still gets clients that have its cookie

    # The ready instances come last, so that one replaces a draining instance at the same address.
    by_address: dict[tuple[str, int], tuple[Server, ServiceInstance]] = {}
    for state, instances in ((drain_state, draining), ("ready", ready)):
        for instance in instances:
            if (address := resolve(instance.host)) is not None:
                by_address[address, instance.port] = Server(address, instance.port, instance.weight, state), instance
    return dict(by_address.values())


def with_traffic_weights(members: BackendMembers, traffic: Traffic, route: Route) -> BackendMembers:
    """A copy of `members` with the server weights adjusted, so that each release gets its share of the requests."""
    releases = {server: release_number(instance) for server, instance in members.items() if server.state == "ready"}
    ready_weights = weights(traffic, [(release, server.weight) for server, release in releases.items()])
    new_weights = dict(zip(releases, ready_weights, strict=True))

    weighted = {}
    for server, instance in members.items():
        weight = new_weights.get(server, server.weight)
        state = server.state
        # A sticky cookie overrides a weight of 0, so such a server is disabled, unless no client can have its cookie.
        loses_its_weight = server.weight and not weight
        if route.sticky and loses_its_weight:
            has_had_requests = releases[server] != traffic.candidate or traffic.share != 0
            if has_had_requests:
                state = "maint"
        weighted[server._replace(weight=weight, state=state)] = instance
    return weighted


def common_health_check(instances: Iterable[ServiceInstance]) -> Probe:
    """The single health check that HAProxy uses for all these instances. It is their HTTP check if they all have the
    same one, and otherwise a TCP connection attempt.
    """
    probes = {probe_for(instance) for instance in instances}
    timeout_s = max((probe.timeout_s for probe in probes), default=Check().timeout_s)
    requests = {(probe.path, probe.host) for probe in probes}
    if len(requests) == 1:
        path, host = requests.pop()
        # The path is written into HAProxy's configuration, so it may have only the characters of a path, and "?".
        if host and URL_PATH.fullmatch(path.replace("?", "/")):
            return Probe(path, host, timeout_s)
    return Probe(path="", host="", timeout_s=timeout_s)


class Resolver:
    """Resolves the host names of instances to IP addresses, because HAProxy's runtime API does not accept names. A name
    that stops resolving keeps its last address.
    """

    def __init__(self) -> None:
        self.changes = 0  # grows whenever a name gets a new address
        self._addresses: dict[str, str] = {}
        self._tasks = Tasks("resolver", essential=True)
        self._lookups: dict[str, asyncio.Task[None]] = {}
        self._used: set[str] = set()  # the names asked for since their last lookup; the lookups of others end

    def resolve(self, host: str) -> str | None:
        """The IP address of `host`. Never blocks: None until the name has been resolved in the background."""
        with suppress(ValueError):
            return str(ipaddress.ip_address(host))

        self._used.add(host)
        if host not in self._lookups:
            self._lookups[host] = self._tasks.start(self._keep_resolving(host))
        return self._addresses.get(host)

    async def close(self) -> None:
        """Cancel the background lookups."""
        await self._tasks.stop()

    async def _keep_resolving(self, host: str) -> None:
        while host in self._used:
            self._used.discard(host)
            with suppress(OSError, ValueError):  # ValueError: not a name
                results = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
                # IPv4 first: most services listen at 0.0.0.0.
                ipv4_first = sorted(results, key=lambda result: result[0] != socket.AF_INET)
                addresses = [str(socket_address[0]) for *_, socket_address in ipv4_first]
                if self._addresses.get(host) not in addresses:
                    self._addresses[host] = addresses[0]
                    self.changes += 1
            await asyncio.sleep(limits.FLEET_RESOLVE_S)

        self._addresses.pop(host, None)
        del self._lookups[host]
