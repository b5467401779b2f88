"""Random requests by several users, while auth is enabled amid the faults. At a node that has issued a token:

1. A request without credentials is refused, unless its route is public.
2. The tenant may use all keys but a private one. It can neither use nor see that one, nor administer the cluster.
3. Once its role is revoked, the tenant uses no key. A node that has yet to apply that may still serve local requests.
"""

import asyncio
import json
import re
from base64 import b64encode
from typing import Any, Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.odd_requests import HttpRequest, Pipeline
from kvjepsen.simulator.odd_requests.http import post
from kvjepsen.simulator.odd_requests.values import KINDS
from kvjepsen.simulator.odd_requests.workload import RequestsWorkload
from kvjepsen.simulator.redis.client import Failure
from kvstore.client.transport import Reply

_VALID_VALUES: Final = {kind: valid for kind, (valid, _odd) in KINDS.items()}
_PASSWORD: Final = _VALID_VALUES["password"][0]
_USERS: Final = ("root",) * 4 + ("tenant",) * 3 + ("app",)  # random requests create and change "app"
_PRIVATE: Final = b"private"
_SECRET: Final = b"top secret"
_TENANT_KEYS: Final = {
    kind: (*_VALID_VALUES[kind], "private") for kind in ("key", "list", "hash", "set", "zset", "stream")
}
_KEYS: Final = {key.encode() for keys in _TENANT_KEYS.values() for key in keys}
_KEY_ROUTES: Final = re.compile(r"/v1/(kv|keys|dump|streams|watch)|/v3/(kv/(put|range|deleterange)|watch)")
_LOCAL: Final = re.compile(r'level=one|/watch|"serializable": true|KV\.LEVEL')
_VERBS: Final = ["read", "write", "delete", "watch", "lease"]
_SETUP: Final = (
    post("/v1/auth/roles", name="tenant"),
    post("/v1/auth/roles/{name}/grant", "tenant", verbs=_VERBS, end="p"),
    post("/v1/auth/roles/{name}/grant", "tenant", verbs=_VERBS, start="q"),
    post("/v1/auth/users", name="tenant", password=_PASSWORD),
    post("/v1/auth/enable", password=_PASSWORD),
)
_LATE_COPIES_S: Final = 2.0  # the wait for delayed requests, before auth is disabled


class AuthWorkload(RequestsWorkload):
    """Auth is enabled by a request, or by the nodes at their first start."""

    def prepare(self) -> None:
        super().prepare()
        self.redis.root_password = self.rng.choice((None, _PASSWORD))
        self._tokens: dict[str, str] = {}  # by user
        self._issuers: set[tuple[str, int]] = set()  # the processes that have issued a token, and so enforce auth
        self._is_revoked = False

    async def run(self) -> None:
        await asyncio.gather(super().run(), self._administer())

    async def _administer(self) -> None:
        for request in _SETUP:
            await self._insist_as_root(request)
        attempts = await self._insist_as_root(post("/v1/auth/users/{name}/grant", "tenant", role="tenant"))

        while self.active:
            await self._send_pipeline(self._any_node(), self._tokens.get("root"), [(b"SET", _PRIVATE, _SECRET)])
            await self.pause(0.3)
            if attempts == 1 and self.rng.random() < 0.04:  # a late copy of the grant would undo the revocation
                await self._insist_as_root(post("/v1/auth/users/{name}/revoke", "tenant", role="tenant"))
                self._is_revoked = True

    async def clean_up(self) -> None:
        await asyncio.sleep(_LATE_COPIES_S)
        await self._insist_as_root(post("/v1/auth/disable"))

    async def _insist_as_root(self, request: HttpRequest) -> int:
        """Repeat a change until it succeeds, or has been made already. Returns the number of attempts."""
        attempts = 0
        while True:
            node = self._any_node()
            attempts += 1
            reply = await self._send(node, await self._token("root", node), request)
            if reply and reply.status in (200, 201, 404, 409):
                return attempts
            await self.pause(0.1)

    async def _token(self, user: str, node: str) -> str | None:
        """The last token of `user`, from any node. It is often replaced, because a random request may revoke it."""
        process = self._process(node)
        if user not in self._tokens or process not in self._issuers or self.rng.random() < 0.15:
            logins = (
                post("/v1/auth/token", user=user, password=_PASSWORD),
                post("/v3/auth/authenticate", name=user, password=_PASSWORD),
            )
            reply = await self._send(node, None, self.rng.choice(logins))
            if reply and reply.status == 200:
                self._tokens[user] = json.loads(reply.body)["token"]
                self._issuers.add(process)
        return self._tokens.get(user)

    def _process(self, node: str) -> tuple[str, int]:
        return node, self.redis.cluster.starts[node]

    async def _take_turn(self, node: str) -> None:
        user = self.rng.choice(_USERS)
        token = await self._token(user, node)
        is_enforced = self._process(node) in self._issuers
        is_revoked = self._is_revoked  # only a revocation before the request counts
        is_other_user = token and user != "tenant"
        if not self._issuers or is_other_user or Excuse.AUTH_UNKNOWN.covers(not is_enforced):
            await self._send_random(node, token)
            return

        # What remains is the tenant, or a user without a token. Their requests are checked against the rules.
        store = self.redis.cluster.node(node)
        # Whether the node may not have applied the revocation yet.
        is_behind = store is None or "tenant" not in store.auth.users or bool(store.auth.users["tenant"].roles)
        request, response = await self._send_random(node, token, **_TENANT_KEYS)

        content = response.body if isinstance(response, Reply) else response
        exchange = f"at {node}: {request!r:.500} gave {content!r:.900}"

        used_revoked_role = is_revoked and _has_used_keys(request, response)
        if used_revoked_role and not Excuse.OLD_ROLE.covers(is_behind and _LOCAL.search(repr(request))):
            raise Violation(f"a revoked role was honoured {exchange}")

        self.counts["restricted_requests"] += 1
        is_breach = _has_exceeded_role(request, response) if token else _has_bypassed_login(request, response)
        if is_breach or _contains(repr(content).encode(), _SECRET):
            raise Violation(f"a permission was exceeded by {user} {exchange}")


