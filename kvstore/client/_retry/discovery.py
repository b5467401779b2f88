"""Discovery: a running client follows its cluster when the members behind its endpoints are replaced.

1. From DISCOVERY_S_MIN after its first response on, a client reads the member list in the background: at growing
   intervals up to DISCOVERY_S_MAX, and soon after a failed attempt. A short-lived program never does.
2. A given endpoint is replaced only if the member behind it has been removed from the cluster. A member that is merely
   down or cut off is not replaced, so a client never bypasses a proxy, nor leaves a node that it was pinned to.
3. The replacement is a voter that has responded at its advertised address, under its own name and with the same cluster
   id. The scheme stays the same and certificates are verified as always. A loopback address is used only if it was
   learned over loopback.
4. A given endpoint is used again as soon as a current member responds behind it.

A *given* endpoint is one that the program configured. All this works below the retry loop, which goes on choosing among
the given endpoints.
"""

import asyncio
import contextvars
import logging
import weakref
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from kvstore import limits
from kvstore.client._retry.attempt import Attempt, Credentials, TokenRejected
from kvstore.client._retry.single_flight import Unsendable
from kvstore.client.results import decode_json, parse_cluster
from kvstore.client.transport import AttemptFailed, Reply, Request, Stream, Transport
from kvstore.errors import KvError, Unauthenticated
from kvstore.model.records import ClusterView, MemberView
from kvstore.util.tasks import Tasks

_log: Final = logging.getLogger("kvstore.client")
_MEMBERS: Final = Request(
    "GET", "/v1/cluster", query="", headers={"Accept": "application/json"}, body=None, write=False, timed=False
)
_WILDCARDS: Final = ("0.0.0.0", "::")


class _Member(NamedTuple):
    """The identity of a member. One that was added again under its old name at another address is a different one."""

    name: str
    peer: str


class Members:
    """What a client has learned about its cluster, and which endpoints it has replaced. It does no I/O."""

    def __init__(self, endpoints: tuple[str, ...]) -> None:
        self.endpoints = endpoints
        self.cluster_id: str | None = None
        self.replacements: dict[str, str] = {}  # the address that is used instead of a given endpoint
        self._behind: dict[str, _Member] = {}  # the member behind each given endpoint
        self._current: set[_Member] = set()  # the members in the latest list
        self._addresses: dict[_Member, str] = {}  # the advertised address of each current voter

    @property
    def unidentified(self) -> list[str]:
        """The given endpoints whose member is not known."""
        return [endpoint for endpoint in self.endpoints if endpoint not in self._behind]

    @property
    def removed(self) -> list[str]:
        """The given endpoints whose member has left the cluster."""
        return [endpoint for endpoint, member in self._behind.items() if member not in self._current]

    @property
    def candidates(self) -> list[str]:
        """The addresses of the voters that are not behind a given endpoint."""
        behind = set(self._behind.values())
        return [address for member, address in self._addresses.items() if member not in behind]

    def observe(self, views: dict[str, ClusterView]) -> None:
        """Learns from the `views` that endpoints and candidates have sent, by their address."""
        endpoint_views = [view for endpoint, view in views.items() if endpoint in self.endpoints]
        none_is_of_known_cluster = all(view.cluster_id != self.cluster_id for view in endpoint_views)
        if endpoint_views and none_is_of_known_cluster and not self.replacements:
            # The first view, or a new cluster at the given addresses.
            self.cluster_id = endpoint_views[0].cluster_id
            self._behind = {}
            self._current = set()
            self._addresses = {}

        own_views = {endpoint: view for endpoint, view in views.items() if view.cluster_id == self.cluster_id}
        for endpoint, view in own_views.items():
            if endpoint in self.endpoints and (member := _responder(view)) is not None:
                self._behind[endpoint] = member

        # A removed member is not notified: its list is out of date, and it has no leader. At first any list will do.
        is_first_list = not self._current
        up_to_date = [endpoint for endpoint, view in own_views.items() if view.leader is not None or is_first_list]
        if up_to_date:
            source = max(up_to_date, key=lambda endpoint: own_views[endpoint].commit_index)
            self._adopt_list(own_views[source].members, source)

    def replace(self, views: dict[str, ClusterView]) -> None:
        """Replaces the endpoints of removed members, and restores the others (rules 2 to 4).

        `views` are the responses of the current refresh. They prove which member is at an address.
        """
        verified = self._verified_addresses(views)
        # An endpoint that has no replacement yet maps to itself here.
        replacements = {endpoint: self.replacements.get(endpoint, endpoint) for endpoint in self.removed}
        for endpoint, present in replacements.items():
            usable = [candidate for candidate in verified if _scheme(candidate) == _scheme(endpoint)]
            if usable:
                # Prefer the address that replaces the fewest other endpoints, and among those the present one.
                in_use = [candidate for other, candidate in replacements.items() if other != endpoint]
                replacements[endpoint] = min(
                    usable, key=lambda candidate: (in_use.count(candidate), candidate != present)
                )
            if replacements[endpoint] != present:
                _log.warning(
                    "The member at %s has left the cluster; using %s instead. Update the endpoints of this program.",
                    endpoint,
                    replacements[endpoint],
                )
        self.replacements = {endpoint: address for endpoint, address in replacements.items() if address != endpoint}

    def _verified_addresses(self, views: dict[str, ClusterView]) -> list[str]:
        """The addresses that may replace an endpoint: the expected voter has responded there, and can serve."""
        verified = []
        for member, address in self._addresses.items():
            view = views.get(address)
            if view is None or address in self.endpoints:
                continue
            if view.cluster_id == self.cluster_id and _responder(view) == member and _can_serve(view):
                verified.append(address)
        return verified

    def _adopt_list(self, members: list[MemberView], source: str) -> None:
        """Adopts the member list that the endpoint `source` has sent."""
        members = members[: limits.ENDPOINTS_MAX]
        self._current = {_Member(member.name, member.peer) for member in members}
        old_addresses = self._addresses
        self._addresses = {}
        for member in members:
            identity = _Member(member.name, member.peer)
            address = _address(member, source) or old_addresses.get(identity)
            if address in self.endpoints:
                self._behind.setdefault(address, identity)
            if address is not None and member.voter:
                self._addresses[identity] = address


