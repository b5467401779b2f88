"""`kv get`, `export`, `import`, `delete`, `du` and `snapshot` with keys of all types."""

import asyncio
import base64
import json
import shlex
import shutil
import subprocess
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import msgpack
import pytest

from kvcli import limits as cli_limits
from kvcli import main
from kvcli.exit_codes import Exit
from kvcli.transfer import verification
from kvcli.transfer.fingerprints import stored_fingerprints
from kvcli.transfer.records import decode_item
from kvcli.transfer.redis_source import parse_url
from kvcluster.topology import free_ports
from kvstore import limits
from kvstore.client import AsyncClient, KeyPart
from kvstore.errors import DeadlineExceeded, Forbidden
from kvstore.etcd.records import LEASES_FROM
from kvstore.model import commands, steps
from kvstore.model.dumps import StreamEvent
from kvstore.model.features import FEATURE_LEVEL, LEVEL
from kvstore.model.membership import Configuration, Member
from kvstore.model.settings import CHANGES_MAX, default_settings
from kvstore.redis import RedisServer
from kvstore.redis.client import RedisClient
from kvstore.storage.disk import OsDisk
from kvstore.storage.snapshots import SnapshotStore
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.memory_store import MemoryStore
from tests.support.servers.redis_server import TextRedisFixture
from tests.support.store.keyspace import apply, contents, fill, new_store, run, serving

HOUR_MS = 3_600_000
KEYS = [
    KeyPart(b"plain", "string", [b"1"]),
    KeyPart(b"session", "string", [b"ada"], ttl_ms=10 * HOUR_MS),
    KeyPart(b"queue", "list", [b"a", b"\xff\n"]),
    KeyPart(b"user", "hash", [(b"name", b"ada")], ttl_ms=10 * HOUR_MS),
    KeyPart(b"tags", "set", [b"x"]),
    KeyPart(b"ranking", "zset", [(b"ada", 1.5), (b"bob", 2.0)]),
    KeyPart(b"events", "stream", [StreamEvent("1-1", ((b"f", b"v"),))]),
]


class Printed(NamedTuple):
    out: str
    err: str


@pytest.fixture
def store() -> MemoryStore:
    store = new_store()
    fill(store, *KEYS)
    return store


@pytest.fixture
async def kv(store: MemoryStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]):
    """Runs a command in a thread, checks its exit code, and returns its output and its messages."""

    async def kv(line: str, code: int = Exit.OK) -> Printed:
        exit_code = await asyncio.to_thread(main.run, shlex.split(line))
        out, err = capfd.readouterr()
        assert exit_code == code, (out, err)
        return Printed(out, err)

    async with serving(store) as client:
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("KV_ENDPOINTS", client.endpoints[0])
        monkeypatch.setenv("KV_TIMEOUT", "60")
        monkeypatch.delenv("KV_OUTPUT", raising=False)
        monkeypatch.delenv("REDISCLI_AUTH", raising=False)
        yield kv


def typed_values(store: MemoryStore, prefix: bytes = b"") -> dict:
    """The contents and the time to live in hours of each key under `prefix`. The prefix is removed from the keys."""
    return {
        (name.removeprefix(prefix), kind): (value, ttl and round(ttl / HOUR_MS))
        for (name, kind), (value, ttl) in contents(store.machine).items()
        if name.startswith(prefix)
    }


def write_lines(*records: dict) -> None:
    Path("file").write_text("".join(json.dumps(record) + "\n" for record in records))


def backup_of(frames, directory: Path) -> bytes:
    snapshots = SnapshotStore(OsDisk(), str(directory / "snapshots"))
    writer = snapshots.writer(9, 1, Configuration(1, (Member("n1", "127.0.0.1:1", "", True, "a1"),)))
    for frame in frames:
        writer.add(frame)
    writer.commit()
    return Path(snapshots.latest().path).read_bytes()


async def test_get_shows_type_size_and_contents(kv) -> None:
    assert await kv("get queue") == ("a\n\\xff\\n\n", "kv: 'queue' is a list of 2 elements, 1.4 KiB\n")

    out, err = await kv("get user")
    assert out == "name\tada\n"
    assert err.startswith("kv: 'user' is a hash of 1 field, ")
    assert err.endswith("expires in 10h\n")

    assert [(await kv(f"get {key}")).out for key in ("ranking", "events")] == ["ada\t1.5\nbob\t2\n", "1-1\tf=v\n"]
    assert "has no history" in (await kv("get queue --revision 1", code=Exit.ABSENT)).err
    assert "does not exist" in (await kv("get absent", code=Exit.ABSENT)).err


