"""One attempt at one endpoint: how long its requests may take (rules 2 and 3 of failover.py), and the errors in their
responses.
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Final, Protocol

from kvstore import limits
from kvstore.client._retry.budget import RetryBudget
from kvstore.client._retry.hedging import HedgedRequest, LongPollHedge, Superseded
from kvstore.client.results import decode_json
from kvstore.client.transport import AttemptFailed, DeliveryRequest, Hedge, Reply, Request, Stream, Transport
from kvstore.errors import Forbidden, InternalError, KvError, TooLarge, Unauthenticated, from_problem, is_own_problem

LOGIN_PATH: Final = "/v1/auth/token"
SESSIONS_PATH: Final = "/v1/sessions"
_AUTH_PREFIX: Final = "/v1/auth/"

HOW_TO_AUTHENTICATE: Final = (
    "A client takes user= and password=, or token=. Client.from_env() reads KV_USER, KV_PASSWORD, KV_TOKEN and all "
    "else that kv reads."
)
_TOO_LARGE_FOR_PROXY: Final = (
    "a proxy refused the request as too large (HTTP 413); raise its limit, which in nginx is client_max_body_size"
)
_TIMEOUT_S_MIN: Final = 0.001
# The node's timeout is a little shorter than the client's, because its error says more than a local timeout can.
_NODE_TIMEOUT_SHARE: Final = 0.9
# The client cannot see when an upload ends, because kernels and proxies buffer it. It assumes at least this rate.
_UPLOAD_BYTES_PER_S_MIN: Final = 32 << 10
_DOUBLINGS_MAX: Final = 10


class Credentials(Protocol):
    """The source of a client's tokens (login.py)."""

    async def token(self, attempt: Attempt, request: Request) -> str | None:
        """The token for `request`, if it needs one. Raises KvError or NotSent."""

    def discard(self, token: str | None) -> bool:
        """Stops using a token that a node has rejected. Returns whether a new one can be requested."""

    async def close(self) -> None:
        """Cancels the logins in progress."""


class TokenRejected(Exception):
    """The request had no effect, and may succeed after a new login."""

    def __init__(self, error: Unauthenticated) -> None:
        super().__init__(error)
        self.error = error


