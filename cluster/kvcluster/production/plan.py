"""The plan of a cluster on separate hosts: its members, ports and settings. Each node's settings are derived
from it.
"""

import difflib
import ipaddress
import secrets
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final, Literal

import msgspec

from kvcluster.production.installer.guards import WRITTEN_PATH_SETTINGS, path_problem
from kvstore import limits
from kvstore.config import SETTINGS, Address, ConfigError, ServerConfig, load, parse_address, parse_name
from kvstore.errors import LocalError
from kvstore.model.auth import ROOT
from kvstore.node.lineage import token_digest

FORMAT: Final = 1
DEFAULT_PORTS: Final = {"http": 8480, "peer": 8481, "redis": 6379, "etcd": 2379}
METRICS_USER: Final = "prometheus"
AUDIT_LOG_OFF: Final = "off"

Origin = Literal["first", "join", "restore"]

LISTEN_SETTINGS: Final = {"http": "listen", "peer": "listen_peer", "redis": "listen_redis", "etcd": "listen_etcd"}
# The plan or the installer decides these.
RESERVED_SETTINGS: Final = (
    *("name", "data_dir", "peers", "join", "join_token_file", "advertise", "advertise_peer", "initial_users"),
    *("cluster_token", "cluster_token_file", "tls_cert", "tls_key", "tls_ca", "auth_required"),
)
_PATH_SETTING_KINDS: Final = ("FILE", "DIR")


class PlanError(LocalError):
    """The cluster cannot be prepared as requested. This is a usage error (exit code 2)."""

    exit_code: ClassVar[int] = 2


def production_settings(*, audit_log: str) -> dict[str, Any]:
    """What `kv cluster init` turns on, in addition to TLS and scheduled backups, whose paths the installer adds.

    The harness's sealed clusters and the cost benchmark use the same settings.
    """
    return {
        "auth_required": True,
        "initial_users": [METRICS_USER],
        "metrics_private": True,
        "audit_log": audit_log,
        "backup_keep_daily": "7",
    }


def _random_id() -> str:
    return secrets.token_hex(16)


class Member(msgspec.Struct, forbid_unknown_fields=True):
    """One cluster member, as the plan describes it.

    `origin`: whether it founds the cluster, joins it, or has existing data: restored from a backup, or adopted.
    `data_id`: identifies its data directory, so that the installer does not confuse it with the directory of an earlier
        member of the same name.
    `settings`: node settings for this member only, which override those of the plan.
    """

    host: str
    origin: Origin
    data_id: str = msgspec.field(default_factory=_random_id)
    settings: dict[str, str] = {}


