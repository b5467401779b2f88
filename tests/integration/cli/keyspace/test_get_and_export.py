"""`kv get` and `export` with keys of all types."""

import asyncio
import contextlib
import itertools
import json
import os
import shlex
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from kvcli import main
from kvcli.exit_codes import Exit
from kvcli.transfer.records import decode_item
from kvstore import limits
from kvstore.client import AsyncClient, KeyPart
from kvstore.errors import NoQuorum
from kvstore.etcd.records import LEASES_FROM
from kvstore.model import commands
from tests.support.cli.keyspace import HOUR_MS, typed_values
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.keyspace import apply, fill, serving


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


@pytest.mark.parametrize("form", ["ndjson", "json"])
async def test_strings_only_exports_every_string_with_its_deadline(kv, store: MemoryStore, form: str) -> None:
    apply(store, commands.put(b"leased", b"x", None, None, 0, HOUR_MS))
    expected = {(key, kind): value for (key, kind), value in typed_values(store).items() if kind == "string"}

    _, err = await kv(f"export --strings-only --format {form} file")
    await kv("import file --prefix copy/")

    assert err == "kv: left out 1 stream, 1 list, 1 zset, 1 set and 1 hash\nkv: exported 3 keys to file\n"
    assert typed_values(store, b"copy/") == expected


async def test_strings_only_writes_every_value_as_text(kv) -> None:
    plain, expiring = map(json.loads, (await kv("export --strings-only")).out.splitlines())

    assert plain == {"key": "plain", "value": "1"}
    assert expiring == {"key": "session", "expires_at_ms": expiring["expires_at_ms"], "value": "ada"}


async def test_strings_only_leaves_keys_that_expire_out_of_variables(kv, store: MemoryStore) -> None:
    apply(store, commands.put(b"leased", b"x", None, None, 0, HOUR_MS))

    out, err = await kv("export --strings-only --format env")

    assert out == "plain=1\n"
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


async def test_export_has_all_text_as_value(kv, store: MemoryStore) -> None:
    texts = {"a": "dXNlcjpwYXNz", "b": "aGk=", "c2hvcC9ob3N0": "ZGIx", "d": "\n" * 200}
    fill(store, *(KeyPart(b"text/" + key.encode(), "string", [value.encode()]) for key, value in texts.items()))

    await kv("export file --strip-prefix text/")
    await kv("import file --prefix copy/")

    assert {item["key"]: item.get("value") for item in map(json.loads, Path("file").read_text().splitlines())} == texts
    assert typed_values(store, b"copy/") == typed_values(store, b"text/")


def after_each_page(monkeypatch: pytest.MonkeyPatch, path: str, action: Callable[[], object]) -> None:
    """Makes pages hold two keys, and calls `action` after each response from `path`."""
    send = AsyncClient._send

    async def send_and_act(self, request, timeout_s, **options):
        reply = await send(self, request, timeout_s, **options)
        if request.path == path:
            action()
        return reply

    for name in ("DUMP_ELEMENTS_MAX", "RANGE_LIMIT_DEFAULT"):
        monkeypatch.setattr(limits, name, 2)
    monkeypatch.setattr(AsyncClient, "_send", send_and_act)


LISTS = {
    "export": "/v1/dump",
    "export --format json": "/v1/dump",
    "get '' --prefix --all-types -o json": "/v1/dump",
    "get '' --prefix -o json": "/v1/kv",
}


@pytest.mark.parametrize("command", LISTS)
async def test_copy_of_a_changing_store_has_its_strings_of_one_revision(kv, store, monkeypatch, command) -> None:
    def move() -> None:
        apply(store, commands.delete(b"todo"))
        apply(store, commands.put(b"done", b"order"))

    apply(store, commands.put(b"todo", b"order"))
    apply(store, commands.put(b"with ttl", b"x", ttl_ms=5 * HOUR_MS))
    expected = {name: value for name, value in typed_values(store).items() if name[1] == "string"}

    with monkeypatch.context() as patches:
        after_each_page(patches, LISTS[command], move)
        Path("file").write_text((await kv(command)).out)
    await kv("import file --prefix copy/")

    assert {name: value for name, value in typed_values(store, b"copy/").items() if name[1] == "string"} == expected