class Attempt:
    """A call's turn at `endpoint`. `deadline` is that of the call, on the clock `now`. `rounds`: how often all
    endpoints have failed so far. `endpoints`: all of the client's, if the attempt may be followed by another. Without
    a `budget` nothing is hedged.
    """

    overtaken = False
    """Whether a copy of a request has won."""
    in_doubt = False
    """Whether a write may take effect whatever its response says, because it was sent twice."""
    last_reply: Reply | None = None
    avoid: frozenset[str] | None = None
    """Unless None, only a node that responds to a probe gets a request, and none with one of these names."""

    def __init__(
        self,
        transport: Transport,
        credentials: Credentials | None,
        endpoint: str,
        now: Callable[[], float],
        deadline: float,
        rounds: int = 0,
        endpoints: tuple[str, ...] = (),
        budget: RetryBudget | None = None,
    ) -> None:
        self.transport = transport
        self.endpoint = endpoint
        self.deadline = deadline
        self._credentials = credentials
        self._now = now
        self._rounds = rounds
        self._endpoints = endpoints
        self._budget = budget
        self._can_move = len(endpoints) > 1  # whether a retry or a copy can go to another endpoint

    @property
    def remaining_s(self) -> float:
        """The time until the deadline; always above 0."""
        return max(self.deadline - self._now(), _TIMEOUT_S_MIN)

    async def send(self, request: Request) -> Reply:
        """Sends `request`, after a login if necessary. Raises KvError, AttemptFailed or TokenRejected."""
        token = None if self._credentials is None else await self._credentials.token(self, request)
        if token is not None:
            request = request.with_headers(_with_token(request.headers, token))

        hedge = self._hedge(request)
        # Once copies have been sent, the result of the original competes with theirs, even if it is a failure.
        try:
            try:
                reply = await self._exchange(request, hedge)
            except (KvError, AttemptFailed, Superseded) as failure:
                if hedge is None or not hedge.copies:
                    raise
                return await self._best(hedge, failure)
            if hedge is not None and hedge.copies:
                return await self._best(hedge, reply)
            return reply
        except Unauthenticated as error:
            raise self._rejection(request, error, token) from None
        finally:
            if hedge is not None:
                hedge.close()

    async def _best(self, hedge: HedgedRequest, original: Reply | Exception) -> Reply:
        """Returns or raises the best result of a request and its copies."""
        best = await hedge.best(original)
        if best is not original:
            self.overtaken = True

        # A login or the opening of a session only precedes the caller's write.
        is_callers_write = hedge.request.write and hedge.request.path not in (LOGIN_PATH, SESSIONS_PATH)
        if is_callers_write and not hedge.others_had_no_effect(best):
            self.in_doubt = True

        if isinstance(best, BaseException):
            raise best
        return best

    def _hedge(self, request: Request) -> HedgedRequest | None:
        """What sends copies of `request` when it is overdue; None if it gets none."""
        is_unnamed_write = request.write and not request.repeatable
        if self._budget is None or request.waits_s or is_unnamed_write:
            return None
        if isinstance(request, DeliveryRequest):
            return None  # at a node that is only slow, both copies would take events

        if len(self._endpoints) == 1:
            delay_s = limits.CLIENT_PROBE_S_MIN + _upload_s(request)
            return HedgedRequest(request, delay_s, self._copy, self._budget)
        if self._can_move and self._rounds == 0:
            return HedgedRequest(request, self._limit_s(request), self._copy, self._budget)
        return None

    def _copy(self, hedge: HedgedRequest) -> Coroutine[Any, Any, Reply] | None:
        """The coroutine that sends the next copy, or None if none is to be sent now.

        With several endpoints, copies visit them one at a time, as retries do.
        """
        if self.remaining_s < limits.RETRY_REMAINING_S_MIN:
            return None
        if self._can_move and hedge.running:
            return None  # the previous copy is still under way

        request = hedge.request._replace(is_copy=True, prefer="")  # the preferred node may be the overdue one
        endpoints = self._endpoints
        if not self._can_move:
            return self._exchange_copy(request, hedge)

        # The first copy goes to the endpoint after this one, the second to the next, and so on in a circle.
        rounds, offset = divmod(hedge.copies + 1, len(endpoints))
        endpoint = endpoints[(endpoints.index(self.endpoint) + offset) % len(endpoints)]
        retry = Attempt(
            self.transport,
            credentials=None,  # the request has its token already
            endpoint=endpoint,
            now=self._now,
            deadline=self.deadline,
            rounds=rounds,
            endpoints=endpoints,
        )
        if request.write:
            # Even an empty set makes the copy probe its node first. A copy at a frozen node would leave the outcome
            # unknown, even if the original is refused.
            retry.avoid = self.avoid or frozenset()
        return retry._exchange_copy(request, hedge=None)

    async def _exchange_copy(self, request: Request, hedge: Hedge | None) -> Reply:
        try:
            return await self._exchange(request, hedge)
        except Unauthenticated, Forbidden:
            changes_auth = request.write and request.path.startswith(_AUTH_PREFIX) and request.path != LOGIN_PATH
            if changes_auth:
                # The original may have revoked this client's access. Then only its response can report the success.
                await asyncio.sleep(self.remaining_s / 2)
            raise

    async def _exchange(self, request: Request, hedge: Hedge | None) -> Reply:
        """Sends `request` once, with the timeouts and probes that suit its kind."""
        total_s = self.remaining_s
        # How long the client waits in silence, and the timeout that the node gets. Neither counts a long poll's wait.
        silence_s = max(total_s - request.waits_s, _TIMEOUT_S_MIN)
        node_timeout_s = silence_s
        movable = False
        probe_s = 0.0

        if hedge is None and request.write and not request.repeatable:
            # An unnamed write. It is never retried, so it must not go to a frozen node (rule 3).
            probe_s = self._probe_s() if self._can_move else 0.0
        elif request.waits_s:
            # A long poll. Silence is normal during it, so the node is probed beforehand.
            probe_s = self._probe_s()
            # A node that freezes during the wait is noticed only after it. Half of the time is kept for the next node.
            silence_s = min(silence_s / 2, self._limit_s(request))
            if self._can_move:
                node_timeout_s = silence_s
            else:
                hedge = LongPollHedge(request.waits_s + silence_s)
        elif self._can_move:
            # A read or a named write, which can be repeated at the next endpoint (rule 2).
            movable = self._rounds == 0
            silence_s = min(silence_s, self._limit_s(request))
            # A hedged request gets all the time, because the budget may allow neither a copy nor a retry.
            node_timeout_s = silence_s if hedge is None else total_s
        elif isinstance(request, DeliveryRequest):
            # A consumer's request at the only endpoint. It gets no copies, so it must not go to a frozen node.
            probe_s = self._probe_s()
            # A node that cannot catch up passes the probe. It is left only if the next one would have as much time.
            if total_s >= 2 * self._limit_s(request):
                hedge = LongPollHedge(self._limit_s(request))

        if self.avoid is not None:
            probe_s = self._probe_s()
            request = request._replace(avoid=self.avoid)

        request = request.for_attempt(
            _with_timeout(request.query, node_timeout_s) if request.timed else request.query,
            movable=movable,
            probe_s=probe_s,
            only_endpoint=not self._can_move,
            hedge=hedge,
        )
        reply = await self.transport.send(self.endpoint, request, total_s=total_s, idle_s=silence_s + request.waits_s)
        self.last_reply = reply
        if reply.status >= 400:
            raise _problem(reply, read=not request.write)
        return reply

    async def open(
        self, request: Request, *, begin_s: float, idle_s: float, statuses: tuple[int, ...] = (200,)
    ) -> Stream:
        """Like `send`, for a streamed response. A call that opens a stream may have no deadline, so the login and the
        head of the response may take `begin_s` each. The node may be silent for `idle_s`, also before the head. A
        status that is not among `statuses` is an error.
        """
        self.deadline = self._now() + begin_s
        token = None if self._credentials is None else await self._credentials.token(self, request)
        request = request._replace(
            query=_with_timeout(request.query, min(begin_s, idle_s)) if request.timed else request.query,
            headers=_with_token(request.headers, token),
            movable=self._can_move and self._rounds == 0,
            probe_s=self._probe_s(),
            only_endpoint=not self._can_move,
        )
        stream = await self.transport.open(self.endpoint, request, begin_s=begin_s, idle_s=idle_s)
        if stream.status in statuses:
            return stream

        body = b""
        try:
            while len(body) < limits.ADMIN_BODY_BYTES_MAX and (part := await stream.read()):
                body += part
        finally:
            stream.close()
        error_status = max(stream.status, 400)  # an unexpected success or redirect is an error, too
        error = _problem(Reply(error_status, stream.headers, body), read=not request.write)
        raise self._rejection(request, error, token)

    def _limit_s(self, request: Request) -> float:
        """How long a silent node may hold up `request` in this round."""
        return self._doubled(limits.WRITE_ATTEMPT_S_MAX if request.write else limits.READ_ATTEMPT_S_MAX)

    def _probe_s(self) -> float:
        """How long a node may take to respond to a probe in this round."""
        return self._doubled(2 * limits.CLIENT_PROBE_S_MIN)

    def _doubled(self, first_round_s: float) -> float:
        return first_round_s * 2.0 ** min(self._rounds, _DOUBLINGS_MAX)

    def _rejection(self, request: Request, error: KvError, token: str | None) -> KvError | TokenRejected:
        """What to raise for `error`: TokenRejected if a new login may help, and otherwise the error itself."""
        if not isinstance(error, Unauthenticated) or request.path == LOGIN_PATH or self._credentials is None:
            return error
        if request.path.startswith(f"{SESSIONS_PATH}/"):
            # Closing a session is not worth a login, which would count as a failed one after a change of the password.
            return error
        can_log_in_again = self._credentials.discard(token)
        return TokenRejected(error) if can_log_in_again else error


