"""The agent of one host: it registers instances, checks their health, and publishes them to the store.

1. A registration or deregistration is acknowledged once it is on this host's disk. As soon as the store is reachable,
   the current state is published; intermediate states are not. A change takes effect even if it cannot be saved.
2. The host's list of instances is written to the store only if it has changed, and at most five times a second. The
   write has two conditions: this agent holds the host's lease, and the stored list is unchanged since this agent's last
   write. So a replaced or paused agent overwrites nothing.
3. If another client has edited the stored list, the agent adopts the edits: instances that were removed stay
   deregistered, and changes to maintenance are applied.
4. The lease outlives the agent: an agent that restarts in time keeps it, without any change in the store.
"""

import asyncio
import random
import time
import uuid
from collections.abc import Callable, Collection, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import msgspec
import structlog

from kvfleet import limits
from kvfleet.registry.checks import HealthChecker, HealthTracker, is_own_address, truncate_line, wall_ms
from kvfleet.registry.events import SERVICES_STREAM, EventWriter
from kvfleet.registry.registry import Registry
from kvfleet.registry.rows import (
    HealthState,
    HealthStatus,
    Host,
    HostInstances,
    Roles,
    ServiceInstance,
    change_events,
    hosts_table,
    instances_table,
    validate_host_name,
    validate_instance,
)
from kvstore import __version__
from kvstore.client import AsyncClient, txn
from kvstore.client.tables import Cache, Entry
from kvstore.errors import BadRequest, KvError, LocalError, NotFound, Overloaded
from kvstore.util.atomic_file import write_atomically
from kvstore.util.tasks import Tasks

log = structlog.get_logger("kvfleet")

_STATE_FILE: Final = "agent.json"
_REGISTRY_FILE: Final = "registry.json"
_SAVE_REGISTRY_INTERVAL_S = 10.0
_RETRY_S: Final = 1.0


class LastWrite(msgspec.Struct, frozen=True):
    """A summary of the list of instances that this agent last wrote to the store: the revision of the write, and each
    instance's creation time and maintenance reason.
    """

    revision: int = 0
    instances: dict[str, tuple[int, str]] = {}

    @classmethod
    def from_row(cls, revision: int, row: HostInstances) -> LastWrite:
        """Summarize a host's list of instances that was written to the store at `revision`."""
        return cls(
            revision, {instance.id: (instance.created_at_ms, instance.maintenance) for instance in row.instances}
        )


class AgentState(msgspec.Struct):
    """The agent's persistent state on this host's disk."""

    agent: str
    """The agent's unique id."""
    lease: int = 0
    published: LastWrite = LastWrite()
    instances: dict[str, ServiceInstance] = {}
    requested: dict[str, frozenset[str]] = {}
    """See `Agent.requested`."""


class SavedRegistry(msgspec.Struct, frozen=True):
    """The last saved copy of the registry, for an agent that starts while the store is unreachable."""

    hosts: dict[str, Host]
    placed: dict[str, HostInstances]
    """The instances of each host, by host name."""
    revision: int
    at_ms: int
    """The time at which this copy was last known to be current."""


class Component(Protocol):
    """A component that runs in the agent's process and reports its current problem."""

    problem: str


