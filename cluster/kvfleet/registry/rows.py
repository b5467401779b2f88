"""What the registry keeps in the store, and under which keys.

    fleet/up/HOST    a host whose agent is alive: the key is deleted when the agent's lease expires
    fleet/at/HOST    every instance of that host, in one value: watchers receive a host's changes as a whole

Timestamps that change all the time, such as that of the last check or heartbeat, are not stored. So a fleet in which
nothing changes writes nothing to the store.
"""

import re
from collections.abc import Callable
from enum import StrEnum
from typing import Any, Final, Literal

import msgspec

from kvfleet import limits
from kvfleet.registry.events import SERVICES_STREAM, EventWriter
from kvstore.client import AsyncClient, txn
from kvstore.client.tables import Table
from kvstore.errors import BadRequest, NotFound

HOSTS_PREFIX: Final = "fleet/up/"
INSTANCES_PREFIX: Final = "fleet/at/"

# Service names are DNS labels; host names are machine names.
_DNS_LABEL: Final = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_HOST_NAME: Final = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?")
_ROUTE_HOST: Final = re.compile(r"[A-Za-z0-9*]([A-Za-z0-9.-]*[A-Za-z0-9])?")
URL_PATH: Final = re.compile(r"/[A-Za-z0-9._~!$&()*+,;=:@%/-]*")
_INSTANCE_ID: Final = re.compile(r"[A-Za-z0-9_.:@-]{1,128}")
_PORT_MAX: Final = 65_535
_EVENTS_PER_TXN_MAX: Final = 100  # leaves room for the rest of the transaction


class HealthState(StrEnum):
    """The result of an instance's recent checks."""

    HEALTHY = "healthy"
    UNHEALTHY = "unhealthy"
    UNKNOWN = "unknown"


class HealthStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """An instance's health state, the time since which it has had that state, and the error message of a failed
    check.
    """

    status: HealthState = HealthState.UNKNOWN
    since_ms: int = 0
    error_message: str = ""


