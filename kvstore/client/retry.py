"""Endpoint choice and retries. The retry rules stand above `Failover`; the pauses are in `kvstore.limits`.

By default a client stays with the endpoint that responded last, and moves to the next one when it fails. With an
algorithm of `kvstore.balancing`, each request is placed among the healthy endpoints:

1. An endpoint is set aside when an attempt fails because of it (no connection, a timeout, an error that another
   endpoint might not return): for ENDPOINT_ASIDE_S_MIN, doubled with each consecutive failure up to
   ENDPOINT_ASIDE_S_MAX. An error about the request itself (not found, a failed condition) counts as a response.
2. After that time one request tries it; the others avoid it for as long again, or until that one succeeds.
3. A response makes it healthy.
"""

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

from kvstore import limits
from kvstore.balancing import ALGORITHMS, Balancer, Node
from kvstore.client.results import decode_json
from kvstore.client.spans import span
from kvstore.client.transport import AttemptFailed, Broken, NotSent, QueueTimedOut, Reply, Request, Stream, Transport
from kvstore.errors import (
    CannotConnect,
    ConnectionLost,
    DeadlineExceeded,
    IdempotencyConflict,
    IdempotencyExpired,
    InternalError,
    KvError,
    LeaseNotFound,
    LocalError,
    MembersUnreachable,
    NoQuorum,
    NotAVoter,
    NotFound,
    Overloaded,
    PreconditionFailed,
    StorageFull,
    Unauthenticated,
    UpgradeIncomplete,
    from_problem,
)
from kvstore.util.clock import SystemClock


class Choice:
    """The endpoints as one client sees them: the requests in progress at each, and which are healthy."""

    def __init__(
        self,
        endpoints: Sequence[str],
        balance: str | Balancer | None = None,
        weights: Mapping[str, int] | None = None,
        address: str | None = None,
    ) -> None:
        """`balance`: a name in ALGORITHMS, or a Balancer. Raises ValueError for an unknown name or endpoint, for
        weights without an algorithm, and for a weight that is not an integer of 0 or more.
        """
        self.endpoints = tuple(endpoints)
        self._balancer = _balancer(balance, address)
        self._weights = _weights(self.endpoints, weights or {}, chosen=balance is not None)
        self._preferred = 0
        self._open = [0] * len(self.endpoints)
        self._failures = [0] * len(self.endpoints)
        self._aside_until = [0.0] * len(self.endpoints)

    def first(self, now: float) -> int:
        """The index of the endpoint for the first attempt of a request."""
        if self._balancer is None:
            return self._preferred
        nodes = [
            Node(endpoint, weight, until <= now, count)
            for endpoint, weight, until, count in zip(
                self.endpoints, self._weights, self._aside_until, self._open, strict=True
            )
        ]
        index = self._balancer.choose(nodes)
        if self._failures[index]:
            self._set_aside(index, now)
        return index

    def begun(self, index: int) -> None:
        """An attempt at this endpoint has started; `ended` follows."""
        self._open[index] += 1

    def ended(self, index: int) -> None:
        """An attempt at this endpoint has ended, with any result."""
        self._open[index] -= 1

    def responded(self, index: int) -> None:
        """The endpoint executed the request, or reported an error of the request itself."""
        self._preferred = index
        self._failures[index] = 0
        self._aside_until[index] = 0.0

    def failed(self, index: int, now: float) -> None:
        """An attempt failed because of this endpoint."""
        if self._preferred == index:
            self._preferred = (index + 1) % len(self.endpoints)
        self._failures[index] += 1
        self._set_aside(index, now)

    def _set_aside(self, index: int, now: float) -> None:
        doublings = min(self._failures[index] - 1, 10)
        aside_s = min(limits.ENDPOINT_ASIDE_S_MIN * 2.0**doublings, limits.ENDPOINT_ASIDE_S_MAX)
        self._aside_until[index] = now + aside_s


def _balancer(balance: str | Balancer | None, address: str | None) -> Balancer | None:
    if not isinstance(balance, str):
        return balance
    if balance not in ALGORITHMS:
        raise ValueError(f"'balance' must be one of {', '.join(ALGORITHMS)}, not {balance!r}")
    return ALGORITHMS[balance](socket.gethostname() if address is None else address)


