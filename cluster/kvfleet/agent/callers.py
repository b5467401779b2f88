"""Who calls an agent's HTTP API, and what that caller may register.

The agent asks the store with the credentials in the request's `Authorization` header, never with its own.
"""

from collections.abc import Callable
from typing import Final

from aiohttp import hdrs, web

from kvfleet.deploy.deployments import Deployments
from kvfleet.deploy.releases import services_table
from kvfleet.registry.registry import Registry
from kvstore.client import AsyncClient
from kvstore.errors import Forbidden, KvError, LocalError, Unauthenticated

_BEARER: Final = "Bearer "
_LOOKUP_TIMEOUT_S: Final = 1.0


def caller_token(request: web.Request) -> str | None:
    """The request's token, if it has one. Raises Unauthenticated for other credentials."""
    header = request.headers.get(hdrs.AUTHORIZATION)
    if header is not None and not header.startswith(_BEARER):
        raise Unauthenticated("the agent accepts only tokens: Authorization: Bearer TOKEN ('kv token')")
    return None if header is None else header.removeprefix(_BEARER).strip()


class DeployedNames:
    """Keeps the name of a deployed service for those who may deploy it, since each instance gets a share of its
    requests. Without auth that is everybody.
    """

    def __init__(
        self, client: AsyncClient, registry: Registry, client_for_token: Callable[[str | None], AsyncClient]
    ) -> None:
        """`client` is the agent's own. `client_for_token` creates one for a caller."""
        self._client = client
        self._registry = registry
        self._client_for_token = client_for_token

    async def check(self, request: web.Request, name: str) -> None:
        """Raises Forbidden unless the caller is known to be allowed an instance of `name`."""
        if not await self._is_deployed(name):
            return

        try:
            async with self._client_for_token(caller_token(request)) as client:
                await Deployments(client).check(name)
        except (Unauthenticated, Forbidden) as error:
            raise Forbidden(
                f"{name!r} is a deployed service: choose another name, or log in as a user who may deploy it ({error})"
            ) from None
        except (KvError, LocalError) as error:  # not Unavailable, which clients would retry until they time out
            raise Forbidden(f"{name!r} is a deployed service, so the store must confirm the caller: {error}") from None

    async def _is_deployed(self, name: str) -> bool:
        try:
            return (
                await self._client.get(services_table(self._client).key(name), timeout_s=_LOOKUP_TIMEOUT_S) is not None
            )
        except (KvError, LocalError):
            # Other names can be registered while the store is unreachable, so the last known instances decide.
            return any(member.instance.is_deployed for member in self._registry.service(name).instances)