def _responder(view: ClusterView) -> _Member | None:
    """The member that sent `view`; None if it is not in its own list."""
    for member in view.members:
        if member.name == view.node:
            return _Member(member.name, member.peer)
    return None


def _can_serve(view: ClusterView) -> bool:
    """Whether the responding node can serve."""
    reports_unready = any(member.name == view.node and member.ready is False for member in view.members)
    return view.leader is not None and not reports_unready


def _address(member: MemberView, source: str) -> str | None:
    """The endpoint of `member` for a client that reaches the cluster at `source`, if rule 3 allows one."""
    try:
        url = urlsplit(str(member.http))
        host = url.hostname
        port = url.port
        if host in _WILDCARDS:  # it listens on all interfaces, so the host of its peer address will do
            host = urlsplit(f"//{member.peer}").hostname
    except ValueError:
        return None

    if url.scheme != _scheme(source) or not host or not port or host in _WILDCARDS:
        return None
    if _is_loopback(host) and not _is_loopback(urlsplit(source).hostname or ""):
        return None
    return f"{url.scheme}://[{host}]:{port}" if ":" in host else f"{url.scheme}://{host}:{port}"


def _scheme(endpoint: str) -> str:
    return endpoint.partition(":")[0]


def _is_loopback(host: str) -> bool:
    return host in ("localhost", "::1") or host.startswith("127.")


