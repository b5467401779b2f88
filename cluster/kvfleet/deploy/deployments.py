"""`Deployments`: the Python API for deploying services. `kv deploy` and the agent's HTTP API are built on it.

```python
async with AsyncClient() as client:
    deployments = Deployments(client)
    number = await deployments.deploy("shop", ServiceSpec(package="shop==1.4", command="shop --port $PORT", replicas=3))
    async for deployment in deployments.follow("shop", number):
        print(deployment.status, deployment.reason)
```

A deployment is a single write to the store. The hosts and the controller then carry it out, even if the caller exits. A
user may deploy a service if the user may write its keys in the store (`kvfleet.deploy.releases`). Changing one service
of an application redeploys all services of that application (`kvfleet.deploy.applications`).
"""

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from kvfleet import limits
from kvfleet.build.bundles import BUNDLES_PREFIX
from kvfleet.build.environments import PYTHON, lock
from kvfleet.deploy.changes import have_same_code
from kvfleet.deploy.configuration import (
    Configuration,
    ServiceKey,
    Value,
    apply_changes,
    is_unchanged_by,
    keeping_secrets,
    new_service_key,
    secrets_fingerprint,
)
from kvfleet.deploy.projects import Code
from kvfleet.deploy.release_store import (
    CONCURRENT_CHANGE_MESSAGE,
    DELETIONS_PER_TXN_MAX,
    NOT_DEPLOYED_MESSAGE,
    NewSettings,
    ReleaseGroup,
    ReleaseStore,
    with_desired_replicas,
)
from kvfleet.deploy.releases import (
    CONTROLLER,
    NEW_KEY,
    SHARED_FIELDS,
    Deployment,
    DeploymentStatus,
    Release,
    Rollout,
    Service,
    ServiceSpec,
    assignments_table,
    desired_replicas,
    find_release,
    find_statuses,
    package_name,
    release_key,
    serving_target,
    validate_spec,
    with_scaling_range,
    with_serving_replicas,
)
from kvfleet.deploy.remote_logs import LOG_REQUESTS_PREFIX, with_withheld_output
from kvfleet.registry.checks import wall_ms
from kvfleet.registry.rows import hosts_table, validate_service_name
from kvstore.client import AsyncClient, txn
from kvstore.client._calls.levels import at_quorum
from kvstore.errors import BadRequest, Forbidden, NotFound, PreconditionFailed

_POLL_S: Final = 5.0
_ACTIVE_STATUSES: Final = (DeploymentStatus.PENDING, DeploymentStatus.IN_PROGRESS)
DONE: Final = (DeploymentStatus.SUCCESS, DeploymentStatus.FAILED)  # the final statuses of a deployment