class Agent:
    """Registers, checks and publishes this host's instances between `start` and `stop`. `registry` can be queried at
    any time.
    """

    def __init__(
        self, client: AsyncClient, directory: Path, *, name: str, address: str, roles: Roles | None = None
    ) -> None:
        """`address`: where other hosts reach this one. Raises BadRequest for an invalid name."""
        self.name = validate_host_name(name)
        self.address = address
        self._roles = roles or Roles()
        self.problems: dict[str, str] = {}
        """The last error of each background task that syncs with the store; empty if there is none."""
        self.alive_until_boot_s = 0.0
        """The time, on CLOCK_BOOTTIME, until which the store considers this host alive."""
        self.name_conflict = ""
        """Set while another agent is alive under this host's name; nothing can be registered then."""
        self.components: list[Component] = []
        """The other components of this host, each with its problem, if any."""
        self.redact: Callable[[ServiceInstance, str], str] = _default_redaction
        """Removes secrets from the reason why an instance is unhealthy, before that is kept or published. What the
        instance itself has said begins on the reason's second line.
        """

        self._client = client
        self._directory = directory
        self.event_writer = EventWriter(client, SERVICES_STREAM)
        self._state = AgentState(uuid.uuid4().hex)

        # By instance id.
        self._health: dict[str, HealthTracker] = {}
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._heartbeats: dict[str, asyncio.Event] = {}

        self._checker = HealthChecker()
        self._changed = asyncio.Event()  # wakes `_publish`
        self._tasks = Tasks("agent", essential=True)
        self._check_tasks = Tasks("health checks")
        self._disk_executor = ThreadPoolExecutor(1)  # one thread keeps writes in order, even if a caller is cancelled

        self._hosts: Cache[Host] = hosts_table(client).cache()
        self._instance_rows: Cache[HostInstances] = instances_table(client).cache()
        self._saved_index = 0  # `registry.index` when the registry was last saved
        self._saved_at_ms = 0  # when the registry that `start` read from disk was current; 0 if there was none
        self._watching = False  # whether both caches have been loaded from the store
        self._unsaved = False  # whether the last save of `_state` has failed or is still running
        self._started_ms = wall_ms()
        self.registry = Registry(lambda: asyncio.get_running_loop().time())

    @property
    def id(self) -> str:
        """The agent's id, which is stable for as long as its directory exists."""
        return self._state.agent

    # -- lifecycle

    async def start(self) -> None:
        """Resume from the state on disk and start the background tasks, whether or not the store is reachable."""
        self._directory.mkdir(parents=True, exist_ok=True)
        self._state = _read_json_file(self._directory / _STATE_FILE, AgentState) or self._state
        if (saved := _read_json_file(self._directory / _REGISTRY_FILE, SavedRegistry)) is not None:
            self._saved_at_ms = saved.at_ms
            all_hosts = {*saved.hosts, *saved.placed}
            self.registry.update(saved.hosts, saved.placed, saved.revision, all_hosts)

        for instance in self._state.instances.values():
            self._start_check(instance)
        self._hosts.on_change(self._on_change)
        self._instance_rows.on_change(self._on_change)

        for work, every_s in (
            (self._watch_store, limits.FLEET_HOST_EXPIRY_S / 60),  # how often silent hosts are looked for
            (self._renew_lease, limits.FLEET_LEASE_S / 3),  # the lease survives one missed renewal
            (self._publish, limits.FLEET_PUBLISH_S_MIN),
            (self._retry_save, _SAVE_REGISTRY_INTERVAL_S),
            (self._save_registry, _SAVE_REGISTRY_INTERVAL_S),
        ):
            self._tasks.start(self._run_periodically(work, every_s))

    async def stop(self) -> None:
        """Stop the agent. Instances keep running, and the lease is left to expire. Idempotent."""
        if not self._tasks:
            return
        await self._tasks.stop()
        await self._check_tasks.stop()
        await self._hosts.end()
        await self._instance_rows.end()
        await self._checker.close()

        with suppress(OSError):  # as after a kill, the next agent resumes from the older files
            await self._save_state()
            await self._save_registry()
        self._disk_executor.shutdown()

    async def _run_periodically(self, work: Callable[[], Coroutine[None, None, None]], every_s: float) -> None:
        """Run `work` repeatedly, pausing up to `every_s` after a success and up to `_RETRY_S` after a failure."""
        while True:
            try:
                await work()
                self.problems.pop(work.__name__, None)
                await asyncio.sleep(every_s * random.uniform(0.8, 1.0))  # jitter, to spread the hosts' requests
            except Exception as error:  # a full disk is temporary, and a bug here must not stop other tasks
                problem = str(error)
                if not isinstance(error, KvError | LocalError | OSError):
                    problem = f"internal error in the agent: {type(error).__name__}"
                    if self.problems.get(work.__name__) != problem:
                        log.exception("internal error")
                self.problems[work.__name__] = problem
                await asyncio.sleep(random.uniform(_RETRY_S / 2, _RETRY_S))

    # -- local instances

    @property
    def instances(self) -> list[ServiceInstance]:
        """The instances registered on this host, with their current health."""
        return [
            msgspec.structs.replace(instance, health_status=self._health[instance.id].status)
            for instance in self._state.instances.values()
        ]

    @property
    def lease(self) -> int:
        """This host's lease, or 0 before the first one is granted."""
        return self._state.lease

    @property
    def is_published(self) -> bool:
        """Whether the instances that were last written to the store are the ones currently registered on this host."""
        return self._state.published.instances.keys() == self._state.instances.keys()

    @property
    def requested(self) -> Mapping[str, frozenset[str]]:
        """The ids of the instances that callers have registered, each with the services that its caller has been found
        allowed to deploy.
        """
        return self._state.requested

    def is_registered(self, instance: ServiceInstance) -> bool:
        """Whether registering `instance` would change nothing."""
        before = self._state.instances.get(instance.id)
        return before is not None and _is_same_registration(before, instance)

    async def register(
        self, instance: ServiceInstance, *, trusted: bool = False, deploys: Collection[str] = ()
    ) -> ServiceInstance:
        """Register an instance, replacing any with the same id, and return it as registered. `trusted` means that the
        instance comes from this host's own configuration; only then may its health check run a command. `deploys` is
        kept in `requested`. Raises BadRequest, Overloaded, and OSError if the instance is registered but not saved.
        """
        validate_instance(instance)
        if self.name_conflict and not trusted:
            raise BadRequest(self.name_conflict)
        if instance.check.command and not trusted:
            raise BadRequest("a command check is allowed only in the agent's configuration file, not in a request")
        if not is_own_address(instance.host):
            raise BadRequest(f"{instance.host} is not an address of this host")

        before = self._state.instances.get(instance.id)
        if before is None and len(self._state.instances) >= limits.FLEET_INSTANCES_MAX:
            raise Overloaded(f"{limits.FLEET_INSTANCES_MAX} instances are registered on this host already")

        is_repeated = self.is_registered(instance)
        if trusted:
            self._unsaved |= self._state.requested.pop(instance.id, None) is not None
        elif deploys or not is_repeated:
            self._state.requested[instance.id] = frozenset(deploys)
            self._unsaved = True
        if is_repeated:
            await self._retry_save()  # the first registration may not have reached the disk (rule 1)
            return self._with_current_health(instance.id)

        same_address = before is not None and (before.host, before.port) == (instance.host, instance.port)
        instance = msgspec.structs.replace(
            instance,
            created_at_ms=wall_ms(),
            health_status=self._health[instance.id].status if same_address else HealthStatus(),
            maintenance="" if before is None else before.maintenance,
            restarts=0 if before is None else before.restarts,
        )

        # Replace it in one step: an instance that is briefly missing would get no requests during that time.
        self._state.instances[instance.id] = instance
        if before is None or not same_address or before.check != instance.check:
            self._stop_check(instance.id)
            self._start_check(instance, replaced=True)
        await self._save_and_publish()
        return instance

    async def deregister(self, instance_id: str) -> None:
        """Remove an instance from this host. Raises NotFound."""
        if instance_id not in self._state.instances:
            raise NotFound(f"no instance {instance_id!r} is registered on {self.name}")
        self._remove_instance(instance_id)
        await self._save_and_publish()

    async def maintain(self, instance_id: str, reason: str) -> ServiceInstance:
        """Put an instance in maintenance, so that it gets no requests. An empty `reason` ends the maintenance. Raises
        NotFound.
        """
        instance = self._state.instances.get(instance_id)
        if instance is None:
            raise NotFound(f"no instance {instance_id!r} is registered on {self.name}")
        self._state.instances[instance_id] = msgspec.structs.replace(instance, maintenance=reason)
        await self._save_and_publish()
        return self._with_current_health(instance_id)

    def _with_current_health(self, instance_id: str) -> ServiceInstance:
        return next(instance for instance in self.instances if instance.id == instance_id)

    def beat(self, instance_id: str, problem: str | None = None) -> None:
        """Record a heartbeat of an instance that has a TTL check. If `problem` is given, record a failed check instead.
        Raises NotFound, BadRequest.
        """
        instance = self._state.instances.get(instance_id)
        if instance is None:
            raise NotFound(f"no instance {instance_id!r} is registered on {self.name}")
        if instance.check.kind != "ttl":
            raise BadRequest(f"{instance_id} is not checked by heartbeats")
        self._record_check(instance_id, problem and f"\n{problem}")  # all of it is the instance's output
        self._heartbeats[instance_id].set()

    def record_exit(self, instance_id: str, problem: str, restarts: int = 0) -> None:
        """Record that an instance's process has exited. As with a new instance, one successful check then makes it
        healthy again.
        """
        self._stop_check(instance_id)
        health = HealthStatus(HealthState.UNKNOWN, wall_ms(), truncate_line(problem))
        instance = msgspec.structs.replace(self._state.instances[instance_id], health_status=health, restarts=restarts)
        self._state.instances[instance_id] = instance
        self._start_check(instance)
        self._changed.set()

    def _start_check(self, instance: ServiceInstance, *, replaced: bool = False) -> None:
        """Start checking an instance's health. `replaced` means that this check replaces an earlier check; a single
        success is then enough to make the instance healthy.
        """
        health = HealthTracker(instance.check, instance.health_status, wall_ms, replaced=replaced)
        self._health[instance.id] = health
        if instance.check.kind == "none":
            health.record(None)  # no problem: it is healthy at once
            return

        self._heartbeats[instance.id] = asyncio.Event()
        check_loop = self._await_heartbeats(instance) if instance.check.kind == "ttl" else self._probe(instance, health)
        self._checks[instance.id] = self._check_tasks.start(check_loop)

    def _stop_check(self, instance_id: str) -> None:
        if (check := self._checks.pop(instance_id, None)) is not None:
            check.cancel()

    async def _probe(self, instance: ServiceInstance, health: HealthTracker) -> None:
        while True:
            self._record_check(instance.id, await self._checker.run_check(instance))
            await asyncio.sleep(health.next_check_delay_s * random.uniform(0.9, 1.0))

    async def _await_heartbeats(self, instance: ServiceInstance) -> None:
        beat = self._heartbeats[instance.id]
        while True:
            try:
                async with asyncio.timeout(instance.check.ttl_s):
                    await beat.wait()
                beat.clear()
            except TimeoutError:
                # The TTL was the grace period, so record at once all the failures that make an instance unhealthy.
                for _ in range(instance.check.fall):
                    self._record_check(instance.id, f"no heartbeat for {instance.check.ttl_s:g} s")

    def _record_check(self, instance_id: str, problem: str | None) -> None:
        if problem:
            problem = self.redact(self._state.instances[instance_id], problem)
        status_changed = self._health[instance_id].record(problem)
        if status_changed:
            self._changed.set()

    def _remove_instance(self, instance_id: str) -> None:
        self._stop_check(instance_id)
        self._state.instances.pop(instance_id, None)
        self._state.requested.pop(instance_id, None)
        self._health.pop(instance_id, None)
        self._heartbeats.pop(instance_id, None)

    # -- publishing

    async def _renew_lease(self) -> None:
        """Renew the host's lease, or get a new lease if it has expired. Also update the host's record in the store,
        which is attached to the lease and shows that this agent is alive.
        """
        table = hosts_table(self._client)
        lease = self._state.lease
        sent_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        lease_alive = lease != 0 and lease in (await self._client.keep_alive([lease])).leases
        if lease_alive:
            self.alive_until_boot_s = sent_s + limits.FLEET_LEASE_S

        # The cache usually saves a read. It may lag, so the store is asked before anything is written.
        cached = self._hosts.get(self.name)
        if lease_alive and self._is_host_row_current(cached):
            return
        stored = await table.get(self.name)
        if lease_alive and self._is_host_row_current(stored):
            return

        if stored is not None and stored.row.agent != self._state.agent:
            conflict = f"another agent named {self.name} is alive at {stored.row.address}"
            if not self.name_conflict:
                log.error("name in use", problem=f"{conflict}; no other host sees what runs here")
            self.name_conflict = f"{conflict}: give one of them another name"
            raise LocalError(self.name_conflict)
        self.name_conflict = ""

        if not lease_alive:
            lease = await self._client.grant(limits.FLEET_LEASE_S)
        unchanged = txn.mod_revision(table.key(self.name)) == (0 if stored is None else stored.revision)
        put_row = table.step(self.name, self._host_row(), lease=lease)
        if (await self._client.txn([unchanged], [put_row])).succeeded:
            self._state.lease = lease
            self.alive_until_boot_s = sent_s + limits.FLEET_LEASE_S
            await self._save_and_publish()

    def _is_host_row_current(self, entry: Entry[Host] | None) -> bool:
        """Whether `entry`, the host's record in the store, has this agent's current lease and settings. The record can
        be outdated if the agent was restarted with a different version or different roles.
        """
        if entry is None or entry.lease != self._state.lease:
            return False
        # The start time is ignored, so that a mere restart changes nothing in the store (rule 4).
        return msgspec.structs.replace(entry.row, started_at_ms=self._started_ms) == self._host_row()

    async def _publish(self) -> None:
        """Write this host's list of instances to the store if it has changed. The write succeeds only if this agent
        holds the host's lease, and the stored list is unchanged since this agent last wrote it.
        """
        await self._changed.wait()
        self._changed.clear()
        self._update_registry(hosts={}, placed={}, changed={self.name})  # local queries need not wait for the store
        if not self._watching or not self._state.lease:
            return  # `_watch_store` and `_renew_lease` set `_changed` again

        published = self._state.published
        entry = self._instance_rows.get(self.name)
        if self._instance_rows.revision < published.revision:
            return  # the cache has not seen the last write yet; `_changed` is set when it does
        row = self._instances_row()
        if entry is None and not row.instances:
            return  # a host without instances needs no row
        if entry is not None and entry.revision == published.revision and entry.row == row:
            return  # the stored row is this agent's own, and is current

        table = instances_table(self._client)
        holds_lease = txn.lease(hosts_table(self._client).key(self.name)) == self._state.lease
        unchanged = txn.mod_revision(table.key(self.name)) == published.revision
        try:
            events = change_events(self.name, None if entry is None else entry.row, row)
            result = await self.event_writer.write([holds_lease, unchanged], [table.step(self.name, row)], events)
        except KvError, LocalError:
            self._changed.set()  # so that the next call tries again
            raise

        if result.succeeded:
            self._state.published = LastWrite.from_row(result.revision, row)
        else:
            await self._apply_external_edits()
            self._changed.set()
        await self._save_state()

    def _host_row(self) -> Host:
        return Host(self.address, self._state.agent, __version__, self._started_ms, self._roles)

    def _instances_row(self) -> HostInstances:
        return HostInstances(tuple(sorted(self.instances, key=lambda instance: instance.id)))

    async def _apply_external_edits(self) -> None:
        """Apply the changes that other clients have made to this host's instances in the store: deregistrations and
        maintenance. If the stored list is missing, or is older than this agent's last write, the store was restored
        from a backup; in that case no instance is deregistered.
        """
        entry = await instances_table(self._client).get(self.name)
        if entry is None:
            self._state.published = LastWrite()
            return
        if entry.revision > self._state.published.revision:
            self._adopt_edits(entry.row)
        self._state.published = LastWrite.from_row(entry.revision, entry.row)

    def _adopt_edits(self, row: HostInstances) -> None:
        """Apply the differences between the stored `row` and this agent's last write."""
        stored = {instance.id: instance for instance in row.instances}
        for instance_id, (created_ms, maintenance) in self._state.published.instances.items():
            instance = self._state.instances.get(instance_id)
            if instance is None or instance.created_at_ms != created_ms:
                continue  # it was deregistered or replaced on this host since that write
            if instance_id not in stored:
                log.info("deregistered elsewhere", instance=instance_id)
                self._remove_instance(instance_id)
            elif (new_maintenance := stored[instance_id].maintenance) != maintenance:
                self._state.instances[instance_id] = msgspec.structs.replace(instance, maintenance=new_maintenance)

    # -- following the other hosts

    @property
    def is_registry_current(self) -> bool:
        """Whether `registry` is current enough to act on. After a restart this is False until the agent has reached the
        store, because the saved registry may lack the latest changes. An agent that never had a lease does not wait.
        """
        return self._watching or not self._state.lease

    @property
    def has_registry(self) -> bool:
        """Whether `registry` has ever been loaded from the store. Until then it has only this host's instances."""
        return self._watching or bool(self._saved_at_ms)

    def age_s(self) -> float:
        """The maximum staleness of `registry`, in seconds."""
        if self._watching:
            return max(self._hosts.age_s(), self._instance_rows.age_s())
        if not self._saved_at_ms:
            return float("inf")
        return max(0.0, (wall_ms() - self._saved_at_ms) / 1000)

    async def _watch_store(self) -> None:
        """Start watching the store unless that is done, and forget the hosts that have been silent for too long."""
        if not self._watching:
            await self._start_watching()
        for host in self.registry.expire_silent_hosts():
            log.warning("host forgotten", host=host, silent_s=limits.FLEET_HOST_EXPIRY_S)

    async def _start_watching(self) -> None:
        """Load both caches from the store, and bring `registry` up to date with them."""
        await self._hosts.begin()
        try:
            await self._instance_rows.begin()
        except BaseException:
            await self._hosts.end()
            raise
        self._watching = True

        if self._instance_rows.revision < self._state.published.revision:
            self._state.published = LastWrite()  # a different store, or one that was restored
        all_hosts = {*self.registry.hosts, *self.registry.silent, *self._hosts, *self._instance_rows, self.name}
        self._on_change(all_hosts)

    def _on_change(self, changed: set[str]) -> None:
        if not self._watching:
            return
        hosts = {name: self._hosts[name].row for name in changed if name in self._hosts}
        placed = {name: self._instance_rows[name].row for name in changed if name in self._instance_rows}
        self._update_registry(hosts, placed, changed)
        if self.name in changed:
            self._changed.set()

    def _update_registry(self, hosts: dict[str, Host], placed: dict[str, HostInstances], changed: set[str]) -> None:
        """Update `registry`. For its own host the agent uses its local state, which the store may not have yet."""
        if self.name in changed:
            hosts[self.name] = self._host_row()
            placed[self.name] = self._instances_row()
        self.registry.update(hosts, placed, max(self._hosts.revision, self._instance_rows.revision), changed)

    # -- persistence

    async def _save_and_publish(self) -> None:
        try:
            await self._save_state()
        finally:
            self._changed.set()

    async def _retry_save(self) -> None:
        if self._unsaved:
            await self._save_state()

    async def _save_state(self) -> None:
        """Write the agent's state to disk, and wait until the write has finished."""
        self._state.instances = {instance.id: instance for instance in self.instances}
        self._unsaved = True
        await self._write_file(_STATE_FILE, self._state)
        self._unsaved = False

    async def _save_registry(self) -> None:
        if not self._watching or self.registry.index == self._saved_index:
            return

        index = self.registry.index
        snapshot = SavedRegistry(
            hosts={name: entry.row for name, entry in self._hosts.items()},
            placed={name: entry.row for name, entry in self._instance_rows.items()},
            revision=max(self._hosts.revision, self._instance_rows.revision),
            at_ms=wall_ms() - int(1000 * self.age_s()),
        )
        await self._write_file(_REGISTRY_FILE, snapshot)
        self._saved_index = index

    async def _write_file(self, name: str, content: msgspec.Struct) -> None:
        write = partial(write_atomically, self._directory / name, msgspec.json.encode(content).decode(), mode=0o600)
        await asyncio.get_running_loop().run_in_executor(self._disk_executor, write)


