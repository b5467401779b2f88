"""Stores in memory with keys of all types, behind real HTTP, and their contents in a form that can be compared."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from kvstore.client import AsyncClient, KeyPart
from kvstore.http.server import HttpServer
from kvstore.model import commands, restore
from kvstore.model.commands import Op
from kvstore.model.dumps import split
from kvstore.model.steps import Step
from kvstore.state.datatypes.collection_types import Hash
from kvstore.state.machine import Machine
from kvstore.telemetry.metrics import Metrics
from tests.support.servers.memory_store import MemoryStore


@asynccontextmanager
async def serving(store: MemoryStore) -> AsyncIterator[AsyncClient]:
    server = HttpServer(store, Metrics(), listen=("127.0.0.1", 0), drain_s=0.0)
    await server.start()
    try:
        async with AsyncClient(f"http://127.0.0.1:{server.address[1]}", timeout_s=60, discover=False) as client:
            yield client
    finally:
        await server.close()


def new_store(*, deadlines: bool = True) -> MemoryStore:
    """An empty store. If `deadlines` is false, times to live are implemented as leases, as before feature level 8."""
    store = MemoryStore()
    if deadlines:
        apply(store, commands.expire_keys(0))
    return store


def apply(store: MemoryStore, op: Op):
    return store.apply(op)


def run(store: MemoryStore, *steps: Step) -> None:
    apply(store, commands.atomic_batch((), steps))


def fill(store: MemoryStore, *keys: KeyPart) -> None:
    for key in keys:
        for part in split(key):
            run(store, *restore.restore_steps(part))


def ttl_ms(machine: Machine, name: bytes, *, stream: bool = False) -> int | None:
    record = None if stream else machine.get(name)
    lease = machine.collections.lease_of(name) if record is None else record.lease
    return machine.leases.ttl_ms(lease) if lease else machine.remaining_ms(name, stream=stream)


def contents(machine: Machine) -> dict:
    """Map each key's (name, type) to its (contents, time to live), read directly from the state machine."""
    found = {}
    for name, record in machine.range(b"", None, limit=1 << 30, bytes_max=1 << 40)[0]:
        found[name, "string"] = record.value, ttl_ms(machine, name)

    for name in machine.collections.names(b"", None):
        collection = machine.collections.get(name)
        value = dict(collection.fields) if isinstance(collection, Hash) else list(map(repr, collection.flat()))
        found[name, type(collection).__name__] = value, ttl_ms(machine, name)

    for name in machine.streams:
        stream = machine.streams.get(name)
        groups = {}
        for group_name, group in stream.groups.items():
            pending = {event: delivery for event, delivery in group.pending.items() if event in stream}
            groups[group_name] = (group.last_id, set(group.consumers), pending)
        events = [(event, packed) for event, _, packed in stream.rows()]
        found[name, "stream"] = (events, stream.last_id, stream.bounds, groups), ttl_ms(machine, name, stream=True)
    return found
