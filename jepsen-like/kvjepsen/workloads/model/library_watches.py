"""Watches through the Python client, which resumes by itself, and through the etcd protocol. Both are a `Source`."""

from contextlib import closing
from itertools import groupby
from typing import Any, Final

from kvjepsen.checking.replay.model import Request, Row
from kvjepsen.workloads import etcd
from kvjepsen.workloads.model.clients import Client
from kvjepsen.workloads.model.values import key_bytes, key_text, value_text
from kvjepsen.workloads.model.watchers import Delivery
from kvjepsen.workloads.workload import FINAL_S_MAX, WorkloadContext
from kvstore.client.watch import WatchEvent
from kvstore.errors import BadRequest, Compacted, InternalError, KvError, LocalError
from kvstore.model.results import Change, Record

_FAULTS_OF_THE_STORE: Final = (BadRequest, InternalError)  # other errors say that a node is down, frozen or cut off


async def watch_with_client(context: WorkloadContext, client: Client, watch: Request, delivery: Delivery) -> None:
    """Watch with a client that knows all nodes."""
    events = []
    try:
        async with context.access.client(list(context.nodes.values()), timeout_s=FINAL_S_MAX) as library:
            changes = library.watch(prefix=key_bytes(watch["prefix"]), start=watch["from"], previous=watch["previous"])
            with closing(changes):
                async for change in changes:
                    events.append(_event(change, watch))
                    if changes.revision == change.revision:  # the last change of its revision
                        _add(delivery, watch, change.revision, events)
                        events = []
                        if delivery.is_full:
                            return
    except (KvError, LocalError) as error:
        _end(delivery, error)


async def watch_over_etcd(context: WorkloadContext, client: Client, watch: Request, delivery: Delivery) -> None:
    """Watch at the client's node."""
    try:
        async with context.access.etcd(context.etcd[client.node]) as connection:
            prefix = key_bytes(watch["prefix"])
            async for changes in etcd.watch_changes(connection, prefix, watch["from"], previous=watch["previous"]):
                for revision, together in groupby(changes, key=lambda change: change.revision):
                    _add(delivery, watch, revision, [_event(change, watch) for change in together])
                if delivery.is_full:
                    return
    except (KvError, LocalError) as error:
        _end(delivery, error)


def _add(delivery: Delivery, watch: Request, revision: int, events: list[Any]) -> None:
    if delivery.after is None:  # only a change shows that a library has connected
        delivery.begin(watch["from"] - 1)
    delivery.add(revision, events)


def _end(delivery: Delivery, error: KvError | LocalError) -> None:
    delivery.is_compacted = isinstance(error, Compacted)
    if isinstance(error, _FAULTS_OF_THE_STORE):
        delivery.error = f"{error.code}: {error.detail}"


def _event(change: WatchEvent | Change, watch: Request) -> list[Any]:
    event = [key_text(change.key), change.revision, _row(change.record)]
    return [*event, _row(change.previous)] if watch["previous"] else event


def _row(record: Record | None) -> Row | None:
    if record is None:
        return None
    return [value_text(record.value), record.create_revision, record.mod_revision, record.version, record.lease]
