"""`kv import`: write many keys from a file or directory."""

import asyncio
import os
import stat
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from kvcli import limits, output
from kvcli.exit_codes import Exit
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.parsing.seconds import Seconds
from kvstore import limits as store_limits
from kvstore.errors import LocalError
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvcli.transfer.data_files import Item, Problem
    from kvcli.transfer.importer import Summary
    from kvcli.transfer.redis_source import RedisSource
    from kvstore.client import AsyncClient, LevelName

_PROBLEMS_MAX = 1_000
_KEYS_PER_YIELD = 1_000
_FORMS = ["ndjson", "json", "env", "etcd", "consul"]


def _is_url(file: str) -> bool:
    return "://" in file and not os.path.exists(file)


class _Source(click.Path):
    """A file, or the URL of a Redis server."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value if _is_url(str(value)) else super().convert(value, param, ctx)


@command(name="import", short_help="Write many keys, from files or a Redis server.")
@click.argument("file", required=False, type=_Source(exists=True, dir_okay=False, allow_dash=True))
@click.option(
    "--tree", metavar="DIR", type=click.Path(exists=True, file_okay=False), help="Import the files below DIR instead."
)
@click.option("--format", "form", type=Choice(_FORMS), help="Format of FILE. [default: detected]")
@click.option("--strip-prefix", metavar="P", default="", help="Import only keys with prefix P, and remove it.")
@click.option("--prefix", metavar="P", default="", help="Prepend P to every key.")
@click.option(
    "--database",
    type=click.IntRange(0, store_limits.REDIS_DATABASES - 1),
    metavar="N",
    help="Write to this Redis database. [default: that of the URL or record]",
)
@click.option("--no-verify", is_flag=True, help="Do not compare the copy with the Redis server.")
@click.option("--delete-extra", is_flag=True, help="Delete the keys that the Redis server lacks.")
@click.option("--include", metavar="GLOB", multiple=True, help="With --tree: only matching names or relative paths.")
@click.option("--skip-too-large", is_flag=True, help="Skip values above the size limit.")
@click.option("--skip-leased", is_flag=True, help="Skip keys that had a lease, and would no longer expire.")
@click.option("--level", type=Choice(["quorum", "all"]), default="quorum", show_default=True, help="Consistency level.")
@click.option(
    "--in-flight",
    type=click.IntRange(1, limits.IMPORT_IN_FLIGHT_MAX),
    default=64,
    show_default=True,
    metavar="N",
    help="Concurrent requests.",
)
@click.option(
    "--give-up",
    type=Seconds(min=0, max=86_400),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="How long to retry a key before giving up.",
)
@global_options
def import_(
    file: str | None,
    tree: str | None,
    form: str | None,
    strip_prefix: str,
    prefix: str,
    database: int | None,
    no_verify: bool,
    delete_extra: bool,
    include: tuple[str, ...],
    skip_too_large: bool,
    skip_leased: bool,
    level: "LevelName",
    in_flight: int,
    give_up: float,
) -> int:
    """Import keys from FILE (- is standard input): an export of kv, etcdctl, consul or redis-dump, a JSON object, or
    NAME=VALUE lines. A file is validated before anything is written; a pipe is imported as it arrives. Keys whose
    deadline has passed are skipped.

    If FILE is redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE] (or valkey://; rediss:// for TLS), copy all types with
    their times to live, and then compare both sides. Keys that only the copy has are listed, except those that FLUSHDB
    spares. REDISCLI_AUTH may hold the password.

    With --tree, every file below DIR becomes a key named by its relative path. Symbolic links are skipped and listed,
    except those of a mounted ConfigMap.

    Failed writes and writes with unknown outcome are retried, so no other client should write these keys meanwhile. A
    summary goes to standard error (-o json: standard output), also after Ctrl-C. Exit code 0 if everything was written
    or deliberately skipped, 7 if keys could not be imported or differ.
    """
    if (file is None) == (tree is None):  # both or neither
        raise click.UsageError("Give either a FILE (- for standard input) or --tree DIR.")
    if tree is None and include:
        raise click.UsageError("--include requires --tree.")
    if tree is not None and form:
        raise click.UsageError("--format cannot be combined with --tree, which imports files unchanged.")
    if delete_extra and (no_verify or not _is_url(file or "")):
        raise click.UsageError("--delete-extra requires the URL of a Redis server, and excludes --no-verify.")

    from kvcli.transfer.data_files import Renaming, Tree, from_file
    from kvcli.transfer.import_report import print_summary
    from kvcli.transfer.importer import Summary
    from kvstore.model.primitives import database_prefix

    if file is not None and _is_url(file):
        if form:
            raise click.UsageError("--format cannot be combined with the URL of a Redis server.")
        redis = _redis_source(file, database, key_bytes(strip_prefix), key_bytes(prefix), skip_too_large)
        summary = run_with_client(
            lambda client: _copy(
                client, redis, level, in_flight, give_up, verify=not no_verify, delete_extra=delete_extra
            )
        )
        return print_summary(summary)

    renaming = Renaming(key_bytes(strip_prefix), key_bytes(prefix))
    with ExitStack() as stack:
        total: int | None = None
        if tree is not None:
            directory = Tree(tree, include, skip_too_large)
            items = directory.items(database_prefix(database or 0) + renaming.prefix, renaming.strip)
            total = len(directory.files)
        else:
            name = file or "-"
            source = sys.stdin.buffer if name == "-" else stack.enter_context(open(name, "rb"))
            read = partial(
                from_file,
                source,
                name,
                form,
                renaming=renaming,
                database=database,
                skip_too_large=skip_too_large,
                skip_leased=skip_leased,
            )
            if _can_be_read_twice(source):
                # A first pass validates the file. It prints no warnings, because the second does.
                start = source.tell()
                try:
                    total, problems = asyncio.run(_validate(read(warn=lambda _: None)))
                except KeyboardInterrupt:
                    output.message("interrupted: nothing was imported")
                    return Exit.INTERRUPTED
                if problems:
                    output.message(f"nothing was imported, because {name} has errors:")
                    return print_summary(Summary(problems=problems))
                source.seek(start)
            items = read()

        summary = run_with_client(lambda client: _import(client, items, total, level, in_flight, give_up))
        return print_summary(summary, total)


def _redis_source(url: str, database: int | None, strip: bytes, prefix: bytes, skip_too_large: bool) -> "RedisSource":
    from kvcli.transfer.data_files import Renaming
    from kvcli.transfer.redis_source import RedisSource, parse_url
    from kvstore.model.primitives import database_prefix

    try:
        server = parse_url(url, os.environ.get("REDISCLI_AUTH"))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="'FILE'") from None

    target = server.database if database is None else database
    if target >= store_limits.REDIS_DATABASES:
        raise click.UsageError(f"The store has no database {target}. Choose another with --database.")
    return RedisSource(server, Renaming(strip, database_prefix(target) + prefix), skip_too_large)


async def _copy(
    client: "AsyncClient",
    redis: "RedisSource",
    level: "LevelName",
    in_flight: int,
    give_up_s: float,
    *,
    verify: bool,
    delete_extra: bool,
) -> "Summary":
    """Import the keys of a Redis server, and then compare both sides, if `verify` is set."""
    from kvcli.display.progress import Progress
    from kvcli.transfer.verification import check_source, compare, delete_extra_keys

    async with redis:
        await check_source(redis, verify=verify, delete_extra=delete_extra)
        summary = await _import(
            client, redis.items(), total=None, level=level, in_flight=in_flight, give_up_s=give_up_s
        )
        if not verify or summary.interrupted or summary.fatal is not None:
            if count := len(redis.with_expiring_fields):
                output.warn(f"the fields of {plural(count, 'hash', 'hashes')} have lost their times to live")
            return summary

        not_copied = {problem.where for problem in summary.problems}
        with Progress("compared") as progress:
            summary.comparison = await compare(client, redis, not_copied, progress)

    if delete_extra:
        summary.fatal = summary.comparison.listing_error  # extra keys that cannot be listed cannot be deleted
        with Progress("deleted", len(summary.comparison.extra)) as progress:
            await delete_extra_keys(client, summary.comparison, level, in_flight, progress)
    return summary


def _can_be_read_twice(source: "BinaryIO") -> bool:
    try:
        return stat.S_ISREG(os.fstat(source.fileno()).st_mode)
    except (OSError, ValueError):
        return False


async def _validate(items: "AsyncIterator[Item | Problem]") -> "tuple[int, list[Problem]]":
    """Count the keys and collect the errors."""
    from kvcli.transfer.data_files import Problem

    count = 0
    problems = []
    async for item in items:
        if not isinstance(item, Problem):
            if item.ends_key:
                count += 1
            # Reading a file never waits, so this yields now and then, to let Ctrl-C interrupt. One part may be large.
            if item.part is not None or count % _KEYS_PER_YIELD == 0:
                await asyncio.sleep(0)
        elif not item.by_rule:
            problems.append(item)
            if len(problems) == _PROBLEMS_MAX:
                break
    return count, problems


async def _import(
    client: "AsyncClient",
    items: "AsyncIterator[Item | Problem]",
    total: int | None,
    level: "LevelName",
    in_flight: int,
    give_up_s: float,
) -> "Summary":
    from kvcli.display.progress import Progress
    from kvcli.transfer.importer import Importer

    with Progress("imported", total) as progress:
        importer = Importer(
            client,
            level=level,
            in_flight=in_flight,
            give_up_s=give_up_s,
            progress=progress,
            timeout_s=settings().timeout_s,
        )
        try:
            return await importer.run(items)
        except asyncio.CancelledError:  # Ctrl-C: the task goes on, so that the summary is printed
            if (task := asyncio.current_task()) is not None:
                task.uncancel()
            return importer.summary
        except (OSError, LocalError):
            progress.message(
                f"{plural(importer.summary.keys, 'key was', 'keys were')} imported; the rest could not be read"
            )
            raise