@pytest.mark.parametrize("pages", [0, 1, 2])
@pytest.mark.parametrize("command", LISTS)
async def test_output_that_is_cut_off_deletes_nothing(kv, store, monkeypatch, command, pages) -> None:
    def fail_in_time() -> None:
        if next(responses) >= pages:
            raise NoQuorum("the source has died", read=True)

    responses = itertools.count()
    fill(store, *(KeyPart(b"copy/%d" % number, "string", [b"x"]) for number in range(4)))
    before = typed_values(store).keys()

    with monkeypatch.context() as patches:
        after_each_page(patches, LISTS[command], fail_in_time)
        Path("file").write_text((await kv(command, NoQuorum.exit_code)).out)
    code = await asyncio.to_thread(main.run, ["import", "file", "--prefix", "target/", "--delete-extra"])

    assert (code != Exit.OK, typed_values(store).keys()) == (True, before)


async def test_list_of_keys_that_is_cut_off_is_not_json(kv, monkeypatch) -> None:
    def fail_at_the_second() -> None:
        if next(responses):
            raise NoQuorum("the source has died", read=True)

    responses = itertools.count()
    after_each_page(monkeypatch, "/v1/keys", fail_at_the_second)

    whole, cut = (await kv("get '' --prefix --all-types --keys-only -o json", NoQuorum.exit_code)).out.splitlines()

    assert json.loads(whole)["key"] == "events"
    with pytest.raises(json.JSONDecodeError):
        json.loads(cut)


@pytest.mark.parametrize("command", ["export", "get '' --prefix", "get '' --prefix --all-types -o json"])
async def test_all_pages_are_read_while_the_reader_of_the_pipe_waits(store, monkeypatch, command) -> None:
    async def send_and_count(self, request, timeout_s, **options):
        reply = await send(self, request, timeout_s, **options)
        if b"last value" in reply.body:
            has_read_all.set()
        return reply

    send = AsyncClient._send
    has_read_all = threading.Event()
    monkeypatch.setattr(AsyncClient, "_send", send_and_count)
    for name in ("DUMP_ELEMENTS_MAX", "RANGE_LIMIT_DEFAULT"):
        monkeypatch.setattr(limits, name, 2)
    fill(store, *(KeyPart(b"%d" % number, "string", [b"~" * 100_000]) for number in range(10)))
    fill(store, KeyPart(b"z", "string", [b"last value"]))

    def run(endpoint: str) -> int:
        with open(write_end, "w") as pipe, contextlib.redirect_stdout(pipe):
            return main.run([*shlex.split(command), "--endpoints", endpoint, "--timeout", "60"])

    def read_late() -> tuple[bool, int]:
        with open(read_end) as pipe:
            return has_read_all.wait(60), pipe.read().count("~")

    read_end, write_end = os.pipe()
    async with serving(store) as client:
        results = await asyncio.gather(asyncio.to_thread(run, client.endpoints[0]), asyncio.to_thread(read_late))

    assert results == [Exit.OK, (True, 1_000_000)]


async def test_keys_only_transfers_values_only_for_their_sizes_in_a_table(kv, monkeypatch) -> None:
    async def send_and_keep(self, request, timeout_s, **options):
        reply = await send(self, request, timeout_s, **options)
        bodies.append(reply.body)
        return reply

    send = AsyncClient._send
    bodies: list[bytes] = []
    monkeypatch.setattr(AsyncClient, "_send", send_and_keep)

    assert (await kv("get session --prefix --keys-only")).out == "session\n"
    assert b"ada" not in b"".join(bodies)
    assert (await kv("get session --prefix --keys-only -o table")).out.split().count("3") == 1
