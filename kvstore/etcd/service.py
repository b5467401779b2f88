"""The base of every service of the API: authentication, the caller's store, response headers."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import wraps
from typing import Any, Final

from kvstore import limits, service
from kvstore.auth.authenticator import Caller, user_of
from kvstore.errors import KvError, NoLeader, NoQuorum, Overloaded, Unauthenticated
from kvstore.etcd.errors import (
    CANCELLED,
    INVALID_TOKEN,
    NO_LEADER,
    OUTDATED,
    PERMISSION_DENIED,
    TIMED_OUT,
    USER_EMPTY,
    EtcdError,
)
from kvstore.etcd.members import Members
from kvstore.etcd.proto.rpc_pb2 import PutResponse, ResponseHeader
from kvstore.model.primitives import Level
from kvstore.node import queries
from kvstore.service import Store
from kvstore.util import slices
from kvstore.util.tasks import Tasks

# Backoff of a call that waits for a leader.
_BACKOFF_S_MIN: Final = 0.02
_BACKOFF_S_MAX: Final = 0.25

_BEARER: Final = "bearer "
_LEADER_POLL_S: Final = 0.02


def to_etcd_revision(store_revision: int) -> int:
    """A revision as etcd counts: an empty etcd is at revision 1, and the empty store at 0."""
    return store_revision + 1


def to_store_revision(etcd_revision: int) -> int:
    """The inverse of `to_etcd_revision`."""
    return etcd_revision - 1


class Parts:
    """A large response in parts: concatenated protobuf messages parse as one. `hold` is called with every change of
    the memory that they take.
    """

    def __init__(self, hold: Callable[[int], None] = lambda _: None) -> None:
        self._hold = hold
        self._parts: deque[tuple[Callable[[], bytes], int, int]] = deque()  # the arguments of `add_deferred`
        self.size = 0
        """The bytes of all parts, once they are serialized."""
        self.held_bytes = 0
        self._evicted: Overloaded | None = None

    def add(self, part: bytes) -> None:
        """Append a part."""
        self.add_deferred(lambda: part, size=len(part), held_bytes=len(part))

    def add_deferred(self, serialize: Callable[[], bytes], *, size: int, held_bytes: int) -> None:
        """Append a part of `size` bytes that is serialized when it is taken, and holds `held_bytes` until then."""
        if self._evicted is not None:
            raise self._evicted
        self._parts.append((serialize, size, held_bytes))
        self._count(size, held_bytes)

    async def taken(self) -> AsyncIterator[bytes]:
        """Remove and yield the parts, in order."""
        while self._parts:
            serialize, size, held_bytes = self._parts.popleft()
            self._count(-size, -held_bytes)
            await slices.take(size=size)
            yield serialize()
        if self._evicted is not None:
            raise ConnectionAbortedError("the rest of the response was dropped")

    def evict(self, reason: Overloaded) -> None:
        """Drop all parts for lack of memory. Adding then raises `reason`, and taking ConnectionAbortedError."""
        self._evicted = reason
        self.clear()

    def clear(self) -> None:
        """Drop all parts."""
        self._parts.clear()
        self._count(-self.size, -self.held_bytes)

    def _count(self, size: int, held_bytes: int) -> None:
        self.size += size
        self.held_bytes += held_bytes
        if held_bytes:
            self._hold(held_bytes)


@dataclass(slots=True)
class Call:
    """The context of a call: everything except its message.

    `token` is what the client sent as `authorization` or, by gRPC, `token`. `certificate` is that of its connection, as
    `getpeercert()` gives it. `deadline` is a time of the event loop; a call without one gets the usual time.
    """

    address: str
    token: str | None = None
    certificate: Mapping[str, Any] | None = None
    deadline: float | None = None
    has_leader: bool = False
    """etcd's `hasleader`: the client *requires* a leader. If the node cannot serve, the call ends with "no leader"."""
    caller: Caller | None = None
    """The authenticated caller."""
    disconnected: Callable[[], bool] | None = None
    """Returns whether the client has disconnected, where that can be known."""
    parts: Parts | None = None
    """Receives a large response, except for its last part; None if the response must be in one piece."""
    lasting_caller: Caller | None = None
    """Takes the place of the credentials; see `Service.lasting`."""
    parent: Call | None = None
    """The client's call, if this is one step of it. Its audit entry names the caller that a step has authenticated."""

    def step(self, disconnected: Callable[[], bool] | None = None) -> Call:
        """A copy with the default deadline, for one step of this call. By default it outlives a disconnect."""
        return replace(self, deadline=None, disconnected=disconnected, parent=self.parent or self)

    @property
    def cancelled(self) -> bool:
        """Whether the client is known to have cancelled the call."""
        return self.disconnected is not None and self.disconnected()

    @property
    def until(self) -> float:
        """The deadline, in event loop time."""
        if self.deadline is None:
            self.deadline = asyncio.get_running_loop().time() + limits.TIMEOUT_MS_DEFAULT / 1000
        return self.deadline

    @property
    def left_s(self) -> float:
        """The seconds left until the deadline, within the bounds of a timeout: at least a millisecond."""
        left_s = self.until - asyncio.get_running_loop().time()
        return min(max(left_s, 0.001), limits.TIMEOUT_MS_MAX / 1000)