class Deployments:
    """Deploys and manages services through a store client, with that client's permissions. The client's errors are
    passed on to the caller.
    """

    def __init__(self, client: AsyncClient) -> None:
        self._client = at_quorum(client)
        self._store = ReleaseStore(self._client)

    # -- code

    async def deploy(
        self, name: str, spec: ServiceSpec, *, requirements: str | None = None, code: Code | None = None
    ) -> int:
        """Deploy a new release of a new or existing service, and return the release's number. This call resolves and
        pins the package versions, unless they are given as `requirements`, or as `code` from
        `kvfleet.deploy.projects.build`. Raises BadRequest, CannotInstall.
        """
        validate_spec(name, spec)
        code = code or await lock_package_code(spec, requirements)
        current = await self._store.current_release_group_or_empty(name)
        if not any(release.app for release in current.values()):
            numbers = await self._deploy({name: spec}, code)
            return numbers[name]

        # The service is part of an application, whose other services get the same code.
        shared = {field: getattr(spec, field) for field in SHARED_FIELDS}
        specs = {member: msgspec.structs.replace(release.spec, **shared) for member, release in current.items()}
        first_service = next(iter(specs))
        numbers = await self._deploy(specs | {name: spec}, code, app=first_service)
        return numbers[name]

    async def deploy_application(self, specs: Mapping[str, ServiceSpec], code: Code | None = None) -> dict[str, int]:
        """Deploy new releases of several services together, and return their numbers. The application is named after
        the first service in `specs`. Raises BadRequest, CannotInstall.
        """
        if not specs:
            raise BadRequest("an application needs at least one service")
        app, first_spec = next(iter(specs.items()))
        for name, spec in specs.items():
            validate_spec(name, spec)
            if differing := [field for field in SHARED_FIELDS if getattr(spec, field) != getattr(first_spec, field)]:
                raise BadRequest(f"{differing[0]!r} is the same for all services of an application: set it in [app]")
        code = code or await lock_package_code(first_spec)
        return await self._deploy(specs, code, app=app)

    async def _deploy(self, specs: Mapping[str, ServiceSpec], code: Code, *, app: str = "") -> dict[str, int]:
        """Write a release of each service, and return their numbers. `app` is empty for a standalone service."""
        owner, first_spec = next(iter(specs.items()))
        if first_spec.build and code.bundle is None:
            raise BadRequest("'build' needs the files of a project: deploy it with --from")

        config = await self.configured(owner)
        release = Release(
            first_spec,
            created_at_ms=0,  # `write` sets the time
            requirements=code.requirements,
            python=code.python,
            config=config,
            bundle=code.bundle,
            app=app,
        )
        group = {name: msgspec.structs.replace(release, spec=spec) for name, spec in specs.items()}
        return await self._store.write(group, archive=code.archive)

    async def check(self, name: str) -> None:
        """Check that the caller has permission to deploy the service, without changing anything. Raises Forbidden."""
        exists = txn.exists(self._store.services.key(name))
        steps = [
            self._store.services.step(name, Service(release=0, replicas=0)),
            self._store.releases.step(release_key(name, 0), Release(ServiceSpec(), created_at_ms=0)),
        ]
        # The comparisons contradict each other, so the store checks the permissions and writes nothing.
        await self._client.txn([exists, ~exists], steps)

    async def spec(self, name: str) -> ServiceSpec:
        """The current spec of a service: that of its newest release or, if that release has failed, that of the release
        that is running. Its `replicas` is set to the currently desired number of instances. Raises NotFound.
        """
        return (await self._store.base_release(name)).spec

    async def code(self, name: str) -> Code:
        """The code (locked packages and bundle) of a service's newest release or, if that release has failed, of the
        release that is running. Raises NotFound.
        """
        release = await self._store.base_release(name)
        return Code(release.requirements, release.python, release.bundle)

    async def rollback(self, name: str, number: int | None = None) -> int:
        """Redeploy an earlier release under a new number. Raises NotFound.

        If `number` is given, that release is redeployed with the settings that it had. Otherwise the target is the last
        completely deployed release whose code differs from that of the release that serves or is being deployed. It
        gets the current settings. The release command runs only if the target was never deployed completely.
        """
        await self._store.service(name)  # raises NotFound
        target = await self._last_release_with_different_code(name) if number is None else number
        group = await self._store.release_group(name, await self._store.release(name, target))
        if number is None:
            group = _replace_in_each_release(group, config=await self.configured(name))

        # Each service keeps the number of instances of the release that serves now.
        for member, release in group.items():
            service = (await self._store.service(member)).row
            rollout = await self._store.rollout(member)
            group[member] = with_desired_replicas(release, with_serving_replicas(service, rollout), rollout)

        repeated = group[name].repeated or _was_fully_deployed(await self._store.rollout(name), target)
        cause = f"rollback to {target}"
        if number is None and target == await self._store.base_release_number(name):
            cause += ", which already serves"
        return (await self._store.write(group, cause=cause, repeated=repeated, promoted=True))[name]

    async def _last_release_with_different_code(self, name: str) -> int:
        """The number of the last completely deployed release whose code differs from that of the base release. If
        there is none and the newest release has failed, it is the base release itself. Raises NotFound.
        """
        current = await self._store.base_release_number(name)
        rollout = await self._store.rollout(name)
        base = await find_release(self._client, release_key(name, current))
        base_group = {} if base is None else await self._store.release_group(name, base)

        earlier = sorted(_complete_releases(rollout) - {0, current}, reverse=True)  # 0 stands for no release
        for number in earlier:
            release = await find_release(self._client, release_key(name, number))
            if release is None:
                continue
            earlier_group = await self._store.release_group(name, release)
            if not _groups_have_same_code(earlier_group, base_group):
                return number

        newest_has_failed = current != (await self._store.service(name)).row.release
        if newest_has_failed:
            return current
        if earlier:
            raise NotFound(
                f"no recent release of {name!r} has other code: go back to earlier settings with 'kv config rollback', "
                "or name a release with --to"
            )
        raise NotFound(f"no earlier release of {name} was ever complete")

    # -- settings and secrets

    async def configure(
        self, name: str, given: Mapping[str, Value | None], *, if_changed: bool = False
    ) -> tuple[int, int]:
        """Change settings of a service. `given` maps names to plaintext values, or to None to remove a setting. Returns
        the new version of the settings, and the number of the release that deploys it (0 if the service is not deployed
        yet). A setting that is a secret stays one until it is removed. Raises BadRequest, CannotDecrypt.

        With `if_changed`, a call that gives the same values as the previous `if_changed` call does nothing and returns
        (0, 0). Secrets cannot be read back for this comparison, so one salted hash of all given secrets is stored.
        """
        store = self._store
        owner = await self._store.settings_owner(validate_service_name(name))
        group = {} if await store.services.get(name) is None else await store.current_release_group(name)
        versions = await store.settings_versions(owner)
        current = versions.get(await self.configured(owner))
        old_values = {} if current is None else current.values
        # The newest version counts too: a new secret is only there if its release has been rolled back.
        newest_values = versions[max(versions)].values if versions else {}
        given = keeping_secrets(given, old_values, newest_values)

        public_key, steps = await self._public_key_for_secrets(owner, group, old_values, given)
        has_new_key = bool(steps)  # then even unchanged secrets must be encrypted again
        may_skip = if_changed and not has_new_key
        if may_skip and current is not None and await asyncio.to_thread(is_unchanged_by, current, given):
            return 0, 0

        configuration = apply_changes(owner, old_values, given, public_key)
        fingerprint = "" if current is None else current.fingerprint
        sets_secrets = public_key is not None
        if if_changed and sets_secrets:
            fingerprint = await asyncio.to_thread(secrets_fingerprint, configuration, given)
        configuration = msgspec.structs.replace(configuration, fingerprint=fingerprint)

        number = max(versions, default=0) + 1
        steps.append(store.configurations.step(release_key(owner, number), configuration))
        number_is_unused = [~txn.exists(store.configurations.key(release_key(owner, number)))]
        if group:
            settings = NewSettings(configuration, number_is_unused, steps)
            numbers = await store.write(_replace_in_each_release(group, config=number), settings=settings)
            return number, numbers[name]

        # The service is not deployed, so only the settings are written.
        old_versions_kept = limits.FLEET_RELEASES_KEPT - 1  # the new version takes one place
        outdated = list(versions)[:-old_versions_kept][:DELETIONS_PER_TXN_MAX]
        steps += [txn.Delete(store.configurations.key(release_key(owner, version))) for version in outdated]
        if not (await self._client.txn(number_is_unused, steps)).succeeded:
            raise PreconditionFailed(CONCURRENT_CHANGE_MESSAGE.format(name))
        return number, 0

    async def _public_key_for_secrets(
        self, owner: str, group: ReleaseGroup, old_values: Mapping[str, Value], changes: Mapping[str, Value | None]
    ) -> tuple[str | None, list[txn.Step]]:
        """The public key with which to encrypt the secrets in `changes` (None if there are no secrets), and the
        transaction steps that store the key if it is new.
        """
        if not any(value is not None and value.encrypted for value in changes.values()):
            return None, []
        key = await self._store.keys.get(owner)
        if key is not None and not await self._is_service_key_lost(owner, key.row, group):
            return key.row.public, []

        # A new key cannot decrypt the old secrets.
        unreadable = [setting for setting, value in old_values.items() if value.encrypted and setting not in changes]
        if unreadable:
            raise BadRequest(
                f"no live host can decrypt the secrets of {owner}: set all of them again in one call, or "
                f"remove them first ({', '.join(unreadable)})"
            )

        readers = await self._store.secret_readers(owner, group)
        trusted_keys = {
            host: reader.current_key for host, reader in readers.items() if reader.current_key == reader.trusted_key
        }
        if readers and not trusted_keys:
            untrusted_host = min(readers)  # every reader's key has changed; the message names one
            raise BadRequest(f"{untrusted_host} {NEW_KEY.format(name=owner, host=untrusted_host)}")
        row = new_service_key(owner, trusted_keys)
        return row.public, [self._store.keys.step(owner, row)]

    async def _is_service_key_lost(self, owner: str, key: ServiceKey, group: ReleaseGroup) -> bool:
        """Whether the service's private key is lost: some hosts that may run the services of `group` are alive, but no
        live host has the key.
        """
        alive = {entry.key async for entry in hosts_table(self._client).scan()}
        for host, status in (await find_statuses(self._client)).items():
            has_key = key.public in status.service_keys
            can_decrypt_key = key.readers.get(host) == status.public_key
            if host in alive and (has_key or can_decrypt_key):
                return False

        readers = await self._store.secret_readers(owner, group)
        return any(host in alive for host in readers)

    async def configurations(self, name: str) -> Mapping[int, Configuration]:
        """All retained versions of a service's settings, the newest last."""
        return await self._store.settings_versions(await self._store.settings_owner(name))

    async def configured(self, name: str) -> int:
        """The version number of the settings that are running or being deployed. If the service is not deployed, the
        newest version; 0 if it has no settings.
        """
        if group := await self._store.current_release_group_or_empty(name):
            owner_release = next(iter(group.values()))
            return owner_release.config
        return max(await self.configurations(name), default=0)

    async def reconfigure(self, name: str, number: int) -> int:
        """Redeploy an earlier version of the settings; return the new release's number. Raises NotFound."""
        if number not in await self.configurations(name):
            raise NotFound(f"{name} has no version {number} of its settings")
        group = _replace_in_each_release(await self._store.current_release_group(name), config=number)
        repeated = await self._store.can_skip_release_command(name)
        return (await self._store.write(group, cause=f"rollback to settings {number}", repeated=repeated))[name]

    async def trust(self, name: str, host: str) -> int:
        """Confirm that a host's public key has changed because the host was reinstalled, so that it may read the
        service's secrets again. Returns the number of the new release that grants this access. Raises NotFound,
        BadRequest.
        """
        group = await self._store.current_release_group(name)
        if host not in await self.changed_hosts(name):
            raise BadRequest(f"{host} has the same key as at the last deployment of {name}")
        repeated = await self._store.can_skip_release_command(name)
        return (await self._store.write(group, trusted=host, cause=f"trusts {host}", repeated=repeated))[name]

    async def changed_hosts(self, name: str) -> list[str]:
        """The hosts that cannot read the service's secrets because their public key has changed; see `trust`."""
        release = await self._store.newest_release(name)
        if release is None or not release.readers:
            return []
        return [
            host
            for host, status in (await find_statuses(self._client)).items()
            if status.public_key and host in release.readers and release.readers[host] != status.public_key
        ]

    # -- instances

    async def scale(self, name: str, replicas: int) -> None:
        """Set a fixed number of instances. Raises NotFound, BadRequest."""
        release = await self._store.release(name, (await self._store.service(name)).row.release)
        validate_spec(name, msgspec.structs.replace(release.spec, replicas=replicas))
        fixed = {"replicas": replicas, "held": 0, "min_replicas": 0, "max_replicas": 0, "stopped": False}
        await self._store.services.update(name, lambda row: msgspec.structs.replace(row, **fixed))

    async def restart(self, name: str) -> int:
        """Redeploy the current release, so that every instance is replaced. Returns the new release's number. Raises
        NotFound.

        If the current release is still being deployed, the new one also goes through the canary or blue-green trial,
        and runs the release command if that has not run yet.
        """
        store = self._store
        group = await store.current_release_group(name)
        service = (await store.service(name)).row
        rollout = await store.rollout(name)

        ended = any(
            deployment.release == service.release and deployment.status not in _ACTIVE_STATUSES
            for deployment in rollout.deployments
        )
        promoted = ended or service.promoted == service.release
        repeated = await store.can_skip_release_command(name)
        return (await store.write(group, cause="restart", repeated=repeated, promoted=promoted))[name]

    async def stop(self, name: str) -> None:
        """Stop all instances until `start`, `scale` or `autoscale` is called. Raises NotFound."""
        await self._store.service(name)  # raises NotFound
        # Once an autoscaled service is stopped, its rollout drops the instance count. So the row keeps a copy.
        rollout = await self._store.rollout(name)

        def stopped(row: Service) -> Service:
            row = row.started()  # the counts below would be 0 for a row that is stopped already
            _, serving_replicas = serving_target(row, rollout)
            held = serving_replicas if row.held else 0
            return msgspec.structs.replace(row, replicas=desired_replicas(row, rollout), held=held, stopped=True)

        await self._store.services.update(name, stopped)

    async def start(self, name: str) -> int:
        """Start a service that was stopped with `stop`, and return its desired number of instances. Raises NotFound,
        BadRequest.
        """
        if not (replicas := (await self.spec(name)).replicas):
            raise BadRequest(f"{name!r} was scaled to 0 instances: set a number with 'kv scale {name} N'")
        await self._store.services.update(name, Service.started)
        return replicas

    async def is_stopped(self, name: str) -> bool:
        """Whether a service has been stopped with `stop`."""
        entry = await self._store.services.get(name)
        return entry is not None and entry.row.stopped

    async def autoscale(self, name: str, min_replicas: int, max_replicas: int) -> None:
        """Let the load decide the number of instances, within this range. Raises NotFound, BadRequest."""
        if min_replicas < 1:
            raise BadRequest(f"a range begins at 1 or more; 'kv scale {name} 0' stops the service")
        spec = await self.spec(name)
        rollout = await self._store.rollout(name)
        bounds: dict[str, Any] = {"min_replicas": min_replicas, "max_replicas": max_replicas}
        validate_spec(name, with_scaling_range(spec, Service(release=0, replicas=0, **bounds)))

        def autoscaled(row: Service) -> Service:
            row = row.started()
            _, replicas = serving_target(row, rollout)
            return msgspec.structs.replace(row, replicas=replicas, held=0, **bounds)

        await self._store.services.update(name, autoscaled)

    async def promote(self, name: str) -> int:
        """End the canary or blue-green trial early, so that the new release replaces the old one. Returns the new
        release's number. Raises NotFound, BadRequest.
        """
        service = await self._store.service(name)
        rollout = await self._store.rollout(name)
        if rollout.traffic is None or not rollout.on_trial or rollout.traffic.candidate != service.row.release:
            raise BadRequest(f"no release of {name!r} is on trial: see 'kv deploy status'")
        await self._store.services.update(name, lambda row: msgspec.structs.replace(row, promoted=service.row.release))
        return service.row.release

    async def remove(self, name: str) -> None:
        """Permanently remove a service, with its releases, bundles, settings and secrets. Its instances are stopped
        like those of an old release; use `ended` to wait for that. Raises NotFound, and BadRequest if the service is
        the first service of an application.
        """
        store = self._store
        key = self._store.services.key(validate_service_name(name))
        group = await store.current_release_group_or_empty(name)
        owner, *others = list(group) or [name]
        if owner == name and others:
            raise BadRequest(f"{name!r} holds the settings of its application: first remove {', '.join(others)}")

        with suppress(Forbidden, NotFound):  # a deployer need not have permission for the logs
            await self._client.delete(LOG_REQUESTS_PREFIX + name)

        while True:
            # Read the raw record, so that a damaged row is deleted too.
            record = await self._client.get(key)
            steps: list[txn.Step] = [txn.Delete(key), txn.DeleteRange(prefix=store.releases.key(f"{name}/"))]
            # Delete only what exists: each prefix needs a separate permission.
            for prefix in (store.configurations.key(f"{name}/"), f"{BUNDLES_PREFIX}{name}/".encode()):
                first_rows = [row async for row in self._client.scan(prefix=prefix, limit=1)]
                if first_rows:
                    steps.append(txn.DeleteRange(prefix=prefix))
            if await self._client.get(store.keys.key(name)) is not None:
                steps.append(txn.Delete(store.keys.key(name)))

            unchanged = txn.mod_revision(key) == (0 if record is None else record.mod_revision)
            result = await self._client.txn([unchanged], steps)
            if not result.succeeded:
                continue  # the service has changed since it was read

            deleted = any(isinstance(outcome, txn.DeleteDone) and outcome.deleted for outcome in result.results)
            if not deleted and not await store.is_being_removed(name):
                raise NotFound(NOT_DEPLOYED_MESSAGE.format(name))
            return

    async def ending(self, name: str) -> list[str]:
        """The instances of a removed service that are still stopping, each with its host."""
        remaining = set[tuple[str, str]]()
        async for entry in assignments_table(self._client).scan():
            remaining |= {
                (entry.key, task_id) for task_id, task in entry.row.tasks.items() if task.service_name == name
            }
        for host, status in (await find_statuses(self._client)).items():
            remaining |= {(host, task_id) for task_id, task in status.tasks.items() if task.service_name == name}
        return [f"{task_id} on {host}" for host, task_id in sorted(remaining)]

    async def ended(self, name: str) -> None:
        """Wait until all instances of a removed service have stopped. The service can then be deployed again."""
        key = self._store.rollouts.key(name)
        async with self._client.watch(key) as changes:
            if await self._client.get(key) is not None:
                async for event in changes:
                    if event.record is None:  # the controller deletes the rollout last
                        return

    # -- progress

    async def services(self) -> Mapping[str, tuple[Service, Rollout]]:
        """Every service that is deployed, with its rollout."""
        return await self._store.all_services()

    async def history(self, name: str) -> tuple[Deployment, ...]:
        """The deployments of a service, the newest last. Raises NotFound."""
        await self._store.service(name)  # raises NotFound
        return (await self._store.rollout(name)).deployments

    async def follow(self, name: str, number: int) -> AsyncIterator[Deployment]:
        """Yield the state of the deployment of release `number` after each change, until the deployment succeeds or
        fails. It is also reported as failed if a newer release supersedes it before it starts, or if the service is
        removed.
        """
        rollouts = self._store.rollouts
        last_yielded = None
        async with self._client.watch(rollouts.key(name)) as changes:
            entry = await rollouts.get(name)
            while True:
                history = () if entry is None else entry.row.deployments
                current = next((deployment for deployment in history if deployment.release == number), None)
                if current is None and history and history[-1].release > number:
                    release = await self._store.release(name, number)
                    reason = f"release {history[-1].release} came before it had begun"
                    current = Deployment.of(number, release, DeploymentStatus.FAILED, history[-1].created_at_ms, reason)
                if current is not None and current != last_yielded:
                    last_yielded = current
                    yield current
                if current is not None and current.status in DONE:
                    return

                try:
                    async with asyncio.timeout(_POLL_S):
                        event = await anext(changes)
                    removed = event.record is None
                    entry = None if event.record is None else rollouts.entry(event.key, event.record)
                except TimeoutError:
                    # If the service is removed before it has a rollout, the watch sees no deletion.
                    removed = entry is None and await self._client.get(self._store.services.key(name)) is None
                if removed:
                    at_ms = wall_ms()
                    version = "" if last_yielded is None else last_yielded.version
                    yield Deployment(number, version, DeploymentStatus.FAILED, at_ms, at_ms, "the service was removed")
                    return

    async def with_output(self, deployment: Deployment) -> Deployment:
        """`deployment` with the last output of its failure in `log`. For a service with secrets the store has only a
        note there, so this asks the host, which needs the permission to read the service's logs. Raises Forbidden,
        CannotDecrypt.
        """
        return msgspec.structs.replace(deployment, log=await with_withheld_output(self._client, deployment.log))

    async def successor(self, name: str, number: int, settings: Collection[str] = ()) -> int:
        """Find a newer release that includes the change made by the release `number`. Returns the number of the newest
        release if it does, and otherwise 0. Raises NotFound.

        If `settings` names any settings, the change is included when both releases have the same values for them.
        Otherwise it is included when both releases have the same code.
        """
        newest = (await self._store.service(name)).row.release
        own_release = await self._store.release(name, number)
        newest_release = await self._store.release(name, newest)
        if not settings:
            is_included = (
                own_release.spec == newest_release.spec
                and own_release.requirements == newest_release.requirements
                and own_release.bundle == newest_release.bundle
                and own_release.config <= newest_release.config
            )
        else:
            versions = await self.configurations(name)
            own_values = versions[own_release.config].values if own_release.config in versions else {}
            newest_values = versions[newest_release.config].values if newest_release.config in versions else {}
            is_included = all(own_values.get(setting) == newest_values.get(setting) for setting in settings)
        return newest if is_included and newest > number else 0

    async def waits_for(self, name: str, number: int) -> list[str]:
        """Describe what the deployment of release `number` is still waiting for: the end of its canary or blue-green
        watch period, and each instance that is not ready, with its host and the reason. For an application, the other
        services of the same deployment are included.
        """
        traffic = (await self._store.rollout(name)).traffic
        waits = []
        if traffic is not None and traffic.candidate == number:
            watch = traffic.describe_watch()
            if watch:
                waits.append(f"the watch: {watch}; 'kv deploy promote {name}' ends it")

        releases = {(name, number)}
        if (release := await find_release(self._client, release_key(name, number))) is not None:
            releases.update(release.members.items())
        return waits + [
            f"{task_id} on {host}: {task.problem}"
            for host, status in sorted((await find_statuses(self._client)).items())
            for task_id, task in sorted(status.tasks.items())
            if (task.service_name, task.release) in releases and task.problem
        ]

    async def leader(self) -> str:
        """The name of the host whose agent is the elected controller; "" if there is none."""
        leader = await self._client.elect(CONTROLLER).leader()
        return "" if leader is None else leader.value.decode(errors="replace")


