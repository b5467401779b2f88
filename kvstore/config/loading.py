"""Loads the settings of one node from flag > environment > file > default, and checks them as a whole."""

import difflib
import os
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, ClassVar, Final, Literal

from kvstore import limits
from kvstore.config.settings import SETTINGS, GrowingDefault, Setting
from kvstore.config.values import Address, token
from kvstore.errors import LocalError
from kvstore.util.text_files import NotText, first_line, read_text

FILE_TABLE: Final = "serve"
# The same file may have a table for commands, which `kvcli.connection.profile` reads.
_CLIENT_TABLE: Final = "client"
FILE_ENV: Final = "KV_CONFIG"
# An unknown name that is at least this similar to a known one (`difflib`) counts as a misspelling.
_VARIABLE_ALIKE: Final = 0.9
_TABLE_ALIKE: Final = 0.85
# Protections that are off by default, each with the settings that can switch it on.
_PROTECTIONS: Final = (
    ("encryption_key_file", "encryption_key_command"),
    ("tls_cert",),
    ("tls_client_ca",),
    ("tls_client_auth",),
    ("auth_required",),
    ("metrics_private",),
    ("allowed_hosts",),
    ("audit_log",),
    ("backup_dir",),
)


class ConfigError(LocalError):
    """An invalid setting. The message names it, its source, and what is expected. Exit code 2."""

    exit_code: ClassVar[int] = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerConfig:
    """The settings of `kv serve`, as `load` returns them: one parsed field for each row of SETTINGS."""

    name: str
    data_dir: str
    listen: Address
    listen_redis: Address | None
    listen_sentinel: Address | None = None
    listen_etcd: Address | None
    listen_peer: Address
    advertise: Address | None = None
    advertise_redis: Address | None = None
    advertise_sentinel: Address | None = None
    advertise_etcd: Address | None = None
    advertise_peer: Address | None = None
    peers: Mapping[str, Address]
    """The other nodes. `load` turns an entry for this node into `advertise_peer`."""
    peers_fixed: bool
    join: str
    join_token_file: str
    bootstrap_incomplete: bool
    cluster_token: str = field(repr=False)
    cluster_token_file: str
    tls_cert: str
    tls_key: str
    tls_ca: str
    tls_client_ca: str
    tls_client_auth: Literal["optional", "required", "none"]
    tls_version_min: Literal["1.3", "1.2"]
    insecure_bind: bool
    allowed_hosts: tuple[str, ...]
    allowed_origins: tuple[str, ...]
    auth_required: bool = False
    root_password_file: str = ""
    initial_users: tuple[str, ...] = ()
    token_seconds: int
    jwt_keys: str
    redis_master_names: tuple[str, ...]
    redis_flush_all: bool = False
    connections_per_address: int
    workers: int
    jwt_audience: str
    metrics_private: bool
    audit_log: str
    audit_kinds: tuple[str, ...]
    heartbeat_ms: int
    election_ms_min: int
    election_ms_max: int
    leader_priority: int
    feature_level_max: int
    snapshot_log_bytes: int
    log_keep_bytes: int
    memory_bytes_max: int
    data_bytes_max: int
    buffer_bytes_max: int
    backup_dir: str
    backup_every_s: int
    backup_keep: int
    backup_keep_daily: int = 0
    fence_tokens: tuple[str, ...] = ()
    fence_peers: tuple[tuple[str, Address], ...] = ()
    encryption_key_file: str
    encryption_key_command: str = field(repr=False)
    slow_request_ms: int
    ui_reports_dir: str
    log_level: Literal["debug", "info", "warning", "error"]
    log_format: Literal["auto", "json", "console"]

    def __post_init__(self) -> None:
        """Checks what a single setting cannot know. Raises ConfigError."""
        self._check_timing()
        self._check_peers()
        self._check_distinct_addresses()
        self._check_advertised()
        self._check_tls()
        self._check_auth()
        if self.encryption_key_file and self.encryption_key_command:
            raise ConfigError("encryption_key_command: cannot be combined with encryption_key_file; give one of them")

        self._check_unprotected_listeners()

    def _check_unprotected_listeners(self) -> None:
        if self.tls or self.insecure_bind:
            return
        if reachable := self._reachable():
            setting, address = reachable[0]
            raise ConfigError(
                f"{setting}: {address} can be reached from other machines, and without TLS anyone who reaches it can "
                "read and change every key. Use a loopback address; or give the node a certificate (tls_cert, tls_key, "
                "tls_ca; kv cert makes some) and auth_required; or set insecure_bind (--insecure-bind) on a network in "
                "which everyone is trusted"
            )

    def check_client_access(self) -> None:
        """Raises ConfigError if the settings leave it open who may use a client port that other machines reach.

        This is no part of `load`, because a restore loads the same settings and opens no port.
        """
        if self.auth_required or self.tls_client_auth == "required" or self.insecure_bind:
            return
        for setting, address in self._client_listeners():
            if not address.is_loopback:
                raise ConfigError(
                    f"{setting}: {address} can be reached from other machines, and TLS alone lets anyone read and "
                    "change every key. Set auth_required (--auth-required); if the cluster already runs without auth, "
                    "first create its users and run 'kv auth enable', or its applications are locked out. Or set "
                    "tls_client_auth to required; or set insecure_bind (--insecure-bind) on a network in which "
                    "everyone is trusted"
                )

    def check_root_can_log_in(self) -> None:
        """Raises ConfigError if `auth_required` would enable auth with no way in for root. It matters only to a cluster
        in which auth has never been enabled.
        """
        accepts_certificates = self.tls and self.tls_client_auth != "none"
        if self.auth_required and not self.root_password_file and not accepts_certificates:
            raise ConfigError(
                "auth_required: root could not log in; give root_password_file, or use client certificates"
            )

    @property
    def snapshot_log_grows(self) -> bool:
        """Whether `snapshot_log_bytes` is not set, and so grows with the store."""
        return isinstance(self.snapshot_log_bytes, GrowingDefault)

    @property
    def tls(self) -> bool:
        """Whether every listener uses TLS."""
        return bool(self.tls_cert)

    @property
    def listeners(self) -> dict[str, Address]:
        """The address of each port that is in use, by protocol: http, peer, redis, sentinel, etcd."""
        listeners = {
            "http": self.listen,
            "peer": self.listen_peer,
            "redis": self.listen_redis,
            "sentinel": self.listen_sentinel,
            "etcd": self.listen_etcd,
        }
        return {protocol: address for protocol, address in listeners.items() if address is not None}

    def advertised(self, protocol: str, bound_port: int = 0) -> Address:
        """Where other machines reach one of `listeners`. `bound_port` is the actual port, if the setting has port 0.

        Host names are not resolved: certificates are for names, and addresses change. The result is a wildcard address
        only if no setting names a host.
        """
        listen = self.listeners[protocol]
        port = bound_port or listen.port
        if (explicit := self._advertise_settings()[protocol]) is not None:
            return Address(explicit.host, explicit.port or port)

        # `advertise` is for the HTTP API, but its host also serves the other listeners on that interface.
        shares_http_interface = listen.is_wildcard or listen.host == self.listen.host
        if self.advertise is not None and shares_http_interface:
            return Address(self.advertise.host, port)

        # In a cluster, a listener on all interfaces can be reached at the host that the other nodes use.
        peer = self.advertise_peer or self.listen_peer
        is_clustered = self.peers or self.join or self.advertise_peer
        if listen.is_wildcard and not peer.is_wildcard and is_clustered:
            return Address(peer.host, port)
        return Address(listen.host, port)

    def _advertise_settings(self) -> dict[str, Address | None]:
        return {
            "http": self.advertise,
            "peer": self.advertise_peer,
            "redis": self.advertise_redis,
            "sentinel": self.advertise_sentinel,
            "etcd": self.advertise_etcd,
        }

    def _check_advertised(self) -> None:
        if self.listen_sentinel is not None and self.listen_redis is None:
            raise ConfigError("listen_sentinel: has no effect without listen_redis")
        for protocol, address in self._advertise_settings().items():
            if address is not None and protocol not in self.listeners:
                raise ConfigError(f"advertise_{protocol}: has no effect without listen_{protocol}")

    def _reachable(self) -> list[tuple[str, Address]]:
        """The listeners that other machines can reach."""
        listeners = (*self._client_listeners(), ("listen_peer", self.listen_peer))
        return [(setting, address) for setting, address in listeners if not address.is_loopback]

    def _client_listeners(self) -> list[tuple[str, Address]]:
        """The listeners that accept clients."""
        listeners = (
            ("listen", self.listen),
            ("listen_redis", self.listen_redis),
            ("listen_sentinel", self.listen_sentinel),
            ("listen_etcd", self.listen_etcd),
        )
        return [(setting, address) for setting, address in listeners if address is not None]

    def _check_tls(self) -> None:
        tls_files = {"tls_cert": self.tls_cert, "tls_key": self.tls_key, "tls_ca": self.tls_ca}
        missing = [setting for setting, path in tls_files.items() if not path]
        if 0 < len(missing) < len(tls_files):
            raise ConfigError(f"{missing[0]}: is missing; TLS needs all of {', '.join(tls_files)}")
        for setting in ("tls_client_ca", "fence_tokens", "fence_peers"):
            if not self.tls and getattr(self, setting):
                raise ConfigError(f"{setting}: has no effect without {', '.join(tls_files)}")
        if self.tls and self.join.startswith("http://"):
            raise ConfigError(
                f"join: {self.join} does not use TLS, which this node's cluster requires: use https://..."
            )

    def _check_auth(self) -> None:
        if not self.auth_required and (self.root_password_file or self.initial_users):
            setting = "root_password_file" if self.root_password_file else "initial_users"
            raise ConfigError(f"{setting}: has no effect without auth_required")

    def _check_timing(self) -> None:
        if self.election_ms_min <= 3 * self.heartbeat_ms:
            raise ConfigError(
                f"election_ms_min: {self.election_ms_min} ms is not more than three heartbeats "
                f"(3 * {self.heartbeat_ms} ms): a late heartbeat would depose a healthy leader"
            )
        if self.election_ms_max <= self.election_ms_min:
            raise ConfigError(
                f"election_ms_max: {self.election_ms_max} ms is not above election_ms_min ({self.election_ms_min} ms): "
                "nodes would start elections at the same moment"
            )

    def _check_peers(self) -> None:
        if len(self.peers) >= limits.MEMBERS_MAX:
            raise ConfigError(
                f"peers: {len(self.peers)} others, but a cluster has at most {limits.MEMBERS_MAX} members"
            )

    def _check_distinct_addresses(self) -> None:
        owners: dict[str, str] = {}  # by peer address, the node that has it
        if self.peers:
            for own_address in (self.listen_peer, self.advertised("peer")):
                owners[str(own_address)] = f"this node ({self.name})"
        for name, address in self.peers.items():
            if str(address) in owners:
                raise ConfigError(f"peers: {name} has the peer address {address} of {owners[str(address)]}")
            owners[str(address)] = name

        taken: dict[Address, str] = {}  # by address, the listener that has it
        for setting, listener in self._client_listeners():
            if str(listener) in owners:
                raise ConfigError(f"{setting}: {listener} is the peer address of {owners[str(listener)]}")
            if listener in taken:
                raise ConfigError(f"{setting}: {listener} is the address of {taken[listener]}")
            if listener.port:  # port 0 becomes a different port for each listener
                taken[listener] = "the HTTP API" if setting == "listen" else setting


