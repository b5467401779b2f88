"""A client certificate identifies the user over HTTP and Redis when the request has no token."""

import asyncio
from pathlib import Path

from kvstore.auth import Authenticator
from kvstore.client import AsyncClient
from kvstore.errors import Forbidden, Unauthenticated
from kvstore.http import HttpServer
from kvstore.model import commands
from kvstore.model.auth import AUTH_ENABLE, READ, ROLE_ADD, ROLE_GRANT, USER_ADD, USER_GRANT
from kvstore.redis import RedisServer
from kvstore.telemetry.metrics import Metrics
from tests.support.security.pki import Pki
from tests.support.servers.memory_store import MemoryStore


async def refusal_of_get(client: AsyncClient, key: bytes) -> type[Exception] | None:
    try:
        await client.get(key)
    except (Forbidden, Unauthenticated) as error:
        return type(error)
    return None


async def test_common_name_identifies_the_user(tmp_path: Path) -> None:
    pki = Pki(tmp_path)
    store = MemoryStore()
    for action, *arguments in (
        (ROLE_ADD, "r"),
        (ROLE_GRANT, "r", READ, b"a", b"b"),
        (USER_ADD, "alice", b""),
        (USER_GRANT, "alice", "r"),
        (AUTH_ENABLE, bytes(32), b"record"),
    ):
        op = commands.checked(commands.auth(action, *arguments), store.auth.revision)  # type: ignore[arg-type]
        assert store.apply(op).status == 0

    reloader = pki.reloader("n1")
    authenticator = Authenticator(store)
    http = HttpServer(
        store, Metrics(), listen=("127.0.0.1", 0), tls=reloader, gate=authenticator, shutdown_s=1.0, drain_s=0.05
    )
    redis = RedisServer(
        store, Metrics(), listen=("127.0.0.1", 0), tls=reloader, gate=authenticator, shutdown_s=1.0, drain_s=0.05
    )
    await http.start()
    await redis.start()
    url = f"https://127.0.0.1:{http.address[1]}"

    found = {}
    for name in ("alice", "mallory", None):
        async with AsyncClient([url], tls=pki.tls(name), sessions=False) as client:
            found[name] = (await refusal_of_get(client, b"a"), await refusal_of_get(client, b"b"))

        context = pki.context(None if name is None else pki.client(name))
        reader, writer = await asyncio.open_connection(*redis.address, ssl=context)
        writer.write(b"GET a\r\nGET b\r\n")
        received = b""
        while received.count(b"\r\n") < 2:
            received += await asyncio.wait_for(reader.read(4_096), 5)
        writer.transport.abort()
        first, second = received.splitlines()[:2]
        assert first == (b"$-1" if name == "alice" else b"-NOAUTH Authentication required.")
        assert second.startswith(b"-NOPERM" if name == "alice" else b"-NOAUTH")

    assert found == {
        "alice": (None, Forbidden),
        "mallory": (Unauthenticated, Unauthenticated),
        None: (Unauthenticated, Unauthenticated),
    }

    await http.close()
    await redis.close()
    authenticator.close()
