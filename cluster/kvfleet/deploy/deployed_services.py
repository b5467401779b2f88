"""An agent's in-memory view of the deployed services and their releases."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import structlog

from kvfleet.deploy.releases import (
    Release,
    Rollout,
    Service,
    ServiceSpec,
    find_release,
    release_key,
    rollouts_table,
    services_table,
    validate_spec,
)
from kvfleet.deploy.traffic import Traffic, release_number
from kvfleet.registry.registry import Registry
from kvstore.client import AsyncClient
from kvstore.client.tables import Cache
from kvstore.errors import BadRequest, Forbidden, KvError, LocalError
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_RETRY_S: Final = 1.0
_RETRY_AFTER_FORBIDDEN_S: Final = 60.0


class DeployedService(NamedTuple):
    """A deployed service and its relevant releases: the newest release, the last one that was deployed completely, and
    those that have running instances. Invalid releases are left out.
    """

    service: Service
    rollout: Rollout
    releases: Mapping[int, Release]

    @property
    def traffic(self) -> Traffic:
        """How requests are split between its releases."""
        return self.rollout.traffic or Traffic(0)

    @property
    def serving_spec(self) -> ServiceSpec | None:
        """The spec of the last release that was deployed completely. If there is none yet, the spec of the newest
        release.
        """
        release = self.releases.get(self.rollout.good or self.service.release)
        return None if release is None else release.spec

    @property
    def routed_spec(self) -> ServiceSpec | None:
        """The spec from which HAProxy takes the service's route. It is `serving_spec` if that has a route, and
        otherwise the spec of the newest release.
        """
        specs = (
            self.releases[number].spec
            for number in (self.rollout.good, self.service.release)
            if number in self.releases
        )
        return next((spec for spec in specs if spec.route), None)


class DeployedServices:
    """An in-memory view of the deployed services, which watches the store between `start` and `stop`. While the store
    is unreachable, `services` does not change.
    """

    def __init__(self, client: AsyncClient, registry: Registry) -> None:
        self.services: dict[str, DeployedService] = {}
        self.changes = 0
        """Grows whenever `services` changes."""
        self.loaded = False
        """Whether `services` has been loaded once, or the store has denied this agent access."""
        self.problem = ""

        self._client = client
        self._registry = registry
        self._services = services_table(client).cache()
        self._rollouts = rollouts_table(client).cache()
        # keyed by the service's creation revision and the release key
        self._releases: dict[tuple[int, str], Release | None] = {}
        self._changed = asyncio.Event()
        self._tasks = Tasks("deployed services", essential=True)

    async def start(self) -> None:
        """Start watching. Returns at once, whether or not the store is reachable."""
        for cache in (self._services, self._rollouts):
            cache.on_change(lambda _: self._changed.set())
        self._tasks.start(self._run())

    async def stop(self) -> None:
        """Stop watching. Idempotent."""
        await self._tasks.stop()
        await self._services.end()
        await self._rollouts.end()

    def running_releases(self, name: str) -> set[int]:
        """The numbers of the releases of the service `name` that have instances."""
        return {release_number(member.instance) for member in self._registry.service(name).instances}

    async def _run(self) -> None:
        unstarted: list[Cache[Any]] = [self._services, self._rollouts]
        while True:
            try:
                while unstarted:
                    await unstarted[0].begin()
                    del unstarted[0]

                self._changed.clear()
                await self._refresh()
                self.loaded = True
                self.problem = ""
                await self._changed.wait()
            except Forbidden as error:
                self.loaded = True
                self.problem = str(error)
                log.warning("cannot read deployed services", problem=self.problem)
                await asyncio.sleep(_RETRY_AFTER_FORBIDDEN_S)
            except KvError, LocalError:  # the agent reports that the store cannot be reached
                await asyncio.sleep(_RETRY_S)

    async def _refresh(self) -> None:
        services = {}
        used_keys = set()
        for name, entry in [*self._services.items()]:
            rollout = self._rollouts[name].row if name in self._rollouts else Rollout()
            releases = {}
            # The tokens of earlier releases are needed until their last instance has ended.
            earlier = {deployment.release for deployment in rollout.deployments} & self.running_releases(name)
            for number in {entry.row.release, rollout.good, *earlier} - {0}:
                key = (entry.created_revision, release_key(name, number))
                used_keys.add(key)
                if key not in self._releases:
                    self._releases[key] = await self._fetch_release(name, number)
                if (release := self._releases[key]) is not None:
                    releases[number] = release
            services[name] = DeployedService(entry.row, rollout, releases)

        self._releases = {key: self._releases[key] for key in used_keys}
        if services != self.services:
            self.services = services
            self.changes += 1

    async def _fetch_release(self, name: str, number: int) -> Release | None:
        """Read a release; None if it is missing or invalid. It can be invalid if it was written without `kv deploy`."""
        if (release := await find_release(self._client, release_key(name, number))) is not None:
            with suppress(BadRequest):
                validate_spec(name, release.spec)
                return release
        return None
