"""Renders HAProxy's configuration file from a list of backends. No I/O.

1. Each backend has slots for servers, which are filled and drained through the runtime API. Any other change to the
   file needs a reload.
2. A request is retried on another instance if HAProxy could not connect to the first. A GET, HEAD or OPTIONS request is
   also retried if the connection ended without a response.
3. HAProxy sets the X-Forwarded headers. It drops those that a client has sent, unless the client is a trusted proxy.
4. A caller is identified by its certificate, or else by its token. The token never reaches a service.
5. The circuit breaker (`errors_max`) never takes a whole service down. Each slot sN has a backup server bN at the same
   address, without a breaker. The backup servers get the requests while the breaker has ejected all slots.
6. After a reload, the old worker process cannot learn of new instances. So it closes each of its connections within
   five seconds, either after the next response or while the connection is idle. Requests in progress and WebSockets
   continue.

The names of internal sections contain a dot. Service names cannot contain one, so the two never collide.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from kvfleet import limits
from kvfleet.deploy.routes import Route, precedence
from kvfleet.proxy.certificates import TlsFiles
from kvfleet.proxy.haproxy import REFUSALS_TABLE
from kvfleet.registry.checks import Probe
from kvstore.config import Address

BACKEND_SLOTS_MIN: Final = 8
CHECK_INTERVAL_S: Final = 1
LOG_SOCKET: Final = "haproxy-log.sock"
_CLIENT_TIMEOUT_S_MIN: Final = 60
_EMPTY_SLOT_ADDRESS: Final = ("127.0.0.1", 1)
_GLOBAL_SECTIONS_TEMPLATE: Final = """# Written by kv agent, again with each change.
global
    stats socket unix@haproxy.sock mode 600 level admin expose-fd listeners
    description -
    mworker-max-reloads {old_workers}
    close-spread-time 5s
    log stdout format raw daemon {log_level}
    log unix@{log_socket} len {line_bytes} format raw daemon info{user}
defaults
    mode http
    timeout connect 2s
    timeout client {client_s}s
    timeout http-keep-alive {idle_s}s
    timeout server 60s
    timeout tunnel {tunnel_s}s
    timeout client-fin 30s
    timeout http-request 10s
    timeout queue 10s
    option clitcpka
    option srvtcpka
    srvtcpka-idle 5s
    srvtcpka-intvl 1s
    srvtcpka-cnt 5
    retries 3
    option redispatch 1
    option http-server-close
    option dontlognull
"""
_ACCESS_LOG_FORMAT: Final = (
    "%tr %ci %HM %{+Q,+E}[var(txn.host)] %{+Q,+E}HPO status=%ST bytes=%B ms=%Ta service=%b instance=%si:%sp end=%ts"
    " caller=%[var(txn.caller)]"
)
_INTERNAL_BACKENDS: Final = f"""backend kv.nothing
    http-request return status 404 content-type text/plain string "no service has this route"
backend {REFUSALS_TABLE}
    stick-table type string len 160 size 1k store http_req_cnt
