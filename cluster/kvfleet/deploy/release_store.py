"""Writes the new releases of a deployment in one transaction, and reads the existing releases that they derive from.

A release group holds the releases of one deployment, by service name. It has either one service, or all services of an
application (`kvfleet.deploy.applications`). The group's first service is its owner: the settings, the encryption key
and the code bundles are stored under the owner's name.
"""

import getpass
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from kvfleet import limits
from kvfleet.build import bundles
from kvfleet.deploy.changes import describe
from kvfleet.deploy.compatibility import features_added_after_v0_6, require_agent_version
from kvfleet.deploy.configuration import (
    Configuration,
    configurations_table,
    has_secrets,
    service_keys_table,
    token_sha256,
)
from kvfleet.deploy.releases import (
    DeploymentStatus,
    Release,
    Rollout,
    Service,
    ServiceSpec,
    desired_replicas,
    find_release,
    find_statuses,
    release_key,
    releases_table,
    rollouts_table,
    service_row_for,
    services_table,
    with_scaling_range,
    with_serving_replicas,
)
from kvfleet.registry.checks import truncate_line, wall_ms
from kvfleet.registry.rows import hosts_table, instances_table, parse_routes
from kvstore import limits as store_limits
from kvstore.client import AsyncClient, txn
from kvstore.client.tables import Entry, NotARow
from kvstore.errors import BadRequest, Forbidden, NotFound, PreconditionFailed

ReleaseGroup = Mapping[str, Release]

CONCURRENT_CHANGE_MESSAGE: Final = "{} was changed concurrently; check its current state and try again"
NOT_DEPLOYED_MESSAGE: Final = "no service {!r} is deployed"
DELETIONS_PER_TXN_MAX: Final = 50  # in one transaction, which has a limited number of steps

_STILL_STOPPING_MESSAGE: Final = (
    "{} was removed, and its instances are still stopping; deploy it when they have stopped"
)
_FAILED_STATUSES: Final = (DeploymentStatus.ROLLBACK, DeploymentStatus.FAILED)


class SecretReader(NamedTuple):
    """A host that may read a service's secrets. `current_key`: the host's current public key. `trusted_key`: the public
    key that the host had when it was last granted access.
    """

    current_key: str
    trusted_key: str


class NewSettings(NamedTuple):
    """A new version of a service's settings. The comparisons (`compare`) and `steps` that store it are added to the
    transaction that writes the releases that use it.
    """

    configuration: Configuration
    compare: Sequence[txn.Comparison]
    steps: Sequence[txn.Step]


