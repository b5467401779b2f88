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
DELETIONS_PER_TXN_MAX: Final = 50  # a transaction has a limited number of steps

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
        number, _, _ = await self._base_release_rows(name)
        return number

    async def _base_release_rows(self, name: str) -> tuple[int, Service, Rollout]:
        """Return the number of the service's `base_release`, and the service and rollout rows that determine its number
        of instances. Raises NotFound, NotARow.
        """
        service = (await self.service(name)).row
        rollout = await self.rollout(name)
        failed = {deployment.release for deployment in rollout.deployments if deployment.status in _FAILED_STATUSES}
        if service.release in failed and rollout.good:
            return rollout.good, with_serving_replicas(service, rollout), rollout
        return service.release, service, rollout

    async def can_skip_release_command(self, name: str) -> bool:
        """Whether redeploying the service's current releases may skip the release command. Raises NotFound, NotARow."""
        owner = await self.settings_owner(name)
        number = (await self.service(owner)).row.release
        rollout = await self.rollout(owner)
        status = _deployment_status(rollout, number)

        # The command may not have run if the deployment is pending, or has failed with no release to go back to.
        failed_without_fallback = status in _FAILED_STATUSES and not rollout.good
        if status is DeploymentStatus.PENDING or failed_without_fallback:
            return (await self.base_release(owner)).repeated
        return True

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
        owner = release.owner(name)
        members = list(release.members) or [name]  # a standalone service lists no members
        owner_first = sorted(members, key=lambda member: member != owner)

        group = {}
        for member in owner_first:
            if member == name:
                group[member] = release
            elif await self.settings_owner(member) == owner:
                group[member] = await self.release(member, release.members[member])
            else:
                continue  # the service has left the application

            with suppress(NotFound, NotARow):
                _, service, rollout = await self._base_release_rows(member)
                group[member] = with_desired_replicas(group[member], service, rollout)
        return group

    async def secret_readers(self, owner: str, group: ReleaseGroup) -> dict[str, SecretReader]:
        """The hosts that may read the secrets of `owner`, by name. These are the hosts that have a public key, and may
        run at least one service of `group`. An empty `group` stands for the service `owner` alone.
        """
        trusted_keys: dict[str, str] = {}
        if await self.services.get(owner) is not None:
            if (key := await self.keys.get(owner)) is not None:
                trusted_keys |= key.row.readers
            if (newest := await self.newest_release(owner)) is not None:
                trusted_keys |= newest.readers

        # Without `readers`, a host does not refuse a release merely because it cannot read the secrets yet.
        releases = {name: msgspec.structs.replace(release, readers={}) for name, release in group.items()}
        if not releases:
            releases = {owner: Release(ServiceSpec(), created_at_ms=0)}

        readers = {}
        for host, status in (await find_statuses(self._client)).items():
            if status.public_key and not all(status.refuses(host, name, release) for name, release in releases.items()):
                trusted_key = trusted_keys.get(host, status.public_key)  # a host's first key is trusted
                readers[host] = SecretReader(status.public_key, trusted_key)
        return readers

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
        owner, owner_release = next(iter(group.items()))
        service_entries = {name: await self.services.get(name) for name in group}
        replaced = await self.current_release_group_or_empty(owner)
        await self._validate_release_group(group, replaced)

        compare: list[txn.Comparison] = []
        steps: list[txn.Step] = []
        if settings is None:
            configuration = await self._read_configuration(owner, owner_release)
        else:
            configuration = settings.configuration
            compare += settings.compare
            steps += settings.steps

        reader_keys = await self._reader_keys(owner, group, trusted) if has_secrets(configuration) else {}
        numbers = await self._next_release_numbers(service_entries)
        shared_fields = {
            "created_at_ms": wall_ms(),
            "readers": reader_keys,
            "deployed_by": await self._deploying_user(),
            "members": numbers if owner_release.app else {},
            "repeated": repeated,
        }

        for name, release in group.items():
            change = await self._describe_change(owner, replaced.get(name), release, configuration, cause)
            # Only the owner gets a token, because all services of an application call others under its name.
            token = token_sha256(configuration) if name == owner else ""
            new_release = msgspec.structs.replace(release, change=change, token_sha256=token, **shared_fields)
            compare += self._service_unchanged_comparisons(name, service_entries[name])
            steps += await self._release_write_steps(name, numbers[name], new_release, service_entries[name], promoted)
        steps += await self._cleanup_steps(numbers, owner_release, with_settings=settings is not None)

        if owner_release.bundle is not None:
            if archive:
                await bundles.upload(self._client, owner, owner_release.bundle, archive)
            compare.append(bundles.is_stored_condition(owner, owner_release.bundle))

        if not (await self._client.txn(compare, steps)).succeeded:
            raise PreconditionFailed(await self._describe_conflict(owner, service_entries))
        return numbers

    async def _reader_keys(self, owner: str, group: ReleaseGroup, trusted_host: str) -> dict[str, str]:
        """The public keys that may read the secrets, by host. A changed key is accepted only from `trusted_host`."""
        return {
            host: reader.current_key if host == trusted_host else reader.trusted_key
            for host, reader in (await self.secret_readers(owner, group)).items()
        }

    async def _describe_conflict(self, owner: str, service_entries: Mapping[str, Entry[Service] | None]) -> str:
        """The error message for a transaction of `write` whose comparisons have failed."""
        for name, entry in service_entries.items():
            if entry is None and await self.is_being_removed(name):
                return _STILL_STOPPING_MESSAGE.format(name)
        return CONCURRENT_CHANGE_MESSAGE.format(owner)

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

        for name in group:
            current_owner = await self.settings_owner(name)
            if current_owner not in (name, owner):
                raise BadRequest(
                    f"{name!r} is a service of the application {current_owner!r}: deploy it with that, or remove it"
                )
            joins_application = name != owner and current_owner == name
            if joins_application and len(await self.current_release_group_or_empty(name)) > 1:
                raise BadRequest(f"{name!r} is the first service of an application, and has to stay the first")

        if missing := [name for name in replaced if name not in group]:
            raise BadRequest(
                f"{missing[0]!r} is a service of {owner!r} and would be left behind: "
                f"include it, or remove it first with 'kv deploy remove {missing[0]}'"
            )
        await self._check_new_routes(group, replaced)

    async def _check_new_routes(self, group: ReleaseGroup, replaced: ReleaseGroup) -> None:
        """Raise BadRequest if a route that `group` adds or changes belongs to another service."""
        old_routes = {name: release.spec.route for name, release in replaced.items()}
        new_routes = {name: release.spec.route for name, release in group.items()}
        rerouted = [name for name, route in new_routes.items() if route and route != old_routes.get(name)]
        if not rerouted:
            return

        all_routes = [(name, route) for name, route in await self._routes_in_use() if name not in group]
        all_routes += new_routes.items()
        for name in rerouted:
            _check_route_is_free(name, new_routes[name], all_routes)

    async def _routes_in_use(self) -> list[tuple[str, str]]:
        """All (service, route) pairs in use, taken from registered instances, serving releases and releases that are
        being deployed.
        """
        routes = [
            (instance.service_name, instance.metadata.get("route", ""))
            async for entry in instances_table(self._client).scan()
            for instance in entry.row.instances
            if "release" not in instance.metadata  # deployed instances are covered by their releases, below
        ]

        for name, (service, rollout) in (await self.all_services()).items():
            failed = {
                deployment.release for deployment in rollout.deployments if deployment.status is DeploymentStatus.FAILED
            }
            live_numbers = {rollout.good, service.release} - failed - {0}  # 0 stands for no release
            releases = [await find_release(self._client, release_key(name, number)) for number in live_numbers]
            routes += [(name, release.spec.route) for release in releases if release is not None]
        return routes

    async def _read_configuration(self, owner: str, release: Release) -> Configuration | None:
        if not release.config:
            return None
        entry = await self.configurations.get(release_key(owner, release.config))
        return None if entry is None else entry.row

    async def _describe_change(
        self, owner: str, replaced: Release | None, release: Release, configuration: Configuration | None, cause: str
    ) -> str:
        if replaced is None:
            return cause or "first release"
        difference = describe(replaced, release, await self._read_configuration(owner, replaced), configuration)
        if not cause and not difference:
            return "no change" if (await self.rollout(owner)).good else "first release, again"
        return truncate_line(": ".join(part for part in (cause, difference) if part))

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
        for status in statuses:
            for task in status.tasks.values():
                if task.service_name in highest:
                    highest[task.service_name] = max(highest[task.service_name], task.release)
        return {name: number + 1 for name, number in highest.items()}

    def _service_unchanged_comparisons(self, name: str, before: Entry[Service] | None) -> list[txn.Comparison]:
        if before is None:  # the name must still be free; a rollout would be that of a service that is being removed
            return [~txn.exists(self.services.key(name)), ~txn.exists(self.rollouts.key(name))]
        return [self.services.unchanged(before)]

    async def _release_write_steps(
        self, name: str, number: int, release: Release, before: Entry[Service] | None, promoted: bool
    ) -> list[txn.Step]:
        """The steps that store `release`, and make it the desired one. `before` is the service's current row."""
        if len(msgspec.json.encode(release)) > store_limits.VALUE_BYTES_MAX:
            raise BadRequest("the release is too large: it has too many packages, or too long a command")

        rollout = await self.rollout(name)
        serving = Service(release=0, replicas=0) if before is None else with_serving_replicas(before.row, rollout)
        running = desired_replicas(serving.started(), rollout)  # a stopped service keeps its count
        service = msgspec.structs.replace(
            service_row_for(number, release.spec, running),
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
        owner = next(iter(numbers))
        keys: list[bytes] = []
        retained: list[Release] = []  # the owner's remaining releases; empty if the loop skips the owner
        for name, number in reversed([*numbers.items()]):
            if number <= limits.FLEET_RELEASES_KEPT and new_release.bundle is None:
                continue  # the new release displaces no release and no bundle

            stored = await self._stored_releases(name)
            outdated = _outdated_releases(stored | {number: new_release}, (await self.rollout(name)).good)
            keys = [self.releases.key(release_key(name, old_number)) for old_number in outdated] + keys
            if name == owner:
                retained = [new_release]
                retained += [release for old_number, release in stored.items() if old_number not in outdated]

        if retained and with_settings:
            keys += await self._unused_settings_keys(owner, retained)
        steps: list[txn.Step] = [txn.Delete(key) for key in keys[:DELETIONS_PER_TXN_MAX]]
        if retained:
            used_digests = {release.bundle.digest for release in retained if release.bundle is not None}
            steps += await bundles.deletion_steps(self._client, owner, used_digests)
        return steps

    async def _unused_settings_keys(self, owner: str, releases: Sequence[Release]) -> list[bytes]:
        """The keys of the settings versions that none of `releases` uses, except for the newest version."""
        used = {release.config for release in releases}
        versions = [*await self.settings_versions(owner)][:-1]
        return [self.configurations.key(release_key(owner, version)) for version in versions if version not in used]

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


def _deployment_status(rollout: Rollout, number: int) -> DeploymentStatus:
    """The status of the deployment of release `number`; PENDING if the controller has not begun it."""
    for deployment in rollout.deployments:
        if deployment.release == number:
            return deployment.status
    return DeploymentStatus.PENDING


def _release_number(key: str) -> int:
    return int(key.rpartition("/")[2])


def _outdated_releases(releases: Mapping[int, Release], good: int) -> list[int]:
    """The numbers of the releases to delete. A release is kept if it is one of the newest FLEET_RELEASES_KEPT releases,
    and its bundle (if any) is one of the newest FLEET_BUNDLES_KEPT bundles. The last completely deployed release
    (`good`) is always kept.
    """
    newest_first = sorted(releases, reverse=True)
    used_bundles = [releases[number].bundle for number in newest_first if releases[number].bundle is not None]
    distinct_bundles = list(dict.fromkeys(used_bundles))
    recent_bundles = distinct_bundles[: limits.FLEET_BUNDLES_KEPT]

    outdated = []
    for number in sorted(releases):
        bundle = releases[number].bundle
        is_old = number <= newest_first[0] - limits.FLEET_RELEASES_KEPT
        has_old_bundle = bundle is not None and bundle not in recent_bundles
        if number != good and (is_old or has_old_bundle):
            outdated.append(number)
    return outdated


def _check_route_is_free(name: str, route: str, routes: Sequence[tuple[str, str]]) -> None:
    """Raise BadRequest if another service has the same route. HAProxy would send all matching requests to only one of
    the two services.
    """
    for other, other_route in routes:
        if other == name or not other_route:
            continue
        for pattern in route.split(" "):
            if _normalize_routes(other_route) & _normalize_routes(pattern):
                raise BadRequest(f"the route {pattern!r} belongs to the service {other!r}: change one of them first")


def _normalize_routes(routes: str) -> set[tuple[str, str]]:
    """Parse `routes` into (host, path) pairs, normalized so that routes that match the same requests are equal. Returns
    an empty set if `routes` is invalid.
    """
    try:
        return {("" if host == "*" else host, path.rstrip("/")) for host, path in parse_routes(routes)}
    except BadRequest:
        return set()
