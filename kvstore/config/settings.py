"""The table of settings: one row each, in the order in which operators meet them."""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvstore import limits
from kvstore.config.values import (
    address,
    address_or_any_port,
    address_or_none,
    advertised_address,
    audience,
    command_or_none,
    directory,
    directory_or_none,
    file_or_none,
    former_peers,
    hosts,
    master_names,
    name,
    one_of,
    origins,
    peers,
    switch,
    token,
    token_digests,
    url,
    user_names,
    whole,
    words,
)


class Setting(NamedTuple):
    """One row of the table. `name` is the field of ServerConfig and the key in the file's [serve] table."""

    name: str
    kind: str  # what people write: NAME, DIR, HOST:PORT, ...; true|false for a switch
    default: str | int | bool | tuple[str, ...]
    unit: str
    help: str
    parse: Callable[[Any], Any]
    flag: str
    secret: bool = False

    @property
    def env(self) -> str:
        """The environment variable."""
        return "KV_" + self.name.upper()

    @property
    def repeatable(self) -> bool:
        """Whether the flag may be repeated; its values then arrive as a sequence of strings."""
        return isinstance(self.default, tuple)

    @property
    def is_switch(self) -> bool:
        """Whether the flag takes no value."""
        return isinstance(self.default, bool)

    @property
    def choices(self) -> tuple[str, ...]:
        """The allowed values, if the setting is an enumeration."""
        if self.is_switch or "|" not in self.kind:
            return ()
        return tuple(self.kind.split("|"))


def _setting(
    name: str,
    kind: str,
    default: Any,
    parse: Callable[[Any], Any],
    help: str,
    *,
    unit: str = "",
    flag: str = "",
    secret: bool = False,
) -> Setting:
    usual_flag = "--" + name.replace("_", "-")
    return Setting(name, kind, default, unit, help, parse, flag or usual_flag, secret)


def _ms(name: str, default: int, low: int, high: int, help: str) -> Setting:
    return _setting(name, "N", default, whole("milliseconds", low, high), help, unit="ms")


class GrowingDefault(int):
    """A default that a node raises as its store grows. The same number, if it is set explicitly, stays fixed."""


def _bytes(name: str, default: int, help: str, *, low: int = 0) -> Setting:
    return _setting(name, "SIZE", default, whole("bytes", low, limits.LOG_BYTES_MAX), help, unit="bytes")


# Copies of those in kvstore.telemetry.audit; a test checks that they are equal.
AUDIT_KINDS: Final = ("read", "write", "delete", "watch", "lease", "admin", "auth", "refused")
AUDIT_DEFAULT: Final = ("write", "delete", "lease", "admin", "auth", "refused")
_LEVELS = ("debug", "info", "warning", "error")
_FORMATS = ("auto", "json", "console")
_CLIENT_AUTH = ("optional", "required", "none")
_TLS_VERSIONS = ("1.3", "1.2")