class ReleaseStore:
    """Reads and writes the services, releases, rollouts and settings in the store, through one client."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self.services = services_table(client)
        self.releases = releases_table(client)
        self.rollouts = rollouts_table(client)
        self.configurations = configurations_table(client)
        self.keys = service_keys_table(client)

    # -- reading

    async def service(self, name: str) -> Entry[Service]:
        """The row of a deployed service. Raises NotFound."""
        if (entry := await self.services.get(name)) is None:
            raise NotFound(NOT_DEPLOYED_MESSAGE.format(name))
        return entry

    async def rollout(self, name: str) -> Rollout:
        """A service's rollout; an empty one before its first deployment has started."""
        entry = await self.rollouts.get(name)
        return Rollout() if entry is None else entry.row

    async def release(self, name: str, number: int) -> Release:
        """A release, by its number. Raises NotFound, NotARow."""
        if (entry := await self.releases.get(release_key(name, number))) is None:
            raise NotFound(f"{name} has no release {number}")
        return entry.row

    async def newest_release(self, name: str) -> Release | None:
        """The newest release; None if the service is not deployed, or that release cannot be read."""
        entry = await self.services.get(name)
        return None if entry is None else await find_release(self._client, release_key(name, entry.row.release))

    async def all_services(self) -> dict[str, tuple[Service, Rollout]]:
        """Every service with its rollout."""
        rollouts = {entry.key: entry.row async for entry in self.rollouts.scan()}
        return {entry.key: (entry.row, rollouts.get(entry.key, Rollout())) async for entry in self.services.scan()}

    async def settings_versions(self, owner: str) -> dict[int, Configuration]:
        """All retained versions of the settings of the service `owner`, by version number, the newest last."""
        rows = {_release_number(entry.key): entry.row async for entry in self.configurations.scan(f"{owner}/")}
        return dict(sorted(rows.items()))

    async def base_release(self, name: str) -> Release:
        """The release from which the service's next release is derived: the newest release or, if that has failed, the
        one that is serving. Its spec is updated to the currently desired number of instances. Raises NotFound, NotARow.
        """
        number, service, rollout = await self._base_release_rows(name)
        return with_desired_replicas(await self.release(name, number), service, rollout)

    async def base_release_number(self, name: str) -> int:
        """The number of the service's `base_release`. Raises NotFound, NotARow."""
        return (await self._base_release_rows(name))[0]

    async def _base_release_rows(self, name: str) -> tuple[int, Service, Rollout]:
        """Return the number of the service's `base_release`, and the service and rollout rows that determine its number
        of instances. Raises NotFound, NotARow.
        """
        service = (await self.service(name)).row
        rollout = await self.rollout(name)
        failed = any(
            each.release == service.release and each.status in _FAILED_STATUSES for each in rollout.deployments
        )
        if failed and rollout.good:
            return rollout.good, with_serving_replicas(service, rollout), rollout
        return service.release, service, rollout

    async def can_skip_release_command(self, name: str) -> bool:
        """Whether redeploying the service's current releases may skip the release command. Raises NotFound, NotARow."""
        owner = await self.settings_owner(name)
        number = (await self.service(owner)).row.release
        rollout = await self.rollout(owner)
        status = next((each.status for each in rollout.deployments if each.release == number), DeploymentStatus.PENDING)
        due = status is DeploymentStatus.PENDING or (status in _FAILED_STATUSES and not rollout.good)
        return not due or (await self.base_release(owner)).repeated

    async def settings_owner(self, name: str) -> str:
        """The name under which the settings of the service `name` are stored: the first service of its application, or
        `name` itself for a standalone service.
        """
        with suppress(NotFound, NotARow):
            return (await self.base_release(name)).owner(name)
        return name

    async def current_release_group(self, name: str) -> dict[str, Release]:
        """The service's `base_release` and the releases that were deployed together with it, by service name. Raises
        NotFound, NotARow.
        """
        owner = await self.settings_owner(name)
        return await self.release_group(owner, await self.base_release(owner))

    async def current_release_group_or_empty(self, name: str) -> dict[str, Release]:
        """Like `current_release_group`, but returns an empty group if the service is new, or if its release was deleted
        or damaged.
        """
        with suppress(NotFound, NotARow):
            return await self.current_release_group(name)
        return {}

    async def release_group(self, name: str, release: Release) -> dict[str, Release]:
        """Return `release` and the other releases of its application that were deployed together with it, by service
        name. Each spec is updated to the currently desired number of instances. Services that have since left the
        application are omitted. Raises NotFound, NotARow.
        """
        owner, group = release.owner(name), {}
        for member in sorted(release.members or [name], key=lambda each: each != owner):
            if member == name or await self.settings_owner(member) == owner:
                own = release if member == name else await self.release(member, release.members[member])
                group[member] = own
                with suppress(NotFound, NotARow):
                    _, service, rollout = await self._base_release_rows(member)
                    group[member] = with_desired_replicas(own, service, rollout)
        return group

    async def secret_readers(self, owner: str, group: ReleaseGroup) -> dict[str, SecretReader]:
        """The hosts that may read the secrets of `owner`, by name. These are the hosts that have a public key, and may
        run at least one service of `group`. An empty `group` stands for the service `owner` alone.
        """
        trusted_keys: dict[str, str] = {}
        if await self.services.get(owner) is not None:
            key, newest = await self.keys.get(owner), await self.newest_release(owner)
            trusted_keys = ({} if key is None else key.row.readers) | ({} if newest is None else newest.readers)

        # Without `readers`, a host does not refuse a release merely because it cannot read the secrets yet.
        releases = {name: msgspec.structs.replace(release, readers={}) for name, release in group.items()}
        releases = releases or {owner: Release(ServiceSpec(), 0)}
        return {
            host: SecretReader(status.public_key, trusted_keys.get(host, status.public_key))
            for host, status in (await find_statuses(self._client)).items()
            if status.public_key and not all(status.refuses(host, name, release) for name, release in releases.items())
        }

    # -- writing

    async def write(
        self,
        group: ReleaseGroup,
        *,
        settings: NewSettings | None = None,
        archive: bytes = b"",
        trusted: str = "",
        cause: str = "",
        repeated: bool = False,
        promoted: bool = False,
    ) -> dict[str, int]:
        """Store the releases of `group` under their next numbers, make them the desired releases, and return the
        numbers. Raises BadRequest, PreconditionFailed.

        `archive`: the content of a new bundle.
        `trusted`: a host whose new public key is accepted.
        `cause`: why earlier releases are being redeployed.
        `repeated`: skip the release command.
        `promoted`: skip the canary or blue-green trial.
        """
        owner, first = next(iter(group.items()))
        before, replaced = (
            {name: await self.services.get(name) for name in group},
            await self.current_release_group_or_empty(owner),
        )
        await self._validate_release_group(group, replaced)
        configuration = await self._read_configuration(owner, first) if settings is None else settings.configuration
        readers = await self.secret_readers(owner, group) if has_secrets(configuration) else {}
        numbers = await self._next_release_numbers(before)
        shared = {
            "created_at_ms": wall_ms(),
            "readers": {
                host: each.current_key if host == trusted else each.trusted_key for host, each in readers.items()
            },
            "deployed_by": await self._deploying_user(),
            "members": numbers if first.app else {},
            "repeated": repeated,
        }
        compare, steps = ([], []) if settings is None else ([*settings.compare], [*settings.steps])
        for name, release in group.items():
            change = await self._describe_change(owner, replaced.get(name), release, configuration, cause)
            token = token_sha256(configuration) if name == owner else ""  # an application calls others by its name
            written = msgspec.structs.replace(release, change=change, token_sha256=token, **shared)
            compare += self._service_unchanged_comparisons(name, before[name])
            steps += await self._release_write_steps(name, numbers[name], written, before[name], promoted)
        steps += await self._cleanup_steps(numbers, first, with_settings=settings is not None)
        if first.bundle is not None:
            if archive:
                await bundles.upload(self._client, owner, first.bundle, archive)
            compare.append(bundles.is_stored_condition(owner, first.bundle))
        if not (await self._client.txn(compare, steps)).succeeded:
            for name in group:
                if before[name] is None and await self.is_being_removed(name):
                    raise PreconditionFailed(_STILL_STOPPING_MESSAGE.format(name))
            raise PreconditionFailed(CONCURRENT_CHANGE_MESSAGE.format(owner))
        return numbers

    async def is_being_removed(self, name: str) -> bool:
        """Whether a service was removed, and its instances are still ending."""
        only_rollout_remains = txn.exists(self.rollouts.key(name)), ~txn.exists(self.services.key(name))
        return (await self._client.txn(only_rollout_remains)).succeeded

    async def _validate_release_group(self, group: ReleaseGroup, replaced: ReleaseGroup) -> None:
        """Check that the releases in `group` may replace those in `replaced`. This checks the number of services, that
        all agents support the features used, application membership, and route conflicts. Raises BadRequest.
        """
        owner = next(iter(group))
        if len(group) > limits.FLEET_APP_SERVICES_MAX:
            raise BadRequest(f"an application has at most {limits.FLEET_APP_SERVICES_MAX} services")

        for name, release in group.items():
            if features := features_added_after_v0_6(release):
                await require_agent_version(self._client, *max(features.items(), key=lambda feature: feature[1]))
            if (other := await self.settings_owner(name)) not in (name, owner):
                raise BadRequest(
                    f"{name!r} is a service of the application {other!r}: deploy it with that, or remove it"
                )
            if name != owner and other == name and len(await self.current_release_group_or_empty(name)) > 1:
                raise BadRequest(f"{name!r} is the first service of an application, and has to stay the first")

        if missing := [name for name in replaced if name not in group]:
            raise BadRequest(
                f"{missing[0]!r} is a service of {owner!r} and would be left behind: "
                f"include it, or remove it first with 'kv deploy remove {missing[0]}'"
            )
        moved = [name for name in group if name not in replaced or replaced[name].spec.route != group[name].spec.route]
        if routed := [name for name in moved if group[name].spec.route]:
            routes = [each for each in await self._routes_in_use() if each[0] not in group]
            routes += [(name, release.spec.route) for name, release in group.items()]
            for name in routed:
                _check_route_is_free(name, group[name].spec.route, routes)

    async def _routes_in_use(self) -> list[tuple[str, str]]:
        """All (service, route) pairs in use, taken from registered instances, serving releases and releases that are
        being deployed.
        """
        routes = [
            (instance.service_name, instance.metadata.get("route", ""))
            async for entry in instances_table(self._client).scan()
            for instance in entry.row.instances
            if "release" not in instance.metadata
        ]

        for name, (service, rollout) in (await self.all_services()).items():
            failed = {
                deployment.release for deployment in rollout.deployments if deployment.status is DeploymentStatus.FAILED
            }
            keys = [release_key(name, number) for number in {rollout.good, service.release} - failed - {0}]
            releases = [await find_release(self._client, key) for key in keys]
            routes += [(name, release.spec.route) for release in releases if release is not None]
        return routes

    async def _read_configuration(self, owner: str, release: Release) -> Configuration | None:
        entry = await self.configurations.get(release_key(owner, release.config)) if release.config else None
        return None if entry is None else entry.row

    async def _describe_change(
        self, owner: str, replaced: Release | None, release: Release, configuration: Configuration | None, cause: str
    ) -> str:
        if replaced is None:
            return cause or "first release"
        difference = describe(replaced, release, await self._read_configuration(owner, replaced), configuration)
        if not cause and not difference:
            return "no change" if (await self.rollout(owner)).good else "first release, again"
        return truncate_line(": ".join(filter(None, (cause, difference))))

    async def _deploying_user(self) -> str:
        """The name of the user who is deploying: the user that the client is authenticated as or, without
        authentication, the login name on this machine.
        """
        with suppress(NotFound, Forbidden):
            if user := (await self._client.auth_status()).get("user"):
                return str(user)
        with suppress(OSError, KeyError):
            return getpass.getuser()
        return ""

    async def _next_release_numbers(self, services: Mapping[str, Entry[Service] | None]) -> dict[str, int]:
        """The next release number of each service. It is also higher than any release that a host is running, because
        after a restore hosts may run releases that the store has lost.
        """
        alive = {entry.key async for entry in hosts_table(self._client).scan()}
        statuses = [status for host, status in (await find_statuses(self._client)).items() if host in alive]

        highest = {name: 0 if entry is None else entry.row.release for name, entry in services.items()}
        for task in (task for status in statuses for task in status.tasks.values() if task.service_name in highest):
            highest[task.service_name] = max(highest[task.service_name], task.release)
        return {name: number + 1 for name, number in highest.items()}

    def _service_unchanged_comparisons(self, name: str, before: Entry[Service] | None) -> list[txn.Comparison]:
        if before is None:
            return [~txn.exists(self.services.key(name)), ~txn.exists(self.rollouts.key(name))]
        return [self.services.unchanged(before)]

    async def _release_write_steps(
        self, name: str, number: int, release: Release, before: Entry[Service] | None, promoted: bool
    ) -> list[txn.Step]:
        if len(msgspec.json.encode(release)) > store_limits.VALUE_BYTES_MAX:
            raise BadRequest("the release is too large: it has too many packages, or too long a command")

        rollout = await self.rollout(name)
        serving = Service(0, 0) if before is None else with_serving_replicas(before.row, rollout)
        service = msgspec.structs.replace(
            service_row_for(number, release.spec, desired_replicas(serving.started(), rollout)),
            held_range=(serving.min_replicas, serving.max_replicas),
            promoted=number if promoted else 0,
            stopped=serving.stopped,
        )
        return [self.releases.step(release_key(name, number), release), self.services.step(name, service)]

    async def _cleanup_steps(
        self, numbers: Mapping[str, int], new_release: Release, *, with_settings: bool
    ) -> list[txn.Step]:
        """Transaction steps that delete old releases, and the bundles that only those releases used.

        With `with_settings`, versions of the settings that no remaining release uses are deleted too; this needs
        permission to delete settings. The newest version is always kept, so that no version number is reused.
        """
        owner, keys = next(iter(numbers)), list[bytes]()
        kept: list[Release] = []
        for name, number in reversed([*numbers.items()]):  # the owner last
            if number <= limits.FLEET_RELEASES_KEPT and new_release.bundle is None:
                continue
            stored = await self._stored_releases(name)
            old = _outdated_releases(stored | {number: new_release}, (await self.rollout(name)).good)
            keys[:0] = [self.releases.key(release_key(name, each)) for each in old]
            kept = (
                [new_release, *(release for each, release in stored.items() if each not in old)]
                if name == owner
                else []
            )
        if not kept:
            return [txn.Delete(key) for key in keys[:DELETIONS_PER_TXN_MAX]]
        if with_settings:
            unused = [*await self.settings_versions(owner)][:-1]
            unused = [number for number in unused if number not in {release.config for release in kept}]
            keys += [self.configurations.key(release_key(owner, number)) for number in unused]
        digests = {release.bundle.digest for release in kept if release.bundle is not None}
        return [
            *map(txn.Delete, keys[:DELETIONS_PER_TXN_MAX]),
            *await bundles.deletion_steps(self._client, owner, digests),
        ]

    async def _stored_releases(self, name: str) -> dict[int, Release]:
        """The stored releases of a service, by number. Releases that cannot be decoded are skipped."""
        stored = {}
        async for key, record in self._client.scan(prefix=self.releases.key(f"{name}/")):
            with suppress(NotARow, ValueError):
                stored[_release_number(key.decode())] = self.releases.entry(key, record).row
        return stored