def authorization_of(token: str | None) -> str | None:
    """A client's token in the form of an Authorization header. etcd's clients leave out the scheme."""
    if not token:
        return None
    has_scheme = token[: len(_BEARER)].lower() == _BEARER
    return token if has_scheme else f"Bearer {token}"


def unavailable_error(call: Call) -> EtcdError:
    """The error that ends a waiting call on a node that cannot serve.

    After "no leader", etcd's clients give up a watch instead of resuming it. So a client gets that error only if it
    has required a leader.
    """
    return EtcdError(*(NO_LEADER if call.has_leader else TIMED_OUT))


def is_leaderless_error(error: Exception) -> bool:
    """Whether the request failed for lack of a leader, as during an election, and was not applied.

    A discarded write does not count: the node has decided that it is too late to send it again.
    """
    return isinstance(error, (NoLeader, NoQuorum)) and error.outcome != "unknown"


def retry_without_leader[S: "Service", Request, Response](
    handler: Callable[[S, Request, Call], Awaitable[Response]],
) -> Callable[[S, Request, Call], Coroutine[Any, Any, Response]]:
    """Decorator: while there is no leader, retry the method until its deadline.

    etcd does so, and its clients rely on it: they give up after many quick refusals.
    """

    @wraps(handler)
    async def retrying(service: S, request: Request, call: Call) -> Response:
        return await service.retry_until_leader(call, lambda: handler(service, request, call))

    return retrying


