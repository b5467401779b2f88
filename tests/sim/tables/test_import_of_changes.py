"""`kv import` writes only what differs, and two imports act as if one came after the other."""

import asyncio
import json
import time
from itertools import product
from pathlib import Path
from unittest.mock import call

import pytest

from kvcli.exit_codes import Exit
from kvstore import limits
from kvstore.client import AsyncClient, KeyPart, txn
from kvstore.model.features import UNCHANGED_COMPARISON
from tests.support.table_store import PASSWORD, TableStore

MIRROR = "--prefix app/ --delete-extra"


@pytest.fixture
def store(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with TableStore(**getattr(request, "param", {})) as store:
        yield store


before_the_upgrade = pytest.mark.parametrize("store", [{"feature_level": UNCHANGED_COMPARISON - 1}], indirect=True)


def machine(store):
    return store.cluster.node(store.leader).machine


def written_since(store, revision):
    return [key for key in store.values() if machine(store).get(key.encode()).mod_revision > revision]


def imported(store, source, options=""):
    return store.run(f"kv import - {options} <<< {json.dumps(source)}")


def save_tree(files):
    for name, text in files.items():
        Path("tree", name).parent.mkdir(parents=True, exist_ok=True)
        Path("tree", name).write_text(text)


def before_transactions(monkeypatch, rival, times=1):
    """Lets `await rival(client)` overtake the next transactions of an import. Returns the list of those."""
    send = AsyncClient.txn
    sent = []

    async def send_after_rival(client, compare=(), then=(), **options):
        if options:  # the rival's own transactions have none
            sent.append(then)
            if len(sent) <= times:
                await rival(client)
        return await send(client, compare, then, **options)

    monkeypatch.setattr(AsyncClient, "txn", send_after_rival)
    return sent


def log_in(store, monkeypatch, *grants):
    monkeypatch.setenv("KV_NEW_PASSWORD", PASSWORD)
    for command in ("role add r", *(f"role grant r {each}" for each in grants), "user add u", "user grant u r"):
        assert store.run(f"kv {command}").exit_code == Exit.OK
    assert store.run("kv auth enable").exit_code == Exit.OK
    monkeypatch.setenv("KV_USER", "u")
    monkeypatch.setenv("KV_PASSWORD", PASSWORD)


@pytest.mark.parametrize("options", ["--prefix app/", MIRROR])
def test_only_differences_are_written_and_an_unchanged_source_makes_no_revision(store, options):
    settings = {"same": "1", "long": "x" * 100, "other": "y" * 100, "empty": ""}
    imported(store, settings, options)

    unchanged = imported(store, settings, options)
    assert (unchanged.exit_code, machine(store).revision) == (Exit.OK, 1)
    assert unchanged.messages == "kv: nothing was written: 4 keys are unchanged\n"

    settings |= {"other": "y" * 99 + "z", "new": ""}
    planned = json.loads(imported(store, settings, f"{options} --dry-run -o json").output)
    assert planned == {"added": ["app/new"], "changed": ["app/other"], "deleted": [], "unchanged": 3}
    summary = json.loads(imported(store, settings, f"{options} -o json").output)
    assert (summary["keys"], summary["unchanged"], summary["revision"]) == (2, 3, 2)
    assert written_since(store, 1) == ["app/new", "app/other"]


@pytest.mark.parametrize("count", [1_100, pytest.param(10_000, marks=pytest.mark.long)])
def test_bound_of_a_transaction_is_on_the_changes(store, count):
    settings = {f"k{number:05}": "old" for number in range(count)}
    imported(store, settings, "--prefix app/")
    before = machine(store).revision

    del settings["k00001"]
    settings |= {"k00002": "new", "z": "new"}
    assert imported(store, settings, MIRROR).exit_code == Exit.OK
    assert imported(store, settings | {"k00003": "new"}, "--prefix app/").exit_code == Exit.OK
    assert (machine(store).revision, len(store.keys())) == (before + 2, count)
    assert written_since(store, before) == ["app/k00002", "app/k00003", "app/z"]

    settings |= {f"k{number:05}": "newer" for number in range(3, 3 + limits.LARGE_TXN_OPS_MAX)}
    assert (imported(store, settings, MIRROR).exit_code, machine(store).revision) == (Exit.INVALID, before + 2)
    summary = json.loads(imported(store, settings, "--prefix app/ -o json").output)
    assert (summary["keys"], summary["unchanged"], summary["revision"]) == (1_024, count - 1_024, None)
    assert len(written_since(store, before + 2)) == 1_024


@pytest.mark.parametrize(("count", "is_atomic"), [(3, True), (4, False)])
def test_changes_go_key_by_key_if_the_comparison_cannot_name_all_keys(store, monkeypatch, count, is_atomic):
    settings = {f"k{number}": "old" for number in range(count)}
    imported(store, settings)
    monkeypatch.setattr(limits, "UNCHANGED_KEYS_MAX", 3)

    done = imported(store, settings | {"k0": "new", "k1": "new"})

    assert (written_since(store, 1), "compares at most 3 keys" not in done.messages) == (["k0", "k1"], is_atomic)


def test_comparison_reads_at_quorum_whatever_the_default_level(store, monkeypatch):
    records = [{"key": "a", "value": "1"}, {"key": "b", "value": "1"}, {"key": "c", "type": "set", "value": ["x"]}]
    imported(store, records, "--prefix app/")
    monkeypatch.setenv("KV_LEVEL", "one")

    assert "3 keys are unchanged" in imported(store, records, MIRROR).messages
    assert [request for request in store.wiretap.requests if "level=one" in request] == []


def test_other_types_are_written_only_if_they_differ(store):
    records = [{"key": "a", "value": "1"}, {"key": "queue", "type": "list", "value": ["x"]}]
    imported(store, records, "--prefix app/")
    store.run(call.put("app/old", "1"))

    summary = json.loads(imported(store, records, f"{MIRROR} -o json").output)

    assert (summary["keys"], summary["unchanged"], store.keys()) == (0, 2, ["app/a", "app/queue"])


def test_comparison_does_not_read_the_keys_between_those_of_the_source(store):
    imported(store, {f"m{number}": "1" for number in range(100)} | {"a": "1", "z": "1"})

    assert "2 keys are unchanged" in imported(store, {"a": "1", "z": "1"}).messages

    targets = [request.split()[1] for request in store.wiretap.requests if request.startswith("GET")]
    assert [target for target in targets if "start=" in target and "limit=0" not in target] == [targets[0]]
    assert "count_only=true" in targets[0]


@pytest.mark.parametrize(
    ("grants", "written"),
    [
        (["write --prefix app/"], ["app/a", "app/b"]),
        (["read,write --only app/a", "read,write --only app/b"], ["app/b"]),
    ],
    ids=["may not read", "may read only these keys"],
)
def test_user_writes_every_key_only_without_the_permission_to_read_them(store, monkeypatch, grants, written):
    imported(store, {"a": "1", "b": "1"}, "--prefix app/")
    log_in(store, monkeypatch, *grants)
    before = machine(store).revision

    assert imported(store, {"a": "1", "b": "2"}, "--prefix app/").exit_code == Exit.OK
    assert (written_since(store, before), machine(store).revision) == (written, before + 1)

    assert imported(store, {"a": "1", "b": "2"}, "--prefix app/").exit_code == Exit.OK
    assert imported(store, {"a": "1"}, MIRROR).exit_code == Exit.NOT_ALLOWED


@pytest.mark.parametrize(
    ("stored_ttl", "ttl", "is_written"),
    [(None, 86_400, True), (86_400, None, True), (86_400, 86_400, False), (86_400, 86_300, True), (50, 20, True)],
)
def test_equal_value_is_written_if_its_time_to_live_differs(store, stored_ttl, ttl, is_written):
    store.run(call.txn(then=[txn.Put("a", "1", ttl=stored_ttl), txn.Put("b", "1")]))

    imported(store, [{"key": "a", "value": "1", "ttl": ttl}, {"key": "b", "value": "1"}])

    (info,) = store.run(call.list_keys(key="a"))
    assert written_since(store, 1) == (["a"] if is_written else [])
    assert info.ttl_ms == (ttl and pytest.approx(ttl * 1_000, abs=10_000))


@pytest.mark.parametrize(("option", "keys"), [("--skip-leased", ["flag"]), ("--ttl 1h", ["flag", "leased"])])
def test_keys_that_expire_are_copied_at_one_revision(store, option, keys):
    store.run(call.txn(then=[txn.Put("app/old", "1"), txn.Put("app/past", "1")]))
    records = [
        {"key": "flag", "value": "1", "expires_at_ms": round(time.time() + 3_600) * 1_000},
        {"key": "leased", "value": "1", "lease": 7},
        {"key": "past", "value": "1", "expires_at_ms": 1},
    ]

    assert (imported(store, records, f"{MIRROR} {option}").exit_code, machine(store).revision) == (Exit.OK, 2)

    found = [(info.key.decode(), info.lease, round(info.ttl_ms / 3_600_000)) for info in store.run(call.list_keys(""))]
    assert found == [(f"app/{key}", 0, 1) for key in keys]


def test_tree_deletes_the_keys_of_removed_files_and_of_version_control(store):
    old = ["kept", "removed", ".git/config", "large", "link", "folder/a", "folder2/a"]
    imported(store, dict.fromkeys(old, "old"), "--prefix app/")
    save_tree({"kept": "new", ".git/config": "token", "large": "x" * (limits.VALUE_BYTES_MAX + 1)})
    Path("tree/link").symlink_to("kept")
    Path("tree/folder").symlink_to("..")

    done = store.run(f"kv import --tree tree {MIRROR} --skip-too-large")

    assert (done.exit_code, machine(store).revision, "skipped: tree/.git: " in done.messages) == (Exit.OK, 2, True)
    assert store.values() == {"app/kept": b"new", "app/large": b"old", "app/link": b"old", "app/folder/a": b"old"}


@pytest.mark.parametrize(
    ("options", "included", "other"),
    [
        ("--include *.conf", "sub/old.conf", "state"),
        ("--include a.conf", "sub/a.conf", "b.conf"),
        ("--include [!s]*.conf", "old.conf", "state"),
        ("--include prod/*.conf --strip-prefix prod/", "old.conf", "state"),
    ],
)
def test_tree_with_include_deletes_and_compares_only_keys_that_match(store, monkeypatch, options, included, other):
    save_tree({"prod/a.conf": "1"})
    store.run(call.restore([KeyPart(b"app/queue", "list", [b"x"])]))

    async def rival(client):
        await client.put(f"app/{other}", "busy")
        if len(sent) == 1:
            await client.put(f"app/{included}", "late")

    sent = before_transactions(monkeypatch, rival, times=99)
    assert store.run(f"kv import --tree tree {MIRROR} {options}").exit_code == Exit.OK

    own = "app/a.conf" if "--strip-prefix" in options else "app/prod/a.conf"
    assert (store.keys(), len(sent)) == (sorted([own, f"app/{other}", "app/queue"]), 2)


STATES = [{}, {"a": "1"}, {"a": "1", "b": "1"}, {"a": "2", "b": "1"}, {"b": "2", "c": "1"}]


@pytest.mark.parametrize("deletes", [False, True], ids=["", "delete-extra"])
def test_import_that_is_overtaken_acts_as_if_it_came_after_the_other(store, monkeypatch, deletes):
    """The other import turns each state into each other one, while this one has already compared."""
    for number, (stored, overtaking, mine) in enumerate(product(STATES, STATES, STATES[2:4])):
        prefix = f"{number}/"
        store.run(call.txn(then=[txn.Put(prefix + key, value) for key, value in stored.items()]))
        steps = [txn.Put(prefix + key, value) for key, value in overtaking.items() - stored.items()]
        steps += [txn.Delete(prefix + key) for key in stored.keys() - overtaking.keys()]
        before = machine(store).revision

        with monkeypatch.context() as patched:
            before_transactions(patched, lambda client, steps=steps: client.txn(then=steps))
            done = imported(store, mine, f"--prefix {prefix} {'--delete-extra' * deletes}")

        found = {key.decode().removeprefix(prefix): each.value.decode() for key, each in store.run(call.scan(prefix))}
        assert (done.exit_code, found) == (Exit.OK, mine if deletes else overtaking | mine), (stored, overtaking)
        assert machine(store).revision == before + bool(steps) + (found != overtaking)


@pytest.mark.parametrize("options", ["--prefix app/", MIRROR])
def test_locks_and_keys_of_other_writers_do_not_delay_an_import(store, monkeypatch, options):
    async def rival(client):
        await client.put("app/lock", "1", lease=await client.grant(600))
        await client.put("apple" if options == MIRROR else "app/b", "1")

    sent = before_transactions(monkeypatch, rival)

    assert (imported(store, {"a": "1", "c": "1"}, options).exit_code, len(sent), len(store.keys())) == (Exit.OK, 1, 4)


@pytest.mark.parametrize("stored", [{"busy": "old", "same": "1"}, {"busy": "old"}])
def test_busy_key_does_not_stop_an_import_that_overwrites_it(store, monkeypatch, stored):
    imported(store, stored)
    sent = before_transactions(monkeypatch, lambda client: client.put("busy", "rival"), times=999)

    done = imported(store, {"busy": "mine", "same": "1"}, "--give-up 3")

    assert (done.exit_code, store.values(), len(sent)) == (Exit.OK, {"busy": b"mine", "same": b"1"}, 2)


@pytest.mark.parametrize(
    ("key", "value", "options"),
    [
        pytest.param("app/a", "rival", {}, id="overwritten"),
        pytest.param("app/a", "rival", {"ttl": 600}, id="overwritten, with a lease"),
        pytest.param("app/extra", "rival", {}, id="deleted"),
        pytest.param("app/extra", "rival", {"ttl": 600}, id="deleted, with a lease"),
        pytest.param("app/same", "1", {}, id="kept"),
    ],
)
def test_busy_key_does_not_stop_an_import_that_deletes(store, monkeypatch, key, value, options):
    imported(store, {"a": "old", "extra": "old", "quiet": "1", "same": "1"}, "--prefix app/")
    before_transactions(monkeypatch, lambda client: client.put(key, value, **options), times=999)

    done = imported(store, {"a": "mine", "quiet": "1", "same": "1"}, f"{MIRROR} --give-up 3")

    assert (done.exit_code, store.values()) == (Exit.OK, {"app/a": b"mine", "app/quiet": b"1", "app/same": b"1"})
    assert "app/quiet" not in written_since(store, 1)


def test_key_that_is_rewritten_with_the_same_value_does_not_stop_an_import(store, monkeypatch):
    imported(store, {"same": "1"})
    before_transactions(monkeypatch, lambda client: client.put("same", "1"), times=999)

    assert imported(store, {"a": "1", "same": "1"}, "--give-up 3").exit_code == Exit.OK


@pytest.mark.parametrize("step", [txn.Put("app/new", "rival"), txn.Put("app/same", "rival"), txn.Delete("app/same")])
def test_another_import_is_noticed_although_a_key_is_busy(store, monkeypatch, step):
    async def rival(client):
        await client.txn(then=[txn.Put("app/a", "rival"), *[step] * (len(sent) == 2)])

    imported(store, {"a": "old", "same": "1"}, "--prefix app/")
    sent = before_transactions(monkeypatch, rival, times=999)

    done = imported(store, {"a": "mine", "same": "1"}, f"{MIRROR} --give-up 3")

    assert (done.exit_code, store.values(), len(sent)) == (Exit.OK, {"app/a": b"mine", "app/same": b"1"}, 3)


def test_records_of_once_are_deleted_only_if_the_prefix_names_them(store):
    async def run_jobs(client):
        for label in ("monday", "tuesday"):
            async with client.lock("app/nightly", once=label):
                pass

    store.run_with_client(run_jobs)
    imported(store, {"tasks.done/empty": "", "tasks.done/text": "1", "old": "1"}, "--prefix app/")

    imported(store, {"a": "1"}, MIRROR)
    assert store.keys() == ["app/a", "app/nightly.done/monday", "app/nightly.done/tuesday"]

    imported(store, {"tuesday": ""}, "--prefix app/nightly.done/ --delete-extra")
    assert store.keys() == ["app/a", "app/nightly.done/tuesday"]


def test_kept_key_with_a_lease_is_compared_too(store, monkeypatch):
    store.run(call.put("app/flag", "1", ttl=86_400))
    before_transactions(monkeypatch, lambda client: client.delete("app/flag"))

    imported(store, [{"key": "flag", "value": "1", "ttl": 86_400}], MIRROR)

    assert store.keys() == ["app/flag"]


def test_slow_comparison_is_not_reported_as_a_stall_of_writes(store, monkeypatch):
    batch = AsyncClient.batch

    async def slow_batch(client, ops):
        await asyncio.sleep(30)
        return await batch(client, ops)

    monkeypatch.setattr(AsyncClient, "batch", slow_batch)

    assert imported(store, {"a": "1"}).messages.startswith("kv: imported 1 key")


def test_import_gives_up_if_it_is_always_overtaken(store, monkeypatch):
    sent = before_transactions(monkeypatch, lambda client: client.put(f"app/{len(sent)}", "rival"), times=999)

    done = imported(store, {"a": "mine", "b": "mine"}, f"{MIRROR} --give-up 3")

    assert (done.exit_code, set(store.values().values()), len(sent) > 1) == (Exit.INVALID, {b"rival"}, True)
    assert "gave up: another client changes the keys of this import. The same" in done.messages


@before_the_upgrade
@pytest.mark.parametrize("options", ["--prefix app/", MIRROR])
def test_before_the_upgrade_every_key_is_written_at_one_revision(store, options):
    for revision in (1, 2):
        done = imported(store, {"a": "1", "b": "1"}, f"{options} -o json")
        assert (done.exit_code, json.loads(done.output)["retries"]) == (Exit.OK, 0)
        assert (machine(store).revision, written_since(store, revision - 1)) == (revision, ["app/a", "app/b"])


@before_the_upgrade
def test_before_the_upgrade_keys_that_expire_go_key_by_key(store):
    records = [{"key": "a", "value": "1"}, {"key": "b", "value": "1", "ttl": 60}]
    assert (imported(store, records, MIRROR).exit_code, store.keys()) == (Exit.INVALID, [])
    assert (imported(store, records).exit_code, store.keys()) == (Exit.OK, ["a", "b"])


@before_the_upgrade
@pytest.mark.parametrize("attempt", [1, 2], ids=["before it picks a witness", "afterwards"])
@pytest.mark.parametrize(
    ("stored", "steps"),
    [
        pytest.param({}, [txn.Put("app/a", "rival")], id="first import"),
        pytest.param({"a": "old"}, [txn.Put("app/a", "rival")], id="common key"),
        pytest.param({"old": "old"}, [txn.Delete("app/old")], id="no common key"),
    ],
)
def test_before_the_upgrade_two_imports_that_delete_leave_no_mixture(store, monkeypatch, stored, steps, attempt):
    imported(store, stored, "--prefix app/")

    async def rival(client):
        if len(sent) == attempt:
            await client.txn(then=[*steps, txn.Put("app/rival", "rival")])

    sent = before_transactions(monkeypatch, rival, times=attempt)

    assert (imported(store, {"a": "1", "b": "1"}, MIRROR).exit_code, store.keys()) == (Exit.OK, ["app/a", "app/b"])


@before_the_upgrade
def test_before_the_upgrade_a_busy_key_does_not_stop_an_import_that_deletes(store, monkeypatch):
    store.run(call.put("app/quiet", "old"))
    before_transactions(monkeypatch, lambda client: client.put("app/busy", "again"), times=999)
    store.run(call.put("app/busy", "old"))

    assert (imported(store, {"quiet": "new"}, MIRROR).exit_code, store.values()) == (Exit.OK, {"app/quiet": b"new"})


def test_values_that_exceed_a_transaction_are_not_encoded_as_one(store, monkeypatch):
    monkeypatch.setattr(limits, "TXN_BODY_BYTES_MAX", 1_000)
    monkeypatch.delattr(txn, "body")

    done = imported(store, {"a": "x" * 600, "b": "x" * 600})

    assert (done.exit_code, store.keys()) == (Exit.OK, ["a", "b"])
    assert "not at one revision" in done.messages
