"""Auth over the Redis protocol: AUTH, HELLO, revocation. What each command needs is in permission_table.py."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import hiredis
import pytest

from kvstore.auth import passwords
from kvstore.model.auth import AUTH_DISABLE, AUTH_ENABLE, KEY_ADD, ROLE_GRANT, USER_ADD, USER_GRANT, USER_REVOKE, VERBS
from kvstore.model.primitives import prefix_end
from kvstore.redis import RedisServer
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.accounts import ROOT_PASSWORD, Accounts
from tests.support.steady import eventually


class Line:
    """One raw connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._replies = hiredis.Reader()

    async def call(self, *words: str) -> Any:
        self.writer.write(hiredis.pack_command(words))
        return await self.reply()

    async def reply(self) -> Any:
        while (found := self._replies.gets()) is False:
            data = await asyncio.wait_for(self.reader.read(65_536), 60)
            if not data:
                return None
            self._replies.feed(data)
        return plain(found)


def plain(reply: Any) -> Any:
    """Converts bytes and errors to text."""
    if isinstance(reply, list):
        return [plain(each) for each in reply]
    return reply.decode() if isinstance(reply, bytes) else str(reply) if isinstance(reply, Exception) else reply


class Fixture(Accounts):
    def __init__(self) -> None:
        super().__init__()
        self.server = RedisServer(
            self.store, Metrics(), listen=("127.0.0.1", 0), shutdown_s=2.0, drain_s=0.1, gate=self.gate
        )
        self.lines: list[Line] = []

    async def line(self, *users: str) -> Line:
        line = Line(*await asyncio.open_connection(*self.server.address))
        self.lines.append(line)
        for user in users:
            assert await line.call("AUTH", self.token(user)) == "OK"
        return line


@pytest.fixture
async def node() -> AsyncIterator[Fixture]:
    node = Fixture()
    await node.server.start()
    yield node
    for line in node.lines:
        line.writer.close()
    await node.server.close()
    node.gate.close()