def _upload_s(request: Request) -> int:
    return len(request.body or b"") // _UPLOAD_BYTES_PER_S_MIN


def _with_token(headers: Mapping[str, str], token: str | None) -> Mapping[str, str]:
    return headers if token is None else {**headers, "Authorization": f"Bearer {token}"}


def _with_timeout(query: str, timeout_s: float) -> str:
    timeout_ms = max(1, int(min(timeout_s * 1000 * _NODE_TIMEOUT_SHARE, limits.TIMEOUT_MS_MAX)))
    return f"{query}&timeout_ms={timeout_ms}" if query else f"timeout_ms={timeout_ms}"


def _problem(reply: Reply, *, read: bool) -> KvError:
    """The error in a response with status 400 or more."""
    if reply.status == 413 and b'"too_large"' not in reply.body:  # a node's own error has that code
        return TooLarge(_TOO_LARGE_FOR_PROXY, read=read)
    try:
        body = decode_json(reply.body, read=read) if "json" in reply.headers.get("Content-Type", "") else {}
    except InternalError as unreadable:
        return unreadable
    if not is_own_problem(body):
        return InternalError(f"the endpoint responded with HTTP {reply.status}, and no error of kvstore", read=read)

    if not isinstance(body.get("status"), int):
        body["status"] = reply.status
    error = from_problem(body)
    if read and error.outcome == "unknown":
        error.outcome = None  # a node takes a keepalive for a write, but it can be repeated like a read
    error.retry_after_s = _seconds(reply.headers.get("Retry-After"))
    if isinstance(error, Unauthenticated):
        error.add_note(HOW_TO_AUTHENTICATE)
    return error


def _seconds(text: str | None) -> float | None:
    try:
        return max(0.0, float(text)) if text is not None else None
    except ValueError:
        return None
