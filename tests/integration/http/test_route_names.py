"""A name in a path may be any word that the routes themselves use, such as "info" or "password"."""

import re

import pytest

from kvstore.http.routes import ROUTES, match_path
from tests.support.servers.http_server import connect

PATHS = sorted({route.path for route in ROUTES})
WORDS = sorted({word for path in PATHS for word in path.split("/") if word})
LAST_WORDS = sorted({path.rpartition("}/")[2] for path in PATHS if "}/" in path})


@pytest.mark.parametrize("template", [path for path in PATHS if "{" in path])
def test_every_word_is_routed_as_a_name(template):
    for name in (*WORDS, *(f"a%2F{word}" for word in WORDS)):
        path = re.sub("{.*}", name, template)
        if path != "/v1/leases/keepalive":  # a route of its own; the id of a lease is a number
            assert match_path(path) == (template, name)


@pytest.mark.parametrize("name", [*LAST_WORDS, "a/info", "/groups", ".."])
async def test_stream_can_be_named_like_a_route(node, name):
    async with connect(node) as kv:
        await kv.add_group(name, "g")
        event_id = await kv.publish(name, {"data": "x"})
        await kv.bound_stream(name, events=5)
        await kv.move_group(name, "g", after="0")

        assert [event.id for event in await kv.events(name)] == [event_id]
        assert await kv.acknowledge(name, "g", await kv.consume(name, "g", "c")) == 1
        assert (await kv.stream(name))["stream"] == name

        assert await kv.delete_group(name, "g")
        assert await kv.delete_stream(name) == 1


@pytest.mark.parametrize("name", LAST_WORDS)
async def test_user_and_role_can_be_named_like_a_route(node, name):
    async with connect(node) as kv:
        await kv.add_user(name)
        await kv.add_role(name)
        await kv.set_password(name, "a long password")
        await kv.grant_role(name, name)
        await kv.grant_permission(name, ["read"], key="k")

        assert (await kv.user(name))["roles"] == [name]
        assert len((await kv.role(name))["permissions"]) == 1

        await kv.revoke_permission(name, ["read"], key="k")
        await kv.revoke_role(name, name)
        await kv.delete_role(name)
        await kv.delete_user(name)
        assert name not in [each["name"] for each in await kv.users() + await kv.roles()]
