"""One attempt at one endpoint: how long its requests may take (rules 2 and 3 of failover.py), and the errors in their
responses.
"""

from collections.abc import Callable, Mapping
from typing import Final, Protocol

from kvstore import limits
from kvstore.client.results import decode_json
from kvstore.client.transport import Reply, Request, Stream, Transport
from kvstore.errors import InternalError, KvError, Unauthenticated, from_problem

LOGIN_PATH: Final = "/v1/auth/token"

_HOW_TO_AUTHENTICATE: Final = (
    "A client takes user= and password=, or token=. Client.from_env() reads KV_USER, KV_PASSWORD, KV_TOKEN and all "
    "else that kv reads."
)
_TIMEOUT_S_MIN: Final = 0.001
# The node's timeout is a little shorter than the client's, because its error says more than a local timeout can.
_NODE_TIMEOUT_SHARE: Final = 0.9


class Credentials(Protocol):
    """The source of a client's tokens (login.py)."""

    async def token(self, attempt: "Attempt", request: Request) -> str | None:
        """The token for `request`, if it needs one. Raises KvError or NotSent."""

    def discard(self, token: str | None) -> bool:
        """Stops using a token that a node has rejected. Returns whether a new one can be requested."""


class TokenRejected(Exception):
    """The request had no effect, and may succeed after a new login."""

    def __init__(self, error: Unauthenticated) -> None:
        super().__init__(error)
        self.error = error


class Attempt:
    """A call's turn at `endpoint`. `deadline` is that of the call, on the clock `now`. `rounds`: how often all
    endpoints have failed so far. `can_move`: whether there is another endpoint.
    """

    __slots__ = ("_can_move", "_credentials", "_now", "_rounds", "deadline", "endpoint", "transport")

    def __init__(
        self,
        transport: Transport,
        credentials: Credentials | None,
        endpoint: str,
        now: Callable[[], float],
        deadline: float,
        rounds: int = 0,
        can_move: bool = False,
    ) -> None:
        self.transport = transport
        self.endpoint = endpoint
        self.deadline = deadline
        self._credentials = credentials
        self._now = now
        self._rounds = rounds
        self._can_move = can_move

    @property
    def remaining_s(self) -> float:
        """The time until the deadline; always above 0."""
        return max(self.deadline - self._now(), _TIMEOUT_S_MIN)

    async def send(self, request: Request) -> Reply:
        """Sends `request` once, after a login if necessary. Raises KvError, AttemptFailed or TokenRejected."""
        token = None if self._credentials is None else await self._credentials.token(self, request)
        total_s = self.remaining_s
        response_s = max(total_s - request.waits_s, _TIMEOUT_S_MIN)  # not counting the wait of a long poll
        movable, probe_s = False, 0.0
        if self._can_move:
            limit_s = self._doubled(limits.WRITE_ATTEMPT_S_MAX if request.write else limits.READ_ATTEMPT_S_MAX)
            if request.write and not request.named:
                probe_s = self._probe_s()
            elif request.waits_s:
                probe_s = self._probe_s()
                # A node that freezes during the wait is noticed only after it. The next one needs some time, too.
                response_s = min(response_s / 2, limit_s)
            else:
                movable = self._rounds == 0
                response_s = min(response_s, limit_s)
        query = _with_timeout(request.query, response_s) if request.timed else request.query
        request = request._replace(
            query=query, headers=_with_token(request.headers, token), movable=movable, probe_s=probe_s
        )
        reply = await self.transport.send(self.endpoint, request, total_s=total_s, idle_s=response_s + request.waits_s)
        if reply.status >= 400:
            raise self._error(request, reply, token)
        return reply

    async def open(self, request: Request, *, begin_s: float, idle_s: float) -> Stream:
        """Like `send`, for a streamed response. A call that opens a stream may have no deadline, so the login and the
        head of the response may take `begin_s` each.
        """
        self.deadline = self._now() + begin_s
        token = None if self._credentials is None else await self._credentials.token(self, request)
        request = request._replace(
            query=_with_timeout(request.query, begin_s) if request.timed else request.query,
            headers=_with_token(request.headers, token),
            movable=self._can_move and self._rounds == 0,
            probe_s=self._probe_s() if self._can_move else 0.0,
        )
        stream = await self.transport.open(self.endpoint, request, begin_s=begin_s, idle_s=idle_s)
        if stream.status == 200:
            return stream
        body = b""
        try:
            while len(body) < limits.ADMIN_BODY_BYTES_MAX and (part := await stream.read()):
                body += part
        finally:
            stream.close()
        raise self._error(request, Reply(max(stream.status, 400), stream.headers, body), token)

    def _probe_s(self) -> float:
        return self._doubled(2 * limits.CLIENT_PROBE_S_MIN)

    def _doubled(self, first_round_s: float) -> float:
        return first_round_s * 2.0 ** min(self._rounds, 10)

    def _error(self, request: Request, reply: Reply, token: str | None) -> KvError | TokenRejected:
        error = _problem(reply, read=not request.write)
        if not isinstance(error, Unauthenticated) or request.path == LOGIN_PATH or self._credentials is None:
            return error
        return TokenRejected(error) if self._credentials.discard(token) else error


def _with_token(headers: Mapping[str, str], token: str | None) -> Mapping[str, str]:
    return headers if token is None else {**headers, "Authorization": f"Bearer {token}"}


def _with_timeout(query: str, timeout_s: float) -> str:
    timeout_ms = max(1, int(min(timeout_s * 1000 * _NODE_TIMEOUT_SHARE, limits.TIMEOUT_MS_MAX)))
    return f"{query}&timeout_ms={timeout_ms}" if query else f"timeout_ms={timeout_ms}"


def _problem(reply: Reply, *, read: bool) -> KvError:
    """The error in a response with status 400 or more."""
    if "json" not in reply.headers.get("Content-Type", ""):
        return InternalError(f"the endpoint responded with HTTP {reply.status}, and no error of kvstore", read=read)
    try:
        body = decode_json(reply.body, read=read)
    except InternalError as unreadable:
        return unreadable
    if not isinstance(body.get("status"), int):
        body["status"] = reply.status
    error = from_problem(body)
    if read and error.outcome == "unknown":
        error.outcome = None  # a node takes a keepalive for a write, but it can be repeated like a read
    error.retry_after_s = _seconds(reply.headers.get("Retry-After"))
    if isinstance(error, Unauthenticated):
        error.add_note(_HOW_TO_AUTHENTICATE)
    return error


def _seconds(text: str | None) -> float | None:
    try:
        return max(0.0, float(text)) if text is not None else None
    except ValueError:
        return None