"""
_HTTPS_PORT: Final = 443
_SERVER_LINE: Final = re.compile(r"    server s\d+ (\S+):(\d+) weight (\d+)( disabled)?")


class Server(NamedTuple):
    """The server in one slot of a HAProxy backend. It gets new requests only in the `state` "ready".

    `Server()` is an empty slot.
    """

    host: str = _EMPTY_SLOT_ADDRESS[0]
    port: int = _EMPTY_SLOT_ADDRESS[1]
    weight: int = 1
    state: str = "maint"

    @property
    def address(self) -> tuple[str, int]:
        return self.host, self.port


class Frontend(NamedTuple):
    """The settings of HAProxy's frontend on this host (see `kvfleet.agent.settings`).

    `trusted`: the addresses of the proxies whose X-Forwarded headers are accepted.
    `acme`: the address to which ACME challenge requests are forwarded.
    `idle_s`: how long a connection stays open between requests.
    `user`: the user that the worker processes run as; "" to keep the current user.
    `tokens`: maps the SHA-256 hash of each caller token to the name of the calling service.
    """

    listen: Address | None
    listen_tls: Address | None = None
    trusted: tuple[str, ...] = ()
    acme: Address | None = None
    access_log: bool = True
    idle_s: int = limits.FLEET_PROXY_IDLE_S
    user: str = ""
    tls: TlsFiles = TlsFiles()
    tokens: Mapping[str, str] = MappingProxyType({})


class Backend(NamedTuple):
    """The HAProxy backend of a service that has a route."""

    name: str
    route: Route
    probe: Probe

    def server_names(self, number: int) -> list[str]:
        """The server names of slot `number` (counted from 1): sN, and also the backup server bN if the route has a
        circuit breaker.
        """
        server, backup = slot_names(number)
        return [server, backup] if self.route.errors_max else [server]


def slot_names(number: int) -> tuple[str, str]:
    """The names of the server and of the backup server in slot `number`."""
    return f"s{number}", f"b{number}"


def fill_slots(before: list[Server], wanted: Mapping[tuple[str, int], Server]) -> list[Server]:
    """Assign the `wanted` servers to slots: an existing server keeps its slot, and a new one gets a free slot."""
    after = [wanted.get(server.address, Server()) for server in before]
    present = {server.address for server in before}
    new = [server for address, server in wanted.items() if address not in present]

    # A slot that is only now being freed may still have requests, so use the others first.
    empty = [index for index, server in enumerate(after) if server.address == _EMPTY_SLOT_ADDRESS]
    already_free = [index for index in empty if before[index].address == _EMPTY_SLOT_ADDRESS]
    just_freed = [index for index in empty if before[index].address != _EMPTY_SLOT_ADDRESS]
    free = already_free + just_freed

    while len(free) < len(new):  # double the slots, since each growth costs a reload
        added_count = max(len(after), BACKEND_SLOTS_MIN)
        free += range(len(after), len(after) + added_count)
        after += [Server()] * added_count

    for index, server in zip(free, new, strict=False):
        after[index] = server
    return after


def slot_commands(slot: str, server: Server) -> Iterator[str]:
    """The commands of the runtime API that put a server into the slot BACKEND/sN."""
    # Disabling comes first and enabling last, so that neither sends requests to the wrong address.
    if server.address == _EMPTY_SLOT_ADDRESS or server.state != "ready":
        yield f"set server {slot} state {server.state}"
    yield f"set server {slot} addr {server.host} port {server.port}"
    yield f"set server {slot} weight {server.weight}"
    if server.state == "ready":
        yield f"set server {slot} state ready"


def render_config(frontend: Frontend, backends: Iterable[Backend], slots: Mapping[str, list[Server]]) -> str:
    """Render the configuration file. Among matching routes, one with a host wins, then the one with the longer path."""
    user = f"\n    user {frontend.user}" if frontend.user else ""
    level = "info" if frontend.access_log else "notice"
    ordered = sorted(backends, key=lambda backend: backend.name)
    settings = _GLOBAL_SECTIONS_TEMPLATE.format(
        user=user,
        old_workers=limits.FLEET_PROXY_OLD_WORKERS_MAX,
        log_level=level,
        log_socket=LOG_SOCKET,
        line_bytes=limits.FLEET_PROXY_LINE_BYTES_MAX,
        client_s=max(frontend.idle_s, _CLIENT_TIMEOUT_S_MIN),  # for HTTP/2 this is the idle timeout
        idle_s=frontend.idle_s,
        tunnel_s=limits.FLEET_TUNNEL_IDLE_S,
    )

    sections = [
        settings,
        _render_section("frontend kv.requests", _frontend_lines(frontend, ordered)),
        _INTERNAL_BACKENDS,
    ]
    if (acme := frontend.acme) is not None:
        sections.append(_render_section("backend kv.acme", [f"server client {_host_port(acme.host, acme.port)}"]))
    sections += [
        _render_section(f"backend {backend.name}", _backend_lines(frontend, backend, slots[backend.name]))
        for backend in ordered
    ]

    config = "".join(sections)
    # A running HAProxy reports its description, which shows whether it has loaded this structure.
    return config.replace("description -", f"description {structure_digest(config)}", 1)


def parse_server_slots(text: str) -> dict[str, list[Server]]:
    """Parse the server slots of each backend from the text of a configuration file."""
    slots: dict[str, list[Server]] = {}
    servers: list[Server] = []
    for line in text.splitlines():
        if line.startswith("backend "):
            servers = slots.setdefault(line.removeprefix("backend "), [])
        elif match := _SERVER_LINE.fullmatch(line):
            host, port, weight, disabled = match.groups()
            host = host.removeprefix("[").removesuffix("]")
            servers.append(Server(host, int(port), int(weight), "maint" if disabled else "ready"))
    return slots


def structure_digest(text: str) -> str:
    """A digest of the parts of a configuration file that can only be changed by a reload."""
    # Cut each server's line after its name, and drop the description, which holds this digest.
    structure = re.sub(r"(?m)^(    server [sb]\d+|    description) .*", r"\1", text)
    return hashlib.sha256(structure.encode()).hexdigest()[:16]


class _BackendRoute(NamedTuple):
    host: str
    path: str
    backend: str


def _host_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _route_condition(host: str, path: str) -> str:
    """HAProxy's condition for a route. The path "/api" matches "/api" and "/api/v1", but not "/apis"."""
    if host in ("", "*"):
        host_condition = ""
    elif host.startswith("*"):
        flags = "-m end --" if host.startswith("*-") else "-m end"  # HAProxy takes "-api.example" for a flag
        host_condition = f"{{ req.hdr(host),host_only,lower {flags} {host[1:]} }}"
    else:
        host_condition = f"{{ req.hdr(host),host_only,lower -m str {host} }}"

    path = path.rstrip("/")
    if not path:
        return host_condition or "TRUE"
    path_conditions = [f"{{ path -m str {path} }}", f"{{ path -m beg {path}/ }}"]
    return " || ".join(f"{host_condition} {condition}".strip() for condition in path_conditions)


