"""The route table: for each method and path, its handler, its permission and its description."""

from collections.abc import Awaitable, Callable
from typing import Final, Literal, NamedTuple

from aiohttp import hdrs

from kvstore.http import auth, batch, cluster, jobs, keyspace, kv, leases, odds, reports, streams, txn, ui, watch
from kvstore.http.answer import Answer
from kvstore.http.operations import Operation
from kvstore.http.parse import LEVEL
from kvstore.http.request import Request, Services
from kvstore.model import permissions
from kvstore.model.auth import ADMIN, DELETE, LEASE, NAMES, READ, WATCH, WRITE
from kvstore.model.permissions import Need


class Permission(NamedTuple):
    """The permission that a route needs while auth is enabled. The server checks what it can from this alone; the store
    checks every operation and query (`kvstore.service`).

    `verb` is one of `kvstore.model.auth`, or None. `note` adds what depends on the request. `of` is the scope:

        open             no credentials
        metrics          none either, unless a setting requires them
        known            any user
        own              any user for their own account, admin for others
        any              the verb, on no particular key
        key, range       the verb on the key, or on all keys of the range
        each             for every key or range in the body, the verb of its operation
        consumer, group  the permission to use, or to manage, consumer groups
        revoke           see `permissions.revoke`
    """

    verb: int | None
    of: Literal["open", "metrics", "known", "own", "any", "key", "range", "each", "consumer", "group", "revoke"]
    note: str = ""

    @property
    def description(self) -> str:
        """The permission in words."""
        words = _SCOPE_WORDS[self.of] if self.verb is None else f"{NAMES[self.verb]}{_WORDS_AFTER_VERB[self.of]}"
        return f"{words}; {self.note}" if self.note else words

    @property
    def precheck(self) -> Need:
        """The part that can be checked from the route alone."""
        if self.verb is not None and self.of == "any":
            return permissions.anywhere(self.verb)
        return permissions.any_user


_SCOPE_WORDS: Final = {
    "open": "open to all",
    "metrics": "open to all, unless metrics_private is set: then to every user",
    "known": "every user",
    "own": "any user for their own, admin for others",
    "consumer": "read and consume (or watch) on the stream",
    "group": "read and watch on the stream",
    "each": "for each operation: read, write or delete on its key or range",
}
_WORDS_AFTER_VERB: Final = {
    "any": "",
    "key": " on the key",
    "range": " on the whole range",
    "revoke": ", and delete on its keys; or its owner",
}

OPEN: Final = Permission(None, "open")
METRICS: Final = Permission(None, "metrics")
KNOWN: Final = Permission(None, "known")
OWN: Final = Permission(None, "own")
EACH: Final = Permission(None, "each")
CONSUMER: Final = Permission(None, "consumer")
REVOKE: Final = Permission(LEASE, "revoke")
GROUP: Final = Permission(None, "group")
_LEASE_NOTE: Final = "also lease, for a put with a lease or a time to live"
_PUT: Final = Permission(WRITE, "key", _LEASE_NOTE)
_OPERATIONS: Final = Permission(None, "each", _LEASE_NOTE)
_CREATE_GROUP: Final = Permission(None, "consumer", "watch, if the stream is new")


def on_key(verb: int) -> Permission:
    """`verb` on the key in the path, or in the query."""
    return Permission(verb, "key")


def on_range(verb: int) -> Permission:
    """`verb` on every key of the range in the query."""
    return Permission(verb, "range")


def anywhere(verb: int) -> Permission:
    """A verb that applies to no particular key."""
    return Permission(verb, "any")


# A handler takes the services, the request, the argument in its path, and its query. The last two are percent-encoded.
Handler = Callable[[Services, Request, str, str], Awaitable[Answer]]


