"""The alarms for Redis databases and other tables near their bounds. They count only what eviction cannot free."""

from collections.abc import Mapping

from kvstore import limits
from kvstore.model.settings import database_bytes_max
from kvstore.node.base.alarms import DATABASE_FULL, DATABASE_NEARLY_FULL, TABLE_FULL, Alarm, Alarms
from kvstore.state.effects.eviction_policies import DatabaseUsage


def update_database_alarms(alarms: Alarms, node: str, databases: Mapping[int, DatabaseUsage]) -> None:
    """Raise or clear DATABASE_NEARLY_FULL and DATABASE_FULL. Each names all databases that it applies to."""
    details: dict[str, list[str]] = {DATABASE_NEARLY_FULL: [], DATABASE_FULL: []}
    for database, usage in databases.items():
        bound = f"{database_bytes_max(database)!r} ({usage.bytes_max / (1 << 20):,.1f} MiB)"
        if usage.is_full:
            details[DATABASE_FULL].append(f"database {database} has reached {bound}, and refuses writes")
        elif usage.unevictable >= limits.DATA_ALARM_SHARE * usage.bytes_max:
            percent = 100 * usage.unevictable // usage.bytes_max
            details[DATABASE_NEARLY_FULL].append(
                f"keys that database {database} cannot evict take {percent}% of {bound}"
            )

    for code, sentences in details.items():
        if sentences:
            alarms.set(Alarm(code, node, "; ".join(sentences)))
        else:
            alarms.clear(code, node)


def update_table_alarm(alarms: Alarms, node: str, full_tables: list[str]) -> None:
    """Raise or clear TABLE_FULL."""
    if full_tables:
        detail = f"there is no room for more {' or '.join(full_tables)}; writes that need them are refused"
        alarms.set(Alarm(TABLE_FULL, node, detail))
    else:
        alarms.clear(TABLE_FULL, node)