async def test_login_works_by_password_token_and_hello(node: Fixture) -> None:
    line = await node.line()
    assert str(await line.call("GET", "a/1")).startswith("NOAUTH")
    assert str(await line.call("NOSUCH")).startswith("NOAUTH")
    assert str(await line.call("AUTH", "root", "wrong wrong")).startswith("WRONGPASS")
    assert str(await line.call("AUTH", "no token")).startswith("WRONGPASS")
    assert str(await line.call("AUTH", "r-write", node.token("root"))).startswith("WRONGPASS")
    assert str(await line.call("HELLO", "3")).startswith("NOAUTH")
    assert await line.call("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert await line.call("GET", "b/1") == "theirs"
    assert await line.call("RESET") == "RESET"
    assert str(await line.call("GET", "b/1")).startswith("NOAUTH")
    hello = await line.call("HELLO", "2", "AUTH", "root", ROOT_PASSWORD, "SETNAME", "me")
    assert hello[:2] == ["server", "kvstore"]
    assert await line.call("GET", "b/1") == "theirs"
    assert await (await node.line()).call("AUTH", "r-read", node.token("r-read")) == "OK"


async def test_a_token_is_accepted_as_the_password_of_default(node: Fixture) -> None:
    line = await node.line()
    assert str(await line.call("HELLO", "2", "AUTH", "default", "no token")).startswith("WRONGPASS")
    await line.call("HELLO", "2", "AUTH", "default", node.token("r-read"))
    assert " user=r-read " in await line.call("CLIENT", "INFO")
    await line.call("SUBSCRIBE", "+switch-master")
    assert await line.call("PING") == ["pong", ""]


async def test_a_login_from_before_auth_is_enabled_stays_valid(node: Fixture) -> None:
    node.change(AUTH_DISABLE)
    known, anonymous = await node.line(), await node.line()
    assert await known.call("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert str(await anonymous.call("AUTH", "root", "wrong wrong")).startswith("WRONGPASS")
    assert await anonymous.call("AUTH", "default", "anything") == "OK"
    node.change(AUTH_ENABLE, b"k" * 32, b"")
    assert await known.call("GET", "b/1") == "theirs"
    assert str(await anonymous.call("GET", "b/1")).startswith("NOAUTH")


async def test_only_the_first_login_with_a_password_is_hashed(node: Fixture, monkeypatch: pytest.MonkeyPatch) -> None:
    hashed, is_of = [], passwords.is_of
    monkeypatch.setattr(passwords, "is_of", lambda record, text: hashed.append(text) or is_of(record, text))
    line = await node.line()
    replies = [await line.call("AUTH", "root", text) for text in (ROOT_PASSWORD, "wrong wrong") * 2]
    assert [reply[:9] for reply in replies] == ["OK", "WRONGPASS"] * 2
    assert hashed == [ROOT_PASSWORD, "wrong wrong", "wrong wrong"]
    assert (await line.call("AUTH", "r-read", ROOT_PASSWORD)).startswith("WRONGPASS")


async def test_password_attempts_are_limited(node: Fixture) -> None:
    line = await node.line()
    replies = [str(await line.call("AUTH", "root", "wrong wrong"))[:5] for _ in range(6)]
    assert replies == ["WRONG"] * 5 + ["OVERL"]


async def test_only_the_forbidden_commands_of_a_pipeline_are_refused(node: Fixture) -> None:
    line = await node.line("r-write")
    for key in ("a/1", "b/1", "a/3"):
        line.writer.write(hiredis.pack_command(("SET", key, "x")))
    replies = [str(await line.reply())[:6] for _ in range(3)]
    assert replies == ["OK", "NOPERM", "OK"]
    reading = await node.line("r-read")
    for key in ("a/1", "b/1", "a/3"):
        reading.writer.write(hiredis.pack_command(("GET", key)))
    assert [str(await reading.reply())[:6] for _ in range(3)] == ["x", "NOPERM", "x"]


async def test_transaction_with_a_forbidden_command_is_discarded(node: Fixture) -> None:
    line = await node.line("r-write")
    assert await line.call("MULTI") == "OK"
    assert await line.call("SET", "a/2", "x") == "QUEUED"
    assert str(await line.call("SET", "b/2", "x")).startswith("NOPERM")
    assert str(await line.call("EXEC")).startswith("EXECABORT")
    assert b"a/2" not in node.store.records


async def test_queued_commands_are_authorized_again_at_exec(node: Fixture) -> None:
    line = await node.line("r-write")
    await line.call("MULTI")
    await line.call("SET", "a/2", "x")
    node.change(USER_REVOKE, "r-write", "write")
    (reply,) = await line.call("EXEC")
    assert str(reply).startswith("NOPERM")
    assert b"a/2" not in node.store.records


@pytest.mark.parametrize(
    "asked", [["SET", "a/2", "x"], ["DEL", "a/1"], ["SET", "a/2", "x", "NX"], ["SETEX", "a/2", "9", "x"]]
)
async def test_write_racing_a_revocation_is_not_applied(node: Fixture, asked: list[str]) -> None:
    node.change(ROLE_GRANT, "write", VERBS["delete"], b"a/", prefix_end(b"a/"))
    line = await node.line("r-write")
    before = node.store.records
    node.store.gate = asyncio.Event()
    writing = asyncio.create_task(line.call(*asked))
    await node.store.entered.wait()
    node.store.entered.clear()
    # The operation is in flight, with the auth revision at which it was checked.
    node.change(USER_REVOKE, "r-write", "write")
    node.store.gate.set()
    assert str(await writing).startswith(("NOPERM", "AUTHCHANGED"))
    assert node.store.records == before


async def test_read_racing_a_revocation_returns_no_data(node: Fixture) -> None:
    for command in (["GET", "a/1"], ["MGET", "a/1"], ["EXISTS", "a/1"], ["KEYS", "a/*"]):
        if "read" not in node.store.auth.users["r-read"].roles:
            node.change(USER_GRANT, "r-read", "read")
        line = await node.line("r-read")
        node.store.gate = asyncio.Event()
        node.store.entered.clear()
        reading = asyncio.create_task(line.call(*command))
        await node.store.entered.wait()
        node.change(USER_REVOKE, "r-read", "read")
        node.store.gate.set()
        assert str(await reading).startswith("NOPERM"), command
        node.store.gate = None


async def test_subscription_ends_when_permission_is_revoked(node: Fixture) -> None:
    line = await node.line("r-watch")
    assert (await line.call("SUBSCRIBE", "__keyspace@0__:a/1"))[0] == "subscribe"
    node.change(USER_REVOKE, "r-watch", "watch")
    assert str(await line.reply()).startswith("NOPERM")
    assert await line.reply() is None


async def test_discarded_signing_key_invalidates_tokens_on_open_connections(node: Fixture) -> None:
    line, listener, by_password = await node.line("root"), await node.line("r-watch"), await node.line()
    assert await by_password.call("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert (await listener.call("SUBSCRIBE", "__keyspace@0__:a/1"))[0] == "subscribe"
    node.change(KEY_ADD, bytes(range(32)), 0)  # tokens signed with the previous key stay valid
    assert await line.call("GET", "a/1") == "1"
    node.change(KEY_ADD, bytes(range(1, 33)), 1)
    assert str(await listener.reply()).startswith("NOAUTH the key that signed the token has been removed")
    assert await listener.reply() is None
    for command in (["GET", "a/1"], ["SET", "a/1", "x"], ["KEYS", "a/*"], ["INCR", "a/1"], ["PING"]):
        assert str(await line.call(*command)).startswith("NOAUTH"), command
    assert node.store.records[b"a/1"].value == b"1"
    assert await by_password.call("GET", "a/1") == "1"
    assert await line.call("AUTH", node.token("root")) == "OK"
    assert await line.call("GET", "a/1") == "1"


async def test_ttls_work_while_auth_is_enabled(node: Fixture) -> None:
    line = await node.line("root")
    assert await line.call("SETEX", "a/t", "100", "x") == "OK"
    assert await line.call("SET", "a/t", "y") == "OK"
    assert await line.call("EXPIRE", "a/t", "100") == 1
    assert await line.call("PERSIST", "a/t") == 1
    assert await line.call("INCR", "a/n") == 1


async def test_a_popped_element_is_released_while_auth_is_enabled(node: Fixture) -> None:
    line = await node.line("root")
    assert [await line.call("RPUSH", "a/q", "job"), await line.call("BLPOP", "a/q", "0")] == [1, ["a/q", "job"]]
    node.change(USER_ADD, "meanwhile", b"")
    await line.call("PING")
    await eventually(lambda: not node.store.machine.collections.handouts)
    assert await line.call("LLEN", "a/q") == 0


async def test_a_blocked_client_that_loses_its_permission_gets_nothing(node: Fixture) -> None:
    node.change(USER_GRANT, "r-read", "write")
    worker, root = await node.line("r-read"), await node.line("root")
    popped = asyncio.create_task(worker.call("BLPOP", "a/q", "0"))
    await eventually(lambda: node.server._services.waiters.blocked)
    node.change(USER_REVOKE, "r-read", "write")
    await root.call("RPUSH", "a/q", "job")
    assert (await popped).startswith("NOPERM")
    assert await root.call("LLEN", "a/q") == 1


async def test_each_command_of_a_script_needs_its_permission(node: Fixture) -> None:
    pytest.importorskip("lupa")
    line = await node.line("r-read")
    assert await line.call("EVAL", "return redis.call('get', 'a/1')", "0") == "1"
    for call in ("'get', 'b/1'", "'keys', '*'", "'rpush', 'a/q', 1", "'publish', 'a/c', 1"):
        assert (await line.call("EVAL", f"return redis.call({call})", "0")).startswith("NOPERM"), call