def _render_section(head: str, lines: Iterable[str]) -> str:
    return f"{head}\n" + "".join(f"    {line}\n" for line in lines)


def _frontend_lines(frontend: Frontend, backends: list[Backend]) -> Iterator[str]:
    plain = frontend.listen
    secure = frontend.listen_tls
    tls = frontend.tls
    if plain is not None:
        yield f"bind {_host_port(plain.host, plain.port)}"
    if secure is not None and tls.certificate_list:
        files = f"crt-list {tls.certificate_list}"
        clients = f" ca-file {tls.client_ca} verify optional" if tls.client_ca else ""
        yield f"bind {_host_port(secure.host, secure.port)} ssl {files}{clients} alpn h2,http/1.1 ssl-min-ver TLSv1.2"
        yield f"# certificates {tls.digest}"  # new certificates change `structure_digest`, and so cause a reload
    elif plain is None:
        yield "bind unix@no-certificate.sock mode 600"  # a frontend needs a listener

    yield "log global"
    yield f"log-format '{_ACCESS_LOG_FORMAT}'"
    yield "http-request set-var(txn.host) req.hdr(host),host_only"
    yield from _forwarded_header_rules(frontend.trusted)
    yield from _client_address_rules(frontend.trusted)
    yield from _caller_identity_rules(frontend.tokens)

    if frontend.acme is not None:
        yield "use_backend kv.acme if { path -m beg /.well-known/acme-challenge/ }"
    routes = [_BackendRoute(host, path, backend.name) for backend in backends for host, path in backend.route.patterns]
    for route in sorted(routes, key=lambda route: precedence(route.host, route.path)):
        yield f"use_backend {route.backend} if {_route_condition(route.host, route.path)}"
    yield "default_backend kv.nothing"


def _forwarded_header_rules(trusted: tuple[str, ...]) -> Iterator[str]:
    """The HAProxy rules that set the X-Forwarded headers. If the client has sent such headers, they are dropped unless
    the client is a trusted proxy. Variants with underscores (X_Forwarded_For) are dropped too, because WSGI maps both
    spellings to the same variable.
    """
    yield from (f"acl trusted src {network}" for network in trusted)
    unless_trusted = " unless trusted" if trusted else ""
    yield f"http-request del-header ^(forwarded$|x[-_]forwarded[-_]|x[-_]real[-_]ip$) -m reg{unless_trusted}"
    yield "option forwardfor"
    for name, value in (("Proto", "%[ssl_fc,iif(https,http)]"), ("Host", "%[req.hdr(host)]"), ("Port", "%[dst_port]")):
        yield f"http-request set-header X-Forwarded-{name} {value} unless {{ req.hdr(X-Forwarded-{name}) -m found }}"


def _client_address_rules(trusted: tuple[str, ...]) -> Iterator[str]:
    """The HAProxy rules that store the real client address in the variable txn.client. It is the last address in
    X-Forwarded-For that does not belong to a trusted proxy.
    """
    if trusted:
        yield "http-request set-var(txn.client) src"
        yield from (f"acl client_is_proxy var(txn.client) -m ip {network}" for network in trusted)
        for hop in range(1, limits.FLEET_PROXY_HOPS_MAX + 1):
            yield f"http-request set-var(txn.client) req.hdr_ip(X-Forwarded-For,-{hop}) if client_is_proxy"


def _caller_identity_rules(tokens: Mapping[str, str]) -> Iterator[str]:
    """The HAProxy rules that identify the calling service by its client certificate, or else by its bearer token. A
    recognized token is removed from the request.
    """
    yield "http-request del-header ^x[-_]service[-_]caller$ -m reg"
    if tokens:
        yield "http-request set-var(txn.token) http_auth_bearer,sha2(256),hex,lower"
        for digest, name in tokens.items():
            yield f"http-request set-var(txn.caller) str({name}) if {{ var(txn.token) -m str {digest} }}"
        yield "http-request del-header Authorization if { var(txn.caller) -m found }"
    yield "http-request set-var(txn.caller) ssl_c_s_dn(CN) if { ssl_c_used } { ssl_c_verify 0 }"
    yield "http-request set-header X-Service-Caller %[var(txn.caller)] if { var(txn.caller) -m found }"