class Plan(msgspec.Struct, forbid_unknown_fields=True):
    """The desired configuration of a cluster. `ports` maps each protocol to its port, which is the same on every host.
    `settings` are the node settings that the operator has chosen for all members.
    """

    ports: dict[str, int]
    members: dict[str, Member] = {}
    settings: dict[str, str] = {}
    token: str = msgspec.field(default_factory=_random_id)
    format: int = FORMAT

    def address(self, name: str, protocol: str) -> Address:
        """The address at which other machines reach the member `name` with `protocol`."""
        return Address(self.members[name].host, self.ports[protocol])

    def endpoint(self, name: str) -> str:
        """The HTTP API URL of a member."""
        return f"https://{self.address(name, 'http')}"

    def endpoints(self, *, without: str = "") -> list[str]:
        """The HTTP API URLs of all members, except the member named by `without`."""
        return [self.endpoint(name) for name in self.members if name != without]

    def add(self, member_spec: str, origin: Origin) -> str:
        """Add a member to the plan, and return its name. `member_spec` is HOST or NAME=HOST. Raises PlanError."""
        name, host = self._parse_member(member_spec)
        if name in self.members:
            raise PlanError(f"there is a member {name} already; give another name as NAME={host}")
        if any(member.host == host for member in self.members.values()):
            raise PlanError(f"{host} has a member already")
        if len(self.members) >= limits.MEMBERS_MAX:
            raise PlanError(f"a cluster has at most {limits.MEMBERS_MAX} members")
        self.members[name] = Member(host, origin)
        return name

    def _parse_member(self, member_spec: str) -> tuple[str, str]:
        """Parse HOST or NAME=HOST into (name, host). If NAME is omitted, the name is the first label of the host name,
        or n1, n2, ... if HOST is an IP address. Raises PlanError.
        """
        name, _, host = member_spec.lower().rpartition("=")
        host = host.strip("[]")
        try:
            address = parse_address(str(Address(host, 1)))  # any port will do: only the host is checked
        except ValueError:
            raise PlanError(f"{member_spec!r} is not HOST or NAME=HOST; ports are set by --port") from None
        if address.is_wildcard:
            raise PlanError(f"{host} is not an address that other machines can connect to")

        if not name:
            name = self._next_numbered_name() if _ip_version(host) else host.partition(".")[0]
        try:
            name = parse_name(name)
        except ValueError as error:
            raise PlanError(str(error)) from None
        if name in (ROOT, METRICS_USER):
            raise PlanError(f"a node's certificate would log in as the user {name}; give another name as NAME={host}")
        return name, host

    def _next_numbered_name(self) -> str:
        candidates = (f"n{number}" for number in range(1, limits.MEMBERS_MAX + 2))  # one more than can be taken
        return next(name for name in candidates if name not in self.members)

    def member(self, name: str) -> Member:
        """The member called `name`. Raises PlanError if there is none."""
        if name not in self.members:
            raise PlanError(f"there is no member {name}; the members are {', '.join(self.members)}")
        return self.members[name]

    def change_settings(self, assignments: Sequence[str]) -> None:
        """Change node settings. Each assignment is SETTING=VALUE for all members, or MEMBER:SETTING=VALUE for one
        member. An empty value restores the default. Raises PlanError.
        """
        known = {setting.name: setting for setting in SETTINGS}
        for assignment in assignments:
            target, equals, value = assignment.partition("=")
            member, _, name = target.rpartition(":")
            if not equals:
                raise PlanError(f"{assignment!r} is not SETTING=VALUE or MEMBER:SETTING=VALUE")
            if name not in known:
                similar = difflib.get_close_matches(name, known, n=1)
                raise PlanError(f"no such setting: {name}" + (f". Did you mean {similar[0]}?" if similar else ""))
            if name in RESERVED_SETTINGS:
                raise PlanError(f"{name} cannot be set: kv cluster and the installer decide it")
            turns_audit_log_off = name == "audit_log" and value == AUDIT_LOG_OFF
            if value and known[name].kind in _PATH_SETTING_KINDS and not turns_audit_log_off:
                _check_path(name, value)

            settings = self.member(member).settings if member else self.settings
            if value:
                settings[name] = value
            else:
                settings.pop(name, None)

    def start_from_backup(self, hosts: Sequence[str]) -> None:
        """Change this plan so that it describes a new cluster, in which every member is restored from the same backup.
        The members run on `hosts`, or on the current hosts if `hosts` is empty. They fence the former members.
        """
        self._extend_setting("fence_tokens", [token_digest(self.token)], limits.FENCE_TOKENS_MAX)
        former = self.members
        self.members = {}
        self.token = _random_id()

        member_specs = hosts or [f"{name}={member.host}" for name, member in former.items()]
        for member_spec in member_specs:
            name = self.add(member_spec, "restore")
            if name in former and former[name].host == self.members[name].host:
                self.members[name].settings = former[name].settings

        new_hosts = {member.host for member in self.members.values()}
        dropped = {
            name: Address(member.host, self.ports["peer"])
            for name, member in former.items()
            if member.host not in new_hosts
        }
        self._extend_setting("fence_peers", [f"{name}={peer}" for name, peer in dropped.items()], limits.PEERS_MAX)

    def _extend_setting(self, name: str, values: Sequence[str], count_max: int) -> None:
        """Append to a comma-separated setting, and keep its newest values."""
        earlier = [value for value in self.settings.get(name, "").split(",") if value and value not in values]
        newest = [*earlier, *values][-count_max:]
        self.change_settings([f"{name}={','.join(newest)}"])

    def node_settings(self, name: str) -> dict[str, Any]:
        """The [serve] table of a member's configuration file, without the paths that the installer adds."""
        member = self.members[name]
        settings: dict[str, Any] = {"name": name}
        for protocol, port in self.ports.items():
            settings[LISTEN_SETTINGS[protocol]] = str(Address(_listen_host(member.host), port))
        settings["advertise"] = str(self.address(name, "http"))
        settings["peers"] = [f"{peer}={self.address(peer, 'peer')}" for peer in sorted(self.members)]
        if member.origin == "join":
            settings["join"] = ",".join(sorted(self.endpoints(without=name)))

        settings |= production_settings(audit_log=f"/var/log/kvstore/{name}/audit.log")
        settings |= self.settings | member.settings
        if settings["audit_log"] == AUDIT_LOG_OFF:
            del settings["audit_log"]
        return settings

    def check(self) -> None:
        """Raises PlanError unless every node would accept its settings."""
        for name in self.members:
            try:
                config = parse_settings(self.node_settings(name))
                config.check_root_can_log_in()
            except ConfigError as error:
                raise PlanError(f"{name}: {error}") from None
            for protocol, setting in LISTEN_SETTINGS.items():
                address = getattr(config, setting)
                if address is not None and protocol in self.ports and address.port != self.ports[protocol]:
                    raise PlanError(f"{name}: {setting} must have the port {self.ports[protocol]}, as on all members")


def new_plan(
    members: Sequence[str], protocols: Sequence[str], ports: Mapping[str, int], settings: Sequence[str]
) -> Plan:
    """Create the plan of a new cluster. `protocols` lists the optional protocols to serve (redis, etcd), and `ports`
    overrides default ports. Raises PlanError.
    """
    default_ports = {protocol: DEFAULT_PORTS[protocol] for protocol in ("http", "peer", *protocols)}
    plan = Plan(ports=default_ports | dict(ports))
    if len(set(plan.ports.values())) < len(plan.ports):
        raise PlanError("each protocol needs a port of its own")

    for member in members:
        plan.add(member, "first")
    plan.change_settings(settings)
    plan.check()
    return plan


def parse_settings(settings: dict[str, Any]) -> ServerConfig:
    """Parse a member's settings, without reading the files of its host. Raises ConfigError."""
    placeholders = {"tls_cert": "/", "tls_key": "/", "tls_ca": "/"}  # the installer adds the real paths
    return load(settings | placeholders)


def _check_path(setting: str, path: str) -> None:
    if not path.startswith("/"):
        raise PlanError(f"{setting}: {path!r} is not an absolute path on the hosts")
    if setting in WRITTEN_PATH_SETTINGS and (problem := path_problem(setting, path)):
        raise PlanError(problem)


def _ip_version(host: str) -> int | None:
    try:
        return ipaddress.ip_address(host).version
    except ValueError:
        return None


def _listen_host(host: str) -> str:
    """The address that a node on `host` listens on: the wildcard address, unless `host` is a loopback address.

    Binding `host` itself could fail: a host name may resolve to a loopback address on that host, and an IP address may
    belong to a NAT gateway.
    """
    if Address(host, 0).is_loopback:
        return host
    return "::" if _ip_version(host) == 6 else "0.0.0.0"
