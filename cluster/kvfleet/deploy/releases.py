"""The rows that describe deployments, and their keys in the store.

    fleet/service/NAME      a service's desired release and number of instances; written by its deployer
    fleet/release/NAME/N    a release, with its locked versions; immutable
    fleet/run/HOST          the instances assigned to a host; written by the controller
    fleet/status/HOST       what a host may run, and the state of its instances; written by its agent
    fleet/rollout/NAME      the outcome of each deployment; written by the controller
    fleet/controller/...    which agent is the controller (an election)

A host needs two rows to run an instance: the assignment and the release. So a user who may write only one of the two
rows cannot run code on a host.

Removing a service deletes all rows that its deployer has written, in one transaction. Only its rollout remains: the
controller stops the instances, and deletes that row last.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from fnmatch import fnmatchcase
from typing import Final, Literal

import msgspec

from kvfleet import limits
from kvfleet.build.bundles import Bundle
from kvfleet.deploy.reports import Load, ProxyStatus
from kvfleet.deploy.scaling import Scaled, ScalingPolicy, check_policy
from kvfleet.deploy.traffic import Traffic
from kvfleet.process.program import Program, validate_program
from kvfleet.registry.events import SERVICES_STREAM as SERVICE_EVENTS
from kvfleet.registry.events import EventWriter
from kvfleet.registry.rows import (
    Check,
    HostInstances,
    ServiceInstance,
    change_events,
    hosts_table,
    instances_table,
    parse_routes,
    validate_host_name,
    validate_instance,
    validate_service_name,
)
from kvstore.client import AsyncClient, txn
from kvstore.client._calls.levels import at_quorum
from kvstore.client.tables import NotARow, Table
from kvstore.errors import BadRequest, MembershipRefused, NotFound

# The key prefixes of the tables in the store.
SERVICES: Final = "fleet/service/"
RELEASES: Final = "fleet/release/"
RUNS: Final = "fleet/run/"  # the assignments (`HostRun`) of each host
STATUSES: Final = "fleet/status/"
ROLLOUTS: Final = "fleet/rollout/"
DRAINS: Final = "fleet/drain/"
CONTROLLER: Final = "fleet/controller"  # the name of the controller's election

NO_FIREWALL: Final = "set 'firewall' in the agent's file"  # the remedy shown for a host without a firewall
NEW_KEY: Final = "has a new key (if it was reinstalled: 'kv config trust {name} {host}')"
"""The reason why a host whose public key has changed may not read a service's secrets."""

SHARED_FIELDS: Final = ("package", "python", "release", "build")
"""The fields of a spec that are the same in all services of an application."""

_PYTHON_VERSION: Final = re.compile(r"3\.\d{1,2}")
_PORT_NAME: Final = re.compile(r"[a-z][a-z0-9_]{0,30}")
_PACKAGE_NAME: Final = re.compile(r"\s*([A-Za-z0-9][A-Za-z0-9._-]*)")
_PINNED_REQUIREMENT: Final = re.compile(r"^([A-Za-z0-9][A-Za-z0-9._-]*)(?:\[.*?\])?==([^\s;]+)", re.MULTILINE)
_SUPERSEDED_REASON: Final = re.compile(r"release \d+ came before it ")  # the start of a `Deployment.reason`
_ROUTE_OPTIONS: Final = ("timeout_s", "body_mib", "sticky", "encrypted")
_REFUSALS_SHOWN_MAX: Final = 3

Balance = Literal["roundrobin", "leastconn", "source"]


class StrategyType(StrEnum):
    """How instances of one release are replaced by those of the next."""

    ROLLING_UPDATE = "rolling_update"
    RECREATE = "recreate"
    CANARY = "canary"
    BLUE_GREEN = "blue_green"


