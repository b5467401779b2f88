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
from tests.integration.accounts import ROOT_PASSWORD, Accounts
from tests.support.steady import eventually


class Line:
    """One raw connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._replies = hiredis.Reader()

    async def ask(self, *words: str) -> Any:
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
            assert await line.ask("AUTH", self.token(user)) == "OK"
        return line


@pytest.fixture
async def fixture() -> AsyncIterator[Fixture]:
    fixture = Fixture()
    await fixture.server.start()
    yield fixture
    for line in fixture.lines:
        line.writer.close()
    await fixture.server.close()
    fixture.gate.close()


async def test_login_works_by_password_token_and_hello(fixture: Fixture) -> None:
    line = await fixture.line()
    assert str(await line.ask("GET", "a/1")).startswith("NOAUTH")
    assert str(await line.ask("NOSUCH")).startswith("NOAUTH")
    assert str(await line.ask("AUTH", "root", "wrong wrong")).startswith("WRONGPASS")
    assert str(await line.ask("AUTH", "no token")).startswith("WRONGPASS")
    assert str(await line.ask("AUTH", "r-write", fixture.token("root"))).startswith("WRONGPASS")
    assert str(await line.ask("HELLO", "3")).startswith("NOAUTH")
    assert await line.ask("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert await line.ask("GET", "b/1") == "theirs"
    assert await line.ask("RESET") == "RESET"
    assert str(await line.ask("GET", "b/1")).startswith("NOAUTH")
    hello = await line.ask("HELLO", "2", "AUTH", "root", ROOT_PASSWORD, "SETNAME", "me")
    assert hello[:2] == ["server", "kvstore"]
    assert await line.ask("GET", "b/1") == "theirs"
    assert await (await fixture.line()).ask("AUTH", "r-read", fixture.token("r-read")) == "OK"


async def test_a_token_is_accepted_as_the_password_of_default(fixture: Fixture) -> None:
    line = await fixture.line()
    assert str(await line.ask("HELLO", "2", "AUTH", "default", "no token")).startswith("WRONGPASS")
    await line.ask("HELLO", "2", "AUTH", "default", fixture.token("r-read"))
    assert " user=r-read " in await line.ask("CLIENT", "INFO")
    await line.ask("SUBSCRIBE", "+switch-master")
    assert await line.ask("PING") == ["pong", ""]


async def test_a_login_from_before_auth_is_enabled_stays_valid(fixture: Fixture) -> None:
    fixture.change(AUTH_DISABLE)
    known, anonymous = await fixture.line(), await fixture.line()
    assert await known.ask("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert str(await anonymous.ask("AUTH", "root", "wrong wrong")).startswith("WRONGPASS")
    assert await anonymous.ask("AUTH", "default", "anything") == "OK"
    fixture.change(AUTH_ENABLE, b"k" * 32, b"")
    assert await known.ask("GET", "b/1") == "theirs"
    assert str(await anonymous.ask("GET", "b/1")).startswith("NOAUTH")


async def test_only_the_first_login_with_a_password_is_hashed(
    fixture: Fixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashed, is_of = [], passwords.is_of
    monkeypatch.setattr(passwords, "is_of", lambda record, text: hashed.append(text) or is_of(record, text))
    line = await fixture.line()
    replies = [await line.ask("AUTH", "root", text) for text in (ROOT_PASSWORD, "wrong wrong") * 2]
    assert [reply[:9] for reply in replies] == ["OK", "WRONGPASS"] * 2
    assert hashed == [ROOT_PASSWORD, "wrong wrong", "wrong wrong"]
    assert (await line.ask("AUTH", "r-read", ROOT_PASSWORD)).startswith("WRONGPASS")


async def test_password_attempts_are_limited(fixture: Fixture) -> None:
    line = await fixture.line()
    replies = [str(await line.ask("AUTH", "root", "wrong wrong"))[:5] for _ in range(6)]
    assert replies == ["WRONG"] * 5 + ["OVERL"]


async def test_only_the_forbidden_commands_of_a_pipeline_are_refused(fixture: Fixture) -> None:
    line = await fixture.line("r-write")
    for key in ("a/1", "b/1", "a/3"):
        line.writer.write(hiredis.pack_command(("SET", key, "x")))
    replies = [str(await line.reply())[:6] for _ in range(3)]
    assert replies == ["OK", "NOPERM", "OK"]
    reading = await fixture.line("r-read")
    for key in ("a/1", "b/1", "a/3"):
        reading.writer.write(hiredis.pack_command(("GET", key)))
    assert [str(await reading.reply())[:6] for _ in range(3)] == ["x", "NOPERM", "x"]


async def test_transaction_with_a_forbidden_command_is_discarded(fixture: Fixture) -> None:
    line = await fixture.line("r-write")
    assert await line.ask("MULTI") == "OK"
    assert await line.ask("SET", "a/2", "x") == "QUEUED"
    assert str(await line.ask("SET", "b/2", "x")).startswith("NOPERM")
    assert str(await line.ask("EXEC")).startswith("EXECABORT")
    assert b"a/2" not in fixture.store.records


async def test_queued_commands_are_authorized_again_at_exec(fixture: Fixture) -> None:
    line = await fixture.line("r-write")
    await line.ask("MULTI")
    await line.ask("SET", "a/2", "x")
    fixture.change(USER_REVOKE, "r-write", "write")
    (reply,) = await line.ask("EXEC")
    assert str(reply).startswith("NOPERM")
    assert b"a/2" not in fixture.store.records


@pytest.mark.parametrize(
    "asked", [["SET", "a/2", "x"], ["DEL", "a/1"], ["SET", "a/2", "x", "NX"], ["SETEX", "a/2", "9", "x"]]
)
async def test_write_racing_a_revocation_is_not_applied(fixture: Fixture, asked: list[str]) -> None:
    fixture.change(ROLE_GRANT, "write", VERBS["delete"], b"a/", prefix_end(b"a/"))
    line = await fixture.line("r-write")
    before = fixture.store.records
    fixture.store.gate = asyncio.Event()
    writing = asyncio.create_task(line.ask(*asked))
    await fixture.store.entered.wait()
    fixture.store.entered.clear()
    # The operation is in flight, with the auth revision at which it was checked.
    fixture.change(USER_REVOKE, "r-write", "write")
    fixture.store.gate.set()
    assert str(await writing).startswith(("NOPERM", "AUTHCHANGED"))
    assert fixture.store.records == before


async def test_read_racing_a_revocation_returns_no_data(fixture: Fixture) -> None:
    for command in (["GET", "a/1"], ["MGET", "a/1"], ["EXISTS", "a/1"], ["KEYS", "a/*"]):
        if "read" not in fixture.store.auth.users["r-read"].roles:
            fixture.change(USER_GRANT, "r-read", "read")
        line = await fixture.line("r-read")
        fixture.store.gate = asyncio.Event()
        fixture.store.entered.clear()
        reading = asyncio.create_task(line.ask(*command))
        await fixture.store.entered.wait()
        fixture.change(USER_REVOKE, "r-read", "read")
        fixture.store.gate.set()
        assert str(await reading).startswith("NOPERM"), command
        fixture.store.gate = None


async def test_subscription_ends_when_permission_is_revoked(fixture: Fixture) -> None:
    line = await fixture.line("r-watch")
    assert (await line.ask("SUBSCRIBE", "__keyspace@0__:a/1"))[0] == "subscribe"
    fixture.change(USER_REVOKE, "r-watch", "watch")
    assert str(await line.reply()).startswith("NOPERM")
    assert await line.reply() is None


async def test_discarded_signing_key_invalidates_tokens_on_open_connections(fixture: Fixture) -> None:
    line, listener, by_password = await fixture.line("root"), await fixture.line("r-watch"), await fixture.line()
    assert await by_password.ask("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert (await listener.ask("SUBSCRIBE", "__keyspace@0__:a/1"))[0] == "subscribe"
    fixture.change(KEY_ADD, bytes(range(32)), 0)  # tokens signed with the previous key stay valid
    assert await line.ask("GET", "a/1") == "1"
    fixture.change(KEY_ADD, bytes(range(1, 33)), 1)
    assert str(await listener.reply()).startswith("NOAUTH the key that signed the token has been removed")
    assert await listener.reply() is None
    for command in (["GET", "a/1"], ["SET", "a/1", "x"], ["KEYS", "a/*"], ["INCR", "a/1"], ["PING"]):
        assert str(await line.ask(*command)).startswith("NOAUTH"), command
    assert fixture.store.records[b"a/1"].value == b"1"
    assert await by_password.ask("GET", "a/1") == "1"
    assert await line.ask("AUTH", fixture.token("root")) == "OK"
    assert await line.ask("GET", "a/1") == "1"


async def test_ttls_work_while_auth_is_enabled(fixture: Fixture) -> None:
    line = await fixture.line("root")
    assert await line.ask("SETEX", "a/t", "100", "x") == "OK"
    assert await line.ask("SET", "a/t", "y") == "OK"
    assert await line.ask("EXPIRE", "a/t", "100") == 1
    assert await line.ask("PERSIST", "a/t") == 1
    assert await line.ask("INCR", "a/n") == 1


async def test_a_popped_element_is_released_while_auth_is_enabled(fixture: Fixture) -> None:
    line = await fixture.line("root")
    assert [await line.ask("RPUSH", "a/q", "job"), await line.ask("BLPOP", "a/q", "0")] == [1, ["a/q", "job"]]
    fixture.change(USER_ADD, "meanwhile", b"")
    await line.ask("PING")
    await eventually(lambda: not fixture.store.machine.collections.handouts)
    assert await line.ask("LLEN", "a/q") == 0


async def test_a_blocked_client_that_loses_its_permission_gets_nothing(fixture: Fixture) -> None:
    fixture.change(USER_GRANT, "r-read", "write")
    worker, root = await fixture.line("r-read"), await fixture.line("root")
    popped = asyncio.create_task(worker.ask("BLPOP", "a/q", "0"))
    await eventually(lambda: fixture.server._services.waiters.blocked)
    fixture.change(USER_REVOKE, "r-read", "write")
    await root.ask("RPUSH", "a/q", "job")
    assert (await popped).startswith("NOPERM")
    assert await root.ask("LLEN", "a/q") == 1


async def test_each_command_of_a_script_needs_its_permission(fixture: Fixture) -> None:
    pytest.importorskip("lupa")
    line = await fixture.line("r-read")
    assert await line.ask("EVAL", "return redis.call('get', 'a/1')", "0") == "1"
    for call in ("'get', 'b/1'", "'keys', '*'", "'rpush', 'a/q', 1", "'publish', 'a/c', 1"):
        assert (await line.ask("EVAL", f"return redis.call({call})", "0")).startswith("NOPERM"), call