async def test_listing_strings_mentions_keys_of_other_types(kv) -> None:
    out, err = await kv("get '' --prefix --keys-only")
    assert (out, "4 collections and 1 stream" in err) == ("plain\nsession\n", True)

    out, _ = await kv("get '' --prefix --all-types --limit 3")
    assert [line.split("\t")[:3] for line in out.splitlines()] == [
        ["events", "stream", "1"],
        ["plain", "string", "1"],
        ["queue", "list", "2"],
    ]
    assert await kv("get '' --prefix --all-types --count-only") == ("7\n", "")


@pytest.mark.parametrize("first_lease", [0, LEASES_FROM], ids=["kv", "etcd"])
async def test_export_contains_all_keys_except_held_locks(kv, store: MemoryStore, first_lease: int) -> None:
    apply(store, commands.put(b"leased", b"x", None, None, 0, 5 * HOUR_MS))
    expected = typed_values(store)
    lease = apply(store, commands.grant(HOUR_MS)).revision
    apply(store, commands.put(b"nightly/%016x" % (first_lease + lease), b"", None, None, lease))

    assert "left out 1 key of held locks or elections, such as 'nightly/" in (await kv("export --strict file")).err
    await kv("import file --prefix copy/")
    assert typed_values(store, b"copy/") == expected


@pytest.mark.parametrize("value", [b"ada", b""])
@pytest.mark.parametrize("command", ["export", "get '' --prefix --all-types -o json"])
async def test_key_that_is_numbered_like_its_lease_is_no_lock(kv, store: MemoryStore, command: str, value) -> None:
    lease = apply(store, commands.grant(HOUR_MS)).revision
    apply(store, commands.put(b"session/%x" % lease, value, None, None, lease))

    out, err = await kv(command)
    assert (f'"session/{lease:x}"' in out, err) == (True, "")


async def test_importers_that_know_only_strings_refuse_the_new_records(kv) -> None:
    records = [json.loads(line) for line in (await kv("export")).out.splitlines()]
    assert {"key": "plain", "value": "1"} in records
    for record in records:
        for file_format in () if record["key"] == "plain" else (None, "ndjson", "etcd", "consul"):
            with pytest.raises(ValueError, match=r"must be a string|not base64"):
                decode_item(record, file_format)


@pytest.mark.parametrize("options", ["--format env", "--strings-only --strict"])
@pytest.mark.parametrize(("prefix", "cause"), [("e", "'events' is a stream"), ("s", "'session' has a time to live")])
async def test_export_fails_at_a_key_that_its_format_cannot_hold(kv, options: str, prefix: str, cause: str) -> None:
    assert cause in (await kv(f"export {options} --prefix {prefix} file", code=Exit.INVALID)).err
    assert not Path("file").exists()


async def test_failed_export_of_variables_prints_none(kv, store: MemoryStore) -> None:
    fill(store, KeyPart(b"a", "string", [b"1"]))
    out, err = await kv("export --format env", code=Exit.INVALID)
    assert (out, "use --strings-only" in err) == ("", True)


@pytest.mark.parametrize(("form", "line"), [("env", "plain=1"), ("ndjson", '{"key": "plain", "value": "1"}')])
async def test_strings_only_leaves_out_other_types_and_keys_that_expire(kv, store: MemoryStore, form, line) -> None:
    apply(store, commands.put(b"leased", b"x", None, None, 0, HOUR_MS))

    out, err = await kv(f"export --strings-only --format {form}")

    assert out == line + "\n"
    assert "left out 1 stream, 1 list, 1 zset, 1 set and 1 hash" in err
    assert "left out 2 strings with a time to live" in err


@pytest.mark.parametrize("name", ["config/", "config/."])
async def test_name_of_a_directory_never_replaces_a_file(kv, name: str) -> None:
    Path("config").write_text("precious")

    assert "use --prefix" in (await kv(f"export {name}", code=Exit.USAGE)).err
    assert "directory" in (await kv(f"snapshot save {name}", code=Exit.INTERNAL)).err
    assert Path("config").read_text() == "precious"


@pytest.mark.parametrize(("form", "line"), [("env", "PORT=1"), ("ndjson", '{"key": "PORT", "value": "1"}')])
async def test_export_writes_no_key_without_a_name(kv, store: MemoryStore, form: str, line: str) -> None:
    fill(store, KeyPart(b"app/", "string", [b""]), KeyPart(b"app/PORT", "string", [b"1"]))
    command = f"export --strip-prefix app/ --format {form}"
    assert await kv(command) == (line + "\n", "kv: left out 1 empty folder entry, 'app/'\n")

    await kv("put app/ value")
    assert "'app/' would have no name" in (await kv(command, code=Exit.INVALID)).err