def load(
    flags: Mapping[str, Any] | None = None, env: Mapping[str, str] | None = None, path: str | None = None
) -> ServerConfig:
    """Settings from flag > environment > file > default, checked.

    `flags` maps setting names to what was given on the command line: text or numbers, a sequence of text for `peers`,
    a bool for a switch; None and () mean "not given". `env` is os.environ or the like; an empty variable counts as
    absent, unless that leaves a protection off. `path` is a TOML file with a [serve] table; without it the variable
    KV_CONFIG names one, and without that there is none. Raises ConfigError.
    """
    _check_variables(env or {})
    values = load_some([setting.name for setting in SETTINGS], flags, env, path)
    _check_empty_protections(values, env or {})
    values.update(_split_own_entry(values))
    return ServerConfig(**values)


def _check_empty_protections(values: Mapping[str, Any], env: Mapping[str, str]) -> None:
    """Raises ConfigError if a protection is off while its variable is empty, as KV_TLS_CERT=$UNSET leaves it."""
    for names in _PROTECTIONS:
        settings = [setting for setting in SETTINGS if setting.name in names]
        is_off = all(values[setting.name] == setting.parse(setting.default) for setting in settings)
        for setting in settings:
            if is_off and env.get(setting.env) == "":
                raise ConfigError(
                    f"{setting.env}: is empty, so the node would run without {setting.name}. Give it a value; or, if "
                    "that is meant, unset it"
                )


