"""`kv import` of files with keys of all types."""

import base64
import json
import time
from pathlib import Path

import pytest

from kvcli.exit_codes import Exit
from kvstore.client import AsyncClient, KeyPart
from kvstore.errors import DeadlineExceeded
from kvstore.model import commands, steps
from tests.support.cli.keyspace import HOUR_MS, typed_values, write_lines
from tests.support.servers.memory_store import MemoryStore
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.store.keyspace import apply, fill, run, serving


async def test_an_import_replaces_other_types_and_skips_expired_keys(kv, store: MemoryStore) -> None:
    write_lines(
        {"key": "queue", "value": "now a string"},
        {"key": "plain", "type": "list", "value": list(range(2_500))},
        {"key": "old", "type": "string", "expires_at_ms": 1.0, "value": ["x"]},
    )

    summary = json.loads((await kv("import file -o json")).out)

    assert (summary["keys"], summary["expired"]) == (2, 1)
    assert store.machine.get(b"queue").value == b"now a string"
    assert list(store.machine.collections.get(b"plain").elements) == [b"%d" % number for number in range(2_500)]
    assert store.machine.kind_of(b"old") is None


@pytest.mark.parametrize(
    ("record", "message"),
    [
        pytest.param(
            {"type": "list", "value": ["x"], "more": True}, "the rest of this key is missing", id="last part missing"
        ),
        pytest.param(
            {"type": "list", "value": ["x"], "part": 1},
            "an earlier part of this key is missing",
            id="first part missing",
        ),
        pytest.param({"type": "queue", "value": ["x"]}, '"type" must be one of', id="unknown type"),
        pytest.param({"type": "hash", "value": ["x"]}, "expected a pair", id="field without a value"),
        pytest.param({"value": "x", "ttl": "5m"}, '"ttl" must be a number of seconds', id="ttl with a unit"),
        pytest.param({"value": "x", "ttl": 5, "ttl_ms": 5}, "but not both", id="two ttls"),
        pytest.param({"value": "x", "db": 16}, "the store has no database 16", id="unknown database"),
        pytest.param(
            {"type": "list", "value": ["x"], "ttl_ms": 1.5},
            '"ttl_ms" must be a whole number',
            id="fraction of a millisecond",
        ),
    ],
)
async def test_a_file_with_an_invalid_record_imports_nothing(
    kv, store: MemoryStore, record: dict, message: str
) -> None:
    before = typed_values(store)
    write_lines({"key": "first", "value": "1"}, {"key": "k", **record})
    assert message in (await kv("import file", code=Exit.INVALID)).err
    assert typed_values(store) == before