def with_desired_replicas(release: Release, service: Service, rollout: Rollout) -> Release:
    """A copy of `release` with the instance count and scaling range from `service` and `rollout`."""
    spec = msgspec.structs.replace(
        with_scaling_range(release.spec, service), replicas=desired_replicas(service.started(), rollout)
    )
    return msgspec.structs.replace(release, spec=spec)


def _release_number(key: str) -> int:
    return int(key.rpartition("/")[2])


def _outdated_releases(releases: Mapping[int, Release], good: int) -> list[int]:
    """The numbers of the releases to delete. A release is kept if it is one of the newest FLEET_RELEASES_KEPT releases,
    and its bundle (if any) is one of the newest FLEET_BUNDLES_KEPT bundles. The last completely deployed release
    (`good`) is always kept.
    """
    numbers = sorted(releases, reverse=True)
    recent = [*dict.fromkeys(releases[number].bundle for number in numbers if releases[number].bundle is not None)]
    kept = {None, *recent[: limits.FLEET_BUNDLES_KEPT]}
    return [
        number
        for number in reversed(numbers)
        if number != good and (number <= numbers[0] - limits.FLEET_RELEASES_KEPT or releases[number].bundle not in kept)
    ]


def _check_route_is_free(name: str, route: str, routes: Sequence[tuple[str, str]]) -> None:
    """Raise BadRequest if another service has the same route. HAProxy would send all matching requests to only one of
    the two services.
    """
    for other, other_route in routes:
        for pattern in route.split(" "):
            if other != name and other_route and _normalize_routes(other_route) & _normalize_routes(pattern):
                raise BadRequest(f"the route {pattern!r} belongs to the service {other!r}: change one of them first")


def _normalize_routes(routes: str) -> set[tuple[str, str]]:
    """Parse `routes` into (host, path) pairs, normalized so that routes that match the same requests are equal. Returns
    an empty set if `routes` is invalid.
    """
    try:
        return {("" if host == "*" else host, path.rstrip("/")) for host, path in parse_routes(routes)}
    except BadRequest:
        return set()
