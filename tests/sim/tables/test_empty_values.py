"""An empty option, argument or input of `kv` is refused, or harmless."""

import re
from unittest.mock import call

import click
import pytest

from kvcli.exit_codes import Exit
from kvcli.parsing.empty_values import MAY_BE_EMPTY
from kvstore.model import commands
from kvstore.model.auth import ROLE_GRANT, WRITE
from tests.support.cli.command_tree import COMMAND_TREE
from tests.support.table_store import KEYS, PASSWORD, TableStore


def words_with_empty(command, parameter):
    """A command line that is complete up to `parameter`, which is empty."""
    if isinstance(parameter, click.Option):
        return [parameter.opts[0], ""]
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    return ["x"] * arguments.index(parameter) + [""]


def is_refused_as_empty(path, command, words):
    """The words are only parsed: no command runs."""
    try:
        command.make_context(f"kv {path}", words)
    except click.UsageError as error:
        return "is empty. If it comes from a variable" in error.message
    return False


def test_every_option_and_argument_refuses_the_empty_string_unless_it_is_listed():
    accepted = {
        (path, parameter.name)
        for path, command in COMMAND_TREE.items()
        for parameter in command.params
        if not getattr(parameter, "is_flag", False)
        and not is_refused_as_empty(path, command, words_with_empty(command, parameter))
    }

    assert accepted == {(path, name) for path, names in MAY_BE_EMPTY.items() for name in names}


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with TableStore().with_samples() as store:
        yield store


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("put k v --idempotency-key=", "--idempotency-key is empty"),
        ("--user '' put k v", "--user is empty"),
        ("put '' -1", "KEY is empty"),
        ("import - --prefix '' <<< A=1", "--prefix is empty"),
        ("events publish s --field a=b --field ''", "--field is empty"),
        ("role grant r read --only '' --yes", "--only is empty"),
        ("put a -", "Standard input is empty"),
        ("config set web --secret UNSET_SECRET", "Standard input is empty"),
        ("txn <<< \n", "Standard input is empty"),
        ('txn <<< \ndel "" --prefix', "line 2: an empty prefix would delete all keys"),
        ('txn <<< {"then": [{"op": "delete_range", "start": "k", "end": ""}]}', "prefix, start or end is empty"),
        ("shell <<< delete '' --prefix", "add --yes"),
    ],
)
def test_refusal_names_what_is_empty_and_sends_nothing(store, line, message):
    refused = store.run(f"kv {line}")

    assert (refused.exit_code, store.wiretap.requests) == (Exit.USAGE, [])
    assert message in refused.messages


def test_help_is_shown_despite_an_empty_value(store):
    assert store.run("kv put '' --help").exit_code == Exit.OK


# A range with an empty part, its keys, and how a role shows it.
RANGES = [
    ("'' --prefix", KEYS, "all keys"),
    ("--prefix ''", KEYS, "all keys"),
    ("--start '' --end ''", KEYS, "all keys"),
    ("--start '' --end k", ["a"], "up to k"),
    ("--start k/3 --end ''", ["k/3", "z"], "k/3 up to the last"),
]


@pytest.mark.parametrize("types", ["--strings-only", "--all-types"])
@pytest.mark.parametrize(("bounds", "keys"), [row[:2] for row in RANGES])
def test_delete_needs_yes(store, bounds, keys, types):
    line = f"kv delete {bounds} {types}"
    refused = store.run(line)
    assert (refused.exit_code, store.wiretap.requests) == (Exit.USAGE, [])
    assert "add --yes" in refused.messages
    assert ("all keys" in refused.messages) == (keys == KEYS)
    assert store.run(f"{line} --dry-run").exit_code == Exit.OK

    assert store.run(f"{line} --yes").exit_code == Exit.OK
    assert sorted(set(KEYS) - set(store.keys())) == keys


@pytest.mark.parametrize(("bounds", "shown"), [row[::2] for row in RANGES])
def test_grant_needs_yes_and_is_revoked_by_the_same_words(store, bounds, shown):
    before = store.run("kv role show r")
    refused = store.run(f"kv role grant r read {bounds}")
    assert (refused.exit_code, store.wiretap.requests) == (Exit.USAGE, [])
    assert "add --yes" in refused.messages

    assert store.run(f"kv role grant r read {bounds} --yes").exit_code == Exit.OK
    assert re.search(f"read +{shown}", store.run("kv role show r").output)

    assert store.run(f"kv role revoke r read {bounds}").exit_code == Exit.OK
    assert store.run("kv role show r") == before


@pytest.mark.parametrize("option", MAY_BE_EMPTY["user admit"])
def test_admit_needs_yes(store, option):
    line = f"kv user admit shop --{option} shop/ --{option} ''"
    refused = store.run(line)
    assert (refused.exit_code, store.wiretap.requests) == (Exit.USAGE, [])
    assert "add --yes" in refused.messages

    assert "on all keys" in store.run(f"{line} --yes").messages


def test_grant_from_the_lowest_key_allows_reading_the_empty_prefix(store):
    store.run(call.grant_permission("r", ["read"], start="\0"))
    store.run(call.set_password("u", PASSWORD))
    store.run(call.enable_auth(PASSWORD))

    assert store.run(call.range(prefix=""), user="u", password=PASSWORD).count == len(KEYS)


@pytest.mark.parametrize("bound", ["prefix", "start", "end"])
def test_client_sends_no_empty_bound_of_a_grant(store, bound):
    assert f"'{bound}' is empty" in str(store.run(call.grant_permission("r", ["read"], **{bound: ""})))
    assert store.wiretap.requests == []


def test_grant_that_an_older_node_stored_from_the_lowest_key_can_be_revoked(store):
    before = store.run("kv role show r")
    grant = commands.ChangeAuth(ROLE_GRANT, ("r", WRITE, b"\0", None), None)
    store.cluster.run(store.cluster.node(store.leader).write(grant, timeout_s=1.0))
    assert store.run("kv role show r") != before

    assert store.run("kv role revoke r write --prefix ''").exit_code == Exit.OK
    assert store.run("kv role show r") == before


def test_advice_for_deleting_all_keys_in_a_transaction_works(store):
    document = '{"then": [{"op": "delete_range", "strings_only": true, %s}]}'
    refused = store.run("kv txn <<< " + document % '"prefix": ""')
    (member,) = re.findall(r'"start": "\S+"', refused.messages)

    assert store.run("kv txn <<< " + document % member).output.endswith(f"deleted {len(KEYS)}\n")