class Service:
    """The base of all services.

    `layer` is the service layer that all protocols share, `gate` its authenticator, and `node` the store without
    permission checks.
    """

    def __init__(self, layer: service.Service, members: Members) -> None:
        self.layer = layer
        self.node = layer.node
        self.gate = layer.authenticator
        self.members = members
        self.tasks = Tasks("etcd calls")
        self._header_bytes = (-1, -1, b"")  # the cache of `header_bytes`: revision, term, result
        self.stopping = False
        """Whether this node is stopping, so that clients should move to another."""

    def caller(self, call: Call) -> Caller | None:
        """The authenticated caller; None while auth is disabled. Raises EtcdError, Unauthenticated."""
        if not self.gate.enabled:
            return None
        try:
            call.caller = self.layer.authenticate(authorization_of(call.token), call.certificate)
        except Unauthenticated:
            if not call.token and user_of(call.certificate) is None:
                raise EtcdError(*USER_EMPTY) from None
            raise
        if call.parent is not None:
            call.parent.caller = call.caller
        return call.caller

    def store(self, call: Call) -> Store:
        """The store as the caller may use it. Raises EtcdError, KvError."""
        return self.layer.store(call.lasting_caller or self.caller(call))

    def lasting(self, call: Call) -> Call:
        """A copy of `call` that all steps of a stream use, without authenticating again (`Caller.lasting`).

        Raises EtcdError, KvError.
        """
        caller = self.caller(call)
        return replace(call, lasting_caller=None if caller is None else caller.lasting())

    async def admits(self, call: Call) -> bool:
        """Whether the credentials of a new stream are valid. Its client may have logged in a moment ago at another
        node, with a signing key that this one has yet to apply.
        """
        if call.token and not self._is_authenticated(call):
            await self.gate.catch_up()
        return self._is_authenticated(call)

    def _is_authenticated(self, call: Call) -> bool:
        try:
            if self.gate.enabled:
                self.gate.caller(authorization_of(call.token), call.certificate)
        except KvError:
            return False
        return True

    @contextmanager
    def renewing_token(self, call: Call) -> Iterator[None]:
        """Keep a sliding token from expiring during a stream or a wait. The client needs it afterwards: to add a watch,
        to unlock, or to resume at another node.
        """
        if not call.token:
            yield
            return
        renewing = self.tasks.start(self._keep_renewing(call.token))
        try:
            yield
        finally:
            renewing.cancel()

    async def _keep_renewing(self, token: str) -> None:
        while True:
            with suppress(KvError):  # the call checks its credentials itself
                self.gate.caller(authorization_of(token))  # using a sliding token renews it
            await asyncio.sleep(self.gate.renewal_interval_s)

    def can_serve(self) -> bool:
        """Whether this node is ready for requests."""
        reason_not_ready = self.node.ready()
        return reason_not_ready is None

    async def wait_for_leader(self, call: Call) -> None:
        """Returns once this node has a leader and can serve. Clients give up on "no leader", so a short election is
        waited out. Raises EtcdError.
        """
        now = asyncio.get_running_loop().time
        until = now() + limits.ETCD_WITHOUT_LEADER_S_MAX
        if call.deadline is not None:
            until = min(until, call.deadline)
        while self.members.consensus.leader is None or not self.can_serve():
            if now() >= until:
                raise EtcdError(*NO_LEADER)
            await asyncio.sleep(_LEADER_POLL_S)

    def check_authenticated(self, store: Store) -> None:
        """Raises EtcdError if `store` was obtained while auth was disabled, and auth is enabled now."""
        if store.caller is None and self.gate.enabled:
            raise EtcdError(*USER_EMPTY)

    def audit(
        self,
        what: str,
        kind: str | None,
        call: Call,
        *,
        keys: Sequence[bytes] = (),
        failed: EtcdError | None = None,
        **details: str | None,
    ) -> None:
        """Writes the call to the audit log, if that records its kind."""
        refusals = (USER_EMPTY, INVALID_TOKEN, PERMISSION_DENIED, OUTDATED)
        refused = failed is not None and (failed.code, failed.text) in refusals
        if self.layer.audits(kind, refused=refused):
            details["code"] = None if failed is None else failed.code.name
            self.layer.audit(call.caller, call.address, kind, what, keys, details)

    async def retry_until_leader[Response](self, call: Call, attempt: Callable[[], Awaitable[Response]]) -> Response:
        """Run `attempt`, retrying with backoff while there is no leader; see `retry_without_leader`."""
        until = call.until
        backoff_s = _BACKOFF_S_MIN
        while True:
            try:
                return await attempt()
            except KvError as error:
                is_out_of_time = asyncio.get_running_loop().time() + backoff_s >= until
                if is_out_of_time or not is_leaderless_error(error):
                    raise
                if call.has_leader or self.stopping:  # the client, or this node, will not wait for a leader
                    raise

            await asyncio.sleep(backoff_s)
            if call.cancelled:  # its client may have gone on at another node
                raise EtcdError(*CANCELLED)
            backoff_s = min(2 * backoff_s, _BACKOFF_S_MAX)

    def revision(self) -> int:
        """The revision that this node has applied, as the store counts."""
        return self.node.machine.revision

    async def fresh_revision(self, level: Level, timeout_s: float) -> int:
        """The revision at which a read at `level` may begin. After a restart, `revision` is at first far older."""
        await self.node.view(queries.revision(), level=level, timeout_s=timeout_s)
        return self.revision()

    async def written(self, revision: int | None, call: Call) -> ResponseHeader:
        """The header of an answer to a write at `revision`, once this node has applied it."""
        if revision is not None and self.revision() < revision:
            await self.applied(revision, call.left_s)
        return self.header(revision)

    async def caught_up(self, call: Call) -> ResponseHeader:
        """Like `written`, for a write whose result has no revision."""
        try:
            await self.node.view(queries.revision(), timeout_s=call.left_s)
        except KvError:
            raise EtcdError(*TIMED_OUT) from None  # the write is committed, and must not be retried
        return self.header()

    async def applied(self, revision: int, timeout_s: float) -> None:
        """Waits until this node has applied `revision`, so that a client finds its acknowledged write in a serializable
        read, and before the start of a new watch. Raises EtcdError: the write is committed, and must not be retried.
        """
        try:
            await self.node.view(queries.revision(at_least=revision), level=Level.ONE, timeout_s=timeout_s)
        except KvError:
            raise EtcdError(*TIMED_OUT) from None

    def header(self, revision: int | None = None) -> ResponseHeader:
        """The header of an answer at the store's `revision`, by default the applied one."""
        members = self.members
        return ResponseHeader(
            cluster_id=members.cluster_id,
            member_id=members.member_id,
            revision=to_etcd_revision(self.revision() if revision is None else revision),
            raft_term=members.term,
        )

    def header_bytes(self, revision: int) -> bytes:
        """A serialized response that has only its header. The header is the first field of every type of response, so
        the other fields of any response can be appended.
        """
        term = self.members.term
        cached_revision, cached_term, serialized = self._header_bytes
        if cached_revision == revision and cached_term == term:
            return serialized

        serialized = PutResponse(header=self.header(revision)).SerializeToString()
        self._header_bytes = (revision, term, serialized)
        return serialized