def saved_address(directory: Path, name: str) -> str:
    """The address of the host `name` in the registry that an agent has saved in `directory`; "" if there is none."""
    saved = _read_json_file(directory / _REGISTRY_FILE, SavedRegistry)
    return saved.hosts[name].address if saved is not None and name in saved.hosts else ""


def _default_redaction(instance: ServiceInstance, problem: str) -> str:
    """Replace the check failure message of a deployed instance with a generic one. The original message might contain
    secrets. After a restart of the agent, health checks resume before it is known which releases have any.
    """
    return "fails its health check" if instance.is_deployed else problem


def _is_same_registration(before: ServiceInstance, new: ServiceInstance) -> bool:
    """Whether the registration `new` is a repetition of the existing registration `before`. The fields that the
    agent maintains itself, such as the health status, are ignored.
    """
    return before == msgspec.structs.replace(
        new,
        created_at_ms=before.created_at_ms,
        health_status=before.health_status,
        maintenance=before.maintenance,
        restarts=before.restarts,
    )


def _read_json_file[Row: msgspec.Struct](path: Path, kind: type[Row]) -> Row | None:
    """Decode a JSON file; None if it does not exist. Raises LocalError if it cannot be decoded."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise LocalError(f"{path} cannot be read: {error}. Move it away to start afresh") from None
