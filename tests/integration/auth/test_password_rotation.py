"""Changing a password without an outage."""

import asyncio

import pytest

from kvstore import limits
from kvstore.auth.login_throttle import LoginThrottle
from kvstore.client import AsyncClient
from kvstore.errors import BadRequest, Forbidden, TooManyTries, Unauthenticated, UpgradeIncomplete
from tests.support.servers.whole_nodes import configs_of, serving
from tests.support.steady import PATIENCE_S, eventually
from tests.support.store.machines import load

OLD, NEW = "the old password", "the new password"


@pytest.fixture
async def server(tmp_path, monkeypatch, request):
    monkeypatch.setattr("kvstore.auth.passwords._LOG2_N", 4)
    async with serving(*configs_of(tmp_path, ["n1"], feature_level_max=getattr(request, "param", None))) as (server,):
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
        gate = server._protocols["http"]._authenticator
        later_s = gate.now_s() + 601
        monkeypatch.setattr(gate, "now_s", lambda: later_s)
    else:
        await root.set_password("app", NEW)
    assert [await accepts(root, **each) for each in credentials] == [False, False, False, True]
    assert "old_password_seconds" not in await root.user("app")


async def test_user_rotates_only_its_own_password_and_for_a_bounded_time(root):
    async with AsyncClient(root.endpoints, user="app", password=OLD, timeout_s=PATIENCE_S) as app:
        await app.set_password("app", NEW, keep_old=600)
        with pytest.raises(Forbidden):
            await app.set_password("root", NEW, keep_old=600)
        with pytest.raises(BadRequest):
            await app.set_password("app", NEW, keep_old=limits.OLD_PASSWORD_S_MAX + 1)


@pytest.mark.parametrize("server", [8], indirect=True)
async def test_rotation_needs_its_feature_level(root):
    with pytest.raises(UpgradeIncomplete):
        await root.set_password("app", NEW, keep_old=600)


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