async def lock_package_code(spec: ServiceSpec, requirements: str | None = None) -> Code:
    """Build the `Code` of a service that installs a package from an index, and so has no bundle. This call resolves and
    pins the package versions, unless `requirements` gives them. Raises CannotInstall.
    """
    if requirements is None:
        requirements = await lock(spec.package, python=spec.python or PYTHON) if spec.package else ""
    default_python = PYTHON if requirements else ""  # without packages, no particular version is needed
    return Code(requirements, spec.python or default_python)


def _was_fully_deployed(rollout: Rollout, number: int) -> bool:
    """Whether the release `number` was ever deployed completely.

    For a release that is older than the retained deployment history, the outcome is no longer known. Such a release is
    assumed to be complete if a later release succeeded, since the later release's migrations have run.
    """
    if number < rollout.good and all(number < deployment.release for deployment in rollout.deployments):
        return True
    return number in _complete_releases(rollout)


def _complete_releases(rollout: Rollout) -> set[int]:
    """The numbers of the releases whose deployment has succeeded, and `rollout.good`, which is 0 if none has."""
    succeeded = {
        deployment.release for deployment in rollout.deployments if deployment.status is DeploymentStatus.SUCCESS
    }
    return succeeded | {rollout.good}


def _groups_have_same_code(first: ReleaseGroup, second: ReleaseGroup) -> bool:
    return first.keys() == second.keys() and all(have_same_code(first[member], second[member]) for member in second)


def _replace_in_each_release(group: ReleaseGroup, **fields: Any) -> dict[str, Release]:
    return {name: msgspec.structs.replace(release, **fields) for name, release in group.items()}


def default_service_name(package: str) -> str:
    """The default service name for a package: "shop" for "shop[fast]==1.4". Raises BadRequest."""
    if not (name := package_name(package)):
        raise BadRequest(f"{package!r} is not a package")
    return name


def deployment_to_json(deployment: Deployment) -> dict[str, Any]:
    """The fields of a deployment in JSON output."""
    return {
        name: getattr(deployment, name) for name in deployment.__struct_fields__ if name not in ("stage", "job_host")
    }
