"""`kv import` reads what the store's commands and routes really print, or refuses it before it writes anything."""

import asyncio
import json
import shlex
from pathlib import Path

import aiohttp
import pytest

from kvcli import main
from kvcli.exit_codes import Exit
from kvstore import limits
from kvstore.client import KeyPart
from tests.support.store.backups import write_backup
from tests.support.store.keyspace import fill, new_store, serving

# Keys and values that are valid base64 reveal a wrong guess of the format.
TEXT = {b"app/beta": b"true", b"app/motd": "Grüße,\n'all'".encode(), b"app/none": b"", b"app/port": b"5432"}
ALL = TEXT | {b"bin/" + b"k" * (limits.KEY_BYTES_MAX - 20): b"YQ==", b"bin/value": b"\xff\0", b"bin/\xff": b"text"}
PORT = {b"app/port": b"5432"}


class Source:
    """A store with the keys ALL."""

    def __init__(self, client, capture):
        self._client = client
        self._capture = capture

    async def output_of(self, line):
        """The response to a path, or the output of a command."""
        if line.startswith("/"):
            async with aiohttp.request("GET", self._client.endpoints[0] + line, raise_for_status=True) as response:
                return await response.read()
        self._capture.readouterr()
        assert await self._run(line) == Exit.OK
        return self._capture.readouterr().out

    async def pages_of(self, path):
        pages = [await self.output_of(path)]
        while cursor := json.loads(pages[-1])["cursor"]:
            pages.append(await self.output_of(f"{path}&cursor={cursor}"))
        return pages

    async def imported(self, data):
        """The exit code of an import of `data`, and the keys that it wrote."""
        await asyncio.to_thread(Path("input").write_bytes, data)
        exit_code = await self._run("import input --prefix copy/")
        page = await self._client.range(prefix="copy/")
        return exit_code, {key.removeprefix(b"copy/"): record.value for key, record in page.records}

    async def _run(self, line):
        options = ["--endpoints", self._client.endpoints[0], "--timeout", "60"]
        return await asyncio.to_thread(main.run, [*options, *shlex.split(line)])


def filled_store():
    store = new_store()
    fill(store, *(KeyPart(key, "string", [value]) for key, value in ALL.items()))
    return store


@pytest.fixture
async def source(tmp_path, monkeypatch, capfdbinary):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "backup").symlink_to(write_backup(filled_store().machine, tmp_path))
    async with serving(filled_store()) as client:
        yield Source(client, capfdbinary)


@pytest.mark.parametrize(
    ("line", "keys"),
    [
        ("/v1/kv?prefix=", ALL),
        ("/v1/kv?prefix=&text=true", ALL),
        ("/v1/kv?prefix=absent", {}),
        ("/v1/kv/app/port?text=true", PORT),
        ("get app/port -o json", PORT),
        ("get '' --prefix -o json", ALL),
        ("get '' --prefix --all-types -o json", ALL),
        ("export", ALL),
        ("export --format json", ALL),
        ("export --strings-only", ALL),
        ("export --format env --strip-prefix app/", {key.removeprefix(b"app/"): TEXT[key] for key in TEXT}),
        ("snapshot get backup app/port -o json", PORT),
        ("snapshot get backup '' --prefix -o json", ALL),
        ("snapshot get backup '' --prefix --all-types -o json", ALL),
    ],
    ids=lambda value: value if isinstance(value, str) else f"{len(value)} keys",
)
async def test_output_is_imported_unchanged(source, line, keys):
    assert await source.imported(await source.output_of(line)) == (Exit.OK if keys else Exit.ABSENT, keys)


@pytest.mark.parametrize(
    "line",
    [
        "/v1/kv?prefix=app/&limit=2",
        "/v1/kv?prefix=bin/&limit=1",
        "/v1/kv?prefix=app/&keys_only=true",
        "get app/ --prefix --limit 2 -o json",
        "get app/ --prefix --keys-only -o json",
        "get app/ --prefix --keys-only --all-types -o json",
        "get bin/k --prefix",
        "get app/ --prefix -o table",
    ],
)
async def test_incomplete_output_is_refused(source, line):
    assert await source.imported(await source.output_of(line)) == (Exit.INVALID, {})


async def test_concatenated_pages_are_imported_only_with_the_last_one(source):
    pages = await source.pages_of("/v1/kv?prefix=&limit=1")
    other_list = await source.output_of("/v1/kv?prefix=app/")

    assert await source.imported(b"".join(pages[:-1])) == (Exit.INVALID, {})
    assert await source.imported(pages[0] + other_list) == (Exit.INVALID, {})
    assert await source.imported(b"".join(pages)) == (Exit.OK, ALL)


@pytest.mark.parametrize(("reverse", "added"), [("false", b"app/z"), ("true", b"app/a")])
async def test_pages_at_level_one_are_imported_although_their_count_has_changed(source, reverse, added):
    path = f"/v1/kv?prefix=app/&limit=3&level=one&reverse={reverse}"
    first = await source.output_of(path)
    await source.output_of(f"put {added.decode()} new")
    last = await source.output_of(f"{path}&cursor={json.loads(first)['cursor']}")

    assert await source.imported(first) == (Exit.INVALID, {})
    assert await source.imported(first + last) == (Exit.OK, TEXT | {added: b"new"})


@pytest.mark.parametrize("numbers", [(0, 2, 3), (1, 2, 3), (0, 0, 2, 3), (0, 1, 2, 3, 2, 3)], ids=str)
async def test_list_of_one_revision_with_a_missing_page_is_refused(source, numbers):
    pages = await source.pages_of("/v1/kv?prefix=app/&limit=1")
    assert await source.imported(b"".join(pages[number] for number in numbers)) == (Exit.INVALID, {})


@pytest.mark.parametrize(("level", "numbers"), [("quorum", [3]), ("one", [0, 2, 3])], ids=str)
async def test_list_that_is_shorter_than_its_count_needs_jq(source, capfdbinary, level, numbers):
    pages = await source.pages_of(f"/v1/kv?prefix=app/&limit=1&level={level}")
    assert await source.imported(b"".join(pages[number] for number in numbers)) == (Exit.INVALID, {})
    assert b"'jq .records'" in capfdbinary.readouterr().err

    records = "".join(json.dumps(json.loads(pages[number])["records"]) for number in numbers)
    exit_code, keys = await source.imported(records.encode())
    assert (exit_code, len(keys)) == (Exit.OK, len(numbers))
