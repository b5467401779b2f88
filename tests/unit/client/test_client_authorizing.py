"""The client fetches, renews and replaces its tokens automatically (the rules of kvstore/client/_retry/login.py)."""

import asyncio
import gc
import json

import pytest

from kvstore.client import AsyncClient
from kvstore.client.retry import Pacing
from kvstore.client.transport import Broken, Reply
from kvstore.errors import AuthRefused, CannotConnect, DeadlineExceeded, InternalError, NoLeader, Unauthenticated
from tests.support.fakes.scripted_transport import WRITTEN, A, ScriptedTransport, problem

LOGIN = "/v1/auth/token"
KEY = "/v1/kv/a"


class FakeNode(ScriptedTransport):
    """Each login issues a new token, unless `login` is set to another response."""

    def __init__(self):
        super().__init__(self.respond)
        self.valid_tokens = set()
        self.login = None

    @property
    def paths(self):
        return [request.path for _, request in self.attempts]

    @property
    def logins(self):
        return self.paths.count(LOGIN)

    def respond(self, endpoint, number):
        _, request = self.attempts[-1]
        token = request.headers.get("Authorization")
        if request.path != LOGIN:
            return WRITTEN if token in self.valid_tokens else problem(Unauthenticated("invalid token"))

        assert (token, json.loads(request.body)) == (None, {"user": "u", "password": "p"})
        if self.login is not None:
            return self.login

        self.valid_tokens.add(f"Bearer t{self.logins}")
        return token_reply(f"t{self.logins}")

    def client(self, **credentials):
        pacing = Pacing(lambda: self.clock_s, self.sleep)
        credentials = credentials or {"user": "u", "password": "p"}
        return AsyncClient(A, sessions=False, transport=self, pacing=pacing, **credentials)


def token_reply(token):
    return Reply(200, {}, json.dumps({"token": token, "user": "u", "expires_seconds": 90}).encode())


async def put(client):
    """Writes, and lets a renewal in the background finish."""
    assert (await client.put("a", "v")).outcome == "committed"
    for _ in range(3):
        await asyncio.sleep(0)


@pytest.fixture
def node():
    return FakeNode()


async def test_token_is_fetched_once_and_renewed_in_the_background(node):
    client = node.client()
    for node.clock_s in (0, 59, 61, 62):
        await put(client)
    assert node.headers("Authorization") == [None, "Bearer t1", "Bearer t1", "Bearer t1", None, "Bearer t2"]


async def test_concurrent_requests_share_one_login(node):
    client = node.client()
    for logins in (1, 2):
        node.valid_tokens.clear()
        await asyncio.gather(*(put(client) for _ in range(8)))
        assert node.logins == logins


async def test_write_with_rejected_token_is_resent_after_login(node):
    client = node.client()
    await put(client)

    node.valid_tokens.clear()  # the signing keys were forgotten
    await put(client)

    assert node.paths == [LOGIN, KEY, KEY, LOGIN, KEY]


async def test_second_rejected_token_is_final(node):
    node.login = token_reply("invalid")
    with pytest.raises(Unauthenticated):
        await put(node.client())
    assert node.paths == [LOGIN, KEY, LOGIN, KEY]


async def test_wrong_password_is_tried_once_and_the_request_is_not_sent(node):
    node.login = problem(Unauthenticated("wrong"))
    with pytest.raises(Unauthenticated, match="wrong"):
        await put(node.client())
    assert node.paths == [LOGIN]


async def test_password_that_is_refused_in_the_background_fails_the_next_call(node):
    client = node.client()
    await put(client)

    node.clock_s = 80
    node.login = problem(Unauthenticated("wrong"))
    await put(client)

    with pytest.raises(Unauthenticated, match="wrong"):
        await put(client)


@pytest.mark.parametrize(
    ("failure", "error"),
    [
        (problem(NoLeader("electing")), NoLeader),
        (problem(DeadlineExceeded("late")), CannotConnect),
        (Broken("gone"), CannotConnect),
        (Reply(200, {}, b"<html>"), InternalError),
    ],
    ids=["no leader", "timeout", "broken connection", "not json"],
)
async def test_token_is_kept_until_it_expires_when_renewal_fails(node, failure, error):
    client = node.client()
    await put(client)

    node.clock_s = 80
    node.login = failure
    await put(client)
    await put(client)

    node.clock_s = 91
    with pytest.raises(error) as raised:
        await put(client)

    assert error is CannotConnect or raised.value.outcome == "not_applied"
    assert node.paths.count(KEY) == 3


async def test_failed_renewal_in_the_background_logs_no_error(node, caplog):
    client = node.client()
    await put(client)

    node.clock_s = 80
    node.login = problem(NoLeader("electing"))
    await put(client)
    await client.close()
    gc.collect()  # asyncio reports an unread exception when it collects the task

    assert node.paths.count(LOGIN) == 2
    assert "never retrieved" not in caplog.text


async def test_no_token_is_used_until_auth_is_enabled(node):
    node.login = problem(AuthRefused("auth is not enabled"))
    node.valid_tokens = {None}
    client = node.client()

    for _ in range(3):
        await put(client)
    assert node.logins == 1

    node.login = None
    node.valid_tokens = set()
    await put(client)
    assert node.logins == 2


async def test_a_given_token_is_sent_as_it_is(node):
    node.valid_tokens = {"Bearer mine"}
    client = node.client(token="mine")
    await put(client)

    node.valid_tokens.clear()
    with pytest.raises(Unauthenticated):
        await put(client)
    assert node.paths == [KEY, KEY]
