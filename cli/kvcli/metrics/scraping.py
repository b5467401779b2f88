"""Collect every node's view of the cluster (`/v1/cluster`) and its metrics.

One endpoint is enough: the other members are discovered from its response.
"""

import asyncio
import time
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from kvcli.connection.credentials import Credentials
from kvcli.metrics.metrics_text import Samples, read
from kvstore.errors import KvError, LocalError

if TYPE_CHECKING:
    from kvcli.connection.settings import Settings
    from kvstore.client import AsyncClient
    from kvstore.model.results import ClusterView

_SCRAPE_S_MAX: Final = 2.0


@dataclass(frozen=True, slots=True)
class Scrape:
    """The responses of one endpoint. `name` is the node that sent the metrics, or without them the view, if any; `at`
    is the monotonic time of the response; `given` is false for an endpoint that was discovered.
    """

    endpoint: str
    name: str | None
    view: ClusterView | Exception
    metrics: Samples | Exception
    at: float = 0.0
    given: bool = True


class Scraper:
    """Keeps a client for each node from one round to the next."""

    def __init__(self, chosen: Settings, credentials: Credentials) -> None:
        self._settings = chosen
        self._credentials = credentials
        self.timeout_s = min(chosen.timeout_s, _SCRAPE_S_MAX)
        self._clients: dict[str, AsyncClient] = {}

    async def close(self) -> None:
        """Close all connections."""
        for client in self._clients.values():
            await client.close()
        self._clients.clear()

    async def round(self) -> list[Scrape]:
        """Scrape every node that can be discovered; the given endpoints come first."""
        scrapes = list(await asyncio.gather(*map(self._scrape, self._settings.endpoints)))

        scraped_names = {scrape.name for scrape in scrapes}
        names_by_endpoint: dict[str, str] = {}
        for view in [scrape.view for scrape in scrapes if not isinstance(scrape.view, Exception)]:
            names_by_endpoint |= {
                member.http: member.name for member in view.members if member.http and member.reachable
            }
        new_endpoints = [
            endpoint
            for endpoint, name in names_by_endpoint.items()
            if name not in scraped_names and endpoint not in self._settings.endpoints
        ]

        discovered = await asyncio.gather(*map(self._scrape, new_endpoints))
        return [*scrapes, *(replace(scrape, given=False) for scrape in discovered)]

    async def _scrape(self, endpoint: str) -> Scrape:
        client = self._clients.get(endpoint)
        if client is None:
            client = self._settings.client(
                (endpoint,), timeout_s=self.timeout_s, credentials=self._credentials, sessions=False
            )
            self._clients[endpoint] = client

        try:
            view = await client.cluster()
        except (KvError, LocalError) as error:
            return Scrape(endpoint, None, error, error)
        try:
            text = await client.metrics()
            at = time.monotonic()
            samples = read(text)
        except (KvError, LocalError, ValueError) as error:
            return Scrape(endpoint, view.node, view, error)

        # Behind a load balancer, the view and the metrics may come from different nodes.
        name = next((labels["node"] for labels, _ in samples.rows("kv_node_info")), view.node)
        return Scrape(endpoint, name, view, samples, at)
