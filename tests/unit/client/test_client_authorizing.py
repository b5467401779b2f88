"""The client fetches, renews and replaces its tokens automatically (rules A1 to A4 of kvstore/client/transport.py)."""

import asyncio
import json
from typing import Any

import pytest

from kvstore.client.transport import AuthorizedTransport, Broken, NotSent, Reply, Request

GET = Request("GET", "/v1/kv/a", "", {}, None, write=False)
PUT = Request("PUT", "/v1/kv/a", "", {}, b"v", write=True)


class FakeNode:
    """A fake node. `valid_tokens` holds the valid tokens, and each login issues a new one."""

    def __init__(self) -> None:
        self.valid_tokens: set[str] = set()
        self.issued = 0
        self.logins = 0
        self.login: Reply | Exception | None = None
        self.requests: list[tuple[str, str | None]] = []
        self.now = 0.0

    async def send(self, endpoint: str, request: Request, *, total_s: float, idle_s: float) -> Reply:
        token = request.headers.get("Authorization")
        self.requests.append((request.path, token))
        await asyncio.sleep(0)
        if request.path == "/v1/auth/token":
            self.logins += 1
            assert json.loads(request.body or b"") == {"user": "u", "password": "p"}
            if isinstance(self.login, Exception):
                raise self.login
            if self.login is not None:
                return self.login
            self.issued += 1
            self.valid_tokens = {f"Bearer t{self.issued}"}
            body = json.dumps({"token": f"t{self.issued}", "user": "u", "expires_seconds": 90}).encode()
            return Reply(200, {}, body)
        return Reply(200 if token in self.valid_tokens else 401, {}, b"")

    async def open(self, *arguments: Any, **options: Any) -> Any:
        raise NotImplementedError

    async def close(self) -> None:
        pass


def client(node: FakeNode, **credentials: Any) -> AuthorizedTransport:
    return AuthorizedTransport(node, lambda: node.now, **(credentials or {"user": "u", "password": "p"}))


async def status_of(transport: AuthorizedTransport, request: Request = GET) -> int:
    return (await transport.send("http://n1", request, total_s=5.0, idle_s=5.0)).status


async def test_token_is_fetched_once_and_renewed_before_expiry() -> None:
    node = FakeNode()
    transport = client(node)
    assert [await status_of(transport) for _ in range(3)] == [200] * 3
    assert node.logins == 1
    node.now = 59.0
    assert await status_of(transport) == 200
    node.now = 61.0
    assert await status_of(transport) == 200
    assert node.logins == 2
    assert ("/v1/auth/token", None) in node.requests


async def test_concurrent_requests_share_one_login() -> None:
    node = FakeNode()
    transport = client(node)
    assert await asyncio.gather(*(status_of(transport) for _ in range(8))) == [200] * 8
    assert node.logins == 1


async def test_write_with_rejected_token_is_resent_after_login() -> None:
    node = FakeNode()
    transport = client(node)
    await status_of(transport)
    node.valid_tokens = set()  # the signing keys were forgotten
    assert await status_of(transport, PUT) == 200
    assert [path for path, _ in node.requests] == [
        "/v1/auth/token",
        "/v1/kv/a",
        "/v1/kv/a",
        "/v1/auth/token",
        "/v1/kv/a",
    ]


async def test_wrong_password_fails_without_sending_the_request() -> None:
    node = FakeNode()
    node.login = Reply(401, {}, b"wrong")
    assert (await client(node).send("n", PUT, total_s=5.0, idle_s=5.0)).body == b"wrong"
    assert [path for path, _ in node.requests] == ["/v1/auth/token"]


async def test_valid_token_is_kept_when_renewal_fails() -> None:
    node = FakeNode()
    transport = client(node)
    await status_of(transport)
    for failure in (Reply(503, {}, b""), Broken("gone")):
        node.login = failure
        node.now = 80.0
        assert await status_of(transport) == 200
    node.now = 91.0
    with pytest.raises(NotSent):  # the write itself was certainly not sent
        await status_of(transport, PUT)


async def test_no_token_is_used_until_auth_is_enabled() -> None:
    node = FakeNode()
    node.login = Reply(409, {}, b"")
    transport = client(node)
    node.valid_tokens = {None}  # type: ignore[arg-type]
    assert [await status_of(transport) for _ in range(3)] == [200] * 3
    assert node.logins == 1
    node.login, node.valid_tokens = None, set()
    assert await status_of(transport) == 200
    assert node.logins == 2


async def test_a_given_token_is_sent_as_it_is() -> None:
    node = FakeNode()
    node.valid_tokens = {"Bearer mine"}
    assert await status_of(client(node, token="mine")) == 200
    node.valid_tokens = set()
    assert await status_of(client(node, token="mine")) == 401
    assert node.logins == 0