def _split_own_entry(values: Mapping[str, Any]) -> dict[str, Any]:
    """If `peers` includes this node: `peers` without it, and its entry as `advertise_peer`. Otherwise nothing."""
    others = dict(values["peers"])
    advertised = values["advertise_peer"]
    own_entry = others.pop(values["name"], None)
    if own_entry is None:
        return {}
    if advertised is not None:
        port = advertised.port or values["listen_peer"].port
        if own_entry != Address(advertised.host, port):
            raise ConfigError(f"advertise_peer: differs from this node's entry in peers, {own_entry}; give one of them")
    return {"peers": MappingProxyType(others), "advertise_peer": None if own_entry.is_wildcard else own_entry}


def load_some(
    names: Iterable[str],
    flags: Mapping[str, Any] | None = None,
    env: Mapping[str, str] | None = None,
    path: str | None = None,
) -> dict[str, Any]:
    """The values of the settings with these names, as `load` would find them. Raises ConfigError."""
    flag_values = flags or {}
    variables = env or {}
    path = path or variables.get(FILE_ENV) or None
    in_file = {} if path is None else read_file(path)

    values: dict[str, Any] = {}
    wanted = set(names)
    for setting in SETTINGS:
        if setting.name not in wanted:
            continue
        value, source = _pick(setting, flag_values, variables, in_file, path)
        try:
            values[setting.name] = setting.parse(value)
        except ValueError as error:
            raise ConfigError(f"{setting.name}{source}: {error}") from None

    if values.get("cluster_token_file"):
        values["cluster_token"] = _token_in(values["cluster_token_file"], values["cluster_token"])
    return values


