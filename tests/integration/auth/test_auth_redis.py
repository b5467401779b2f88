"""Auth over the Redis protocol: AUTH, HELLO, revocation. What each command needs is in permission_table.py."""

import asyncio
from collections.abc import AsyncIterator
from hashlib import sha1
from typing import Any

import hiredis
import pytest

from kvstore import limits
from kvstore.auth import passwords
from kvstore.model import permissions
from kvstore.model.auth import AUTH_DISABLE, AUTH_ENABLE, KEY_ADD, ROLE_GRANT, USER_ADD, USER_GRANT, USER_REVOKE, VERBS
from kvstore.model.commands import expire_keys
from kvstore.model.primitives import prefix_end
from kvstore.redis import RedisServer
from kvstore.redis.commands import BY_NAME
from kvstore.redis.connections.access import need_of
from kvstore.telemetry.metrics import Metrics
from tests.support.security.permission_table import OPERATIONS, Redis
from tests.support.servers.accounts import ROOT_PASSWORD, Accounts
from tests.support.servers.redis_server import RedisConnection
from tests.support.steady import eventually


class Connection(RedisConnection):
    """A connection whose replies and errors are text. `read` returns None once the server has closed it."""

    async def read(self) -> Any:
        try:
            return to_text(await super().read())
        except EOFError:
            return None


def to_text(reply: Any) -> Any:
    """Converts bytes and errors to text."""
    if isinstance(reply, list):
        return [to_text(each) for each in reply]
    if isinstance(reply, bytes):
        return reply.decode()
    return str(reply) if isinstance(reply, Exception) else reply


class AuthRedisFixture(Accounts):
    def __init__(self) -> None:
        super().__init__()
        self.server = RedisServer(
            self.store, Metrics(), listen=("127.0.0.1", 0), shutdown_s=2.0, drain_s=0.1, gate=self.gate, flush_all=True
        )
        self.connections: list[Connection] = []

    async def connect(self, *users: str) -> Connection:
        conn = Connection(*await asyncio.open_connection(*self.server.address))
        self.connections.append(conn)
        for user in users:
            assert await conn.call("AUTH", self.token(user)) == "OK"
        return conn


@pytest.fixture
async def node() -> AsyncIterator[AuthRedisFixture]:
    node = AuthRedisFixture()
    await node.server.start()
    yield node
    for conn in node.connections:
        conn.writer.close()
    await node.server.close()
    node.gate.close()


async def test_script_that_only_reads_is_refused_after_a_revocation_that_its_node_lacked(
    node: AuthRedisFixture,
) -> None:
    pytest.importorskip("lupa")
    conn = await node.connect("r-read")
    node.store.gate = asyncio.Event()
    node.store.entered.clear()
    conn.write("EVAL", "return redis.call('GET', 'a/1')", 0)
    await node.store.entered.wait()  # the script has run, and the node waits for a fresh state

    node.change(USER_REVOKE, "r-read", "read")
    node.store.gate.set()

    assert (await conn.read()).startswith("NOPERM")