SETTINGS: Final[tuple[Setting, ...]] = (
    _setting("name", "NAME", "n1", name, "This node's name, unique in its cluster."),
    _setting(
        "data_dir", "DIR", "./kv-data", directory, "Directory for the log and the snapshots. Each node needs its own."
    ),
    _setting(
        "listen",
        "HOST:PORT",
        "127.0.0.1:8480",
        address_or_any_port,
        "Address of the HTTP API. Port 0 takes a free one; the log says which.",
    ),
    _setting(
        "listen_redis",
        "HOST:PORT",
        "",
        address_or_none,
        "Address for Redis clients (docs/guides/redis.md); off by default. "
        "Port 0 takes a free one; the log says which.",
    ),
    _setting(
        "listen_sentinel",
        "HOST:PORT",
        "",
        address_or_none,
        "Address that is only a Redis Sentinel, for clients that need one (docs/guides/redis-failover.md); "
        "off by default.",
    ),
    _setting(
        "listen_etcd",
        "HOST:PORT",
        "",
        address_or_none,
        "Address for etcd 3 clients (docs/guides/etcd.md); off by default. "
        "Port 0 takes a free one; the log says which.",
    ),
    _setting(
        "listen_peer",
        "HOST:PORT",
        "127.0.0.1:8481",
        address,
        "Address for the other nodes. A node opens it only once there is another member.",
    ),
    _setting(
        "advertise",
        "HOST[:PORT]",
        "",
        advertised_address,
        "Where other machines reach the HTTP API, if not at `listen`. Its host is also advertised for the other ports "
        "that listen on the same address, or on every interface.",
    ),
    _setting(
        "advertise_redis",
        "HOST[:PORT]",
        "",
        advertised_address,
        "Where other machines reach the Redis port, if not at `listen_redis`.",
    ),
    _setting(
        "advertise_sentinel",
        "HOST[:PORT]",
        "",
        advertised_address,
        "Where other machines reach the Sentinel port, if not at `listen_sentinel`.",
    ),
    _setting(
        "advertise_etcd",
        "HOST[:PORT]",
        "",
        advertised_address,
        "Where other machines reach the etcd port, if not at `listen_etcd`.",
    ),
    _setting(
        "advertise_peer",
        "HOST[:PORT]",
        "",
        advertised_address,
        "Where the other nodes reach this one, if not at `listen_peer`. An entry for this node in `peers` sets it, "
        "too.",
    ),
    _setting(
        "peers",
        "NAME=HOST:PORT",
        (),
        peers,
        "The founders of the cluster, by their peer addresses. Give all nodes the same list; the node itself may "
        "be left out. Separate them by commas, repeat the flag, or use a list in the file. Without any, the node is a "
        "cluster of one. Later, a member that has moved to another address is also looked for there.",
        flag="--peer",
    ),
    _setting(
        "peers_fixed",
        "true|false",
        False,
        switch,
        "Connect to other nodes only at their addresses in `peers`, even if they advertise others. For links through "
        "tunnels and proxies.",
    ),
    _setting(
        "join",
        "URL",
        "",
        url,
        "HTTP address of a member of a running cluster, or several with commas: a new data directory joins that "
        "cluster. Add the member first (kv member add). Ignored if the data directory is already initialized.",
    ),
    _setting(
        "join_token_file",
        "FILE",
        "",
        file_or_none,
        "File with any user's token (`kv token`), sent to the member at `join` if auth is enabled.",
    ),
    _setting(
        "bootstrap_incomplete",
        "true|false",
        False,
        switch,
        "Hold the first election of a new cluster although some of its founders cannot be reached for 2 s. Give "
        "it to a majority of them, once, and then remove it: an initialized data directory ignores it, but an emptied "
        "one does not. Never for a member that has lost its data: remove that one and add it again.",
    ),
    _setting(
        "cluster_token",
        "TEXT",
        "",
        token,
        "Nodes with different tokens refuse each other, so two clusters never mix. It is not a password: without TLS "
        "it travels in clear. Other local users can see the flag, so prefer the variable or a file.",
        secret=True,
    ),
    _setting(
        "cluster_token_file",
        "FILE",
        "",
        file_or_none,
        "File whose first line is the cluster token, instead of `cluster_token`.",
    ),
    _setting(
        "tls_cert",
        "FILE",
        "",
        file_or_none,
        "This node's certificate, PEM, followed by any intermediates. With it every port speaks only TLS, and peers "
        "verify each other. Its DNS names must include the node's name and the hosts that clients connect to "
        "(docs/operations/tls.md).",
    ),
    _setting("tls_key", "FILE", "", file_or_none, "The certificate's key, PEM, without a passphrase."),
    _setting(
        "tls_ca",
        "FILE",
        "",
        file_or_none,
        "Trusted CAs, PEM. They apply to peers, and to clients unless `tls_client_ca` is set.",
    ),
    _setting("tls_client_ca", "FILE", "", file_or_none, "CAs of clients, if they are not those of `tls_ca`."),
    _setting(
        "tls_client_auth",
        "|".join(_CLIENT_AUTH),
        "optional",
        one_of(*_CLIENT_AUTH),
        "Whether clients need a certificate: `required` refuses clients without one, `optional` verifies those that "
        "are presented, `none` requests none. Peers always need one.",
    ),
    _setting(
        "tls_version_min",
        "|".join(_TLS_VERSIONS),
        "1.3",
        one_of(*_TLS_VERSIONS),
        "The oldest accepted version of TLS.",
    ),
    _setting(
        "insecure_bind",
        "true|false",
        False,
        switch,
        "Allow non-loopback addresses without TLS or auth. Any host that reaches the ports can then read and change "
        "every key, so use it only on a trusted network.",
    ),
    _setting(
        "allowed_hosts",
        "NAME,...",
        "",
        hosts,
        "Host names that browsers may use for this node, in addition to `localhost` and IP addresses. By default "
        "none on a loopback address, and any elsewhere. Needed behind some proxies (docs/guides/ui.md). Other "
        "programs may use any name.",
    ),
    _setting(
        "allowed_origins",
        "ORIGIN,...",
        "",
        origins,
        "Other sites whose pages may use this node, like `https://dash.example`; without it only its own page may.",
    ),
    _setting(
        "auth_required",
        "true|false",
        False,
        switch,
        "Enable auth at the first start of the cluster, and refuse every client until then. Give it to all nodes. "
        "root logs in with `root_password_file`, or with a client certificate for that name.",
    ),
    _setting(
        "root_password_file",
        "FILE",
        "",
        file_or_none,
        "File whose first line is the password that `auth_required` gives to root. Later changes of it have no effect.",
    ),
    _setting(
        "initial_users",
        "NAME,...",
        "",
        user_names,
        "Users that `auth_required` creates, without password or roles; for example for the certificate of Prometheus.",
    ),
    _setting(
        "token_seconds",
        "N",
        900,
        whole("seconds", limits.TOKEN_S_MIN, limits.TOKEN_S_MAX),
        "Lifetime of the tokens that this node issues for passwords (docs/operations/auth.md).",
        unit="s",
    ),
    _setting(
        "jwt_keys",
        "FILE",
        "",
        file_or_none,
        "JSON key set for verifying external tokens (JWT); reloaded when it changes. Without it, JWTs are refused. "
        "Needs the extra `auth`.",
    ),
    _setting(
        "redis_master_names",
        "NAME,...",
        "mymaster",
        master_names,
        "Names under which Sentinel clients find this cluster. The same on all nodes.",
    ),
    _setting(
        "redis_flush_all",
        "true|false",
        False,
        switch,
        "Allow `FLUSHALL`, and `FLUSHDB` in database 0. They also delete the keys of kv, HTTP and etcd clients, so "
        "this is for a store that only Redis clients use.",
    ),
    _setting(
        "connections_per_address",
        "N",
        limits.HTTP_CONNECTIONS_PER_ADDRESS_MAX,
        whole("connections", 1, limits.HTTP_CONNECTIONS_MAX),
        "How many connections one address may have open, for each protocol; for Redis at most "
        f"{limits.REDIS_CONNECTIONS_PER_ADDRESS_MAX}. Raise it where all clients come through one proxy.",
    ),
    _setting(
        "workers",
        "N",
        0,
        whole("processes", 0, limits.WORKERS_MAX),
        "Further processes that serve clients, to use more than one core. Each holds a copy of all data in memory.",
    ),
    _setting("jwt_audience", "TEXT", "kvstore", audience, "The audience (`aud`) that a JWT must name."),
    _setting(
        "metrics_private",
        "true|false",
        False,
        switch,
        "Require credentials for `/metrics` while auth is enabled. By default metrics are public; they hold no keys, "
        "values or users. Prometheus should then use a client certificate, since tokens expire.",
    ),
    _setting(
        "audit_log",
        "FILE",
        "",
        file_or_none,
        "File for the audit log (docs/operations/auth.md); none without it. It is rotated at "
        f"{limits.AUDIT_FILE_BYTES_MAX >> 20} MiB, and {limits.AUDIT_FILES_MAX} files are kept.",
    ),
    _setting(
        "audit_kinds",
        "KIND,...",
        ",".join(AUDIT_DEFAULT),
        words(AUDIT_KINDS),
        f"Kinds of requests in the audit log: {', '.join(AUDIT_KINDS)}.",
    ),
    _ms(
        "heartbeat_ms",
        50,
        limits.HEARTBEAT_MS_MIN,
        limits.HEARTBEAT_MS_MAX,
        "Interval between the leader's heartbeats. The same on all nodes.",
    ),
    _ms(
        "election_ms_min",
        300,
        limits.ELECTION_MS_MIN,
        limits.ELECTION_MS_MAX,
        "Shortest silence of the leader before an election; more than three heartbeats. The same on all nodes.",
    ),
    _ms(
        "election_ms_max",
        500,
        limits.ELECTION_MS_MIN,
        limits.ELECTION_MS_MAX,
        "Longest silence before an election; above `election_ms_min`, so that nodes rarely campaign at the same "
        "moment.",
    ),
    _setting(
        "leader_priority",
        "N",
        limits.LEADER_PRIORITY_DEFAULT,
        whole("points", 0, limits.LEADER_PRIORITY_MAX),
        "Leadership moves to the healthy voter with the highest priority, 0 to 100. Give a distant member a lower one.",
    ),
    _setting(
        "feature_level_max",
        "N",
        0,
        whole("levels", 0, limits.FEATURE_LEVEL_MAX),
        "Holds the cluster's feature level at or below N, so that an upgrade can be undone "
        "(docs/operations/upgrades.md). At least 15, or 0 for no hold.",
    ),
    _bytes(
        "snapshot_log_bytes",
        GrowingDefault(32 << 20),
        "A snapshot is taken when the log since the last one is longer than this. Unless it is set, it grows to a "
        "third of the last snapshot, as far as the disk has room.",
        low=limits.SNAPSHOT_LOG_BYTES_MIN,
    ),
    _bytes(
        "log_keep_bytes",
        8 << 20,
        "Log that is kept after a snapshot covers it, so that a slightly lagging node needs no snapshot.",
    ),
    _bytes(
        "memory_bytes_max",
        0,
        "Memory that the node and its workers may use; close to it, writes that add data are refused. 0 is that of the "
        "machine or control group, which always applies too.",
    ),
    _bytes(
        "data_bytes_max",
        0,
        "Memory that stored data may take; beyond it puts are refused with 507, while reads and deletes still work. "
        "0 is a quarter of `memory_bytes_max`, divided by 1 + `workers`. Use the same value on all nodes.",
    ),
    _bytes(
        "buffer_bytes_max",
        0,
        "Memory for the requests and unsent responses of all clients, in each process; values below 64 MiB count as "
        "64 MiB. 0 is an eighth of the process's memory, at most 256 MiB (512 MiB with `listen_etcd`).",
    ),
    _setting(
        "backup_dir",
        "DIR",
        "",
        directory_or_none,
        "Where this node puts a backup of the whole store every `backup_every_s`; none without it. Best on another "
        "disk. One directory may serve several nodes.",
    ),
    _setting(
        "backup_every_s",
        "N",
        3_600,
        whole("seconds", limits.BACKUP_EVERY_S_MIN, limits.BACKUP_EVERY_S_MAX),
        "Interval between backups. None is made if nothing was written since the last.",
        unit="s",
    ),
    _setting(
        "backup_keep",
        "N",
        24,
        whole("files", 1, limits.BACKUP_KEEP_MAX),
        "How many of this node's backups are kept in `backup_dir`; the oldest are removed.",
    ),
    _setting(
        "backup_keep_daily",
        "N",
        0,
        whole("days", 0, limits.BACKUP_KEEP_MAX),
        "Also keep the first backup of each day (UTC), for this many days. Days without a backup do not count.",
    ),
    _setting(
        "fence_tokens",
        "DIGEST,...",
        "",
        token_digests,
        "Digests of the cluster tokens of the clusters that this restored one replaces. It fences their members "
        "(docs/operations/backups.md). Needs TLS. Set by `kv cluster restore`.",
    ),
    _setting(
        "fence_peers",
        "NAME=HOST:PORT,...",
        "",
        former_peers,
        "The peer addresses at which to look for such members. Set by `kv cluster restore`.",
    ),
    _setting(
        "encryption_key_file",
        "FILE",
        "",
        file_or_none,
        "File with one key per line: a number and 32 bytes in base64. The first key encrypts `data_dir` and backups; "
        "the others decrypt older files (docs/operations/encryption.md). Only its owner may have access. Reloaded "
        "every 2 s.",
    ),
    _setting(
        "encryption_key_command",
        "COMMAND",
        "",
        command_or_none,
        "A command that prints the contents of a key file. It runs without a shell, at the start and on SIGHUP.",
    ),
    _setting(
        "slow_request_ms",
        "N",
        1_000,
        whole("milliseconds", 0, limits.SLOW_REQUEST_MS_MAX),
        "A request that takes longer is counted and written into the log, with its id; at most "
        f"{limits.SLOW_REQUESTS_LOGGED_PER_S_MAX} a second. 0 turns this off.",
        unit="ms",
    ),
    _setting(
        "ui_reports_dir",
        "DIR",
        "",
        directory_or_none,
        "Folder of reports of the harness (`kv chaos run`, `kv chaos odds`), up to three folders deep, which the web "
        "page shows; none without it. While auth is enabled, viewing them needs `admin`.",
    ),
    _setting(
        "log_level", "|".join(_LEVELS), "info", one_of(*_LEVELS), "The lowest level that is logged, to standard error."
    ),
    _setting(
        "log_format",
        "|".join(_FORMATS),
        "auto",
        one_of(*_FORMATS),
        "`auto` is `console` on a terminal, and `json` otherwise.",
    ),
)
