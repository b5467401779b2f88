"""`kv watch --state`: a command gets all strings of a prefix, at the start and after changes."""

import json
import os
from contextlib import contextmanager

import pytest

from kvstore.client import Client, txn
from kvstore.client.mirror import AsyncMirror
from tests.support.cli.kv_command import Kv


@pytest.fixture
def kv(kv_store, monkeypatch, capfdbinary):
    return Kv([kv_store.endpoint], monkeypatch, capfdbinary)


@pytest.fixture
def client(kv_store):
    with Client([kv_store.endpoint]) as client:
        yield client


@contextmanager
def watching(kv, runs, after_each="true"):
    """Yields a function that returns the revision and the input of the next run."""
    script = f'cat; echo "$KV_WATCH_REVISION"; {after_each}'
    with kv.start("watch", "--prefix", "app/", "--state", "--limit", str(runs), "--", "sh", "-c", script) as watch:

        def next_run():
            records = []
            while isinstance(line := json.loads(watch.stdout.readline()), dict):
                records.append(line)
            return line, records

        try:
            yield next_run
            assert watch.wait(60) == 0
        finally:
            watch.kill()


def test_command_runs_at_the_start_and_once_for_each_revision(kv, client):
    client.put("other", "v")

    with watching(kv, runs=3) as next_run:
        assert next_run() == (1, [])

        client.txn([], [txn.Put("app/b", "2"), txn.Put("app/a", "line\nbreak")])
        assert next_run() == (2, [{"key": "app/a", "value": "line\nbreak"}, {"key": "app/b", "value": "2"}])

        client.delete("app/a")
        assert next_run() == (3, [{"key": "app/b", "value": "2"}])


def test_keys_and_values_are_exact(kv, client):
    client.put(b"app/\xff", b"\xfe")
    client.put(rb"app/\xff", "")

    lines = kv("watch", "--prefix", "app/", "--state", "--limit", "1", "--", "cat").splitlines()

    assert list(map(json.loads, lines)) == [
        {"key": r"app/\xff", "value": ""},
        {"key_base64": "YXBwL/8=", "value_base64": "/g=="},
    ]


def test_locks_neither_appear_nor_cause_a_run(kv, client):
    lease = client.grant(600)
    client.put(f"app/servers/{lease}", "up", lease=lease)  # its name ends like that of a lock, but is shorter
    server = {"key": f"app/servers/{lease}", "value": "up"}

    with client.lock("app/held", ttl=600), watching(kv, runs=2) as next_run:
        assert next_run()[1] == [server]

        with client.lock("app/passing", ttl=600, once="today"):
            pass
        revision = client.put("app/a", "1").revision
        assert next_run() == (revision, [{"key": "app/a", "value": "1"}, server])


def test_own_keys_that_are_named_like_records_of_once_appear(kv, client):
    client.put("app/tasks.done/1", "")

    lines = kv("watch", "--prefix", "app/", "--state", "--limit", "1", "--", "cat")

    assert [json.loads(line)["key"] for line in lines.splitlines()] == ["app/tasks.done/1"]


def test_records_of_once_appear_if_the_prefix_names_them(kv):
    kv("lock", "nightly", "--once", "today", "--", "true")

    lines = kv("watch", "--prefix", "nightly.done/", "--state", "--limit", "1", "--", "cat")

    assert json.loads(lines)["key"] == "nightly.done/today"


def test_changes_that_were_compacted_cause_one_run(kv, client, monkeypatch):
    client.put("app/deleted", "1")
    follow = AsyncMirror._follow

    async def follow_too_late(mirror):
        await mirror._client.delete("app/deleted")
        await mirror._client.put("app/new", "2")
        await mirror._client.compact((await mirror._client.put("other", "3")).revision)
        await follow(mirror)

    monkeypatch.setattr(AsyncMirror, "_follow", follow_too_late)

    lines = kv("watch", "--prefix", "app/", "--state", "--limit", "2", "--", "sh", "-c", "cat; echo $KV_WATCH_REVISION")

    first, second = {"key": "app/deleted", "value": "1"}, {"key": "app/new", "value": "2"}
    assert list(map(json.loads, lines.splitlines())) == [first, 1, second, 4]


def test_slow_command_runs_once_for_the_revisions_that_it_has_missed(kv, client, tmp_path):
    gate = tmp_path / "gate"
    os.mkfifo(gate)

    with watching(kv, runs=2, after_each=f'[ "$KV_WATCH_REVISION" != 0 ] || cat "{gate}"') as next_run:
        assert next_run() == (0, [])

        for number in range(50):
            client.put("app/n", str(number))
        gate.write_text("")
        revision, records = next_run()

    assert revision > 1
    assert records == [{"key": "app/n", "value": str(revision - 1)}]


def test_failing_command_ends_the_watch_with_its_exit_code(kv):
    kv("watch", "--prefix", "app/", "--state", "--", "sh", "-c", "exit 9", code=9)
    assert b"'sh' exited with code 9" in kv.output[-1]


@pytest.mark.parametrize(
    "words", ["app/ -- cat", "--prefix app/", "--prefix app/ --from 1 -- cat", "--prefix app/ --previous -- cat"]
)
def test_state_needs_a_prefix_and_a_command_and_has_no_history(kv, words):
    kv("watch", "--state", *words.split(), code=2)
    assert b"kv watch --prefix PREFIX --state -- CMD" in kv.output[-1]
