"""Tells the expiry of a string from its deletion, for keyspace notifications.

A watch reports both alike. But an expiry has a revision of its own, and its entry publishes the names of its keys.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from kvstore.errors import Compacted
from kvstore.model.primitives import database_prefix
from kvstore.node.store import NodeStore
from kvstore.state.effects.expiry import EXPIRED_CHANNELS

_PREFIX_BY_CHANNEL: Final = {channel: database_prefix(database) for database, channel in enumerate(EXPIRED_CHANNELS)}
_REVISIONS_MAX: Final = 1 << 16  # a subscriber is disconnected long before it lags by so many


class Expiries:
    """The recent revisions at which strings have expired."""

    def __init__(self, store: NodeStore) -> None:
        self._store = store
        self._subscriptions = 0
        self._seen_revision = 0
        self._revisions: set[int] = set()
        self._oldest_first: deque[int] = deque()
        store.on_collections_changed(self._on_applied)

    def __contains__(self, revision: int) -> bool:
        return revision in self._revisions

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Expiries are recorded only within such a block."""
        self._subscriptions += 1
        try:
            yield
        finally:
            self._subscriptions -= 1

    def _on_applied(self, _filled: Iterable[bytes] | None, published: Sequence[tuple[bytes, bytes]]) -> None:
        if not self._subscriptions:
            return

        keys = (_PREFIX_BY_CHANNEL[channel] + name for channel, name in published if channel in _PREFIX_BY_CHANNEL)
        for revision in set(map(self._deleted_at, keys)):
            if revision > self._seen_revision:  # a collection's name has at most the revision of an earlier string
                self._revisions.add(revision)
                self._oldest_first.append(revision)
        self._seen_revision = self._store.machine.revision

        while len(self._oldest_first) > _REVISIONS_MAX:
            self._revisions.remove(self._oldest_first.popleft())

    def _deleted_at(self, key: bytes) -> int:
        """The revision at which the string `key` was last deleted; 0 if that is unknown."""
        machine = self._store.machine
        record = machine.get(key)
        if record is None:
            return machine.changed_at(key)

        # The same entry has written it again.
        with suppress(Compacted):
            for _, changed_key, _, _, prior_revision in machine.changes(record.create_revision - 1, limit=1):
                if changed_key == key:
                    return prior_revision
        return 0