class DiscoveringTransport:
    """A transport that keeps `members` current, and sends to the replacement of an endpoint if it has one."""

    def __init__(
        self, transport: Transport, members: Members, credentials: Credentials | None, now: Callable[[], float]
    ) -> None:
        self._credentials = credentials
        self._now = now
        self._transport = transport
        self._members = members

        self._failing: set[str] = set()  # the given endpoints whose last attempt has failed
        self._waited = False  # whether an attempt has waited for a refresh since the last success
        self._interval_s = limits.DISCOVERY_S_MIN
        self._refreshed_at = float("-inf")
        self._timer: asyncio.TimerHandle | None = None
        self._refreshes = Tasks("client discovery")

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        """See Transport.send."""
        target = self._members.replacements.get(endpoint, endpoint)
        deadline = asyncio.get_running_loop().time() + total_s
        try:
            reply = await self._transport.send(target, request, total_s=total_s, idle_s=idle_s)
        except AttemptFailed as error:
            await self._on_failure(endpoint, deadline)
            raise _mention_replacement(error, endpoint, target) from error.__cause__
        await self._on_response(endpoint, reply.status, deadline)
        return reply

    async def open(self, endpoint: str, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        """See Transport.open. The callers of streams retry for long enough, and need not wait for a refresh."""
        target = self._members.replacements.get(endpoint, endpoint)
        try:
            stream = await self._transport.open(target, request, begin_s=begin_s, idle_s=idle_s)
        except AttemptFailed as error:
            await self._on_failure(endpoint, deadline=0.0)
            raise _mention_replacement(error, endpoint, target) from error.__cause__
        await self._on_response(endpoint, stream.status, deadline=0.0)
        return stream

    async def close(self) -> None:
        """Stops the refreshes, and closes every connection."""
        self._cancel_timer()
        refreshes = self._refreshes
        self._refreshes = Tasks("client discovery")
        try:
            # Tasks of another loop, such as a closed one, cannot be awaited here.
            if all(task.get_loop() is asyncio.get_running_loop() for task in refreshes):
                await refreshes.stop()
        finally:
            await self._transport.close()

    async def refresh(self) -> None:
        """Reads the member list, and replaces or restores endpoints."""
        members = self._members
        suspects = {*self._failing, *members.unidentified, *members.removed}
        doubtful = [endpoint for endpoint in members.endpoints if endpoint in suspects]
        working = [endpoint for endpoint in members.endpoints if endpoint not in suspects]
        views = await self._views(working[:1] + doubtful)  # one endpoint that works is enough for the list

        members.observe(views)
        has_no_leader = all(view.leader is None for view in views.values())
        if members.removed or self._all_failing or has_no_leader:
            # Ask the other voters, in two rounds, because they may name further members.
            queried = set(members.endpoints)
            for _ in range(2):
                addresses = [address for address in members.candidates if address not in queried]
                queried.update(addresses)
                views |= await self._views(addresses)
                members.observe(views)

        members.replace(views)
        self._failing -= {endpoint for endpoint, view in views.items() if _can_serve(view)}

    @property
    def _all_failing(self) -> bool:
        return len(self._failing) == len(self._members.endpoints)

    async def _views(self, endpoints: Iterable[str]) -> dict[str, ClusterView]:
        endpoints = list(endpoints)
        views = await asyncio.gather(*map(self._view, endpoints))
        return {endpoint: view for endpoint, view in zip(endpoints, views, strict=True) if view is not None}

    async def _view(self, endpoint: str) -> ClusterView | None:
        deadline = self._now() + limits.DISCOVERY_REQUEST_S_MAX
        try:
            reply = await Attempt(self._transport, self._credentials, endpoint, self._now, deadline).send(_MEMBERS)
            return parse_cluster(decode_json(reply.body, read=True))
        except Unauthenticated:
            # Stop refreshing: an idle client with an outdated password must not get its user locked out.
            self._cancel_timer()
            return None
        except AttemptFailed, KvError, TokenRejected, Unsendable:
            return None

    async def _on_response(self, endpoint: str, status: int, deadline: float) -> None:
        if status == 503:
            await self._on_failure(endpoint, deadline)
        elif status != 401:  # without valid credentials the list cannot be read
            self._failing.discard(endpoint)
            self._waited = False
            if self._timer is None:
                self._schedule()

    async def _on_failure(self, endpoint: str, deadline: float) -> None:
        """Refreshes early. When all endpoints fail, the attempt waits for that refresh, once in each outage. Otherwise
        its caller might give up just before a replacement is found.

        `deadline` is that of the attempt, in loop time; 0 if it is not to wait.
        """
        if self._members.cluster_id is None:
            return  # no member list was read yet

        self._failing.add(endpoint)
        now = asyncio.get_running_loop().time()
        should_wait = self._all_failing and not self._waited and bool(self._members.candidates)
        if should_wait or now - self._refreshed_at >= limits.DISCOVERY_S_MIN:
            self._start_refresh()
        if should_wait and deadline > now:
            await self._refreshes.wait(min((deadline - now) / 2, 2 * limits.DISCOVERY_REQUEST_S_MAX))
            self._waited = True

    def _schedule(self) -> None:
        # The timer must not keep a forgotten client alive, nor carry the request id of the call that started it.
        self._timer = asyncio.get_running_loop().call_later(
            self._interval_s, _on_timer, weakref.ref(self), context=contextvars.Context()
        )
        self._interval_s = min(2 * self._interval_s, limits.DISCOVERY_S_MAX)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start_refresh(self) -> None:
        """Starts a refresh, unless one is running. Like the timer, it gets an empty context."""
        if not self._refreshes:
            self._refreshed_at = asyncio.get_running_loop().time()
            contextvars.Context().run(self._refreshes.start, self.refresh())


def _on_timer(reference: weakref.ref[DiscoveringTransport]) -> None:
    transport = reference()
    if transport is not None:
        transport._start_refresh()
        transport._schedule()


def _mention_replacement(error: AttemptFailed, endpoint: str, target: str) -> AttemptFailed:
    """`error`, which also names the `target` that has replaced `endpoint`, if any."""
    return error if target == endpoint else type(error)(f"replaced by {target}: {error}")
