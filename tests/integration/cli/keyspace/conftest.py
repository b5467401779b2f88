"""A store with keys of all types, and a `kv` that is connected to it."""

import asyncio
import shlex
from pathlib import Path

import pytest

from kvcli import main
from kvcli.exit_codes import Exit
from tests.support.cli.keyspace import KEYS, Printed
from tests.support.servers.memory_store import MemoryStore
from tests.support.store.keyspace import fill, new_store, serving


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