def _caller_acl_rules(name: str, callers: tuple[str, ...], dry_run: bool) -> Iterator[str]:
    """The HAProxy rules that count the requests of anyone but `callers`, and deny them unless this is a `dry_run`."""
    yield from (f"acl caller var(txn.caller) -m str {caller}" for caller in callers)
    refused = "!caller" if callers else "TRUE"
    yield f"http-request track-sc0 str({name}/),concat(,txn.caller) table {REFUSALS_TABLE} if {refused}"
    if not dry_run:
        yield _deny_rule(403, f"only the callers that {name} names may send requests to it", refused)


def _backend_lines(frontend: Frontend, backend: Backend, servers: list[Server]) -> Iterator[str]:
    route = backend.route
    if route.balance == "source" and frontend.trusted:  # the connection's source may be a proxy, not the client
        yield "balance hash var(txn.client)"
    else:
        yield f"balance {route.balance}"
    if route.balance == "source":
        yield "hash-type consistent"
    if route.sticky:  # the cookie is a hash of the instance's address, the same on every host
        secure = " secure" if route.encrypted else ""
        yield f"cookie kv-{backend.name} insert indirect nocache httponly{secure} dynamic attr SameSite=Lax"
        yield f"dynamic-cookie-key {backend.name}"

    yield f"timeout server {route.timeout_s}s"
    yield "retry-on conn-failure empty-response"
    if route.encrypted:
        yield from _https_only_rules(frontend.listen_tls)
    if route.callers is not None:
        yield from _caller_acl_rules(backend.name, route.callers, route.callers_dry_run)
    if route.body_mib:
        yield from _body_limit_rules(route.body_mib)
    yield "http-request disable-l7-retry unless METH_GET or { method OPTIONS }"  # rule 2; METH_GET includes HEAD

    yield from _health_check_lines(backend.probe)
    if route.errors_max:  # the circuit breaker, with a backup twin for each slot
        yield "option allbackups"
        yield "default-server backup"
        yield from _server_lines("b", servers)
        yield f"default-server no-backup observe layer7 error-limit {route.errors_max} on-error mark-down"
    yield from _server_lines("s", servers)


def _server_lines(prefix: str, servers: list[Server]) -> Iterator[str]:
    for number, server in enumerate(servers, 1):
        state = "" if server.state == "ready" else " disabled"
        yield f"server {prefix}{number} {_host_port(server.host, server.port)} weight {server.weight}{state}"


def _deny_rule(status: int, reason: str, condition: str) -> str:
    return f'http-request deny status {status} content-type text/plain string "{reason}\\n" if {condition}'


def _https_only_rules(listen_tls: Address | None) -> Iterator[str]:
    """The HAProxy rules that redirect unencrypted GET and HEAD requests to HTTPS, and deny all other unencrypted
    requests. Those are not redirected, because the client would not notice that it has sent its body unencrypted.
    """
    port = "" if listen_tls is None or listen_tls.port == _HTTPS_PORT else f":{listen_tls.port}"
    plain = "!{ req.hdr(X-Forwarded-Proto) -m str -i https }"
    yield f"http-request redirect location https://%[var(txn.host)]{port}%[pathq] code 308 if {plain} METH_GET"
    yield _deny_rule(403, "this service takes HTTPS only", plain)


def _body_limit_rules(mib: int) -> Iterator[str]:
    """Rules that limit the size of a request body. HAProxy cannot cut off a streamed body, so the request must declare
    its length.
    """
    too_large = f"{{ req.hdr_val(content-length) gt {mib << 20} }}"
    yield _deny_rule(413, f"the request body is larger than {mib} MiB", too_large)

    streamed_http1 = "{ req.hdr(transfer-encoding) -m found }"
    streamed_http2 = "{ fc_http_major 2 } { method POST PUT PATCH } !{ req.hdr(content-length) -m found }"
    yield _deny_rule(411, "the request needs a Content-Length", f"{streamed_http1} || {streamed_http2}")


def _health_check_lines(probe: Probe) -> Iterator[str]:
    if probe.path:
        yield "option httpchk"
        # By default HAProxy ends a check with a TCP reset, which many servers log as an error.
        yield "http-check connect default linger"
        headers = "".join(f" hdr {name} {value}" for name, value in probe.headers.items())
        yield f"http-check send meth GET uri {probe.path} ver HTTP/1.1{headers}"
    yield f"timeout check {round(1000 * probe.timeout_s)}ms"
    yield f"default-server check inter {CHECK_INTERVAL_S}s downinter 2s fall 2 rise 1 tcp-ut 10s"
