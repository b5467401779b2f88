"""`kv import` of a file of settings: one revision, `--delete-extra`, `--dry-run`, and where one transaction ends."""

import json
from pathlib import Path
from unittest.mock import call

import pytest

from kvcli.exit_codes import Exit
from kvstore import limits
from kvstore.client import KeyPart, txn
from kvstore.errors import BadRequest
from tests.support.table_store import PASSWORD, TableStore

STEPS_MAX = limits.LARGE_TXN_OPS_MAX
MIRROR = "kv import app.env --prefix app/ --delete-extra"


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with TableStore() as store:
        yield store


def variables(count, value="v"):
    return "".join(f"K{number}={value}\n" for number in range(count))


def revision(store):
    return store.cluster.node(store.leader).machine.revision


def imported(store, text, is_piped, options=""):
    if is_piped:
        return store.run(f"kv import - {options} <<< {text}")
    Path("file").write_text(text)
    return store.run(f"kv import file {options}")


@pytest.mark.parametrize("is_piped", [False, True], ids=["file", "pipe"])
@pytest.mark.parametrize("count", [2, limits.TXN_OPS_MAX + 1, STEPS_MAX])
def test_strings_are_written_at_one_revision(store, count, is_piped):
    done = imported(store, variables(count), is_piped)

    assert (done.exit_code, len(store.keys()), revision(store)) == (Exit.OK, count, 1)
    assert done.messages.endswith(", all at revision 1\n")


def test_last_of_two_assignments_counts(store):
    summary = json.loads(store.run("kv import - -o json <<< A=1\nB=1\nA=2\n").output)
    assert (store.values(), summary["revision"]) == ({"A": b"2", "B": b"1"}, 1)


@pytest.mark.parametrize("is_piped", [False, True], ids=["file", "pipe"])
@pytest.mark.parametrize(
    ("text", "keys", "reason"),
    [
        pytest.param(variables(STEPS_MAX + 1), 1_025, "at most 1,023 changes", id="many"),
        pytest.param(variables(3, "\x01" * 300_000), 3, "4 MiB", id="large as JSON"),
        pytest.param('{"key": "a", "value": "1"}\n{"key": "b", "type": "set", "value": ["1"]}', 2, "strings", id="set"),
    ],
)
def test_other_sources_are_written_key_by_key_and_say_why(store, text, keys, reason, is_piped):
    done = imported(store, text, is_piped)

    assert (done.exit_code, len(store.keys())) == (Exit.OK, keys)
    assert reason in done.messages.partition("not at one revision: ")[2]


@pytest.mark.parametrize(
    ("count", "is_piped", "written"),
    [(1_024, True, 0), (1_030, False, 0), (1_030, True, 1_030)],
    ids=["short pipe", "long file", "long pipe"],
)
def test_error_stops_the_import_before_it_writes_unless_a_pipe_is_long(store, count, is_piped, written):
    records = [json.dumps({"key": f"k{number}", "value": "v"}) for number in range(count)]
    text = "\n".join([*records, '{"key": "bad", "value": "v", "deleted": true}', '{"key": "after", "value": "v"}'])

    done = imported(store, text, is_piped)

    assert (done.exit_code, len(store.keys())) == (Exit.INVALID, written)
    assert f":{count + 1}: key 'bad'" in done.messages
    assert ("the rest was not read\nkv: imported 1,030 keys" if written else "nothing was imported") in done.messages


@pytest.mark.parametrize(
    ("is_piped", "options", "exit_code", "written"),
    [
        (False, "", Exit.OK, 40),
        (True, "", Exit.OK, 40),
        (False, "--dry-run", Exit.OK, 0),
        (False, "--delete-extra", 7, 0),
    ],
)
def test_source_that_is_too_large_to_hold_goes_key_by_key(store, monkeypatch, is_piped, options, exit_code, written):
    monkeypatch.setattr("kvcli.limits.IMPORT_HELD_BYTES_MAX", 3_000)

    done = imported(store, variables(40), is_piped, f"--prefix app/ {options}")

    assert (done.exit_code, len(store.keys()), revision(store)) == (exit_code, written, written)
    assert done.output.count("add\t") == (40 if options == "--dry-run" else 0)