@pytest.mark.parametrize("read", ["session", "session --level all", "'' --prefix", "'' --prefix --level one"])
async def test_json_of_get_keeps_a_deadline(kv, store: MemoryStore, read: str) -> None:
    Path("file").write_text((await kv(f"get {read} -o json")).out)
    await kv("import file --prefix copy/")

    copied = typed_values(store, b"copy/")
    assert copied.pop((b"session", "string")) == (b"ada", 10)
    assert all(ttl is None for _, ttl in copied.values())


async def test_key_that_expires_while_it_is_read_does_not_return(kv, store: MemoryStore, monkeypatch) -> None:
    list_keys = AsyncClient.list_keys

    def list_after_expiry(self, *arguments, **options):
        apply(store, commands.delete(b"session"))
        return list_keys(self, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "list_keys", list_after_expiry)
    Path("file").write_text((await kv("get session -o json")).out)
    assert json.loads((await kv("import file -o json")).out)["expired"] == 1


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


async def test_delete_reports_other_types_and_all_types_flag_deletes_them(
    kv, store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "DELETE_PART_KEYS_MAX", 2)
    assert "'queue' is a list; --all-types deletes it" in (await kv("delete queue", code=Exit.ABSENT)).err
    assert await kv("delete queue --all-types") == ("1 key removed\n", "")
    await kv("delete queue --all-types", code=Exit.ABSENT)

    assert "holds 2 collections" in (await kv("delete --start s", code=Exit.USAGE)).err
    assert (await kv("delete --start s --strings-only")).out.startswith("1 key removed")

    fill(store, KeyPart(b"second", "string", [b"2"]))
    store.machine._contents.settings[CHANGES_MAX] = 1
    assert "use --all-types" in (await kv("delete --prefix '' --strings-only --yes", code=Exit.INVALID)).err
    assert (await kv("delete --prefix '' --all-types --dry-run")).out == "6 keys would be removed\n"
    assert await kv("delete --prefix '' --all-types --yes") == ("6 keys removed\n", "")
    assert contents(store.machine) == {}


async def test_du_shows_databases_prefixes_and_the_largest_keys(kv, store: MemoryStore) -> None:
    fill(store, KeyPart(b"__db1__:celery:queue", "list", [bytes(1 << 20)]))
    rows = [line.split() for line in (await kv("du --limit 1")).out.splitlines()]
    assert rows[0] == ["8", "keys,", "1.0", "MiB"]
    assert ["1", "1", "1.0", "MiB", "99%"] in rows
    assert ["__db1__:celery:*", "1", "1.0", "MiB", "99%"] in rows
    assert rows[-1] == ["__db1__:celery:queue", "list", "1", "1.0", "MiB", "-"]

    usage = json.loads((await kv("du -o json")).out)
    assert usage["memory_bytes"] == store.machine.data_bytes + store.machine.uncounted_bytes

    await kv("settings set db1_bytes_max 8MiB")
    assert ["1", "1", "1.0", "MiB", "99%", "8.0", "MiB"] in [line.split() for line in (await kv("du")).out.splitlines()]


async def test_du_at_level_one_says_that_it_omits_pending_writes(kv) -> None:
    before = await kv("du")
    assert before.err == ""

    await kv("put pending v --level one --ttl 30")
    printed = await kv("du --level one")
    assert printed.out.splitlines()[0] == before.out.splitlines()[0]
    assert "pending writes at level one are not counted" in printed.err


async def test_backup_counts_keys_of_all_types_and_they_can_be_extracted(
    kv, store: MemoryStore, tmp_path: Path
) -> None:
    store.advance_log_time(4_000_000_000_000)  # the backup's deadlines lie in the future
    store.backup_bytes = backup_of(store.machine.snapshot(), tmp_path)
    expected = typed_values(store)

    for command in ("save", "verify"):
        assert "7 keys (2 strings, 4 collections and 1 stream)" in (await kv(f"snapshot {command} backup")).out
    assert (await kv("snapshot get backup ranking")).out == "ada\t1.5\nbob\t2\n"
    assert "4 collections and 1 stream" in (await kv("snapshot get backup '' --prefix")).err
    deadline = json.loads((await kv("snapshot get backup session --prefix --all-types -o json")).out)["expires_at_ms"]
    for read in ("session", "session --prefix"):
        assert f'"expires_at_ms": {deadline}' in (await kv(f"snapshot get backup {read} -o json")).out

    Path("file").write_text((await kv("snapshot get backup '' --prefix --all-types -o json")).out)
    await kv("import file --prefix copy/")
    assert {key: (value, bool(ttl)) for key, (value, ttl) in typed_values(store, b"copy/").items()} == {
        key: (value, bool(ttl)) for key, (value, ttl) in expected.items()
    }