def _has_bypassed_login(request: HttpRequest | Pipeline, response: Any) -> bool:
    """Whether a request without credentials has broken rule 1."""
    if isinstance(request, HttpRequest):
        return _is_served(request, response) and not _is_login(request)
    return bool(_executed_words(request, response))


def _has_exceeded_role(request: HttpRequest | Pipeline, response: Any) -> bool:
    """Whether a request of the tenant has broken rule 2."""
    if isinstance(request, HttpRequest):
        return _is_served(request, response) and _is_forbidden(request)
    # The private key is in database 0.
    return _PRIVATE in _executed_words(request, response) and (b"SELECT", b"1") not in request


def _has_used_keys(request: HttpRequest | Pipeline, response: Any) -> bool:
    """Whether a request has used any key, which breaks rule 3 once the role is revoked."""
    if isinstance(request, HttpRequest):
        return _is_served(request, response) and _uses_keys(request)
    return bool(_executed_words(request, response) & _KEYS)


def _is_served(request: HttpRequest, reply: Reply | None) -> bool:
    if reply is None:
        return False
    if request.route == "POST /v3/watch":  # as in etcd, its refusal is a message of the stream
        return b'"events"' in reply.body
    return reply.status < 300


def _is_login(request: HttpRequest) -> bool:
    return request.route.endswith(("/token", "/authenticate"))


def _uses_keys(request: HttpRequest) -> bool:
    is_transaction_on_keys = request.route.endswith("/txn") and b'"key"' in request.body
    return is_transaction_on_keys or bool(_KEY_ROUTES.search(request.route))


def _is_forbidden(request: HttpRequest) -> bool:
    """Whether the tenant must get an error."""
    if request.route == "POST /v1/batch":  # it is checked operation by operation
        return False
    return request.permission == "admin" or _contains(request.target.encode() + request.body, _PRIVATE)


def _executed_words(pipeline: Pipeline, replies: list[Any]) -> set[bytes]:
    return {word for command in _executed(pipeline, replies) for word in command}


def _executed(pipeline: Pipeline, replies: list[Any]) -> Pipeline:
    """The commands that succeeded."""
    if (b"MULTI",) in pipeline:
        pipeline = pipeline[pipeline.index((b"MULTI",)) + 1 :]
        replies = replies[-1] if isinstance(replies[-1], list) else []
    return [words for words, reply in zip(pipeline, replies, strict=False) if not isinstance(reply, Failure)]


def _contains(data: bytes, word: bytes) -> bool:
    return word in data or b64encode(word) in data