def _weights(endpoints: tuple[str, ...], weights: Mapping[str, int], *, chosen: bool) -> list[int]:
    if weights and not chosen:
        raise ValueError("'weights' need an algorithm: choose one with balance=")
    unknown = [endpoint for endpoint in weights if endpoint not in endpoints]
    if unknown:
        raise ValueError(f"a weight is given for {unknown[0]!r}, which is not an endpoint of this client")
    if any(type(weight) is not int or weight < 0 for weight in weights.values()):
        raise ValueError("a weight is a whole number, 0 or more")
    return [weights.get(endpoint, 1) for endpoint in endpoints]


# When a request may be retried, and where. Attempts go through a Transport; there are no sockets here.
#
# 1. A request that certainly had no effect is tried at the next endpoint, within the deadline: after no connection, or
#    an error that is `retry_safe`.
# 2. A read changes nothing, and a named write (with a session sequence or an idempotency key) is applied once however
#    often it arrives. Both are also retried, at any endpoint, after a broken connection, a timeout, and an error whose
#    outcome is unknown. A silent node (it may be paused) costs an attempt READ_ATTEMPT_S_MAX or WRITE_ATTEMPT_S_MAX,
#    doubled each round, not the whole deadline. A single endpoint gets all of it. In the first round the transport
#    gives up sooner on a node that does not respond to a probe either.
# 3. An unnamed write whose outcome is unknown is never retried. It raises ConnectionLost or DeadlineExceeded. So a node
#    that has been silent must first respond to a probe, or else rule 1 applies. The same holds for a long poll and a
#    stream, during which silence is normal.
# 4. Once the outcome of an attempt is unknown, only a response about the write itself decides it: it was applied, its
#    condition failed, its key was absent, or its name belongs to another request. The cluster gives every attempt the
#    same response. The refusal of a later attempt (no leader, overload, a bad request) says nothing about the earlier
#    one: without a better response before the deadline, the outcome is unknown.
# 5. "Expired" means: not executed now, and earlier attempts are no longer known. It ends the retries. If no earlier
#    attempt has an unknown outcome, the error says "not applied".
# 6. A round visits every endpoint once, without a pause. A pause with jitter separates rounds.
# 7. Failures that waiting will not change (connection refused, no quorum, a member missing for ALL, storage full, a
#    learner, a member of an older version, a response that is not from a node) are final once every endpoint has
#    returned nothing else for RETRY_SETTLED_ROUNDS_MAX rounds. The client waits for an election, and for anything while
#    the outcome of an attempt is unknown. An error whose Retry-After exceeds the longest timeout is final at once.
# 8. No attempt starts with less than RETRY_REMAINING_S_MIN left: it would turn "not applied" into "unknown".
# 9. A write at ONE gets a random idempotency key. While the cluster has no room for more of them, it is sent without
#    one, under rule 3.

_SETTLED: Final = (NotSent, NoQuorum, MembersUnreachable, StorageFull, NotAVoter, UpgradeIncomplete)
_HOW_TO_AUTHENTICATE: Final = (
    "A client takes user= and password=, or token=. Client.from_env() reads KV_USER, KV_PASSWORD, KV_TOKEN and all "
    "else that kv reads."
)
_FOREIGN: Final = (InternalError,)
# Results of the state machine: every attempt of a named write gets the same one.
_RESULTS: Final = (NotFound, LeaseNotFound, PreconditionFailed, IdempotencyConflict)


class Pacing(NamedTuple):
    """The retry loop's clock (the one that nodes use), sleep and random numbers."""

    now: Callable[[], float] = SystemClock().monotonic
    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    uniform: Callable[[float, float], float] = random.uniform


Attempt = Callable[[int, Request, float, int], Awaitable[Reply]]
"""A function with the arguments and the result of `Failover.attempt`."""