class Check(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The health check of an instance. It is one of: an HTTP GET of the path `http`, a TCP connection (`tcp`), a
    heartbeat that the instance must send at least every `ttl_s` seconds, or a `command`. If none of these is set, the
    instance counts as healthy.

    The instance becomes unhealthy after `fall` failures in a row, and healthy again after `rise` successes in a row. A
    new instance needs only one success.
    """

    http: str = ""
    tcp: bool = False
    ttl_s: float = 0.0
    command: tuple[str, ...] = ()
    interval_s: float = 10.0
    timeout_s: float = 2.0
    rise: int = 2
    fall: int = 3

    @property
    def kind(self) -> Literal["http", "tcp", "ttl", "command", "none"]:
        """The type of this check."""
        if self.http:
            return "http"
        if self.tcp:
            return "tcp"
        if self.ttl_s:
            return "ttl"
        return "command" if self.command else "none"


class ServiceInstance(msgspec.Struct, frozen=True, omit_defaults=True):
    """One running instance of a service, with its address and its health.

    `created_at_ms`: distinguishes it from an earlier instance with the same id.
    `maintenance`: if set, the reason why it gets no requests although it may be healthy.
    `configured`: it is defined in the agent's configuration file, and is deregistered when it is removed from that
        file.
    `restarts`: how often its process has exited on its own.
    """

    id: str
    service_name: str
    host: str
    port: int
    created_at_ms: int
    tags: tuple[str, ...] = ()
    weight: int = 1
    metadata: dict[str, str] = {}
    check: Check = Check()
    health_status: HealthStatus = HealthStatus()
    maintenance: str = ""
    configured: bool = False
    restarts: int = 0

    @property
    def is_deployed(self) -> bool:
        """Whether it has the id and the metadata of an instance that a deployment has started."""
        return {"release", "version"} <= self.metadata.keys() and self.id.startswith(f"{self.service_name}-")

    @property
    def healthy(self) -> bool:
        """Whether the instance should get requests, according to the last report of its host."""
        return self.health_status.status is HealthState.HEALTHY and not self.maintenance


class Roles(msgspec.Struct, frozen=True, omit_defaults=True):
    """The settings that an agent publishes in the store: its `labels`, whether it may send webhooks and start schedules
    (`events`), and name patterns of the `schedules` whose commands it may run.
    """

    labels: dict[str, str] = {}
    events: bool = False
    schedules: tuple[str, ...] = ()


class Host(msgspec.Struct, frozen=True, omit_defaults=True):
    """The store's record of a host whose agent is alive. `agent` is the agent's unique id, which distinguishes two
    hosts that were given the same name.
    """

    address: str
    agent: str
    """The unique id of the host's agent."""
    version: str
    started_at_ms: int
    roles: Roles = msgspec.field(default_factory=Roles)


class HostInstances(msgspec.Struct, frozen=True):
    """All service instances that are registered on one host."""

    instances: tuple[ServiceInstance, ...]


def row_to_dict(row: msgspec.Struct) -> dict[str, Any]:
    """Convert a stored struct to a dict. Unlike its stored form, the dict includes the fields that have their default
    value.
    """
    fields: dict[str, Any] = {}
    for stored_name, attribute in zip(row.__struct_encode_fields__, row.__struct_fields__, strict=True):
        value = getattr(row, attribute)
        fields[stored_name] = row_to_dict(value) if isinstance(value, msgspec.Struct) else value
    return fields


def hosts_table(client: AsyncClient) -> Table[Host]:
    """The hosts whose agents are alive, by name."""
    return Table(client, HOSTS_PREFIX, Host)


def instances_table(client: AsyncClient) -> Table[HostInstances]:
    """The instances of each host, by host name."""
    return Table(client, INSTANCES_PREFIX, HostInstances)


async def edit_instance(
    client: AsyncClient, host: str, instance_id: str, change: Callable[[ServiceInstance], ServiceInstance | None]
) -> ServiceInstance | None:
    """Change an instance directly in the store. This works even while the host's agent is down; the agent applies the
    edit when it is running again. If `change` returns None, the instance is removed. Raises NotFound.
    """
    table = instances_table(client)
    writer = EventWriter(client, SERVICES_STREAM, quiet=True)
    while (entry := await table.get(host)) is not None:  # try again if the row changes before the write
        before = entry.row
        instance = next((other for other in before.instances if other.id == instance_id), None)
        if instance is None:
            raise NotFound(f"no instance {instance_id!r} is registered on {host}")

        changed = change(instance)
        instances = [other for other in before.instances if other is not instance]
        if changed is not None:
            instances.append(changed)
        row = HostInstances(tuple(sorted(instances, key=lambda other: other.id)))
        if row == before:
            return changed

        events = change_events(host, before, row)
        if (await writer.write([table.unchanged(entry)], [table.step(host, row)], events)).succeeded:
            return changed
    raise NotFound(f"nothing is registered on {host}")


def change_events(host: str, before: HostInstances | None, after: HostInstances) -> list[txn.Append]:
    """The events to publish for a change of a host's instances. Their number is limited, so that they fit into the
    transaction that writes the change.
    """
    previous = {} if before is None else {instance.id: instance for instance in before.instances}
    changes: list[tuple[str, ServiceInstance, str]] = []  # the kind of event, its subject, and the reason
    for instance in after.instances:
        old = previous.pop(instance.id, None)
        if old is None or old.created_at_ms != instance.created_at_ms:
            changes.append(("registered", instance, ""))
        health = _health_event_kind(instance)
        old_health = "" if old is None else _health_event_kind(old)
        if health and health != old_health:
            changes.append((health, instance, instance.health_status.error_message))
    # The loop has left in `previous` only the instances that are gone.
    changes = [("deregistered", removed, "") for removed in previous.values()] + changes

    events = []
    for kind, subject, reason in changes[:_EVENTS_PER_TXN_MAX]:
        fields = {"type": f"service.{kind}", "subject": subject.service_name, "instance": subject.id, "host": host}
        events.append(txn.Append(SERVICES_STREAM, {**fields, "reason": reason or "none"}))
    return events


def _health_event_kind(instance: ServiceInstance) -> str:
    """An instance's health as it appears in events: "healthy", "unhealthy", or "" before the first check. An instance
    whose process has exited counts as "unhealthy".
    """
    status = instance.health_status
    if status.status is HealthState.HEALTHY:
        return "healthy"
    return "unhealthy" if status.status is HealthState.UNHEALTHY or status.error_message else ""


def parse_routes(routes: str) -> tuple[tuple[str, str], ...]:
    """Parse space-separated routes into (lower-case host, path) pairs; an omitted part is "". Raises BadRequest."""
    parsed = []
    for route in routes.split(" "):
        host, slash, path = route.partition("/")
        is_host_valid = not host or _ROUTE_HOST.fullmatch(host)
        is_path_valid = not slash or URL_PATH.fullmatch(slash + path)
        is_stray_space = bool(routes) and not route
        if not is_host_valid or not is_path_valid or is_stray_space:
            raise BadRequest(f"{route or routes!r} is not a route: HOST, /PATH or both, as in shop.example/api")
        parsed.append((host.lower(), slash + path))
    return tuple(dict.fromkeys(parsed))


def validate_host_name(name: str) -> str:
    """Validate and return a host name. Raises BadRequest."""
    if not _HOST_NAME.fullmatch(name):
        raise BadRequest(f"{name!r} is not the name of a host: letters, digits, and . _ - between them")
    return name


def validate_service_name(name: str) -> str:
    """Validate and return a service name. Raises BadRequest."""
    if not _DNS_LABEL.fullmatch(name):
        raise BadRequest(f"{name!r} is not the name of a service: 1 to 63 of a-z and 0-9, with - between them")
    return name


def validate_instance(instance: ServiceInstance) -> ServiceInstance:
    """Validate and return an instance to register. Raises BadRequest if the registry's clients could not use it."""
    validate_service_name(instance.service_name)
    if not _INSTANCE_ID.fullmatch(instance.id):
        raise BadRequest(f"{instance.id!r} is not an id: 1 to 128 letters, digits and _ . : @ -")
    if not 0 < instance.port <= _PORT_MAX:
        raise BadRequest(f"{instance.port} is not a port")
    if not 0 <= instance.weight <= limits.FLEET_WEIGHT_MAX:
        raise BadRequest(f"{instance.weight} is not a weight from 0 to {limits.FLEET_WEIGHT_MAX}")

    texts = (*instance.tags, *instance.metadata, *instance.metadata.values(), instance.check.http)
    if invalid := [text for text in texts if len(text) > limits.FLEET_TEXT_CHARS_MAX or not text.isprintable()]:
        raise BadRequest(f"{invalid[0][:20]!r}... is not printable text of {limits.FLEET_TEXT_CHARS_MAX} characters")
    if len(instance.tags) > limits.FLEET_TAGS_MAX or len(instance.metadata) > limits.FLEET_METADATA_MAX:
        raise BadRequest(f"an instance has at most {limits.FLEET_TAGS_MAX} tags, and as many entries of metadata")
    _validate_check(instance.check)
    return instance


def _validate_check(check: Check) -> None:
    kinds = [name for name in ("http", "tcp", "ttl_s", "command") if getattr(check, name)]
    if len(kinds) > 1:
        raise BadRequest(f"a check may have only one of {', '.join(kinds)}")
    if check.http and not check.http.startswith("/"):
        raise BadRequest(f"{check.http!r} is not a path of the service itself, which begins with /")

    times = [check.interval_s, check.timeout_s]
    if check.ttl_s:
        times.append(check.ttl_s)
    if not all(limits.FLEET_CHECK_S_MIN <= seconds <= limits.FLEET_CHECK_S_MAX for seconds in times):
        raise BadRequest(f"the times of a check must be {limits.FLEET_CHECK_S_MIN:g} to {limits.FLEET_CHECK_S_MAX:g} s")
    if not all(1 <= threshold <= limits.FLEET_CHECK_THRESHOLD_MAX for threshold in (check.rise, check.fall)):
        raise BadRequest(f"rise and fall must be 1 to {limits.FLEET_CHECK_THRESHOLD_MAX}")
