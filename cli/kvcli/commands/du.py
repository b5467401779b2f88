"""`kv du`: what fills the store."""

from typing import TYPE_CHECKING, Any

import click

from kvcli import output
from kvcli.help import completing
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode, printable
from kvcli.parsing.prefixes import prefix_switch
from kvstore import limits
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, LevelName
    from kvstore.client.keyspace import PrefixUsage, Usage

_CELL_CHARS = 80


@command(short_help="Show memory by prefix, and the largest keys.")
@click.argument("prefix", default="", shell_complete=completing.keys)
@prefix_switch
@click.option(
    "--database",
    type=click.IntRange(0, limits.REDIS_DATABASES - 1),
    metavar="N",
    help="Only this Redis database; PREFIX is within it.",
)
@click.option(
    "--depth",
    type=click.IntRange(0, limits.USAGE_DEPTH_MAX),
    default=1,
    show_default=True,
    metavar="N",
    help="Group by N segments after PREFIX; each ends with / or :.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, limits.USAGE_LARGEST_MAX),
    default=10,
    show_default=True,
    metavar="N",
    help="Show the N largest prefixes and keys.",
)
@click.option("--level", type=Choice(["one", "quorum"]), default="quorum", show_default=True, help="Consistency level.")
@global_options
def du(prefix: str, database: int | None, depth: int, limit: int, level: LevelName) -> None:
    """Show the keys and their memory by Redis database and by prefix, and the largest keys, of all types. Memory is
    counted as for 'data_bytes_max'. With -o json, every prefix is listed.

    Every key is examined, a page at a time, so other requests are not delayed. Each key counts under the longest
    prefix that it has. Pending writes at level one are not counted.
    """
    start = key_bytes(prefix)
    usage, bounds = run_with_client(lambda client: _read(client, start, database, depth, limit, level))
    mode = settings().output
    if mode is Mode.JSON:
        output.write_json(_document(usage))
    else:
        _show(usage, bounds, limit, mode)
    if level == "one":  # at quorum, the node first hands off its pending writes
        output.message("pending writes at level one are not counted; 'kv status' shows how many there are")


async def _read(
    client: AsyncClient, prefix: bytes, database: int | None, depth: int, limit: int, level: LevelName
) -> tuple[Usage, list[int]]:
    """The usage, and the bound in bytes of each database (0: none), which can be read only with a quorum."""
    from kvcli.display.progress import Progress
    from kvstore.model.settings import database_bytes_max

    cluster_settings = {} if level == "one" else (await client.settings())["settings"]
    bounds = [
        cluster_settings.get(database_bytes_max(number), {}).get("value", 0) for number in range(limits.REDIS_DATABASES)
    ]
    with Progress("examined") as progress:
        usage = await client.usage(
            prefix,
            database=database,
            depth=depth,
            largest=limit,
            level=level,
            progress=lambda keys, size: progress.advance(size, keys),
        )
    return usage, bounds


def _totals(rows: list[PrefixUsage]) -> tuple[int, int]:
    """The keys and the bytes of memory of `rows`."""
    return sum(row.keys for row in rows), sum(row.memory_bytes for row in rows)


def _databases(usage: Usage) -> dict[int, tuple[int, int]]:
    """The keys and the bytes of memory, by number of the database."""
    numbers = sorted({row.database for row in usage.prefixes})
    return {number: _totals([row for row in usage.prefixes if row.database == number]) for number in numbers}


def _document(usage: Usage) -> dict[str, Any]:
    from kvstore.client.results import text_json
    from kvstore.model.dumps import info_json

    keys, size = _totals(usage.prefixes)
    return {
        "keys": keys,
        "memory_bytes": size,
        "databases": [
            {"database": number, "keys": count, "memory_bytes": memory}
            for number, (count, memory) in _databases(usage).items()
        ],
        "prefixes": [
            {**text_json("prefix", row.prefix), "database": row.database, "keys": row.keys}
            | {"memory_bytes": row.memory_bytes}
            for row in usage.prefixes
        ],
        "largest": [info_json(info) for info in usage.largest],
    }


def _show(usage: Usage, bounds: list[int], limit: int, mode: Mode) -> None:
    from kvcli.display.progress import human_bytes
    from kvcli.display.typed_keys import INFO_COLUMNS, info_row

    total_keys, total_bytes = _totals(usage.prefixes)
    output.write_line(f"{plural(total_keys, 'key')}, {human_bytes(total_bytes)}")
    if not total_keys:
        return

    def cells(name: str, keys: int, size: int) -> list[str]:
        return [name, f"{keys:,}", human_bytes(size), f"{size / max(total_bytes, 1):.0%}"]

    def table(columns: list[str], rows: list[list[str]]) -> None:
        output.write_line("")
        output.write_rows([column.upper() for column in columns], rows, mode)

    databases = _databases(usage)
    # Database 0 alone needs no table, unless it has a bound.
    if any(number != 0 for number in databases) or bounds[0]:
        columns = ["database", "keys", "memory", "share"]
        rows = [cells(str(n), *databases[n]) for n in databases]
        if any(bounds):
            columns.append("bound")
            for number, row in zip(databases, rows, strict=True):
                row.append(human_bytes(bounds[number]) if bounds[number] else "-")
        table(columns, rows)

    rows = [
        cells(printable(row.prefix, _CELL_CHARS) + "*", row.keys, row.memory_bytes) for row in usage.prefixes[:limit]
    ]
    if rest := usage.prefixes[limit:]:
        rows.append(cells(f"({len(rest):,} more)", *_totals(rest)))
    table(["prefix", "keys", "memory", "share"], rows)
    table(["largest key", *INFO_COLUMNS[1:]], [info_row(info, _CELL_CHARS) for info in usage.largest])