async def test_login_works_by_password_token_and_hello(node: AuthRedisFixture) -> None:
    conn = await node.connect()
    assert str(await conn.call("GET", "a/1")).startswith("NOAUTH")
    assert str(await conn.call("NOSUCH")).startswith("NOAUTH")
    assert str(await conn.call("AUTH", "root", "wrong wrong")).startswith("WRONGPASS")
    assert str(await conn.call("AUTH", "no token")).startswith("WRONGPASS")
    assert str(await conn.call("AUTH", "r-write", node.token("root"))).startswith("WRONGPASS")
    assert str(await conn.call("HELLO", "3")).startswith("NOAUTH")

    assert await conn.call("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert await conn.call("GET", "b/1") == "theirs"

    assert await conn.call("RESET") == "RESET"
    assert str(await conn.call("GET", "b/1")).startswith("NOAUTH")

    hello = await conn.call("HELLO", "2", "AUTH", "root", ROOT_PASSWORD, "SETNAME", "me")
    assert hello[:2] == ["server", "kvstore"]
    assert await conn.call("GET", "b/1") == "theirs"
    assert await (await node.connect()).call("AUTH", "r-read", node.token("r-read")) == "OK"


async def test_token_is_accepted_as_the_password_of_the_default_user(node: AuthRedisFixture) -> None:
    conn = await node.connect()
    assert str(await conn.call("HELLO", "2", "AUTH", "default", "no token")).startswith("WRONGPASS")
    await conn.call("HELLO", "2", "AUTH", "default", node.token("r-read"))
    assert " user=r-read " in await conn.call("CLIENT", "INFO")
    await conn.call("SUBSCRIBE", "+switch-master")
    assert await conn.call("PING") == ["pong", ""]


async def test_a_login_from_before_auth_is_enabled_stays_valid(node: AuthRedisFixture) -> None:
    node.change(AUTH_DISABLE)
    logged_in = await node.connect()
    anonymous = await node.connect()
    assert await logged_in.call("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert str(await anonymous.call("AUTH", "root", "wrong wrong")).startswith("WRONGPASS")
    assert await anonymous.call("AUTH", "default", "anything") == "OK"

    node.change(AUTH_ENABLE, b"k" * 32, b"")
    assert await logged_in.call("GET", "b/1") == "theirs"
    assert str(await anonymous.call("GET", "b/1")).startswith("NOAUTH")


async def test_only_the_first_login_with_a_password_is_hashed(
    node: AuthRedisFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashed = []
    verify_password = passwords.verify_password
    monkeypatch.setattr(
        passwords, "verify_password", lambda record, text: hashed.append(text) or verify_password(record, text)
    )
    conn = await node.connect()

    replies = [await conn.call("AUTH", "root", text) for text in (ROOT_PASSWORD, "wrong wrong") * 2]
    assert [reply[:9] for reply in replies] == ["OK", "WRONGPASS"] * 2
    assert hashed == [ROOT_PASSWORD, "wrong wrong"]
    assert (await conn.call("AUTH", "r-read", ROOT_PASSWORD)).startswith("WRONGPASS")


async def test_password_attempts_are_limited(node: AuthRedisFixture) -> None:
    conn = await node.connect()
    replies = [str(await conn.call("AUTH", "root", f"wrong guess {number}"))[:5] for number in range(6)]
    assert replies == ["WRONG"] * 5 + ["OVERL"]


async def test_only_the_forbidden_commands_of_a_pipeline_are_refused(node: AuthRedisFixture) -> None:
    conn = await node.connect("r-write")
    for key in ("a/1", "b/1", "a/3"):
        conn.writer.write(hiredis.pack_command(("SET", key, "x")))
    replies = [str(await conn.read())[:6] for _ in range(3)]
    assert replies == ["OK", "NOPERM", "OK"]

    reading = await node.connect("r-read")
    for key in ("a/1", "b/1", "a/3"):
        reading.writer.write(hiredis.pack_command(("GET", key)))
    assert [str(await reading.read())[:6] for _ in range(3)] == ["x", "NOPERM", "x"]


async def test_transaction_with_a_forbidden_command_is_discarded(node: AuthRedisFixture) -> None:
    conn = await node.connect("r-write")
    assert await conn.call("MULTI") == "OK"
    assert await conn.call("SET", "a/2", "x") == "QUEUED"
    assert str(await conn.call("SET", "b/2", "x")).startswith("NOPERM")
    assert str(await conn.call("EXEC")).startswith("EXECABORT")
    assert b"a/2" not in node.store.records


async def test_queued_commands_are_authorized_again_at_exec(node: AuthRedisFixture) -> None:
    conn = await node.connect("r-write")
    await conn.call("MULTI")
    await conn.call("SET", "a/2", "x")

    node.change(USER_REVOKE, "r-write", "write")
    (reply,) = await conn.call("EXEC")
    assert str(reply).startswith("NOPERM")
    assert b"a/2" not in node.store.records


@pytest.mark.parametrize(
    "command",
    [["SET", "a/2", "x"], ["DEL", "a/1"], ["SET", "a/2", "x", "NX"], ["SETEX", "a/2", "9", "x"]],
    ids=" ".join,
)
async def test_write_racing_a_revocation_is_not_applied(node: AuthRedisFixture, command: list[str]) -> None:
    node.change(ROLE_GRANT, "write", VERBS["delete"], b"a/", prefix_end(b"a/"))
    conn = await node.connect("r-write")
    before = node.store.records
    node.store.gate = asyncio.Event()
    writing = asyncio.create_task(conn.call(*command))
    await node.store.entered.wait()
    node.store.entered.clear()

    # The operation is in flight, with the auth revision at which it was checked.
    node.change(USER_REVOKE, "r-write", "write")
    node.store.gate.set()

    assert str(await writing).startswith(("NOPERM", "LOADING AUTHCHANGED"))
    assert node.store.records == before


async def test_read_racing_a_revocation_returns_no_data(node: AuthRedisFixture) -> None:
    for command in (["GET", "a/1"], ["MGET", "a/1"], ["EXISTS", "a/1"], ["KEYS", "a/*"]):
        if "read" not in node.store.auth.users["r-read"].roles:
            node.change(USER_GRANT, "r-read", "read")
        conn = await node.connect("r-read")
        node.store.gate = asyncio.Event()
        node.store.entered.clear()
        reading = asyncio.create_task(conn.call(*command))
        await node.store.entered.wait()

        node.change(USER_REVOKE, "r-read", "read")
        node.store.gate.set()

        assert str(await reading).startswith("NOPERM"), command
        node.store.gate = None


@pytest.mark.parametrize("command", ["SUBSCRIBE __keyspace@0__:a/1", "SUBSCRIBE a/channel", "PSUBSCRIBE a/*"])
async def test_quiet_subscription_ends_when_permission_is_revoked(node: AuthRedisFixture, command) -> None:
    conn = await node.connect("r-watch")
    other = await node.connect("root")
    for each in (conn, other):
        assert (await each.call(*command.split()))[2] == 1

    node.change(USER_REVOKE, "r-watch", "watch")
    assert await conn.read() is None
    assert await other.call("PING") == ["pong", ""]


@pytest.fixture
def frequent_checks(monkeypatch):
    monkeypatch.setattr(limits, "WATCH_PROGRESS_S", 0.02)


@pytest.mark.parametrize("channel", ["a/channel", "+switch-master"])
async def test_quiet_subscription_ends_when_its_token_expires(frequent_checks, node, channel) -> None:
    conn = await node.connect("r-watch")
    assert (await conn.call("SUBSCRIBE", channel))[2] == 1
    node.gate.now_s = lambda: 1e12
    assert await conn.read() is None


@pytest.mark.parametrize("end", ["EXEC", "DISCARD", "watched key", "refused command"])
@pytest.mark.parametrize("loader", ["SCRIPT", "EVAL"])
async def test_queued_script_is_cached_only_if_its_transaction_runs(node, loader, end) -> None:
    script = "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end"
    digest = sha1(script.encode()).hexdigest()
    conn = await node.connect("root")
    await conn.call("SCRIPT", "FLUSH")
    await conn.call("WATCH", "a/watched")
    if end == "watched key":
        await conn.call("SET", "a/watched", "1")

    await conn.call("MULTI")
    await conn.call(*(("SCRIPT", "LOAD", script) if loader == "SCRIPT" else ("EVAL", script, 1, "a/1", "other")))
    assert await conn.call("EVALSHA", digest, 1, "a/1", "1") == "QUEUED"
    if end == "refused command":
        await conn.call("NOSUCH")
    await conn.call("DISCARD" if end == "DISCARD" else "EXEC")

    assert await conn.call("SCRIPT", "EXISTS", digest) == [end == "EXEC"]
    assert await conn.call("EXISTS", "a/1") == (end != "EXEC")


async def test_discarded_signing_key_invalidates_tokens_on_open_connections(node: AuthRedisFixture) -> None:
    conn = await node.connect("root")
    listener = await node.connect("r-watch")
    by_password = await node.connect()
    assert await by_password.call("AUTH", "root", ROOT_PASSWORD) == "OK"
    assert (await listener.call("SUBSCRIBE", "__keyspace@0__:a/1"))[0] == "subscribe"

    node.change(KEY_ADD, bytes(range(32)), 0)  # tokens signed with the previous key stay valid
    assert await conn.call("GET", "a/1") == "1"

    node.change(KEY_ADD, bytes(range(1, 33)), 1)
    assert await listener.read() is None
    for command in (["GET", "a/1"], ["SET", "a/1", "x"], ["KEYS", "a/*"], ["INCR", "a/1"], ["PING"]):
        assert str(await conn.call(*command)).startswith("NOAUTH"), command
    assert node.store.records[b"a/1"].value == b"1"
    assert await by_password.call("GET", "a/1") == "1"

    assert await conn.call("AUTH", node.token("root")) == "OK"
    assert await conn.call("GET", "a/1") == "1"


async def test_ttls_work_while_auth_is_enabled(node: AuthRedisFixture) -> None:
    conn = await node.connect("root")
    assert await conn.call("SETEX", "a/t", "100", "x") == "OK"
    assert await conn.call("SET", "a/t", "y") == "OK"
    assert await conn.call("EXPIRE", "a/t", "100") == 1
    assert await conn.call("PERSIST", "a/t") == 1
    assert await conn.call("INCR", "a/n") == 1


async def test_a_popped_element_is_released_while_auth_is_enabled(node: AuthRedisFixture) -> None:
    conn = await node.connect("root")
    assert [await conn.call("RPUSH", "a/q", "job"), await conn.call("BLPOP", "a/q", "0")] == [1, ["a/q", "job"]]

    node.change(USER_ADD, "meanwhile", b"")
    await conn.call("PING")
    await eventually(lambda: not node.store.machine.collections.handouts)
    assert await conn.call("LLEN", "a/q") == 0


async def test_a_blocked_client_that_loses_its_permission_gets_nothing(node: AuthRedisFixture) -> None:
    node.change(USER_GRANT, "r-read", "write")
    worker = await node.connect("r-read")
    root = await node.connect("root")
    popped = asyncio.create_task(worker.call("BLPOP", "a/q", "0"))
    await eventually(lambda: node.server._services.waiters.blocked)

    node.change(USER_REVOKE, "r-read", "write")
    await root.call("RPUSH", "a/q", "job")

    assert (await popped).startswith("NOPERM")
    assert await root.call("LLEN", "a/q") == 1


async def test_each_command_of_a_script_needs_its_permission(node: AuthRedisFixture) -> None:
    pytest.importorskip("lupa")
    conn = await node.connect("r-read")
    assert await conn.call("EVAL", "return redis.call('get', 'a/1')", "0") == "1"
    for call in ("'get', 'b/1'", "'keys', '*'", "'rpush', 'a/q', 1", "'publish', 'a/c', 1"):
        assert (await conn.call("EVAL", f"return redis.call({call})", "0")).startswith("NOPERM"), call


@pytest.mark.parametrize("how", ["alone", "in a transaction", "in a script"])
async def test_refusal_is_the_same_whatever_the_keys_hold(node: AuthRedisFixture, how: str) -> None:
    """Neither the replies nor the public count of refused requests may tell whether a foreign key exists."""
    if how == "in a script":
        pytest.importorskip("lupa")
    on_keys = [request for each in OPERATIONS if each.prefix == "a/" for request in each.requests]
    requests = [request.words for request in on_keys if isinstance(request, Redis)]
    keys = sorted({word for words in requests for word in words if word.startswith("a/")})
    root = await node.connect("root")
    nobody = await node.connect("nobody")

    async def refusal(words: tuple[str, ...]) -> tuple[Any, int]:
        before = node.gate.denied_total
        if how == "in a script":
            reply = await nobody.call("EVAL", "return redis.pcall(unpack(ARGV))", "0", *words)
        elif how == "in a transaction":
            reply = [await nobody.call(*each) for each in (["MULTI"], words, ["EXEC"])][1]
        else:
            reply = await nobody.call(*words)
        return reply, node.gate.denied_total - before

    await root.call("FLUSHALL")
    absent = {words: await refusal(words) for words in requests}
    counts = [count for reply, count in absent.values() if reply.startswith("NOPERM")]
    assert len(counts) > 80
    assert set(counts) == {1}

    for name, *arguments in (["SET", "x"], ["RPUSH", "x"], ["XADD", "*", "f", "v"]):
        await root.call("FLUSHALL")
        for key in keys:
            await root.call(name, key, *arguments)
        assert {words: await refusal(words) for words in requests} == absent, name


async def test_flush_that_loses_its_permission_names_no_key(node: AuthRedisFixture) -> None:
    node.add_user("cleaner", "cleaning", ["delete"], b"")
    conn = await node.connect("cleaner")
    node.store.gate = asyncio.Event()
    calls_before = len(node.store.calls)
    reply = asyncio.create_task(conn.call("FLUSHDB"))
    await eventually(lambda: len(node.store.calls) > calls_before)

    node.change(USER_REVOKE, "cleaner", "cleaning")
    node.store.gate.set()

    assert (await reply).startswith("NOPERM")
    assert "a/1" not in await reply


@pytest.mark.parametrize(
    ("prefix", "pattern", "channels"),
    [pytest.param(b"a/", "*", ["a/c"], id="one prefix"), pytest.param(b"", "*c", ["b/c", "a/c"], id="all channels")],
)
async def test_wide_pattern_delivers_only_the_channels_of_the_user_and_no_keys(node, prefix, pattern, channels):
    node.add_user("listener", "listener", ["subscribe"], prefix)
    listener = await node.connect("listener")
    root = await node.connect("root")
    assert await listener.call("PSUBSCRIBE", pattern) == ["psubscribe", pattern, 1]

    for words in (("SET", "a/c"), ("PUBLISH", "b/c"), ("PUBLISH", "a/c")):
        await root.call(*words, "text")
    assert [(await listener.read())[2] for _ in channels] == channels
    assert await listener.call("PING") == ["pong", ""]


async def test_consumer_cannot_reset_a_group_in_a_transaction(node):
    node.add_user("reports", "reports", ["read", "consume"], b"a/")
    consumer = await node.connect("reports")
    claim = ("XCLAIM", "a/s", "g", "c", 0, 1)
    await consumer.call("MULTI")
    assert await consumer.call(*claim) == "QUEUED"
    assert (await consumer.call(*claim, "lastid", 9)).startswith("NOPERM")


async def test_expired_keys_are_named_only_to_users_who_may_watch_their_database(node: AuthRedisFixture) -> None:
    node.add_user("cache", "cache", ["watch"], b"__db1__:")
    node.add_user("channels", "channels", ["subscribe"], b"")
    root, cache, channels = [await node.connect(user) for user in ("root", "cache", "channels")]
    assert (await cache.call("SUBSCRIBE", "__keyevent@2__:expired")).startswith("NOPERM")
    assert (await channels.call("PSUBSCRIBE", "__keyevent@*__:expired")).startswith("NOPERM")

    await cache.call("SUBSCRIBE", "__keyevent@1__:expired")
    await channels.call("PSUBSCRIBE", "*")

    await root.call("SET", "__db1__:k", "v", "PX", 1)
    node.store.now_ms += 10
    node.store.apply(expire_keys(1))
    await root.call("PUBLISH", "news", "hello")

    assert [(await conn.read())[-1] for conn in (cache, channels)] == ["k", "hello"]


@pytest.mark.parametrize("position", range(3))
@pytest.mark.parametrize(
    "form", ["SET {} v", "SET {} v EX 100", "INCR {}", "RPUSH {} v", "HSET {} f v", "ZADD {} 1 v", "XADD {} * f v"]
)
async def test_each_command_of_a_pipeline_is_authorized(node: AuthRedisFixture, form: str, position: int) -> None:
    node.add_user("app", "app", ["read", "write", "delete", "lease"], b"a/")
    conn = await node.connect("app")
    root = await node.connect("root")
    keys = ["a/x", "a/y"]
    keys.insert(position, "b/x")

    conn.writer.write(b"".join(hiredis.pack_command(tuple(form.format(key).split())) for key in keys))
    assert [key for key in keys if str(await conn.read()).startswith("NOPERM")] == ["b/x"]
    assert [key for key in keys if await root.call("EXISTS", key)] == ["a/x", "a/y"]


def test_command_that_names_no_permission_is_refused_to_everyone():
    assert need_of(BY_NAME[b"GET"]._replace(needs=""), [b"GET", b"k"]) is permissions.never


@pytest.mark.parametrize("options", ["MAXLEN 0", "LIMIT 9 MAXLEN ~ 0", "NOMKSTREAM NOMKSTREAM MINID 2"])
async def test_xadd_that_trims_needs_delete_in_any_order_of_options(node: AuthRedisFixture, options: str) -> None:
    root = await node.connect("root")
    writer = await node.connect("r-write")
    assert await writer.call("XADD", "a/events", "1-1", "f", "v") == "1-1"

    await writer.call("MULTI")
    reply = await writer.call("XADD", "a/events", *options.split(), "*", "f", "v")
    await writer.call("EXEC")

    assert await root.call("XRANGE", "a/events", "-", "+") == [["1-1", ["f", "v"]]]
    assert reply.startswith("NOPERM")


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_lock_script_that_expires_its_key_at_once_needs_delete(
    node: AuthRedisFixture, in_transaction: bool
) -> None:
    script = "if redis.call('get',KEYS[1])==ARGV[1] then return redis.call('pexpire',KEYS[1],ARGV[2]) else return 0 end"
    node.change(USER_GRANT, "r-write", "read")
    conn = await node.connect("r-write")

    async def expire(ttl_ms: str) -> Any:
        command = ("EVAL", script, "1", "a/1", "1", ttl_ms)
        if not in_transaction:
            return await conn.call(*command)
        await conn.call("MULTI")
        await conn.call(*command)
        (reply,) = await conn.call("EXEC")
        return reply

    assert str(await expire("0")).startswith("NOPERM")
    assert await expire("600000") == 1

    node.change(USER_GRANT, "r-write", "delete")
    assert await expire("0") == 1
    assert await conn.call("GET", "a/1") is None


async def test_write_alone_can_replace_or_expire_a_stream_as_the_manual_warns(node: AuthRedisFixture) -> None:
    node.store.apply(expire_keys(0))
    root = await node.connect("root")
    writer = await node.connect("r-write")
    for stream in ("a/replaced", "a/expiring"):
        await root.call("XADD", stream, "1-1", "f", "v")

    assert await writer.call("SET", "a/replaced", "v") == "OK"
    assert await writer.call("PEXPIRE", "a/expiring", "3600000") == 1

    assert node.store.machine.streams.get(b"a/replaced") is None
    assert await root.call("PTTL", "a/expiring") > 0
