"""The numbers of subscribers to Redis channels and patterns, in all processes of the cluster.

They describe connections, so they are not in the log. Each process keeps one table for each *source*: itself, the other
processes of its node, and the other members.

A subscription is counted only after it has begun, so a message that is published later reaches it.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from kvstore.model.fields import Count

Source = int | str
"""The number of one of this node's processes, or the name of another member."""
Row = tuple[bytes, bool, Count]
"""A name, whether it is a pattern, and its number of subscribers."""
Observer = Callable[[Source, Sequence[Row] | None], None]
"""Takes the arguments of `SubscriberCounts.update`, before they take effect."""

THIS_PROCESS: Final = 0

_ROW_OVERHEAD_BYTES: Final = 100


class Table:
    """The numbers of subscribers at one source."""

    def __init__(self) -> None:
        self.channels: dict[bytes, int] = {}
        self.patterns: dict[bytes, int] = {}
        self.memory_bytes = 0

    def get(self, name: bytes, is_pattern: bool) -> int:
        """The number of subscribers to a channel or a pattern."""
        return (self.patterns if is_pattern else self.channels).get(name, 0)

    def put(self, name: bytes, is_pattern: bool, count: int) -> None:
        """Set the number of subscribers to a channel or a pattern."""
        counts = self.patterns if is_pattern else self.channels
        added_rows = (count > 0) - (name in counts)  # 1, 0 or -1
        self.memory_bytes += added_rows * (len(name) + _ROW_OVERHEAD_BYTES)
        if count:
            counts[name] = count
        else:
            counts.pop(name, None)

    def rows(self) -> Iterator[Row]:
        """All channels and patterns."""
        yield from ((name, False, count) for name, count in self.channels.items())
        yield from ((name, True, count) for name, count in self.patterns.items())


class SubscriberCounts:
    """The tables that one process keeps, by source. A table that becomes empty is dropped."""

    def __init__(self) -> None:
        self.tables: dict[Source, Table] = {}
        self.observers: list[Observer] = []

    def update(self, source: Source, rows: Sequence[Row] | None) -> None:
        """Change the table of `source` or, with None, drop it."""
        for observer in self.observers:
            observer(source, rows)

        table = self.tables.pop(source, None) or Table()
        if rows is not None:
            for row in rows:
                table.put(*row)
            if table.memory_bytes:
                self.tables[source] = table

    def of_channel(self, channel: bytes) -> int:
        """The number of subscribers to `channel` by its name."""
        return sum(table.channels.get(channel, 0) for table in self.tables.values())

    def channels(self) -> set[bytes]:
        """The channels that have subscribers."""
        return set().union(*(table.channels for table in self.tables.values()))

    def patterns(self) -> set[bytes]:
        """The patterns that have subscribers."""
        return set().union(*(table.patterns for table in self.tables.values()))
