"""Who calls an agent's HTTP API, and what that caller may register.

The agent asks the store with the credentials in the request's `Authorization` header, never with its own.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import structlog
from aiohttp import hdrs, web

from kvfleet import limits
from kvfleet.deploy.deployed_services import DeployedServices
from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.routes import route_from_metadata, route_from_spec
from kvfleet.registry.agent import Agent
from kvfleet.registry.rows import ServiceInstance
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, Forbidden, KvError, LocalError, Unauthenticated
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_BEARER: Final = "Bearer "
_OPTIONAL_CHECK_S: Final = 3.0  # less than clients wait for the agent


def caller_token(request: web.Request) -> str | None:
    """The request's token, if it has one. Raises Unauthenticated for other credentials."""
    header = request.headers.get(hdrs.AUTHORIZATION)
    if header is not None and not header.startswith(_BEARER):
        raise Unauthenticated("the agent accepts only tokens: Authorization: Bearer TOKEN ('kv token')")
    return None if header is None else header.removeprefix(_BEARER).strip()


class TrafficGuard:
    """Keeps the requests of a deployed service for those who may deploy it. Without auth that is everybody.

    An instance gets such requests if it has the service's name, or a route that HAProxy may prefer to the service's.
    Its registration is then refused. If it was there before the deployment, it is deregistered.
    """

    def __init__(
        self,
        client: AsyncClient,
        agent: Agent,
        deployed: DeployedServices,
        client_for_token: Callable[[str | None], AsyncClient],
    ) -> None:
        """`client` is the agent's own. `client_for_token` creates one for a caller."""
        self._client = client
        self._agent = agent
        self._deployed = deployed
        self._client_for_token = client_for_token
        self._tasks = Tasks("traffic guard", essential=True)

    async def start(self) -> None:
        """Start comparing the registered instances with the deployments."""
        self._tasks.start(self._run())

    async def stop(self) -> None:
        """Stop comparing. Idempotent."""
        await self._tasks.stop()

    async def admit(self, instance: ServiceInstance, token: str | None) -> set[str]:
        """Raises Forbidden unless the caller with `token` may register `instance`. Returns the services that this
        caller was found allowed to deploy.
        """
        # Programs repeat their registration every few seconds. That needs a check only if it brings the first login.
        if self._agent.is_registered(instance) and (token is None or self._agent.requested.get(instance.id)):
            return set()

        name = instance.service_name
        owners = self._owners(instance)
        for owner in sorted(owners):
            conflict = f"{name!r} is a deployed service"
            if owner != name:
                conflict = f"this route takes requests of the deployed service {owner!r}"
            try:
                await self._check(token, owner)
            except (Unauthenticated, Forbidden) as error:
                raise Forbidden(
                    f"{conflict}: choose another {'name' if owner == name else 'route'}, "
                    f"or log in as a user who may deploy it ({error})"
                ) from None
            except (KvError, LocalError) as error:  # not Unavailable, which clients would retry until they time out
                raise Forbidden(f"{conflict}, so the store must confirm the caller: {error}") from None

        # The instance of a user who may deploy its name is to stay when that happens.
        if token is not None and name not in owners:
            with suppress(KvError, LocalError, TimeoutError):
                await asyncio.wait_for(self._check(token, name), _OPTIONAL_CHECK_S)
                owners.add(name)
        return owners

    async def _check(self, token: str | None, name: str) -> None:
        async with self._client_for_token(token) as client:
            await Deployments(client).check(name)

    def _owners(self, instance: ServiceInstance) -> set[str]:
        """The deployed services whose requests `instance` would get."""
        name = instance.service_name
        services = self._deployed.services
        owners = {name} & services.keys()
        if not self._deployed.loaded or self._deployed.problem:  # the last known instances decide
            owners |= {name for member in self._agent.registry.service(name).instances if member.instance.is_deployed}

        if instance.metadata.get("route"):
            with suppress(BadRequest):  # HAProxy gets no invalid route
                route = route_from_metadata(instance.metadata)
                owners |= {
                    owner
                    for owner, service in services.items()
                    if service.routed_spec is not None and route.takes_requests_of(route_from_spec(service.routed_spec))
                }
        return owners

    def _conflicts(self) -> dict[str, set[str]]:
        """By instance id, the deployed services whose requests it gets although its caller may not deploy them."""
        requested = self._agent.requested
        conflicts = {
            instance.id: (self._owners(instance) & self._deployed.services.keys()) - requested[instance.id]
            for instance in self._agent.instances
            if instance.id in requested
        }
        return {instance_id: owners for instance_id, owners in conflicts.items() if owners}

    async def _run(self) -> None:
        tolerated: dict[str, set[str]] = {}  # the conflicts at the time when the store was found to have no auth
        while True:
            with suppress(KvError, LocalError, OSError):  # the agent reports an unreachable store, and a full disk
                if (conflicts := self._conflicts()) and conflicts != tolerated:
                    if (await self._client.auth_status())["enabled"]:
                        await self._deregister_conflicting()
                    else:
                        tolerated = conflicts
            await asyncio.sleep(limits.FLEET_RECONCILE_S)

    async def _deregister_conflicting(self) -> None:
        while conflicts := self._conflicts():  # anew after each wait, in which a caller may have logged in
            instance_id, owners = conflicts.popitem()
            problem = f"it takes requests of {', '.join(sorted(owners))}: register it as a user who may deploy that"
            log.warning("deregistered", instance=instance_id, problem=problem)
            await self._agent.deregister(instance_id)