async def test_key_chunk_with_an_unknown_outcome_is_not_imported_twice(
    kv, store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    restore = AsyncClient.restore
    calls = []

    async def lose_every_other_response(self, parts, **options):
        calls.append(await restore(self, parts, **options))
        if len(calls) % 2:
            raise DeadlineExceeded("no response")
        return calls[-1]

    monkeypatch.setattr(AsyncClient, "restore", lose_every_other_response)
    write_lines({"key": "long", "type": "list", "value": ["x"] * 2_500, "ttl_ms": HOUR_MS})
    await kv("import file")
    assert (len(calls), len(store.machine.collections.get(b"long"))) == (6, 2_500)


async def test_records_keep_their_databases_and_times_to_live(kv, store: MemoryStore) -> None:
    def dumped(db, key, ttl, kind, value):
        return {"db": db, "key": key, "ttl": ttl, "type": kind, "value": value, "size": 1}

    write_lines(
        dumped(0, "color", -1, "string", "red"),
        dumped(2, "color", 7_200, "string", "blue"),
        dumped(3, "cart", 7_200, "hash", {"tea": "2"}),
        dumped(0, "ending", 0, "string", "x"),
        dumped(0, "gone", -2, "none", ""),
        {"key": "seconds", "value": "x", "ttl_seconds": 3_600.5},
        {"key": "ms", "value": "x", "ttl_ms": HOUR_MS},
        {"key": "never", "value": "x", "ttl": 0},
    )

    assert "would merge the databases 0 and 2" in (await kv("import file --database 1", code=Exit.INVALID)).err
    assert "warning" not in (await kv("import file --prefix c/")).err

    hours = {key: ttl for (key, _), (_, ttl) in typed_values(store).items() if b"c/" in key}
    assert hours == {
        b"c/color": None,
        b"__db2__:c/color": 2,
        b"__db3__:c/cart": 2,
        b"c/seconds": 1,
        b"c/ms": 1,
        b"c/never": None,
    }
    assert [store.machine.get(key).value for key in (b"c/color", b"__db2__:c/color")] == [b"red", b"blue"]
    assert (await kv("get __db3__:c/cart")).out == "tea\t2\n"

    write_lines(dumped(40, "color", -1, "string", "green"))
    await kv("import file --database 4")
    assert store.machine.get(b"__db4__:color").value == b"green"


@pytest.mark.parametrize(
    "contents",
    [pytest.param({"value": "x"}, id="string"), pytest.param({"type": "hash", "value": {"a": "b"}}, id="hash")],
)
async def test_every_reply_of_pttl_is_a_valid_ttl_ms(kv, store: MemoryStore, contents: dict) -> None:
    replies = {"p/never": -1, "p/gone": -2, "p/hour": HOUR_MS, "p/year 9999": 250_000_000_000_000}
    write_lines(*({"key": key, "ttl_ms": ttl_ms, **contents} for key, ttl_ms in replies.items()))

    summary = json.loads((await kv("import file -o json")).out)
    assert (summary["expired"], summary["shortened"]) == (1, 1)
    hours = {key: ttl for (key, _), (_, ttl) in typed_values(store, b"p/").items()}
    assert hours == {b"never": None, b"hour": 1, b"year 9999": 36_600 * 24}


async def test_bulk_file_of_cloudflare_is_decoded_and_keeps_its_expiries(kv, store: MemoryStore) -> None:
    in_two_hours = int(time.time()) + 7_200
    records = [
        {"key": "cf/image", "value": "/wA=", "base64": True, "metadata": None},
        {"key": "cf/text", "value": "aGk=", "base64": False, "expiration": None},
        {"key": "cf/ttl", "value": "x", "expiration_ttl": 3_600},
        {"key": "cf/deadline", "value": "aGk=", "value_base64": None, "base64": True, "expiration": in_two_hours},
        {"key": "cf/both", "value": "x", "expiration": in_two_hours, "expiration_ttl": 3_600},
        {"key": "cf/unset", "value": "x", "expiration": 0, "expiration_ttl": 0},
        {"key": "cf/past", "value": "x", "expiration": 1_578_435_000},
    ]
    Path("file").write_text(json.dumps(records, indent=2))

    summary = json.loads((await kv("import file -o json")).out)

    assert summary["expired"] == 1
    hours = {key: ttl for (key, _), (_, ttl) in typed_values(store, b"cf/").items()}
    assert hours == {b"image": None, b"text": None, b"ttl": 1, b"deadline": 2, b"both": 1, b"unset": None}
    values = [store.machine.get(key).value for key in (b"cf/image", b"cf/text", b"cf/deadline")]
    assert values == [b"\xff\x00", b"aGk=", b"hi"]


@pytest.mark.parametrize(
    "members",
    [
        {"base64": True, "value": "not base64"},
        {"base64": "true"},
        {"base64": True, "type": "list", "value": ["aGk="]},
        {"expiration": 3_600},
        {"expiration": 1_900_000_000_000},
        {"expiration": "2030-01-01T00:00:00Z"},
        {"expiration_ttl": "soon"},
        {"expirationTtl": 60},
        {"TTL": 5},
        {"expireat": 1_900_000_000},
        {"isBase64Encoded": True},
        {"encoding": "base64"},
        {"encoding": "base64", "value_base64": None},
        {"base64": "yes"},
        {"pttl": 5_000},
        {"deleted": True},
        {"namespace": "shop"},
        {"metadata": {"width": 1}},
        {"version": 3},
        {"flags": 42},
        {"expires_at": "2030-01-01", "ttl": 3_600},
        {"throttle": 5, "type": "list", "value": ["x"]},
        {"type": "none", "db": 0, "ttl": -1},
    ],
    ids=json.dumps,
)
async def test_file_is_refused_if_a_member_would_be_lost(kv, store: MemoryStore, members: dict) -> None:
    write_lines({"key": "new/first", "value": "x"}, {"key": "new/second", "value": "aGk=", **members})

    refusal = await kv("import file", code=Exit.INVALID)

    assert f'"{next(iter(members))}"' in refusal.err
    assert not typed_values(store, b"new/")


@pytest.mark.parametrize(
    ("members", "hours"),
    [
        ({"ttl": 3_600, "expiration_ttl": 3_600}, 1),
        ({"ttl": -1, "expiration": -1}, None),
        ({"ttl": 0, "expiration_ttl": 3_600}, 1),
        ({"expiration_ttl": ""}, None),
        ({"expiration_ttl": False}, None),
        ({"expiration": "0.00"}, None),
    ],
    ids=json.dumps,
)
async def test_record_whose_expiry_is_clear_is_imported(kv, store: MemoryStore, members: dict, hours) -> None:
    write_lines({"key": "new/key", "value": "x", **members})

    await kv("import file")

    assert [ttl for _, ttl in typed_values(store, b"new/").values()] == [hours]


@pytest.mark.parametrize(
    "leased",
    [
        {"key": "bGVhc2Vk", "value": "MQ==", "create_revision": 2, "mod_revision": 2, "lease": 7},
        {"Key": "leased", "Value": "MQ==", "Flags": 0, "Session": "adf4238a"},
    ],
    ids=["etcd", "Consul"],
)
async def test_key_that_had_a_lease_is_refused_skipped_or_given_a_ttl(kv, store: MemoryStore, leased: dict) -> None:
    write_lines({"key": "plain", "value": "1"}, leased)
    plain = {(b"plain", "string"): (b"1", None)}

    refusal = await kv("import file --prefix a/", code=Exit.INVALID)
    assert ("--skip-leased" in refusal.err, "--ttl" in refusal.err, typed_values(store, b"a/")) == (True, True, {})

    await kv("import file --prefix b/ --skip-leased")
    assert typed_values(store, b"b/") == plain

    assert "1 of them had a lease" in (await kv("import file --prefix c/ --ttl 2h")).err
    assert typed_values(store, b"c/") == plain | {(b"leased", "string"): (b"1", 2)}


async def test_listing_with_a_held_lock_is_refused_and_other_leased_keys_expire(kv, store: MemoryStore) -> None:
    lease = apply(store, commands.grant(HOUR_MS)).revision
    for key in (b"app/nightly/%016x" % lease, b"app/code"):
        apply(store, commands.put(key, b"x", None, None, lease))

    Path("file").write_text((await kv("get app/ --prefix -o json")).out)
    assert "key 'app/nightly/" in (await kv("import file --prefix a/", code=Exit.INVALID)).err

    Path("file").write_text((await kv("get app/code -o json")).out)
    await kv("import file --prefix a/ --ttl 5h")
    await kv("import file --prefix b/ --skip-leased")
    assert (typed_values(store, b"a/"), typed_values(store, b"b/")) == ({(b"app/code", "string"): (b"x", 1)}, {})


async def test_dry_run_compares_all_types_and_deadlines(kv, store: MemoryStore) -> None:
    fill(store, KeyPart(b"long", "list", [b"%d" % number for number in range(2_500)]))
    await kv("export file")
    assert "0 to add, 0 to change, 0 to delete, 8 unchanged" in (await kv("import file --dry-run")).err

    await kv("delete tags --all-types")
    await kv("put session ada")
    run(store, steps.Remove((b"ranking",), steps.SORTED_SET, (b"ada",)))
    before = typed_values(store)
    assert (await kv("import file --dry-run")).out == "add\ttags\nchange\tranking\nchange\tsession\n"
    assert typed_values(store) == before


ETCD_RECORD = {"key": base64.b64encode(b"/config/7").decode(), "value": "MQ==", "create_revision": 2, "mod_revision": 2}
LIST_RECORD = {"key": "/config/7", "type": "list", "value": ["a"]}


@pytest.mark.parametrize(
    ("record", "code"),
    [
        pytest.param(ETCD_RECORD | {"value": "eHh4" * 400_000}, Exit.INVALID, id="too large"),
        pytest.param(ETCD_RECORD | {"lease": 5}, Exit.OK, id="leased"),
        pytest.param(ETCD_RECORD | {"value": "?"}, Exit.INVALID, id="invalid value"),
        pytest.param({"Key": "/config/7", "Flags": 0, "Value": "?"}, Exit.INVALID, id="invalid value of Consul"),
        pytest.param(LIST_RECORD | {"ttl": "soon"}, Exit.INVALID, id="invalid time to live"),
        pytest.param(LIST_RECORD | {"part": 1}, Exit.INVALID, id="first part missing"),
        pytest.param(LIST_RECORD | {"more": True}, Exit.INVALID, id="last part missing"),
    ],
)
async def test_import_names_the_key_of_a_skipped_record(kv, record: dict, code: int) -> None:
    write_lines({"kvs": [{"key": "first", "value": "1"}, record]})

    out, messages = await kv("import file --skip-leased --prefix copy -o json", code=code)

    assert "file:1: key '/config/7': " in messages
    (problem,) = json.loads(out)["skipped" if code == Exit.OK else "failed"]
    assert (problem["where"], problem["key"]) == ("file:1", "/config/7")


async def test_counts_of_a_stream_beyond_64_bits_are_capped_in_replies_and_exports(kv, monkeypatch) -> None:
    largest = 2**63 - 1
    async with TextRedisFixture() as server, serving(server.store) as client:
        monkeypatch.setenv("KV_ENDPOINTS", client.endpoints[0])
        redis = await server.connect()
        await redis.pipeline(f"XADD s 1 f v; XGROUP CREATE s g 0 ENTRIESREAD {largest}")
        await redis.pipeline(f"XREADGROUP GROUP g c STREAMS s >; XCLAIM s g c 0 1 RETRYCOUNT {largest} IDLE 60000")

        (event,) = await client.consume("s", "g", "c", idle_s=1)
        await kv("export file")
        await kv("import file --prefix copy/")

        assert event.deliveries == largest
        for command, count in {
            "XPENDING s g - + 1": 1,
            "XPENDING copy/s g - + 1": 1,
            "XINFO GROUPS s": 1,
            "XINFO STREAM s FULL": 3,
        }.items():
            assert str(await redis(command)).count(f" {largest}") == count, command

        # Capping the state would change its digest.
        group = server.store.machine.streams.get(b"s").groups[b"g"]
        ((_, _, deliveries),) = group.pending.values()
        assert deliveries == group.read == largest + 1


@pytest.mark.parametrize(
    ("head", "kind"),
    [
        pytest.param(b"REDIS0010\xfa\tredis-ver\x067.0.15\xfa\x08aof-base\xc0\x00", "RDB file", id="rdb"),
        pytest.param(b"VALKEY080\xfa\nvalkey-ver", "RDB file", id="valkey"),
        pytest.param(b"REDIS0010\xfa\x08aof-base\xc0\x01", "append-only file", id="aof base"),
        pytest.param(b"#TS:1700000000\r\n*2\r\n$6\r\nSELECT\r\n", "append-only file", id="aof"),
        pytest.param(b"file appendonly.aof.1.base.rdb seq 1 type b\n", "append-only file", id="aof manifest"),
        pytest.param(bytes(16) + b"\xed\xda\x0c\xed", "snapshot of etcd", id="etcd"),
    ],
)
async def test_data_files_of_other_stores_are_recognized(kv, head: bytes, kind: str) -> None:
    Path("file").write_bytes(head)
    for line in ("import file", "snapshot verify file", "snapshot restore file --data-dir new"):
        _, err = await kv(line, code=Exit.INVALID)
        assert (kind in err, "'Backup files' in docs/guides/moving.md" in err, "--port" in err) == (True, True, False)


@pytest.mark.parametrize(
    "line",
    [
        "import redis+sentinel://ada:hunter2@old",
        "import valkey://ada:12/hunter2@old",
        "import --tree redis://:hun@ter2/x@old",
        "import - redis://ada@example.org:hunter2@old",
        "snapshot verify redis://old?password=hunter2",
    ],
)
async def test_no_message_shows_the_password_of_a_url(kv, line: str) -> None:
    assert "ter2" not in (await kv(line, code=Exit.USAGE)).err