class Failover:
    """Sends requests with retries, starting each at the endpoint that `choice` picks."""

    def __init__(self, choice: Choice, transport: Transport, pacing: Pacing) -> None:
        self.endpoints = choice.endpoints
        self._choice = choice
        self._transport = transport
        self._pacing = pacing
        self._names_full_until = 0.0
        self.retries = 0

    @property
    def names_full(self) -> bool:
        """Rule 9."""
        return self._pacing.now() < self._names_full_until

    async def send(self, request: Request, timeout_s: float, attempt: Attempt | None = None) -> Reply:
        """The first successful response. Raises KvError, CannotConnect or ConnectionLost. `attempt` replaces the method
        of that name, for a response that is streamed.
        """
        with span(request.method, request.path):
            return await self._send(request, timeout_s, attempt or self.attempt)

    async def _send(self, request: Request, timeout_s: float, attempt: Attempt) -> Reply:
        deadline = self._pacing.now() + timeout_s
        count = len(self.endpoints)
        history = Attempts(self.endpoints, write=request.write, named=request.named)
        index, attempts = self.first(), 0
        while True:
            remaining = deadline - self._pacing.now()
            if attempts and remaining < limits.RETRY_REMAINING_S_MIN:
                raise history.final_error()
            self.retries += attempts > 0
            failure: KvError | AttemptFailed
            try:
                reply = await attempt(index, request, remaining, attempts // count)
                if reply.status < 400:
                    self.record_success(index)
                    return reply
                failure = problem(reply, read=not request.write)
            except (KvError, AttemptFailed) as failed:
                failure = failed
            self.record_failure(index, failure)
            history.record(self.endpoints[index], failure)
            attempts += 1
            if history.settled(failure):
                raise history.final_error()
            index = (index + 1) % count
            if attempts % count == 0:
                await self.pause(attempts // count, failure, deadline)

    def first(self) -> int:
        """The index of the endpoint for the next request."""
        return self._choice.first(self._pacing.now())

    async def attempt(self, index: int, request: Request, remaining: float, rounds: int) -> Reply:
        """Sends `request` once to the endpoint `index`, with `remaining` seconds left after `rounds` failed rounds."""
        idle, movable, parameters = remaining, False, request.query
        repeatable = request.named or not request.write
        if not repeatable or request.waits_s:
            request = self.with_probe(request, rounds)
        if repeatable and len(self.endpoints) > 1:
            first = limits.WRITE_ATTEMPT_S_MAX if request.write else limits.READ_ATTEMPT_S_MAX
            idle = min(remaining, first * 2.0 ** min(rounds, 10) + request.waits_s)
            movable = not rounds and not request.waits_s
        if request.timed:
            # The node's timeout is a little shorter, because its error says more than a local timeout can.
            timeout_ms = max(1, int(min((idle - request.waits_s) * 900, limits.TIMEOUT_MS_MAX)))
            parameters = f"{parameters}&timeout_ms={timeout_ms}".lstrip("&")
        request = request._replace(query=parameters, movable=movable)
        self._choice.begun(index)
        try:
            return await self._transport.send(
                self.endpoints[index], request, total_s=max(remaining, 0.001), idle_s=max(idle, 0.001)
            )
        finally:
            self._choice.ended(index)

    def with_probe(self, request: Request, rounds: int) -> Request:
        """`request` with the probe of rule 3, which gets twice the time in each round. A single endpoint needs none."""
        if len(self.endpoints) == 1:
            return request
        return request._replace(probe_s=2 * limits.CLIENT_PROBE_S_MIN * 2.0 ** min(rounds, 10))

    def record_success(self, index: int) -> None:
        """Records that the endpoint responded."""
        self._choice.responded(index)

    def record_failure(self, index: int, failure: KvError | AttemptFailed) -> None:
        """Records a failure against the endpoint, unless the request itself was at fault."""
        if needs_no_name(failure):
            self._names_full_until = self._pacing.now() + limits.RETRY_NAMES_S
            self._choice.responded(index)
        elif isinstance(failure, KvError) and failure.status < 500 and not isinstance(failure, Overloaded):
            self._choice.responded(index)
        else:
            self._choice.failed(index, self._pacing.now())

    async def pause(self, rounds: int, failure: KvError | AttemptFailed, deadline: float) -> None:
        """The pause between two rounds (rules 6 and 7), at most until the deadline."""
        ceiling = min(limits.RETRY_BACKOFF_S_MAX, limits.RETRY_BACKOFF_S_MIN * 2.0 ** min(rounds, 10))
        pause = self._pacing.uniform(limits.RETRY_BACKOFF_S_MIN, ceiling)
        requested = failure.retry_after_s if isinstance(failure, KvError) else None
        await self._pacing.sleep(max(0.0, min(max(pause, requested or 0.0), deadline - self._pacing.now())))


class Attempts:
    """The failed attempts of one operation, and the error that describes them best."""

    __slots__ = ("_endpoints", "_named", "_problem", "_seen", "_settled", "_unknown", "_write")

    def __init__(self, endpoints: tuple[str, ...], *, write: bool, named: bool) -> None:
        self._endpoints = endpoints
        self._write = write
        self._named = named
        self._settled = 0
        self._seen: dict[str, AttemptFailed] = {}
        self._problem: KvError | None = None
        self._unknown: KvError | ConnectionLost | None = None

    @property
    def outcome_unknown(self) -> bool:
        """Whether an attempt of this write may have taken effect, or may still."""
        return self._unknown is not None

    def record(self, endpoint: str, failure: KvError | AttemptFailed) -> None:
        """Records the failure if another attempt is allowed, and raises otherwise (rules 1 to 5)."""
        if isinstance(failure, KvError):
            self._seen.pop(endpoint, None)
            self._record_error(failure)
            return
        self._seen[endpoint] = failure
        if not self._write or isinstance(failure, NotSent):
            return
        if isinstance(failure, Broken):
            self._unknown = ConnectionLost(f"{endpoint}: {failure}")
        else:
            self._unknown = DeadlineExceeded(f"{endpoint} did not respond before the deadline")
        if not self._named:
            raise self._unknown from failure

    def _record_error(self, failure: KvError) -> None:
        self._problem = failure
        if isinstance(failure, IdempotencyExpired):
            if not self.outcome_unknown:
                failure.outcome = "not_applied"
            raise failure
        if failure.retry_safe:
            return
        if failure.outcome == "unknown":
            self._unknown = failure
            if self._named:
                return
        elif self._unknown is not None and failure.outcome != "committed" and not isinstance(failure, _RESULTS):
            raise self._unknown from failure
        raise failure

    def settled(self, failure: KvError | AttemptFailed) -> bool:
        """Whether, with this failure, waiting will not change the result (rules 7 and 9)."""
        if isinstance(failure, KvError) and (failure.retry_after_s or 0) > limits.TIMEOUT_MS_MAX / 1000:
            return True
        if needs_no_name(failure) and not self.outcome_unknown:
            return True
        final = _FOREIGN if self.outcome_unknown else _SETTLED + _FOREIGN
        is_final = isinstance(failure, final) and not isinstance(failure, QueueTimedOut)
        self._settled = self._settled + 1 if is_final else 0
        return self._settled >= limits.RETRY_SETTLED_ROUNDS_MAX * len(self._endpoints)

    def final_error(self) -> KvError | LocalError:
        """The error to raise when no further attempt is allowed: a node's error, or else the connection failures."""
        if self._unknown is not None:
            if self._problem is not None and self._problem is not self._unknown:
                self._unknown.add_note(f"A retry failed with: {self._problem.detail}.")
            return self._unknown
        if self._problem is not None:
            return self._problem
        seen = [endpoint for endpoint in self._endpoints if endpoint in self._seen]
        reasons = "; ".join(f"{endpoint}: {self._seen[endpoint]}" for endpoint in seen)
        if all(isinstance(failure, NotSent) for failure in self._seen.values()):
            return CannotConnect(reasons)
        return DeadlineExceeded(f"no endpoint responded before the deadline ({reasons})", read=True)


def needs_no_name(failure: object) -> bool:
    """Whether the write would be accepted without its idempotency key (rule 9)."""
    return isinstance(failure, Overloaded) and failure.names_full


def problem(reply: Reply, *, read: bool) -> KvError:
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
    error.retry_after_s = _seconds(reply.headers.get("Retry-After"))
    if isinstance(error, Unauthenticated):
        error.add_note(_HOW_TO_AUTHENTICATE)
    return error


async def refused(stream: Stream) -> KvError:
    """The error in the response to a stream that did not start; the caller closes the stream. Raises AttemptFailed."""
    body = b""
    while len(body) < limits.ADMIN_BODY_BYTES_MAX and (part := await stream.read()):
        body += part
    return problem(Reply(max(stream.status, 400), stream.headers, body), read=True)


def _seconds(text: str | None) -> float | None:
    try:
        return max(0.0, float(text)) if text is not None else None
    except ValueError:
        return None