class Route(NamedTuple):
    """`path` has at most one parameter, in braces. `operation` describes the route; it stands above the handler, under
    the same name in upper case.
    """

    method: str
    path: str
    handler: Handler
    permission: Permission
    operation: Operation

    @property
    def read(self) -> bool:
        """Whether it changes nothing, so that its errors have no outcome."""
        return self.method in ("GET", "HEAD")

    @property
    def takes_level(self) -> bool:
        """Whether the route has the query parameter `level`."""
        return any(parameter.name == LEVEL.name for parameter in self.operation.query.parameters)

    def argument_in(self, path: str) -> str:
        """The part of `path` that matches this route's parameter in braces."""
        prefix, brace, rest = self.path.partition("{")
        _, _, suffix = rest.partition("}")
        return path[len(prefix) : len(path) - len(suffix)] if brace else ""


LEVEL_HEADER: Final = "KV-Level"  # no route takes it, but clients guess it
ITEM_PATH: Final = "/v1/kv/{key}"

# Keys first, because they are requested most.
ROUTES: Final = (
    Route("GET", ITEM_PATH, kv.get, on_key(READ), kv.GET),
    Route("PUT", ITEM_PATH, kv.put, _PUT, kv.PUT),
    Route("DELETE", ITEM_PATH, kv.delete, on_key(DELETE), kv.DELETE),
    Route("GET", "/v1/kv", kv.get_range, on_range(READ), kv.GET_RANGE),
    Route("POST", "/v1/batch", batch.post_batch, _OPERATIONS, batch.POST_BATCH),
    Route("DELETE", "/v1/kv", txn.delete_range, on_range(DELETE), txn.DELETE_RANGE),
    Route("POST", "/v1/txn", txn.transact, _OPERATIONS, txn.TRANSACT),
    Route("GET", "/v1/keys", keyspace.get_keys, on_range(READ), keyspace.GET_KEYS),
    Route("DELETE", "/v1/keys", keyspace.delete_keys, on_range(DELETE), keyspace.DELETE_KEYS),
    Route("GET", "/v1/dump", keyspace.get_dump, on_range(READ), keyspace.GET_DUMP),
    Route("POST", "/v1/restore", keyspace.post_restore, EACH, keyspace.POST_RESTORE),
    Route("GET", "/v1/usage", keyspace.get_usage, on_range(READ), keyspace.GET_USAGE),
    Route("GET", "/v1/revision", txn.revision_at, KNOWN, txn.REVISION_AT),
    Route("POST", "/v1/compact", txn.compact, anywhere(ADMIN), txn.COMPACT),
    Route("GET", "/v1/watch", watch.get_watch, Permission(WATCH, "range", "or consume on it"), watch.GET_WATCH),
    Route("GET", "/v1/streams", streams.get_streams, on_range(READ), streams.GET_STREAMS),
    Route("POST", "/v1/streams/{stream}/groups", streams.add_group, _CREATE_GROUP, streams.ADD_GROUP),
    Route("PUT", "/v1/streams/{stream}/groups", streams.move_group, GROUP, streams.MOVE_GROUP),
    Route("DELETE", "/v1/streams/{stream}/groups", streams.delete_group, GROUP, streams.DELETE_GROUP),
    Route("POST", "/v1/streams/{stream}/consume", streams.consume, CONSUMER, streams.CONSUME),
    Route("POST", "/v1/streams/{stream}/acknowledge", streams.acknowledge, CONSUMER, streams.ACKNOWLEDGE),
    Route("PUT", "/v1/streams/{stream}/bounds", streams.put_bounds, on_key(DELETE), streams.PUT_BOUNDS),
    Route("GET", "/v1/streams/{stream}/info", streams.get_stream, on_key(READ), streams.GET_STREAM),
    Route("POST", "/v1/streams/{stream}", streams.append, on_key(WRITE), streams.APPEND),
    Route("GET", "/v1/streams/{stream}", streams.get_events, on_key(READ), streams.GET_EVENTS),
    Route("DELETE", "/v1/streams/{stream}", streams.remove, on_key(DELETE), streams.REMOVE),
    Route("GET", "/v1/jobs", jobs.get_jobs, on_range(READ), jobs.GET_JOBS),
    Route("POST", "/v1/leases", leases.grant, anywhere(LEASE), leases.GRANT),
    Route("GET", "/v1/leases", leases.get_leases, anywhere(LEASE), leases.GET_LEASES),
    Route("POST", "/v1/leases/keepalive", leases.keep_many_alive, anywhere(LEASE), leases.KEEP_MANY_ALIVE),
    Route("GET", "/v1/leases/{id}", leases.get_lease, anywhere(LEASE), leases.GET_LEASE),
    Route("DELETE", "/v1/leases/{id}", leases.revoke, REVOKE, leases.REVOKE),
    Route("POST", "/v1/leases/{id}/keepalive", leases.keep_alive, anywhere(LEASE), leases.KEEP_ALIVE),
    Route("GET", "/v1/receipts/{id}", kv.get_receipt, KNOWN, kv.GET_RECEIPT),
    Route("GET", "/v1/snapshot", cluster.get_snapshot, anywhere(ADMIN), cluster.GET_SNAPSHOT),
    Route("POST", "/v1/sessions", kv.open_session, KNOWN, kv.OPEN_SESSION),
    Route("DELETE", "/v1/sessions/{session}", kv.close_session, KNOWN, kv.CLOSE_SESSION),
    Route("GET", "/v1/cluster", cluster.get_cluster, KNOWN, cluster.GET_CLUSTER),
    Route("POST", "/v1/cluster/members", cluster.add_member, anywhere(ADMIN), cluster.ADD_MEMBER),
    Route("DELETE", "/v1/cluster/members/{name}", cluster.remove_member, anywhere(ADMIN), cluster.REMOVE_MEMBER),
    Route("GET", "/v1/settings", cluster.get_settings, KNOWN, cluster.GET_SETTINGS),
    Route("PUT", "/v1/settings/{name}", cluster.put_setting, anywhere(ADMIN), cluster.PUT_SETTING),
    Route("POST", "/v1/cluster/leader", cluster.transfer_leader, anywhere(ADMIN), cluster.TRANSFER_LEADER),
    Route("GET", "/v1/auth", auth.get_auth, KNOWN, auth.GET_AUTH),
    Route("POST", "/v1/auth/enable", auth.enable_auth, anywhere(ADMIN), auth.ENABLE_AUTH),
    Route("POST", "/v1/auth/disable", auth.disable_auth, anywhere(ADMIN), auth.DISABLE_AUTH),
    Route("POST", "/v1/auth/keys", auth.rotate_keys, anywhere(ADMIN), auth.ROTATE_KEYS),
    Route("POST", "/v1/auth/token", auth.get_token, OPEN, auth.GET_TOKEN),
    Route("GET", "/v1/auth/users", auth.get_users, anywhere(ADMIN), auth.GET_USERS),
    Route("POST", "/v1/auth/users", auth.add_user, anywhere(ADMIN), auth.ADD_USER),
    Route("GET", "/v1/auth/users/{name}", auth.get_user, anywhere(ADMIN), auth.GET_USER),
    Route("DELETE", "/v1/auth/users/{name}", auth.delete_user, anywhere(ADMIN), auth.DELETE_USER),
    Route("PUT", "/v1/auth/users/{name}/password", auth.set_password, OWN, auth.SET_PASSWORD),
    Route("POST", "/v1/auth/users/{name}/grant", auth.grant_role_to_user, anywhere(ADMIN), auth.GRANT_ROLE_TO_USER),
    Route("POST", "/v1/auth/users/{name}/revoke", auth.revoke_role_of_user, anywhere(ADMIN), auth.REVOKE_ROLE_OF_USER),
    Route("GET", "/v1/auth/roles", auth.get_roles, anywhere(ADMIN), auth.GET_ROLES),
    Route("POST", "/v1/auth/roles", auth.add_role, anywhere(ADMIN), auth.ADD_ROLE),
    Route("GET", "/v1/auth/roles/{name}", auth.get_role, anywhere(ADMIN), auth.GET_ROLE),
    Route("DELETE", "/v1/auth/roles/{name}", auth.delete_role, anywhere(ADMIN), auth.DELETE_ROLE),
    Route("POST", "/v1/auth/roles/{name}/grant", auth.grant_permission, anywhere(ADMIN), auth.GRANT_PERMISSION),
    Route("POST", "/v1/auth/roles/{name}/revoke", auth.revoke_permission, anywhere(ADMIN), auth.REVOKE_PERMISSION),
    Route("GET", "/v1/odds", odds.get_odds, KNOWN, odds.GET_ODDS),
    Route("GET", "/v1/reports", reports.get_reports, anywhere(ADMIN), reports.GET_REPORTS),
    Route("GET", "/v1/reports/{path}", reports.get_report, anywhere(ADMIN), reports.GET_REPORT),
    Route("GET", "/", ui.get_root, OPEN, ui.GET_PAGE),
    Route("GET", "/ui", ui.get_page, OPEN, ui.GET_PAGE),
    Route("GET", "/ui/{file}", ui.get_page_file, OPEN, ui.GET_PAGE_FILE),
    Route("GET", "/livez", cluster.livez, OPEN, cluster.LIVEZ),
    Route("GET", "/readyz", cluster.readyz, OPEN, cluster.READYZ),
    Route("GET", "/openapi.json", cluster.get_openapi, OPEN, cluster.GET_OPENAPI),
    Route("GET", "/docs", cluster.get_docs, OPEN, cluster.GET_DOCS),
    Route("GET", "/debug/trace", cluster.get_trace, anywhere(ADMIN), cluster.GET_TRACE),
    Route("GET", "/metrics", cluster.metrics, METRICS, cluster.METRICS),
    Route("GET", "/v1/metrics/recent", cluster.recent_metrics, METRICS, cluster.RECENT_METRICS),
)


