"""The check of deployed services. A store without any has no such check."""

from importlib.util import find_spec
from typing import TYPE_CHECKING

from kvcli.doctor.report import Finding, Outcome
from kvstore.errors import KvError, LocalError

if TYPE_CHECKING:
    from kvstore.client import AsyncClient


async def services(client: AsyncClient) -> Outcome | None:
    """Crashes, missing instances and skipped hosts. None without the platform, agents, or access to `fleet/`."""
    if find_spec("kvfleet") is None:
        return None

    try:
        if not [row async for row in client.scan(prefix="fleet/status/", limit=1)]:
            return None
        from kvfleet.deploy.overview import overview

        fleet = await overview(client)
    except KvError, LocalError:
        return None

    ready = sum(service.ready for service in fleet.services.values())
    wanted = sum(service.replicas for service in fleet.services.values())
    findings = [Finding("service", problem.detail, problem.remedy) for problem in fleet.problems]
    return Outcome(f"{len(fleet.services)} deployed, {ready} of {wanted} instances ready", findings)
