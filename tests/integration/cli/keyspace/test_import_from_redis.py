"""`kv import` from a Redis server, and its verification."""

import json
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from kvcli import limits as cli_limits
from kvcli.exit_codes import Exit
from kvcli.transfer import verification
from kvcli.transfer.fingerprints import stored_fingerprints
from kvcli.transfer.redis_source import parse_url
from kvcluster.topology import free_ports
from kvstore import limits
from kvstore.client import KeyPart
from kvstore.errors import Forbidden
from kvstore.model import commands, steps
from kvstore.redis import RedisServer
from kvstore.redis.client import RedisClient
from kvstore.telemetry.metrics import Metrics
from tests.support.cli.keyspace import HOUR_MS, typed_values
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.keyspace import apply, fill, run, serving

REDIS_WRITES = """SET plain 1, SET session ada EX 36000, RPUSH queue a b c d e, EXPIRE queue 36000,
HSET user a 1 b 2 c 3 d 4,
SADD tags x y z 1, ZADD ranking 0.1 a inf b -inf c 3 d, XADD events 1-1 f v, XADD events 2-1 f w, XADD events 3-1 f x,
XGROUP CREATE events g 0, XREADGROUP GROUP g c COUNT 2 STREAMS events >, XDEL events 1-1 3-1,
XGROUP CREATE empty g $ MKSTREAM"""


async def send_commands(address: str, lines: str) -> list:
    async with RedisClient(address, (b"SELECT", b"1")) as redis:
        replies = await redis.request(*(tuple(line.encode().split()) for line in lines.split(",")), timeout_s=60)
    assert not any(isinstance(reply, Exception) for reply in replies), replies
    return replies


@pytest.fixture(params=["kvstore", "redis-server"])
async def redis(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[str]:
    """The address of a Redis server with keys of all types in database 1."""
    if request.param == "kvstore":
        server = RedisServer(MemoryStore(), Metrics(), listen=("127.0.0.1", 0), drain_s=0.0)
        await server.start()
        address = f"127.0.0.1:{server.address[1]}"
        await send_commands(address, REDIS_WRITES)
        yield address
        await server.close()
        return

    if not shutil.which("redis-server"):
        pytest.skip("needs redis-server")
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.PIPE, cwd=tmp_path) as process:
        try:
            assert any(b"Ready to accept" in line for line in process.stdout)
            address = f"127.0.0.1:{port}"
            await send_commands(address, REDIS_WRITES)
            yield address
        finally:
            process.kill()


@pytest.mark.parametrize("chunk", [2, 10_000])
async def test_an_import_from_redis_copies_all_types(
    kv, store: MemoryStore, redis: str, chunk: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cli_limits, "IMPORT_REDIS_ELEMENTS_MAX", chunk)
    assert "verified: 8 keys are equal" in (await kv(f"import redis://{redis}/1")).err

    copied = typed_values(store, b"__db1__:")
    assert copied[b"session", "string"] == (b"ada", 10)
    assert copied[b"queue", "List"] == ([repr(each) for each in b"a b c d e".split()], 10)
    assert copied[b"ranking", "SortedSet"] == (["b'c'", "-inf", "b'a'", "0.1", "b'd'", "3.0", "b'b'", "inf"], None)

    server = RedisServer(store, Metrics(), listen=("127.0.0.1", 0), drain_s=0.0)
    await server.start()
    await send_commands(redis, "XACK events g 1-1")  # a deleted event is not pending in the copy
    reads = "GET plain, HMGET user a d, SMISMEMBER tags 1 z, XRANGE events - +, XPENDING events g, XADD events 3-* f v"
    assert await send_commands(f"127.0.0.1:{server.address[1]}", reads) == await send_commands(redis, reads)
    await server.close()