@pytest.mark.parametrize(
    ("change", "newer"),
    [
        pytest.param({"format": 99}, True, id="newer format"),
        pytest.param({"vectors": 1, "settings": {FEATURE_LEVEL: LEVEL + 1}}, True, id="unknown field at a newer level"),
        pytest.param({"settings": default_settings() | {FEATURE_LEVEL: LEVEL + 1}}, True, id="newer level"),
        pytest.param({"vectors": 1}, False, id="unknown field"),
    ],
)
async def test_a_backup_of_a_newer_cluster_is_saved_without_verification(
    kv, store: MemoryStore, tmp_path: Path, change: dict, newer: bool
) -> None:
    first, *rest = store.machine.snapshot()
    kind, header = msgpack.unpackb(first)
    store.backup_bytes = backup_of([msgpack.packb((kind, header | change)), *rest], tmp_path)

    _, err = await kv("snapshot save backup", code=Exit.OK if newer else 7)
    assert Path("backup").exists() == newer
    if newer:
        assert "saved but not verified. The cluster is newer than this kv" in err
        assert Path("backup").read_bytes() == store.backup_bytes
        assert "A newer version of kvstore has written" in (await kv("snapshot verify backup", code=Exit.INVALID)).err
        store.backup_bytes = store.backup_bytes[:-9]
        assert "cannot be used" in (await kv("snapshot save backup", code=Exit.INVALID)).err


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


# -- from Redis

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


async def test_deleting_extra_keys_spares_what_flushdb_spares(kv, store: MemoryStore, redis: str) -> None:
    spared = [b"__protected__/app/config/", b"app/config/a", b"apple", b"__db2__:app/a"]
    fill(store, *(KeyPart(key, "string", [b""]) for key in [*spared, b"app/stale"]))
    apply(store, commands.put(b"app/lock", b"", None, None, apply(store, commands.grant(10_000)).revision))

    await kv(f"import redis://{redis}/1 --database 0 --prefix app/ --delete-extra")
    assert [key for key in [*spared, b"app/lock", b"app/stale"] if not store.machine.get(key)] == [b"app/stale"]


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


@pytest.mark.parametrize(
    "mistake",
    [
        commands.delete(b"session"),
        commands.delete_range(b"s", b"t"),
        commands.put(b"session", b"eve"),
        commands.put(b"unrelated", b""),
    ],
    ids=["delete", "range", "overwrite", "unchanged"],
)
@pytest.mark.parametrize("read", ["session", "s --prefix"])
async def test_key_restored_from_the_history_keeps_its_deadline(kv, store, mistake, read) -> None:
    revision = store.machine.revision
    apply(store, mistake)

    Path("file").write_text((await kv(f"get {read} --revision {revision} -o json")).out)
    await kv("import file --prefix restored/")

    assert typed_values(store, b"restored/") == {(b"session", "string"): (b"ada", 10)}


async def test_key_restored_from_the_history_does_not_take_a_later_deadline(kv, store) -> None:
    revision = store.machine.revision
    fill(store, KeyPart(b"plain", "string", [b"2"], ttl_ms=HOUR_MS))

    assert "expires_at_ms" not in (await kv(f"get plain --revision {revision} -o json")).out


@pytest.mark.parametrize("read", ["{key}", "{key} --revision {revision}", "z --prefix"])
async def test_longest_key_is_read_with_its_deadline(kv, store, read) -> None:
    key = "z" * limits.KEY_BYTES_MAX
    fill(store, KeyPart(b"z", "string", [b"1"]), KeyPart(key.encode(), "string", [b"2"], ttl_ms=HOUR_MS))

    printed = await kv(f"get {read.format(key=key, revision=store.machine.revision)} -o json")
    assert printed.out.count("expires_at_ms") == 1


@pytest.mark.parametrize("byte", [b"z", b"\xff"])
async def test_longest_key_is_compared_with_its_source(store, byte) -> None:
    key = byte * limits.KEY_BYTES_MAX
    fill(store, KeyPart(key, "string", [b"1"]))

    async with serving(store) as client:
        for keys in ({key}, {b"plain", key}):
            assert (await stored_fingerprints(client, keys)).keys() == keys
