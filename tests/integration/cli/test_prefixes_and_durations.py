"""Prefixes and durations are written in the same way in every command."""

import pytest

from kvcli.parsing.prefixes import PrefixOption
from kvcli.parsing.seconds import Seconds
from kvstore.util.durations import parse_seconds
from tests.support.cli.command_tree import COMMAND_TREE
from tests.support.cli.kv_command import Kv

PARAMETERS = [(command.name, each) for command in COMMAND_TREE.values() for each in command.params]


@pytest.fixture
def kv(kv_store, monkeypatch, capfdbinary):
    return Kv([kv_store.endpoint], monkeypatch, capfdbinary)


@pytest.mark.parametrize("spelling", ["--prefix a/", "--prefix=a/", "a/ --prefix", "--prefix --timeout 1m a/"])
def test_every_spelling_selects_the_same_keys(kv, kv_store, spelling):
    prefix = spelling.split()
    client = kv_store.client()
    for key in ("b/1", "a/1"):
        client.put(key, "v")
        client.publish(f"{key}/stream", {"a": "b"})
    kv("role", "add", "app")
    kv("role", "grant", "app", "read", *prefix)

    for shown in (
        kv("get", *prefix),
        kv("du", *prefix),
        kv("events", "list", *prefix),
        kv("watch", *prefix, "--from", "1", "--limit", "1"),
        kv("role", "show", "app"),
    ):
        assert "a/" in shown
        assert "b/" not in shown

    kv("role", "revoke", "app", "read", *prefix)
    assert kv.json("delete", *prefix, "--strings-only", "--dry-run")["dry_run"]
    kv("delete", *prefix, "--strings-only")
    assert [key for key, _ in client.scan()] == [b"b/1"]


def test_missing_prefix_is_refused_and_a_prefix_may_begin_with_a_dash(kv):
    kv("put", "--", "-a", "v")
    assert "-a" in kv("get", "--prefix=-a", "--limit", "1")
    kv("delete", "--prefix", code=2)
    kv("delete", "--prefix", "--yes", code=2)
    assert kv.json("delete", "--prefix", "-a")["deleted"] == 1


def test_only_commands_with_a_file_lack_a_spelling():
    options = [(name, each) for name, each in PARAMETERS if "--prefix" in each.opts]
    lacking = {name for name, each in options if not each.is_flag and type(each) is not PrefixOption}
    assert lacking == {"export", "import"}


def test_every_duration_takes_units(kv, kv_store):
    durations = [each for _, each in PARAMETERS if each.metavar == "SECONDS" or each.name.endswith("_s")]
    # The global option has its own parser, and a node's setting names its unit.
    assert {each.name for each in durations if type(each.type) is not Seconds} == {"timeout", "backup_every_s"}

    kv("put", "a", "v", "--ttl", "1h30m", "--timeout", "1m")
    kv_store.advance(5_000)
    kv("get", "a")
    kv_store.advance(401)
    kv("get", "a", code=1)


@pytest.mark.parametrize(("text", "seconds"), [("1e2", 100), ("500ms", 0.5), ("1.5m", 90), ("2 days 1s", 172_801)])
def test_duration_is_parsed(text, seconds):
    assert parse_seconds(text) == seconds


@pytest.mark.parametrize("text", ["", "m", "5M", "5mo", "1h30", "-5m", "nan"])
def test_unclear_duration_is_refused(text):
    with pytest.raises(ValueError, match="such as 500ms"):
        parse_seconds(text)
