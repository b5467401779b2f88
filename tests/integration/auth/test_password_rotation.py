"""Changing a password without an outage."""

import asyncio

import aiohttp
import pytest
import redis.asyncio

from kvstore import limits
from kvstore.auth.login_throttle import LoginThrottle
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, Forbidden, TooManyTries, Unauthenticated
from tests.support.cli.kv_command import Kv
from tests.support.servers.whole_nodes import configs_of, serving
from tests.support.steady import PATIENCE_S, eventually
from tests.support.store.machines import load

OLD = "the old password"
NEW = "the new password"


@pytest.fixture
async def server(tmp_path, monkeypatch, request):
    monkeypatch.setattr("kvstore.auth.passwords._LOG2_N", 4)
    async with serving(*configs_of(tmp_path, ["n1"], **getattr(request, "param", {}))) as (server,):
        await eventually(lambda: server._node.ready() is None)
        yield server


@pytest.fixture
async def root(server):
    endpoint = "http://{}:{}".format(*server._protocols["http"].address)
    async with AsyncClient(endpoint, user="root", password="of the root", timeout_s=PATIENCE_S) as root:
        await root.add_user("app", OLD)
        await root.enable_auth("of the root")
        yield root


async def accepts(root, **credentials):
    async with AsyncClient(root.endpoints, timeout_s=PATIENCE_S, **credentials) as client:
        try:
            return bool(await client.cluster())
        except Unauthenticated:
            return False


def skip_time(server, monkeypatch, seconds):
    gate = server._protocols["http"]._authenticator
    now_s = gate.now_s
    monotonic = gate.monotonic
    monkeypatch.setattr(gate, "now_s", lambda: now_s() + seconds)
    monkeypatch.setattr(gate, "monotonic", lambda: monotonic() + seconds)


@pytest.mark.parametrize("new", [NEW, None])
async def test_repeated_rotation_does_not_revive_an_expired_password(server, root, monkeypatch, new):
    await root.set_password("app", new, keep_old=600)
    skip_time(server, monkeypatch, seconds=601)
    await root.set_password("app", new, keep_old=600)
    assert not await accepts(root, user="app", password=OLD)


@pytest.mark.parametrize("end", ["time", "plain change"])
async def test_old_password_and_its_tokens_stay_valid_until_the_end(server, root, monkeypatch, end):
    before, _ = await root.get_token("app", OLD)
    assert not await accepts(root, user="app", password=NEW)

    for _ in range(2):
        await root.set_password("app", NEW, keep_old=600)
    during, _ = await root.get_token("app", OLD)
    credentials = [{"token": before}, {"token": during}, *({"user": "app", "password": each} for each in (OLD, NEW))]
    assert [await accepts(root, **each) for each in credentials] == [True] * 4
    assert 0 < (await root.user("app"))["old_password_seconds"] <= 600
    assert load(server._node.machine.snapshot()).auth.users == server._node.auth.users

    if end == "time":
        skip_time(server, monkeypatch, seconds=601)
    else:
        await root.set_password("app", NEW)
    assert [await accepts(root, **each) for each in credentials] == [False, False, False, True]
    assert "old_password_seconds" not in await root.user("app")


@pytest.mark.parametrize(
    "server", [{"listen_redis": "127.0.0.1:0", "listen_etcd": "127.0.0.1:0"}], indirect=True, ids=["all protocols"]
)
async def test_keep_old_option_applies_to_redis_and_etcd(server, root, monkeypatch, capsysbinary):
    kv = Kv(root.endpoints, monkeypatch, capsysbinary)
    monkeypatch.setenv("KV_TOKEN", (await root.get_token("root", "of the root"))[0])
    monkeypatch.setenv("KV_NEW_PASSWORD", NEW)
    await root.add_role("reader")
    await asyncio.to_thread(kv, "role", "grant", "reader", "read", "--prefix", "k")
    await root.grant_role("app", "reader")

    host, port = server._protocols["redis"].address
    async with (
        redis.asyncio.Redis(host=host, port=port, username="app", password=OLD, retry=None) as connected,
        redis.asyncio.Redis(host=host, port=port, username="app", password=NEW, retry=None) as other,
        aiohttp.ClientSession("http://{}:{}".format(*server._protocols["etcd"].address)) as etcd,
    ):

        async def etcd_token(password):
            async with etcd.post("/v3/auth/authenticate", json={"name": "app", "password": password}) as response:
                return (await response.json()).get("token")

        async def etcd_accepts(token):
            async with etcd.post("/v3/kv/range", json={"key": "aw=="}, headers={"Authorization": token}) as response:
                return response.ok

        before = await etcd_token(OLD)
        assert await connected.get("k") is None

        await asyncio.to_thread(kv, "user", "passwd", "app", "--keep-old", "600")
        assert b"the old one ends in" in b"".join(kv.output)
        tokens = [before, await etcd_token(OLD), await etcd_token(NEW)]
        assert [await etcd_accepts(each) for each in tokens] == [True] * 3
        assert [await other.auth(each, "app") for each in (OLD, NEW)] == [True] * 2
        assert await connected.get("k") is None

        skip_time(server, monkeypatch, seconds=601)
        assert [await etcd_accepts(each) for each in tokens] == [False, False, True]
        assert await etcd_token(OLD) is None
        assert await other.get("k") is None
        with pytest.raises(redis.AuthenticationError, match="revoked"):
            await connected.get("k")
        with pytest.raises(redis.AuthenticationError):
            await other.auth(OLD, "app")


async def test_user_rotates_only_its_own_password_and_for_a_bounded_time(root):
    async with AsyncClient(root.endpoints, user="app", password=OLD, timeout_s=PATIENCE_S) as app:
        await app.set_password("app", NEW, keep_old=600)
        with pytest.raises(Forbidden):
            await app.set_password("root", NEW, keep_old=600)
        with pytest.raises(BadRequest):
            await app.set_password("app", NEW, keep_old=limits.OLD_PASSWORD_S_MAX + 1)


async def test_client_rereads_its_password_file_when_it_is_refused(root, tmp_path):
    file = tmp_path / "password"
    file.write_text(OLD)
    url = root.endpoints[0].replace("http://", "kv://app@") + f"?password_file={file}"
    async with AsyncClient.from_url(url, timeout_s=PATIENCE_S) as app:
        await app.cluster()

        await root.set_password("app", NEW)
        file.unlink()
        with pytest.raises(Unauthenticated):
            await app.cluster()

        file.write_text(NEW)
        assert (await app.cluster()).node == "n1"


async def test_one_wrong_password_counts_once_and_different_ones_each(server, root, monkeypatch):
    monkeypatch.setattr(server._protocols["http"]._authenticator, "_tries", LoginThrottle(lambda: 0.0))

    async def errors_of(passwords):
        async with AsyncClient(root.endpoints, timeout_s=PATIENCE_S) as app:
            errors = await asyncio.gather(*(app.get_token("app", each) for each in passwords), return_exceptions=True)
        return {type(error) for error in errors}

    assert await errors_of([NEW] * (limits.LOGIN_ADDRESS_TRIES_MAX + 10)) == {Unauthenticated}
    assert await accepts(root, user="app", password=OLD)

    for number in range(limits.LOGIN_TRIES_MAX):
        assert await errors_of([NEW]) == await errors_of([f"wrong number {number}"]) == {Unauthenticated}
    assert await errors_of(["one too many"]) == {TooManyTries}
