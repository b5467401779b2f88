"""`kv import`: write many keys from a file or directory."""

import asyncio
import os
import stat
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any, BinaryIO

import click

from kvcli import limits, output
from kvcli.exit_codes import Exit, explain
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode
from kvstore import limits as store_limits
from kvstore.errors import LocalError
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvcli.transfer.data_files import Item, Problem
    from kvcli.transfer.importer import Summary
    from kvcli.transfer.redis_source import RedisSource
    from kvstore.client import AsyncClient, LevelName

_LISTED = 20
_PROBLEMS_MAX = 1_000
_TURN = 1_000
_FORMS = ["ndjson", "json", "env", "etcd", "consul"]
_REDIS_SCHEMES = ("redis://", "rediss://")


class _Source(click.Path):
    """A file, or the URL of a Redis server."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return value if str(value).startswith(_REDIS_SCHEMES) else super().convert(value, param, ctx)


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
    help="Write to this Redis database. [default: that of the URL]",
)
@click.option("--no-verify", is_flag=True, help="Do not compare the copy with the Redis server.")
@click.option("--include", metavar="GLOB", multiple=True, help="With --tree: only matching names or relative paths.")
@click.option("--skip-too-large", is_flag=True, help="Skip values above the size limit.")
@click.option("--skip-leased", is_flag=True, help="Skip keys that had a lease, and would no longer expire.")
@click.option("--level", type=Choice(["quorum", "all"]), default="quorum", show_default=True)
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
    type=click.FloatRange(min=0, max=86_400),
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
    include: tuple[str, ...],
    skip_too_large: bool,
    skip_leased: bool,
    level: "LevelName",
    in_flight: int,
    give_up: float,
) -> int:
    """Import keys from FILE (- is standard input): an export of kv, etcdctl or consul, a JSON object, or NAME=VALUE
    lines. A file is validated before anything is written; a pipe is imported as it arrives. Keys whose deadline
    has passed are skipped.

    If FILE is redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE] (rediss:// for TLS), copy all types with their times to
    live, and then compare every key with the original. REDISCLI_AUTH may hold the password.

    With --tree, every file below DIR becomes a key named by its relative path. Symbolic links are skipped and listed,
    except those of a mounted ConfigMap.

    Failed writes and writes with unknown outcome are retried, so no other client should write these keys meanwhile. A
    summary goes to standard error (-o json: standard output), also after Ctrl-C. Exit code 0 if everything was written
    or deliberately skipped, 7 if keys could not be imported or differ.
    """
    if (file is None) == (tree is None):
        raise click.UsageError("Give either a FILE (- for standard input) or --tree DIR.")
    if tree is None and include:
        raise click.UsageError("--include requires --tree.")
    if tree is not None and form:
        raise click.UsageError("--format cannot be combined with --tree, which imports files unchanged.")
    from kvcli.transfer.data_files import Renaming, Tree, from_file
    from kvcli.transfer.importer import Summary
    from kvstore.model.primitives import database_prefix

    if file is not None and file.startswith(_REDIS_SCHEMES):
        if form:
            raise click.UsageError("--format cannot be combined with the URL of a Redis server.")
        redis = _redis_source(file, database, key_bytes(strip_prefix), key_bytes(prefix), skip_too_large)
        return _print_summary(
            run_with_client(lambda client: _copy(client, redis, level, in_flight, give_up, verify=not no_verify))
        )
    renaming = Renaming(key_bytes(strip_prefix), database_prefix(database or 0) + key_bytes(prefix))
    with ExitStack() as stack:
        total: int | None = None
        if tree is not None:
            directory = Tree(tree, include, skip_too_large)
            items, total = directory.items(renaming.prefix, renaming.strip), len(directory.files)
        else:
            name = file or "-"
            source = sys.stdin.buffer if name == "-" else stack.enter_context(open(name, "rb"))

            def read() -> "AsyncIterator[Item | Problem]":
                return from_file(
                    source, name, form, renaming=renaming, skip_too_large=skip_too_large, skip_leased=skip_leased
                )

            if _can_be_read_twice(source):
                start = source.tell()
                try:
                    total, problems = asyncio.run(_validate(read()))
                except KeyboardInterrupt:
                    output.message("interrupted: nothing was imported")
                    return Exit.INTERRUPTED
                if problems:
                    output.message(f"nothing was imported, because {name} has errors:")
                    return _print_summary(Summary(problems=problems))
                source.seek(start)
            items = read()
        return _print_summary(
            run_with_client(lambda client: _import(client, items, total, level, in_flight, give_up)), total
        )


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
    client: "AsyncClient", redis: "RedisSource", level: "LevelName", in_flight: int, give_up_s: float, *, verify: bool
) -> "Summary":
    from kvcli.display.progress import Progress
    from kvcli.transfer.verification import compare

    async with redis:
        for note in await redis.notes():
            output.message(note)
        summary = await _import(client, redis.items(), None, level, in_flight, give_up_s)
        if verify and not summary.interrupted and summary.fatal is None:
            failed = {problem.where for problem in summary.problems}
            with Progress("verified") as progress:
                summary.verified, summary.different = await compare(client, redis, failed, progress)
    return summary


def _can_be_read_twice(source: "BinaryIO") -> bool:
    try:
        return stat.S_ISREG(os.fstat(source.fileno()).st_mode)
    except (OSError, ValueError):
        return False


async def _validate(items: "AsyncIterator[Item | Problem]") -> "tuple[int, list[Problem]]":
    """Count the keys and collect the errors."""
    from kvcli.transfer.data_files import Problem

    count, problems = 0, []
    async for item in items:
        if not isinstance(item, Problem):
            count += item.ends_key
            if item.part is not None or count % _TURN == 0:
                await asyncio.sleep(0)  # lets Ctrl-C interrupt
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
        importer = Importer(client, level=level, in_flight=in_flight, give_up_s=give_up_s, progress=progress)
        try:
            return await importer.run(items)
        except asyncio.CancelledError:  # Ctrl-C
            if (task := asyncio.current_task()) is not None:
                task.uncancel()
            return importer.summary
        except (OSError, LocalError):
            progress.message(
                f"{plural(importer.summary.keys, 'key was', 'keys were')} imported; the rest could not be read"
            )
            raise


def _print_summary(summary: "Summary", total: int | None = None) -> int:
    from kvcli.display.progress import human_bytes

    _list("skipped", [problem for problem in summary.problems if problem.by_rule])
    _list("not imported", [problem for problem in summary.problems if not problem.by_rule])
    _list("differs", summary.different)
    if summary.interrupted:
        output.message("interrupted. The same command may be run again.")
    elif summary.fatal is not None:
        output.message(f"gave up: {explain(summary.fatal)} The same command may be run again.")
    if settings().output is Mode.JSON:
        output.write_json(summary.to_json())
    elif summary.keys or not summary.problems:  # otherwise the errors are the summary
        ended_early = summary.interrupted or summary.fatal is not None
        keys = plural(summary.keys, "key")
        if ended_early and total is not None:
            keys = f"{summary.keys:,} of {plural(total, 'key')}"
        unknown = f"; {summary.unknown:,} more may have been written" if summary.unknown else ""
        output.message(
            f"imported {keys}, {human_bytes(summary.bytes)} in {summary.seconds:.1f} s, "
            f"{plural(summary.retries, 'retry', 'retries')}{unknown}"
        )
        if summary.leased:
            output.message(
                f"{summary.leased:,} of them had a lease or a time to live, and will not expire here. "
                "Use --skip-leased to skip such keys."
            )
        if summary.expired:
            output.message(f"skipped {plural(summary.expired, 'key')} whose deadline has passed")
        if summary.different:
            differ = plural(len(summary.different), "key differs", "keys differ")
            output.message(f"{differ}. Stop the writers of the Redis server, and repeat.")
        elif summary.verified is not None:
            equal = plural(summary.verified, "key is equal to the original", "keys are equal to the originals")
            output.message(f"verified: {equal}")
    return summary.exit_code


def _list(what: str, problems: "list[Problem]") -> None:
    """Print each reason once: a file in the wrong format has the same error in every line."""
    reasons: dict[str, list[str]] = {}
    for problem in problems:
        reasons.setdefault(problem.reason, []).append(problem.where)
    for reason, places in list(reasons.items())[:_LISTED]:
        more = f" (and {len(places) - 1:,} more)" if len(places) > 1 else ""
        output.message(f"{what}: {places[0]}{more}: {reason}")
    if len(reasons) > _LISTED:
        output.message(f"{what}: {sum(map(len, list(reasons.values())[_LISTED:])):,} more")