def _token_in(path: str, direct_token: str) -> str:
    """The token in a file, which excludes a `direct_token` from the setting cluster_token. Errors show neither."""
    if direct_token:
        raise ConfigError("cluster_token_file: cannot be combined with cluster_token; give one of them")
    try:
        with open(path, "rb") as file:
            file_token = token(first_line(file.read(limits.TOKEN_CHARS_MAX)).strip())
    except OSError as error:
        raise ConfigError(f"cluster_token_file: {path}: {error.strerror or error}") from None
    except ValueError as error:
        raise ConfigError(f"cluster_token_file: {path}: {error}") from None
    if not file_token:
        raise ConfigError(f"cluster_token_file: {path}: the first line is empty")
    return file_token


def _pick(
    setting: Setting, flags: Mapping[str, Any], env: Mapping[str, str], in_file: Mapping[str, Any], path: str | None
) -> tuple[Any, str]:
    """The unparsed value of `setting` from the first source that has one, and that source's name for a message."""
    flag = flags.get(setting.name)
    if flag is not None and flag != ():
        return flag, f" (from {setting.flag})"
    if env.get(setting.env):
        return env[setting.env], f" (from {setting.env})"
    if setting.name in in_file:
        return in_file[setting.name], f" (from {path})"
    return setting.default, ""


def read_file(path: str) -> dict[str, Any]:
    """The [serve] table of a TOML file, unparsed. Raises ConfigError."""
    table: dict[str, Any] = read_tables(path).get(FILE_TABLE, {})
    known = [setting.name for setting in SETTINGS]
    for key in table:
        if key not in known:
            near = difflib.get_close_matches(key, known, n=1)
            raise ConfigError(f"{path}: no such setting: {key}" + (f". Did you mean {near[0]}?" if near else ""))
    return table


def read_tables(path: str) -> dict[str, Any]:
    """Read a TOML file with the optional tables [serve], for a node, and [client], for commands.

    Raises ConfigError, also for a misspelled table name, whose settings would be ignored silently.
    """
    try:
        document = tomllib.loads(read_text(os.path.expanduser(path)))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror or error}") from None
    except NotText as error:
        raise ConfigError(f"{path} {error}") from None
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: not TOML: {error}") from None

    known_tables = (FILE_TABLE, _CLIENT_TABLE)
    setting_names = {setting.name for setting in SETTINGS}
    for name, value in document.items():
        may_be_table = isinstance(value, dict | list)  # TOML reads an array of tables as a list
        if name in known_tables:
            if not isinstance(value, dict):
                raise ConfigError(f"{path}: {name} is not a table")
        elif not may_be_table or name in setting_names:
            raise ConfigError(f"{path}: {name} is outside of the table [{FILE_TABLE}], or [{_CLIENT_TABLE}]")
        elif near := difflib.get_close_matches(name.lower(), known_tables, n=1, cutoff=_TABLE_ALIKE):
            raise ConfigError(f"{path}: no such table: [{name}]. Did you mean [{near[0]}]?")

    if document and not any(name in document for name in known_tables):
        tables = ", ".join(f"[{name}]" for name in document)
        raise ConfigError(f"{path}: has {tables}, but no [{FILE_TABLE}], the table for a node's settings")
    return document


def _check_variables(env: Mapping[str, str]) -> None:
    """Raises ConfigError for a misspelled variable: KV_PEER in place of KV_PEERS would start a cluster of one."""
    known = [setting.env for setting in SETTINGS]
    for name in sorted(env):
        if not env[name] or not name.startswith("KV_") or name in known:
            continue
        if near := difflib.get_close_matches(name, known, n=1, cutoff=_VARIABLE_ALIKE):
            raise ConfigError(f"{name}: no such variable. Did you mean {near[0]}?")