def test_late_error_in_a_file_that_is_too_large_to_hold_changes_nothing(store, monkeypatch):
    monkeypatch.setattr("kvcli.limits.IMPORT_HELD_BYTES_MAX", 3_000)
    assert (imported(store, variables(40) + "?", is_piped=False).exit_code, store.keys()) == (Exit.INVALID, [])


def test_tree_is_written_at_one_revision_or_not_at_all(store):
    Path("tree").mkdir()
    Path("tree/a").write_text("1")
    Path("tree/b").write_bytes(bytes(limits.VALUE_BYTES_MAX + 1))
    assert (store.run("kv import --tree tree").exit_code, store.keys()) == (Exit.INVALID, [])

    Path("tree/b").write_text("2")
    assert (store.run("kv import --tree tree").exit_code, store.keys(), revision(store)) == (Exit.OK, ["a", "b"], 1)


def test_permission_for_one_key_suffices_to_import_it_and_to_read_its_json(store, monkeypatch):
    monkeypatch.setenv("KV_NEW_PASSWORD", PASSWORD)
    for command in ("role add r", "role grant r read,write --only a", "user add u", "user grant u r", "auth enable"):
        assert store.run(f"kv {command}").exit_code == Exit.OK
    monkeypatch.setenv("KV_USER", "u")
    monkeypatch.setenv("KV_PASSWORD", PASSWORD)

    assert (store.run("kv import - <<< a=1\nb=1").exit_code, store.keys()) == (Exit.NOT_ALLOWED, [])
    assert store.run("kv import - <<< a=1").exit_code == Exit.OK
    assert json.loads(store.run("kv get a -o json").output)["value"] == "1"


@pytest.mark.parametrize("options", ["", "--dry-run", "--strip-prefix absent/"])
def test_empty_source_is_a_failure(store, options):
    text = "A=1" if "absent" in options else ""
    assert store.run(f"kv import - {options} <<< {text}").exit_code == Exit.ABSENT
    assert store.wiretap.requests == []


def test_prefix_becomes_equal_to_the_file_except_for_granted_leases(store):
    store.run("kv import - <<< app/HOST=a\napp/SAME=s\napp/OLD=1\napple=1\n__protected__/app/safe/=\napp/safe/a=1")
    store.run(call.put("app/code", "1", ttl=600))
    store.run(call.put("app/lock", "1", lease=store.run(call.grant(600))))
    Path("app.env").write_text("HOST=secret\nSAME=s\nUSER=secret\n")
    before = revision(store)

    planned = store.run(f"{MIRROR} --dry-run")
    assert planned.output == "add\tapp/USER\nchange\tapp/HOST\ndelete\tapp/OLD\ndelete\tapp/code\ndelete\tapp/safe/a\n"
    assert (planned.exit_code, "secret" in planned.messages, revision(store)) == (Exit.OK, False, before)

    assert "deleted 3 keys" in store.run(MIRROR).messages
    assert store.keys() == ["__protected__/app/safe/", "app/HOST", "app/SAME", "app/USER", "app/lock", "apple"]
    assert revision(store) == before + 1


def test_rollback_that_lacks_a_prefix_is_advised_to_strip_it_too(store):
    refused = store.run("kv import - --delete-extra <<< app/A=1")
    assert (refused.exit_code, "--strip-prefix app/ --prefix app/" in refused.messages) == (Exit.USAGE, True)


@pytest.mark.parametrize(
    ("options", "text", "keys"),
    [
        ("--prefix app/ --delete-extra", "app/A=1\nB=1", ["app/B", "app/app/A"]),
        ("--prefix app/ --delete-extra --strip-prefix app/", "app/app/A=1", ["app/app/A"]),
        ("--prefix app/", "app/A=1", ["app/app/A"]),
    ],
)
def test_prefix_may_repeat_where_that_is_no_mistake(store, options, text, keys):
    assert (store.run(f"kv import - {options} <<< {text}").exit_code, store.keys()) == (Exit.OK, keys)