async def test_verification_finds_every_kind_of_difference(
    kv, store: MemoryStore, redis: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    compare = verification.compare

    async def compare_after_changes(*arguments):
        await send_commands(
            redis, "SET new 1, DEL plain, PERSIST session, LMOVE queue queue LEFT RIGHT, XACK events g 2-1"
        )
        run(store, steps.Remove((b"__db1__:tags",), steps.SET, (b"x",)))
        return await compare(*arguments)

    monkeypatch.setattr(verification, "compare", compare_after_changes)
    summary = json.loads((await kv(f"import redis://{redis}/1 -o json", code=Exit.INVALID)).out)
    assert summary["verified"] == 3
    assert {each["where"]: each["reason"] for each in summary["different"]} == {
        "key 'new'": "it is missing in the copy",
        "key 'plain'": "it was deleted in Redis during the copy",
        "key 'session'": "its time to live differs",
        **{f"key '{name}'": "its contents differ" for name in ("queue", "events", "tags")},
    }


def replace_reply(monkeypatch: pytest.MonkeyPatch, name: bytes, reply) -> None:
    """Makes the Redis server seem to answer the command `name` with `reply()`."""
    request = RedisClient.request

    async def replaced(self, *sent, **options):
        return [reply() for _ in sent] if sent[0][0] == name else await request(self, *sent, **options)

    monkeypatch.setattr(RedisClient, "request", replaced)


async def test_keys_that_only_the_copy_has_are_reported_or_deleted(kv, store: MemoryStore, redis: str) -> None:
    await kv(f"import valkey://{redis}/1")
    await send_commands(redis, "DEL queue session events")

    _, err = await kv(f"import redis://{redis}/1")
    assert "only the copy has 3 keys" in err
    assert "verified" not in err

    before = typed_values(store)
    planned = json.loads((await kv(f"import redis://{redis}/1 --delete-extra --dry-run -o json")).out)
    assert (len(planned["deleted"]), planned["unchanged"], typed_values(store)) == (3, 5, before)

    assert "verified: 5 keys" in (await kv(f"import redis://{redis}/1 --delete-extra --in-flight 2")).err
    deleted = {key for key, _ in before.keys() - typed_values(store).keys()}
    assert deleted == {b"__db1__:queue", b"__db1__:session", b"__db1__:events"}


async def test_deleting_extra_keys_spares_locks_and_protected_keys(kv, store: MemoryStore, redis: str) -> None:
    spared = [b"__protected__/app/config/", b"app/config/a", b"apple", b"__db2__:app/a", b"app/job.done/1"]
    stale = [b"app/stale", b"app/tasks.done/1"]
    fill(store, *(KeyPart(key, "string", [b""]) for key in [*spared, *stale]))
    fill(store, KeyPart(b"app/job.done/1", "string", [b"kvstore once: pid 7"]))
    apply(store, commands.put(b"app/lock", b"", None, None, apply(store, commands.grant(10_000)).revision))

    await kv(f"import redis://{redis}/1 --database 0 --prefix app/ --delete-extra")
    assert [key for key in [*spared, b"app/lock", *stale] if not store.machine.get(key)] == stale


async def test_keys_that_all_have_the_prefix_need_strip_prefix(kv, store: MemoryStore, redis: str) -> None:
    await send_commands(redis, "SELECT 3, SET app/a 1")
    fill(store, KeyPart(b"app/a", "string", [b"old"]), KeyPart(b"app/b", "string", [b"old"]))
    command = f"import redis://{redis}/3 --database 0 --prefix app/ --delete-extra"

    assert "--strip-prefix app/ --prefix app/" in (await kv(command, code=Exit.INVALID)).err
    assert len(typed_values(store, b"app/")) == 2

    await kv(f"{command} --strip-prefix app/")
    assert typed_values(store, b"app/") == {(b"a", "string"): (b"1", None)}


@pytest.mark.parametrize("options", ["", "--dry-run"])
async def test_empty_redis_database_deletes_nothing(kv, store: MemoryStore, redis: str, options: str) -> None:
    fill(store, KeyPart(b"__db2__:a", "string", [b"1"]))

    await kv(f"import redis://{redis}/2 {options}", code=Exit.ABSENT)
    assert "no keys" in (await kv(f"import redis://{redis}/2 --delete-extra {options}", code=Exit.INVALID)).err
    assert store.machine.get(b"__db2__:a")


async def test_one_node_of_a_redis_cluster_needs_an_option(kv, store: MemoryStore, redis: str, monkeypatch) -> None:
    replace_reply(monkeypatch, b"INFO", lambda: b"cluster_enabled:1\r\n")
    assert "with --shard" in (await kv(f"import redis://{redis}/1", code=Exit.INVALID)).err
    assert not typed_values(store, b"__db1__:")


@pytest.mark.parametrize(
    "info", [pytest.param(b"cluster_enabled:1\r\n", id="cluster"), pytest.param(Forbidden("NOPERM"), id="INFO refused")]
)
async def test_nothing_is_deleted_if_the_source_may_be_one_shard(kv, redis: str, info, monkeypatch) -> None:
    replace_reply(monkeypatch, b"INFO", lambda: info)
    assert "Redis Cluster" in (await kv(f"import redis://{redis}/1 --delete-extra", code=Exit.INVALID)).err
    assert "8 keys are equal to the originals, but" in (await kv(f"import redis://{redis}/1 --shard")).err


@pytest.mark.parametrize("redis", ["redis-server"], indirect=True)
async def test_a_replica_whose_link_is_down_is_refused(kv, store: MemoryStore, redis: str) -> None:
    await send_commands(redis, f"REPLICAOF 127.0.0.1 {free_ports(1)[0]}")
    assert "may be out of date" in (await kv(f"import redis://{redis}/1", code=Exit.CANNOT_CONNECT)).err
    assert not typed_values(store, b"__db1__:")

    assert "warning: the server is a replica" in (await kv(f"import redis://{redis}/1 --no-verify")).err
    assert len(typed_values(store, b"__db1__:")) == 8


@pytest.mark.parametrize(("link", "code", "message"), [(b"up", 0, "may lag behind"), (b"down", 3, "is down")])
async def test_a_replica_is_checked_again_after_the_copy(kv, redis: str, link, code, message, monkeypatch) -> None:
    links = iter([b"up", link])
    replace_reply(monkeypatch, b"INFO", lambda: b"master_host:m\r\nmaster_link_status:%s\r\n" % next(links))
    _, err = await kv(f"import redis://{redis}/1", code=code)
    assert (message in err, "verified" in err) == (True, False)


async def test_a_hash_whose_fields_expire_differs(kv, redis: str, monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        await send_commands(redis, "HEXPIRE user 3600 FIELDS 1 b")
    except AssertionError:  # before Redis 7.4
        replace_reply(monkeypatch, b"HPTTL", lambda: [-1, HOUR_MS, -1, -1])

    for chunk in (2, 10_000):
        monkeypatch.setattr(cli_limits, "IMPORT_REDIS_ELEMENTS_MAX", chunk)
        _, err = await kv(f"import redis://{redis}/1", code=Exit.INVALID)
        assert ("key 'user': its fields have lost their times to live" in err, "writers" in err) == (True, False)
    assert "warning: the fields of 1 hash" in (await kv(f"import redis://{redis}/1 --no-verify")).err


@pytest.mark.parametrize("redis", ["redis-server"], indirect=True)
async def test_a_far_deadline_is_shortened_and_no_failure(kv, redis: str) -> None:
    await send_commands(redis, "EXPIREAT plain 253402300799")
    summary = json.loads((await kv(f"import redis://{redis}/1 -o json")).out)
    assert (summary["verified"], summary["shortened"]) == (8, 1)


async def test_eviction_is_named_as_the_cause_of_missing_keys(kv, kv_store, redis: str, monkeypatch) -> None:
    monkeypatch.setenv("KV_ENDPOINTS", kv_store.endpoint)
    monkeypatch.setattr(cli_limits, "IMPORT_BATCH_OPS_MAX", 1)
    await send_commands(redis, ",".join(f"SET page{number} {'x' * 20_000} EX 3600" for number in range(10)))
    await kv("settings set db1_bytes_max 100000")
    await kv("settings set db1_evict 1")

    _, err = await kv(f"import redis://{redis}/1", code=Exit.INVALID)
    assert ("raise db1_bytes_max" in err, "writers" in err) == (True, False)


def test_redis_urls_are_parsed() -> None:
    assert parse_url("redis://old", None) == ("old:6379", 0, (), None)
    assert parse_url("redis://old/3", "secret")[1:3] == (3, (b"secret",))
    assert parse_url("redis://ada:p%40ss@[::1]:7000?db=2", "other")[:3] == ("[::1]:7000", 2, (b"ada", b"p@ss"))
    assert parse_url("rediss://old?ssl_ca_certs=ca.pem", None).tls.cacert == "ca.pem"

    for url in ("redis://:secret@old/x", "redis://:sec/ret@old", "redis://secret@old", "redis://old?password=secret"):
        with pytest.raises(ValueError, match=r"URL|redis://HOST") as raised:
            parse_url(url, None)
        assert "sec" not in str(raised.value)


@pytest.mark.parametrize("byte", [b"z", b"\xff"])
async def test_longest_key_is_compared_with_its_source(store, byte) -> None:
    key = byte * limits.KEY_BYTES_MAX
    fill(store, KeyPart(key, "string", [b"1"]))

    async with serving(store) as client:
        for keys in ({key}, {b"plain", key}):
            assert (await stored_fingerprints(client, keys)).keys() == keys
