"""Hosts that are drained for maintenance: their instances move to other hosts, and some move back afterwards.

fleet/drain/HOST    written by an operator, read by the controller (`kvfleet.controller.rollout`, rule 9)
"""

from typing import Final

import msgspec

from kvfleet import limits
from kvfleet.deploy.releases import DRAINS, assignments_table, find_statuses
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.rows import hosts_table, validate_host_name
from kvstore.client import AsyncClient
from kvstore.client.tables import Table
from kvstore.errors import NotFound

_DRAIN_NOT_ENDED: Final = 0


class Drain(msgspec.Struct, frozen=True):
    """The record that a host is being emptied for maintenance. `ended_at_ms`: when the host was put back into service;
    0 until then.
    """

    ended_at_ms: int = _DRAIN_NOT_ENDED

    @property
    def active(self) -> bool:
        """Whether the drain is still in effect, so that the host should run no instances."""
        return self.ended_at_ms == _DRAIN_NOT_ENDED

    def is_returning(self, now_ms: int) -> bool:
        """Whether the drain ended so recently that instances should move back to the host."""
        return not self.active and now_ms - self.ended_at_ms < 1000 * limits.FLEET_REBALANCE_S


def drains_table(client: AsyncClient) -> Table[Drain]:
    """The table of drains, by host name."""
    return Table(client, DRAINS, Drain)


async def drain(client: AsyncClient, host: str) -> None:
    """Start moving the deployed instances of a host to other hosts. Raises NotFound, BadRequest."""
    if validate_host_name(host) not in await find_statuses(client):
        raise NotFound(f"no host {host!r} runs deployed services")
    await drains_table(client).put(host, Drain())


async def undrain(client: AsyncClient, host: str) -> None:
    """End the drain of a host, so that it runs instances again. Raises NotFound."""
    if await drains_table(client).update(validate_host_name(host), lambda _: Drain(wall_ms())) is None:
        raise NotFound(f"{host!r} is not drained")


async def remaining_instances(client: AsyncClient, host: str) -> list[str]:
    """The deployed instances that are assigned to a host, or are still stopping on it."""
    run = await assignments_table(client).get(host)
    status = (await find_statuses(client)).get(host)
    alive = await hosts_table(client).get(host) is not None

    assigned = () if run is None else run.row.tasks
    running = status.tasks if status is not None and alive else ()
    return sorted({*assigned, *running})