class DeploymentStrategy(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """How a deployment proceeds.

    `max_surge`, `max_unavailable`: how far the number of instances may be above, and below, the desired number during
        the deployment.
    `min_ready_s`: how long a new instance must be healthy before it counts as ready.
    `share`, `watch_s`: a canary gets this share of the requests for this time. With blue-green, the new release gets
        all requests for `watch_s`.
    `deadline_s`: the deployment fails if it is not complete after this time, not counting the waits above.
    """

    strategy_type: StrategyType = StrategyType.ROLLING_UPDATE
    max_surge: int = 1
    max_unavailable: int = 0
    min_ready_s: float = 10.0
    deadline_s: float = 300.0
    share: float = 0.1
    watch_s: float = 300.0

    @property
    def has_trial(self) -> bool:
        """Whether this is a canary or blue-green strategy, in which the old release keeps all its instances while the
        new one is evaluated.
        """
        return self.strategy_type in (StrategyType.CANARY, StrategyType.BLUE_GREEN)


class ServiceSpec(Program, frozen=True, omit_defaults=True, kw_only=True, forbid_unknown_fields=True):
    """The specification of a deployed service, as given in the TOML table [service.NAME].

    `hosts`, `labels`: the program runs on hosts whose name matches one of `hosts` and that have all `labels`.
    `package`: if given, the program runs in its own virtual environment with this package.
    `python`: the Python version, such as "3.12".
    `build`: a command that each host runs in the release's directory before it starts an instance.
    `release`: the release command, such as a migration. A single host runs it before any new instance starts.
    `ports`: names of additional free ports. An instance finds each in the variable PORT_NAME.
    `health`: a URL path; shorthand for a `check` that sends an HTTP GET request to it.
    `drain_s`: how long a stopping instance may take to finish its requests.
    `single`: never run two instances at once, even if that means running none.

    `route`: the HOST/PATH of the requests that the service gets. Either part may be omitted, and several routes are
        separated by spaces.
    `balance`: how requests are spread over the instances.
    `errors_max`: an instance that returns this many errors in a row gets no requests for a while, unless no other
        instance is left. 0 means no limit.
    `timeout_s`: how long HAProxy waits for the next bytes of an instance's response. 0 means a minute.
    `body_mib`: the largest request body. 0 means no limit.
    `sticky`: a cookie keeps a client on the same instance.
    `encrypted`: accept only HTTPS.
    `callers`: the only services that may call this one. None allows anyone.
    `callers_dry_run`: requests from other services are counted, but not refused.
    """

    package: str = ""
    image: str = ""  # for Kubernetes only (kvfleet.kubernetes)
    replicas: int = 1
    port: int = 0
    health: str = ""
    check: Check = Check()
    tags: tuple[str, ...] = ()
    weight: int = 1
    metadata: dict[str, str] = {}
    route: str = ""
    balance: Balance = "roundrobin"
    errors_max: int = 0
    timeout_s: int = 0
    body_mib: int = 0
    sticky: bool = False
    encrypted: bool = False
    callers: tuple[str, ...] | None = None
    callers_dry_run: bool = False
    python: str = ""
    build: str = ""
    release: str = ""
    ports: tuple[str, ...] = ()
    drain_s: float = 30.0
    hosts: tuple[str, ...] = ("*",)
    labels: dict[str, str] = {}
    single: bool = False
    strategy: DeploymentStrategy = DeploymentStrategy()
    scaling: ScalingPolicy | None = None

    @property
    def wanted_check(self) -> Check | None:
        """The effective health check of an instance, derived from `health`, `check`, `port` and `route`. None if only
        the instance's process is monitored.
        """
        if self.health:
            return Check(http=self.health, interval_s=2.0)
        if self.check.kind != "none":
            return self.check
        if self.port or self.route:
            return Check(tcp=True, interval_s=2.0)
        return None

    @property
    def exact_port(self) -> bool:
        """Whether an instance must listen on exactly `port`, because clients connect to it directly or the command
        contains the number. Otherwise, behind HAProxy, an instance takes the first free port from `port` upwards, so
        that it can start while the old instance still runs.
        """
        if not self.port:
            return False
        if not self.route:
            return True

        command = self.command if isinstance(self.command, str) else " ".join(self.command)
        command_and_variables = " ".join((command, *self.env.values()))
        port_as_word = rf"(?<![\w.]){self.port}(?![\w.])"  # 80 matches ":80", but not "8080" or "10.0.0.80"
        return re.search(port_as_word, command_and_variables) is not None

    @property
    def restricted(self) -> bool:
        """Whether the service refuses requests from all clients except the services in `callers`."""
        return self.callers is not None and not self.callers_dry_run

    @property
    def one_at_a_time(self) -> bool:
        """Whether all instances of the old release must stop before a new one starts."""
        return self.single or self.strategy.strategy_type is StrategyType.RECREATE


class Release(msgspec.Struct, frozen=True, omit_defaults=True):
    """One immutable version of a service.

    `requirements`: its packages, locked with hashes for the Python version `python`.
    `config`: the version of its settings, 0 for none.
    `readers`: the public keys of the hosts that may read its secrets, if it has any.
    `change`: how it differs from the release that it replaces.
    `token_sha256`: the hash of the token that identifies its instances as callers.
    `bundle`: its files, if it was built from a project.
    `app`: the application that it belongs to.
    `members`: the release numbers of all the application's services in this deployment.
    `repeated`: its code has been deployed before, as in a rollback, so the release command is skipped.
    """

    spec: ServiceSpec
    created_at_ms: int
    requirements: str = ""
    python: str = ""
    config: int = 0
    readers: dict[str, str] = {}
    deployed_by: str = ""
    change: str = ""
    token_sha256: str = ""
    bundle: Bundle | None = None
    app: str = ""
    members: dict[str, int] = {}
    repeated: bool = False

    def owner(self, name: str) -> str:
        """Return the name of the service that owns this release's settings, encryption key and bundle.

        If the release is part of an application, the owner is the application's first service. Otherwise it is `name`,
        the release's own service.
        """
        return self.app or name

    def is_same(self, other: Release) -> bool:
        """Whether `other` is the same release. Some fields are not compared, because a copy that an older agent has
        saved lacks them.
        """
        return (
            self.created_at_ms == other.created_at_ms
            and self.spec == other.spec
            and self.requirements == other.requirements
            and self.config == other.config
        )

    @property
    def pinned(self) -> dict[str, str]:
        """The version of each locked package, by its normalized name."""
        return {package_name(name): version for name, version in _PINNED_REQUIREMENT.findall(self.requirements)}

    @property
    def version(self) -> str:
        """A label for display: the bundle's label, or the package with its locked version."""
        if self.bundle is not None:
            return self.bundle.label
        if not self.spec.package:
            return "command"
        name = package_name(self.spec.package)
        return f"{name}=={self.pinned[name]}" if name in self.pinned else self.spec.package


class Service(msgspec.Struct, frozen=True, omit_defaults=True):
    """The desired state of a service.

    `release`: the number of the newest release.
    `replicas`: the number of instances. If `max_replicas` is set, the autoscaler chooses the number, starting from
        `replicas`.
    `held`, `held_range`: the number of instances and the scaling range from before the newest release. They apply until
        that release is complete, and remain in effect if it fails. `kv scale` resets `held` to 0.
    `promoted`: the number of a release whose canary or blue-green trial should end now.
    `stopped`: no instance runs. The instance counts are kept for when the service is started again.
    """

    release: int
    replicas: int
    held: int = 0
    min_replicas: int = 0
    max_replicas: int = 0
    promoted: int = 0
    stopped: bool = False
    held_range: tuple[int, int] = (0, 0)

    def started(self) -> Service:
        """Return a copy of this row with `stopped` set to False. This does not start anything."""
        return msgspec.structs.replace(self, stopped=False)


class Assigned(msgspec.Struct, frozen=True):
    """The assignment of one instance to a host: the instance's service, and the number of its release."""

    service_name: str
    release: int

    @property
    def key(self) -> str:
        """The key of its release, NAME/N."""
        return release_key(self.service_name, self.release)


class HostRun(msgspec.Struct, frozen=True, omit_defaults=True):
    """A host's assignments. `tasks`: the instances to run, by id. `prepare`: the releases (NAME/N) to prepare. `jobs`:
    the releases whose release command it should run.
    """

    tasks: dict[str, Assigned] = {}
    prepare: tuple[str, ...] = ()
    jobs: tuple[str, ...] = ()


class TaskStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of an instance, as its host reports it.

    `ready`: it has been healthy for long enough.
    `problem`: why it is not ready.
    `failed`: it will never become ready. `log` then has its last lines of output.
    `crashes`: how often it has exited on its own since it last stayed up for a while.
    `restarts`: how often it has exited on its own in total.
    `last_exit`: how it last exited.
    `blocked_by`: the id of another instance that still occupies the port that this one needs.
    """

    service_name: str
    release: int
    ready: bool = False
    failed: bool = False
    problem: str = ""
    log: tuple[str, ...] = ()
    crashes: int = 0
    restarts: int = 0
    last_exit: str = ""
    blocked_by: str = ""

    @property
    def crashing(self) -> bool:
        """Whether the instance should be tried on another host: it is not ready, and has either failed or crashed
        FLEET_CRASHES_MAX times.
        """
        return not self.ready and (self.failed or self.crashes >= limits.FLEET_CRASHES_MAX)


class JobStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """The status of a command that runs once. The command has ended if it has an exit `code` or a `problem`.

    `log`: the last lines of a release command that has failed.
    `output`: for `kv run`, an encrypted part of the output, which begins at the byte `offset`.
    """

    code: int | None = None
    problem: str = ""
    log: tuple[str, ...] = ()
    offset: int = 0
    output: str = ""

    @property
    def ended(self) -> bool:
        """Whether the command has ended, with an exit code or a problem."""
        return self.code is not None or bool(self.problem)


class HostStatus(msgspec.Struct, frozen=True, omit_defaults=True):
    """A host's report of what it runs and can run.

    `services`: name patterns of the services that it may run.
    `python`: the agent's Python version.
    `pythons`: all Python versions on its PATH. If it has `uv`, it can also install others.
    `prepared`: the result of preparing each release: "" on success, or else the reason for the failure.
    `service_keys`: the public parts of the service keys that it has.
    `handed`: the service keys that it passes on to other hosts, by service and host, each encrypted for that host.
    `taken`: the ids of its instances that were not deployed, and could collide with the ids of deployed instances.
    `said`: its responses to log requests (`kvfleet.deploy.remote_logs`).
    `heard`: the store revision of the last assignments (`HostRun`) that it has received.
    `proxy`: the report of its HAProxy, if it runs one.
    `load`: the load of each autoscaled service.
    `no_firewall`: why it cannot firewall the ports of services that restrict their `callers`; "" if it can.
    `jobs`: the status of its one-off commands (`kvfleet.host.one_offs`).
    `problems`: for each failing activity, such as "starting schedules", the reason.
    """

    services: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    python: str = ""
    public_key: str = ""
    prepared: dict[str, str] = {}
    tasks: dict[str, TaskStatus] = {}
    taken: tuple[str, ...] = ()
    service_keys: tuple[str, ...] = ()
    handed: dict[str, dict[str, str]] = {}
    said: dict[str, str] = {}
    heard: int = 0
    proxy: ProxyStatus | None = None
    load: dict[str, Load] = {}
    no_firewall: str = ""
    pythons: tuple[str, ...] = ()
    uv: bool = False
    jobs: dict[str, JobStatus] = {}
    problems: dict[str, str] = {}

    def refuses(self, host: str, name: str, release: Release) -> str:
        """Why this host (named `host`) cannot run `release` of the service `name`; "" if it can."""
        if not any(fnmatchcase(name, pattern) for pattern in self.services):
            return "may not run it"
        if not any(fnmatchcase(host, pattern) for pattern in release.spec.hosts):
            return "does not match its 'hosts'"
        if missing := [f"{key}={value}" for key, value in release.spec.labels.items() if self.labels.get(key) != value]:
            return f"has no label {missing[0]}"
        if release.spec.restricted and self.no_firewall:
            return f"cannot close its ports to clients other than its callers: {self.no_firewall}"
        can_provide_python = release.python in (self.python, *self.pythons) or self.uv
        if release.python and not can_provide_python:
            installed = ", ".join(self.pythons) or self.python or "?"
            return f"has Python {installed}, not {release.python}"
        return self.lacks_secrets(host, name, release)

    def lacks_secrets(self, host: str, name: str, release: Release) -> str:
        """Why this host cannot read the secrets of a release; "" if it can, or if there are none."""
        if not release.readers:
            return ""

        trusted_key = release.readers.get(host)
        if trusted_key == self.public_key:
            return ""
        if trusted_key is None:
            return "cannot read its secrets before the next deployment"
        return NEW_KEY.format(name=name, host=host)


class DeploymentStatus(StrEnum):
    """The state of a deployment. `rollback`: it has failed, and the previous release is being restored."""

    PENDING = "pending"
    IN_PROGRESS = "in_progress"
    SUCCESS = "success"
    ROLLBACK = "rollback"
    FAILED = "failed"


class Stage(StrEnum):
    """How far one service of an application has come in a deployment. The application's services use it to wait for
    each other.
    """

    WORKING = "working"  # its hosts are still preparing the release
    PREPARED = "prepared"  # its hosts have prepared the release
    COMPLETE = "complete"  # all its new instances are ready


class Deployment(msgspec.Struct, frozen=True, omit_defaults=True):
    """The progress or outcome of deploying one release. `skipped`: the hosts that could not prepare the release, each
    with the reason. `job_host`: the host that runs, or ran, the release command.
    """

    release: int
    version: str
    status: DeploymentStatus
    created_at_ms: int
    updated_at_ms: int
    reason: str = ""
    log: tuple[str, ...] = ()
    deployed_by: str = ""
    change: str = ""
    skipped: dict[str, str] = {}
    stage: Stage = Stage.WORKING
    job_host: str = ""

    @property
    def superseded(self) -> bool:
        """Whether the deployment failed only because a newer release was deployed before it could finish."""
        return self.status is DeploymentStatus.FAILED and _SUPERSEDED_REASON.match(self.reason) is not None

    @classmethod
    def of(cls, number: int, release: Release, status: DeploymentStatus, at_ms: int, reason: str = "") -> Deployment:
        """Create the deployment record of a release, with `at_ms` as its creation time."""
        return cls(
            number,
            release.version,
            status,
            created_at_ms=at_ms,
            updated_at_ms=at_ms,
            reason=reason,
            deployed_by=release.deployed_by,
            change=release.change,
        )


class Rollout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The deployment state of a service.

    `deployments`: its deployments, the newest last.
    `good`: the number of the last release that was deployed completely; 0 if there is none.
    `given_up`: maps each instance that kept crashing, and so is replaced on another host, to the host where it crashed.
        It is cleared by the next deployment.
    `previous`: the release that was complete before `good`. It is cleared by the next deployment.
    `scaled`: the autoscaler's last decision.
    `traffic`: each release's share of the requests, if they are not spread evenly.
    """

    good: int = 0
    deployments: tuple[Deployment, ...] = ()
    given_up: dict[str, str] = {}
    previous: int = 0
    scaled: Scaled | None = None
    traffic: Traffic | None = None

    @property
    def on_trial(self) -> bool:
        """Whether the newest release is in a canary or blue-green trial: it runs alongside the last complete release,
        and does not replace it yet.
        """
        return self.traffic is not None and self.traffic.on_trial

    @property
    def latest(self) -> Deployment:
        """The newest deployment. Raises IndexError before the first."""
        return self.deployments[-1]


def desired_replicas(service: Service, rollout: Rollout) -> int:
    """How many instances of the newest release should run."""
    if service.stopped:
        return 0
    if not service.max_replicas:  # the service is not autoscaled
        return service.replicas
    replicas = service.replicas if rollout.scaled is None else rollout.scaled.replicas
    return max(service.min_replicas, min(replicas, service.max_replicas))


def with_serving_replicas(service: Service, rollout: Rollout) -> Service:
    """A copy of `service` with the replica count and scaling range of the release that is serving. Those of a newer
    release take effect only when that release has been deployed completely.
    """
    older_release_serves = rollout.good not in (0, service.release)
    if not service.held or not older_release_serves:
        return service
    minimum, maximum = service.held_range
    return msgspec.structs.replace(service, replicas=service.held, min_replicas=minimum, max_replicas=maximum)


def scaling_policy(service: Service, rollout: Rollout, spec: ServiceSpec) -> ScalingPolicy | None:
    """The scaling policy in `spec` (the spec of the serving release), with the service's current minimum and maximum
    number of instances. None if the service is stopped, or its number of instances is fixed.
    """
    service = with_serving_replicas(service, rollout)
    if service.stopped or not service.max_replicas:
        return None
    return with_scaling_range(spec, service).scaling


def with_scaling_range(spec: ServiceSpec, service: Service) -> ServiceSpec:
    """A copy of `spec` with the `min_replicas` and `max_replicas` of `service`. `kv scale` may have changed them since
    the deployment.
    """
    unscaled = ScalingPolicy(min_replicas=0, max_replicas=0)
    bounds = {"min_replicas": service.min_replicas, "max_replicas": service.max_replicas}
    policy = msgspec.structs.replace(spec.scaling or unscaled, **bounds)
    return msgspec.structs.replace(spec, scaling=None if policy == unscaled else policy)


def service_row_for(number: int, spec: ServiceSpec, running: int) -> Service:
    """Build the `Service` row that requests the deployment of the release `number`. `running` is the current number of
    instances; an autoscaled service starts from that number.
    """
    if spec.scaling is None or not spec.scaling.max_replicas:
        return Service(number, spec.replicas, held=running)
    return Service(
        number,
        replicas=running or spec.replicas,
        held=running,
        min_replicas=spec.scaling.min_replicas,
        max_replicas=spec.scaling.max_replicas,
    )


def serving_target(service: Service, rollout: Rollout) -> tuple[int, int]:
    """The number of the last completely deployed release, and how many of its instances should run."""
    return rollout.good, desired_replicas(with_serving_replicas(service, rollout), rollout)


def services_table(client: AsyncClient) -> Table[Service]:
    """The table of deployed services, by name."""
    return Table(client, SERVICES, Service)


def releases_table(client: AsyncClient) -> Table[Release]:
    """The table of releases, by NAME/N (service name and release number)."""
    return Table(client, RELEASES, Release)


def assignments_table(client: AsyncClient) -> Table[HostRun]:
    """The table of assignments, by host name."""
    return Table(client, RUNS, HostRun)


def statuses_table(client: AsyncClient) -> Table[HostStatus]:
    """The table of host statuses, by host name."""
    return Table(client, STATUSES, HostStatus)


async def find_statuses(client: AsyncClient) -> dict[str, HostStatus]:
    """Read the current status of every host. A row that cannot be decoded is skipped, since any host could write
    one.
    """
    table = statuses_table(client)
    statuses = {}
    async for key, record in at_quorum(client).scan(prefix=STATUSES):
        with suppress(NotARow):
            entry = table.entry(key, record)
            statuses[entry.key] = entry.row
    return statuses


async def remove_host(client: AsyncClient, host: str) -> tuple[ServiceInstance, ...]:
    """Forget a host that is permanently gone, and return the instances that ran there. Its deployed instances are
    replaced on other hosts. If the host comes back after all, it stops the instances that were replaced. Raises
    MembershipRefused if the host's agent is alive, and NotFound if the host is unknown.
    """
    validate_host_name(host)
    client = at_quorum(client)
    alive_key = hosts_table(client).key(host)
    writer = EventWriter(client, SERVICE_EVENTS, quiet=True)
    instances = instances_table(client)
    statuses = statuses_table(client)

    while True:  # try again if the host's rows change between the reads and the write
        if await client.get(alive_key) is not None:
            raise MembershipRefused(f"the agent of {host} is alive; first stop it on that host with 'kv agent --stop'")
        record = await client.get(instances.key(host))
        if record is None and await client.get(statuses.key(host)) is None:
            raise NotFound(f"no host {host!r} is known")

        removed = HostInstances(())
        if record is not None:
            with suppress(NotARow):
                removed = instances.entry(instances.key(host), record).row

        unchanged = txn.mod_revision(instances.key(host)) == (0 if record is None else record.mod_revision)
        deletions = [txn.Delete(table.key(host)) for table in (instances, statuses)]
        if await client.get(DRAINS + host) is not None:
            deletions.append(txn.Delete(DRAINS + host))
        events = change_events(host, removed, HostInstances(()))
        result = await writer.write([~txn.exists(alive_key), unchanged], deletions, events)
        if result.succeeded:
            return removed.instances


async def find_release(client: AsyncClient, key: str) -> Release | None:
    """Read the release whose key is NAME/N. Returns None if it is missing or cannot be decoded."""
    with suppress(NotARow):
        entry = await releases_table(client).get(key)
        return None if entry is None else entry.row
    return None


def rollouts_table(client: AsyncClient) -> Table[Rollout]:
    """The table of rollouts, by service name."""
    return Table(client, ROLLOUTS, Rollout)


def release_key(name: str, number: int) -> str:
    """A release's key in `releases_table`: NAME/N."""
    return f"{name}/{number}"


def package_name(requirement: str) -> str:
    """The normalized package name in a requirement, such as "my-shop" for "My_Shop[fast]==1.4". Returns "" if the
    requirement does not begin with a name.
    """
    match = _PACKAGE_NAME.match(requirement)
    return "" if match is None else re.sub(r"[._-]+", "-", match[1]).lower()


def is_task_id(task_id: str, assigned: Assigned) -> bool:
    """Whether `task_id` is a valid id for an instance of the service and release in `assigned`. The controller
    generates such ids in the form SERVICE-RELEASE-N.
    """
    prefix = f"{assigned.service_name}-{assigned.release}-"
    if not task_id.startswith(prefix) or "/" in task_id:
        return False
    number = task_id.removeprefix(prefix)
    return number.isascii() and number.isdecimal()


def validate_spec(name: str, spec: ServiceSpec) -> ServiceSpec:
    """Validate and return a spec. Raises BadRequest if no host could run it."""
    validate_service_name(name)
    validate_program(spec)
    if spec.health and spec.check.kind != "none":
        raise BadRequest("'health' is shorthand for 'check'; give only one of them")

    parse_routes(spec.route)  # raises BadRequest
    has_several_routes = " " in spec.route
    if has_several_routes and len(spec.route) > limits.FLEET_TEXT_CHARS_MAX:
        raise BadRequest(f"the routes of a service have at most {limits.FLEET_TEXT_CHARS_MAX} characters together")

    if spec.python and not _PYTHON_VERSION.fullmatch(spec.python):
        raise BadRequest(f'python must be a version such as "3.12", not {spec.python!r}')
    if "\0" in spec.build + spec.release:
        raise BadRequest("a program's settings must not contain a zero byte")
    if len(spec.ports) > limits.FLEET_EXTRA_PORTS_MAX or not all(map(_PORT_NAME.fullmatch, spec.ports)):
        raise BadRequest(f'ports has at most {limits.FLEET_EXTRA_PORTS_MAX} names in lower case, as in ["metrics"]')

    route_options = [option for option in _ROUTE_OPTIONS if getattr(spec, option)]
    if route_options and not spec.route:
        raise BadRequest(f"{route_options[0]!r} needs a 'route'")

    _check_callers(spec)
    _check_scaling(spec)
    _check_registration(name, spec)
    _check_ranges(spec)
    _check_strategy(spec)
    return spec


def _check_scaling(spec: ServiceSpec) -> None:
    if spec.scaling is None:
        return
    check_policy(spec.scaling)
    if spec.single and spec.scaling.max_replicas:
        raise BadRequest("a 'single' service cannot be scaled")
    if spec.scaling.response_time_threshold_ms and not spec.route:
        raise BadRequest("'response_time_threshold_ms' needs a 'route': HAProxy measures it")


def _check_registration(name: str, spec: ServiceSpec) -> None:
    """Check, with a made-up instance, that the registry would accept the service's instances."""
    check = spec.wanted_check or Check()
    if check.command:
        raise BadRequest("a command check is allowed only in the agent's configuration file, not in a deployment")

    example = ServiceInstance(
        id="a",
        service_name=name,
        host="",
        port=spec.port or 1,  # without a `port`, the host will choose one
        created_at_ms=0,
        tags=spec.tags,
        weight=spec.weight,
        metadata=spec.metadata,
        check=check,
    )
    validate_instance(example)


def _check_ranges(spec: ServiceSpec) -> None:
    strategy = spec.strategy
    stop_s_max = limits.FLEET_LEASE_S if spec.single else limits.FLEET_STOP_S_MAX
    for field, value, minimum, maximum in (
        ("replicas", spec.replicas, 0, 1 if spec.single else limits.FLEET_REPLICAS_MAX),
        ("port", spec.port, 0, 65_535),
        ("errors_max", spec.errors_max, 0, limits.FLEET_ROUTE_ERRORS_MAX),
        ("timeout_s", spec.timeout_s, 0, limits.FLEET_ROUTE_TIMEOUT_S_MAX),
        ("body_mib", spec.body_mib, 0, limits.FLEET_ROUTE_BODY_MIB_MAX),
        ("drain_s", spec.drain_s, 0, limits.FLEET_STOP_S_MAX),
        ("stop_s of a single service", spec.stop_s, 0, stop_s_max),
        ("max_surge", strategy.max_surge, 0, limits.FLEET_REPLICAS_MAX),
        ("max_unavailable", strategy.max_unavailable, 0, limits.FLEET_REPLICAS_MAX),
        ("min_ready_s", strategy.min_ready_s, 0, limits.FLEET_DEADLINE_S_MAX),
        ("share", strategy.share, 0.01, 0.99),
        ("watch_s", strategy.watch_s, 1, limits.FLEET_DEADLINE_S_MAX),
        ("deadline_s", strategy.deadline_s, 1, limits.FLEET_DEADLINE_S_MAX),
    ):
        if not minimum <= value <= maximum:
            raise BadRequest(f"{field} must be {minimum} to {maximum:,}")


def _check_strategy(spec: ServiceSpec) -> None:
    strategy = spec.strategy
    if strategy.has_trial and (spec.single or not spec.route):
        raise BadRequest(f"the strategy '{strategy.strategy_type}' needs a 'route', and a service that is not 'single'")
    if not strategy.max_surge and not strategy.max_unavailable and not spec.one_at_a_time:
        raise BadRequest("max_surge and max_unavailable are 0: nothing could ever be replaced")


def _check_callers(spec: ServiceSpec) -> None:
    if spec.callers is None:
        if spec.callers_dry_run:
            raise BadRequest("'callers_dry_run' needs 'callers'; an empty list counts every request")
        return
    if not spec.route:
        raise BadRequest("'callers' needs a 'route': HAProxy checks them")
    if len(spec.callers) > limits.FLEET_CALLERS_MAX:
        raise BadRequest(f"a service has at most {limits.FLEET_CALLERS_MAX} callers")
    for caller in spec.callers:
        validate_service_name(caller)


def no_eligible_host_message(name: str, release: Release, hosts: Iterable[tuple[str, HostStatus]]) -> str:
    """A message that explains why no host can run a release."""
    reasons = [f"{host} {why}" for host, status in sorted(hosts) if (why := status.refuses(host, name, release))]
    if not reasons:
        return "no host runs it: no agent is alive"
    if len(reasons) > _REFUSALS_SHOWN_MAX:
        reasons = [*reasons[:_REFUSALS_SHOWN_MAX], "..."]
    return "no host runs it: " + "; ".join(reasons)