def by_path() -> dict[str, dict[str, Route]]:
    """Path to method to route. Every GET also serves HEAD, without the body."""
    table: dict[str, dict[str, Route]] = {}
    for route in ROUTES:
        methods = table.setdefault(route.path, {})
        methods[route.method] = route
        if route.method == "GET":
            methods["HEAD"] = route._replace(method="HEAD")
    return table


class _Template(NamedTuple):
    """A `path` with a parameter, and its parts before and after the braces."""

    prefix: str
    suffix: str
    path: str


def _templates() -> tuple[_Template, ...]:
    """The templates in the order in which they are tried: that of the table, grouped by their prefixes."""
    by_prefix: dict[str, list[_Template]] = {}
    for path in by_path():
        prefix, brace, rest = path.partition("{")
        if brace:
            _, _, suffix = rest.partition("}")
            by_prefix.setdefault(prefix, []).append(_Template(prefix, suffix, path))

    templates: list[_Template] = []
    for group in by_prefix.values():
        # A template without a suffix matches every path with its prefix, so it goes last.
        templates += [template for template in group if template.suffix]
        templates += [template for template in group if not template.suffix]
    return tuple(templates)


_TEMPLATES: Final = _templates()
_FIXED_PATHS: Final = frozenset(route.path for route in ROUTES if "{" not in route.path)


def match_path(path: str) -> tuple[str, str]:
    """The path in the route table that matches a request's `path`, and its argument, still percent-encoded. A path
    that matches no route is returned as it is.
    """
    if path not in _FIXED_PATHS:
        for prefix, suffix, template in _TEMPLATES:
            # Prefix and suffix must not share a slash: /v1/streams/info is the stream named "info".
            if path.startswith(prefix) and path.endswith(suffix, len(prefix)):
                return template, path[len(prefix) : len(path) - len(suffix)]
    return path, ""


def refused_headers(route: Route) -> tuple[str, ...]:
    """The headers that this route does not evaluate. It refuses them rather than ignore a condition or a level."""
    heeded = {header.name for header in route.operation.headers}
    # A range or list has no entity tag, so If-None-Match on a read never matches and can be ignored.
    conditions = (hdrs.IF_MATCH,) if route.read else (hdrs.IF_MATCH, hdrs.IF_NONE_MATCH, hdrs.CONTENT_RANGE)
    return tuple(name for name in (*conditions, hdrs.IF_UNMODIFIED_SINCE, LEVEL_HEADER) if name not in heeded)