@pytest.mark.parametrize(("options", "name"), [("--strip-prefix app/", "a"), ("--skip-leased", "app/a")])
def test_members_of_a_record_that_is_left_out_do_not_matter(store, options, name):
    lock = {"Key": "a-job/.lock", "Value": None, "Flags": 3304740253564472344, "Session": "adf4238a"}
    text = json.dumps([lock, {"Key": "app/a", "Value": "MQ==", "Flags": 0}])

    assert (store.run(f"kv import - --ttl 60 <<< {text}").exit_code, store.keys()) == (Exit.INVALID, [])
    assert (store.run(f"kv import - {options} <<< {text}").exit_code, store.values()) == (Exit.OK, {name: b"1"})


def test_only_a_lock_is_spared_in_another_database(store):
    store.run(call.put("__db1__:app/lock", "1", lease=store.run(call.grant(600))))
    store.run(call.put("__db1__:app/OLD", "1"))
    store.run(call.put("__db1__:app/code", "1", ttl=600))

    store.run("kv import - --database 1 --prefix app/ --delete-extra <<< NEW=1")

    assert store.keys() == ["__db1__:app/NEW", "__db1__:app/lock"]


def test_skipped_records_count_as_present(store):
    store.run("kv import - --prefix app/ <<< leased=old\nlarge=old\nextra=old")
    records = [
        {"key": "new", "value": "new"},
        {"key": "leased", "value": "new", "lease": 7},
        {"key": "large", "value": "x" * (limits.VALUE_BYTES_MAX + 1)},
    ]

    store.run(f"kv import - --prefix app/ --delete-extra --skip-leased --skip-too-large <<< {json.dumps(records)}")

    assert store.values() == {"app/large": b"old", "app/leased": b"old", "app/new": b"new"}


@pytest.mark.parametrize("options", ["", "--dry-run"])
@pytest.mark.parametrize(
    ("text", "has_list", "reason"),
    [
        pytest.param("# nothing", False, "no keys", id="empty"),
        pytest.param("A=1", True, "'app/queue' is a list", id="other types"),
        pytest.param(variables(STEPS_MAX), False, "at most 1,023", id="too many with the deletes"),
        pytest.param('{"key": "a", "type": "set", "value": ["1"]}', False, "only strings", id="set"),
        pytest.param("app/OLD=1", False, "--strip-prefix app/ --prefix app/", id="doubled prefix"),
        pytest.param('{"key": "a", "value": "1", "db": 1}', False, "--database", id="another database"),
    ],
)
def test_delete_extra_is_refused_if_it_cannot_be_one_transaction(store, text, has_list, reason, options):
    store.run(call.put("app/OLD", "1"))
    if has_list:
        store.run(call.restore([KeyPart(b"app/queue", "list", [b"x"])]))
    Path("app.env").write_text(text)
    before = revision(store)

    done = store.run(f"{MIRROR} {options}")

    assert (done.exit_code, revision(store)) == (Exit.INVALID, before)
    assert reason in done.messages


@pytest.mark.parametrize("read_bytes", [1, 60_000], ids=["small result", "result near the limit of what is kept"])
def test_large_transaction_is_applied_once_under_its_name(store, read_bytes):
    store.run(call.put("read", bytes(read_bytes)))
    steps = [txn.Get("read"), *(txn.Put(f"k{number}", "first") for number in range(STEPS_MAX - 1))]
    first = store.run(call.txn(then=steps, idempotency_key="name"))
    store.run(call.put("k0", "later"))

    assert store.run(call.txn(then=steps, idempotency_key="name")) == first
    assert (first.revision, store.values()["k0"]) == (2, b"later")


@pytest.mark.parametrize("others", [0, limits.TXN_OPS_MAX])
def test_large_transaction_takes_no_larger_values(store, others):
    gets = [txn.Get(f"k{number}") for number in range(others)]
    assert store.run(call.txn(then=[*gets, txn.Put("a", "x" * limits.VALUE_BYTES_MAX)])).succeeded
    assert isinstance(store.run(call.txn(then=[*gets, txn.Put("a", "x" * (limits.VALUE_BYTES_MAX + 1))])), BadRequest)
