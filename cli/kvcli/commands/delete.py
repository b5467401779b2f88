"""`kv delete`: delete one key or a range of keys."""

import secrets
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

import click

from kvcli import output
from kvcli.connection.level import level_refusal
from kvcli.connection.once import idempotent, revision_condition, write_options
from kvcli.exit_codes import Exit
from kvcli.help import completing
from kvcli.help.pages import command
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode, printable
from kvcli.parsing.prefixes import PrefixOption, key_and_prefix
from kvstore.errors import Forbidden, KvError, LocalError, NotFound, PreconditionFailed, RouteNotFound, TooLarge
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, LevelName, WriteResult

_KEY_CHARS_MAX = 200  # in messages


class _Range(NamedTuple):
    prefix: bytes | None
    start: bytes | None
    end: bytes | None


@command(short_help="Delete a key, or a range of keys.")
@click.argument("key", required=False, shell_complete=completing.keys)
@write_options
@click.option("--missing-ok", is_flag=True, help="Exit with 0 if KEY does not exist.")
@click.option(
    "--prefix",
    cls=PrefixOption,
    metavar="PREFIX",
    shell_complete=completing.keys,
    help="Delete every key with this prefix; '' means all keys.",
)
@click.option("--start", metavar="KEY", help="First key of the range.")
@click.option("--end", metavar="KEY", help="End of the range (exclusive).")
@click.option("--all-types", is_flag=True, help="Also collections and streams; any number of keys, in parts.")
@click.option("--dry-run", is_flag=True, help="Count the keys of the range without deleting them.")
@click.option("--yes", is_flag=True, help="Do not ask before deleting all keys.")
@global_options
def delete(
    key: str | None,
    level: "LevelName",
    if_revision: int | None,
    idempotency_key: str | None,
    missing_ok: bool,
    prefix: str | None,
    start: str | None,
    end: str | None,
    all_types: bool,
    dry_run: bool,
    yes: bool,
) -> int:
    """Delete KEY. Exit code 1 if it does not exist (level one does not check).

    With --prefix, or --start and --end, delete the strings of a range at one revision and print their number: by
    default at most 10,000. With --all-types, delete any number of keys of every type, a few hundred at a time; that is
    not atomic, and can be repeated after an interruption. On a terminal, deleting all keys needs confirmation. A
    script gets only a warning, so write "${PREFIX:?}", which stops it if the variable is empty.

    Levels, receipts and idempotency keys work as in 'kv put'.
    """
    key, prefix = key_and_prefix(key, prefix)
    is_range = prefix is not None or start is not None or end is not None
    if (key is not None) == is_range:  # both or neither
        raise click.UsageError("Give either a KEY or a range (--prefix, or --start and --end).")
    if dry_run and not is_range:
        raise click.UsageError("--dry-run requires a range.")
    if prefix is not None and (start is not None or end is not None):
        raise click.UsageError("--prefix cannot be combined with --start or --end.")
    if level == "one" and (is_range or if_revision is not None):
        raise click.UsageError(
            level_refusal("--level one supports neither conditions nor ranges: the node may not have the current keys.")
        )
    if is_range and if_revision is not None:
        raise click.UsageError("--if-revision requires a single key.")
    if all_types and (level == "one" or if_revision is not None or idempotency_key is not None):
        message = "--all-types cannot be combined with --level one, --if-revision or --idempotency-key."
        raise click.UsageError(level_refusal(message) if level == "one" else message)

    if key is not None:
        target = key_bytes(key)
        if all_types:
            return run_with_client(lambda client: _delete_key_of_any_type(client, target, level, missing_ok))
        return _delete_string(target, level, if_revision, idempotency_key, missing_ok)

    deletes_everything = not (prefix or start or end) and not dry_run
    if deletes_everything and not yes:
        if not sys.stdin.isatty():
            # Released scripts rely on this, so it is not refused.
            output.warn("the range is all keys. If that is meant, pass --yes; if not, look for an empty variable.")
        elif not _confirmed(all_types):
            output.message("nothing was deleted.")
            return Exit.REFUSED

    if deletes_everything:
        prefix, start, end = None, "\0", None

    bounds = _Range(*(None if bound is None else key_bytes(bound) for bound in (prefix, start, end)))
    if all_types:
        run_with_client(lambda client: _delete_in_batches(client, bounds, level, dry_run))
    else:
        run_with_client(lambda client: _delete_strings(client, bounds, level, dry_run, idempotency_key))
    return Exit.OK


def _delete_string(
    key: bytes, level: "LevelName", if_revision: int | None, idempotency_key: str | None, missing_ok: bool
) -> int:
    # If there is no such string, the key's type is looked up. That only improves the error message, so it may fail.
    # With --missing-ok it decides the exit code, so it may fail only for lack of a permission, or on an old node.
    tolerated = (Forbidden, RouteNotFound) if missing_ok else (KvError, LocalError)

    async def remove(client: "AsyncClient", name: str | None) -> "WriteResult | None":
        try:
            return await client.delete(key, level=level, idempotency_key=name, **revision_condition(if_revision))
        except (NotFound, PreconditionFailed) as error:
            if isinstance(error, PreconditionFailed) and error.revision != 0:
                raise  # the key exists

            # No string has this key, but a collection or a stream may.
            other_types = []
            with suppress(*tolerated):
                other_types = [info.type async for info in client.list_keys(key=key) if info.type != "string"]
            if other_types:
                error.detail = f"'{printable(key, _KEY_CHARS_MAX)}' is a {other_types[0]}; --all-types deletes it"
            elif missing_ok:
                return None
            raise

    with idempotent(idempotency_key) as name:
        removed = run_with_client(lambda client: remove(client, name))
    if removed is None:
        _show(deleted=0)
    else:
        output.write_acknowledgement(removed, settings().output)
    return Exit.OK


async def _delete_key_of_any_type(client: "AsyncClient", key: bytes, level: "LevelName", missing_ok: bool) -> int:
    deleted, _ = await client.delete_keys(key=key, level=level)
    if deleted or missing_ok:
        _show(deleted)
        return Exit.OK
    output.message(f"key '{printable(key, _KEY_CHARS_MAX)}' does not exist.")
    return Exit.ABSENT


def _confirmed(all_types: bool) -> bool:
    """Ask for confirmation to delete all keys."""
    if all_types:
        count = sum(run_with_client(lambda client: client.count_keys(b"")))
    else:
        count = run_with_client(lambda client: client.delete_range(prefix=b"", dry_run=True)).deleted
    if not count:
        return True

    try:
        return click.confirm(f"kv: delete {_all(count)}?", err=True)
    except click.Abort:
        output.write_stderr("")  # ends the prompt's line
        return False


def _all(keys: int) -> str:
    return "the only key" if keys == 1 else f"all {keys:,} keys"


async def _delete_strings(
    client: "AsyncClient", bounds: _Range, level: "LevelName", dry_run: bool, name: str | None
) -> None:
    from kvcli.display.typed_keys import other_types

    prefix, start, end = bounds
    write_name = name or secrets.token_hex(16)
    try:
        result = await client.delete_range(
            prefix=prefix, start=start, end=end, dry_run=dry_run, level=level, idempotency_key=write_name
        )
    except TooLarge as error:
        error.add_note("To delete any number of keys in parts, including collections and streams, add --all-types.")
        raise
    _show(result.deleted, result.revision, dry_run=dry_run)

    with suppress(KvError, LocalError):  # the keys are deleted, whatever happens here
        if left := other_types(await client.count_keys(prefix, start=start, end=end)):
            output.message(f"not removed: {left} in this range. --all-types deletes keys of every type.")


async def _delete_in_batches(client: "AsyncClient", bounds: _Range, level: "LevelName", dry_run: bool) -> None:
    """Delete at most as many keys as existed at the start, so that it finishes even while a client keeps writing."""
    from kvcli.display.progress import Progress

    prefix, start, end = bounds
    if dry_run:
        counts_by_type = await client.count_keys(prefix, start=start, end=end)
        _show(sum(counts_by_type), dry_run=True)
        return

    deleted, left = await client.delete_keys(prefix, start=start, end=end, level=level)
    total = deleted + left
    with Progress("deleted", total) as progress:
        progress.advance(units=deleted)
        try:
            while left and progress.keys < total:
                deleted, left = await client.delete_keys(prefix, start=start, end=end, level=level)
                progress.advance(units=deleted)
        except BaseException:
            progress.message(f"stopped after {progress.keys:,} of {plural(total, 'key')}; the command may be repeated")
            raise

    _show(progress.keys)
    if left:
        output.message(f"{plural(left, 'key is', 'keys are')} left, because a client is still writing to this range.")


def _show(deleted: int, revision: int | None = None, *, dry_run: bool = False) -> None:
    mode = settings().output
    if mode is Mode.JSON:
        output.write_json({"deleted": deleted, "revision": revision, "dry_run": dry_run})
    elif mode is Mode.RAW:
        output.write_line(str(deleted))
    else:
        noun = "key" if deleted == 1 else "keys"
        verb = "would be removed" if dry_run else "removed"
        line = f"{deleted} {noun} {verb}"
        output.write_line(line if revision is None else f"{line}, revision {revision}")
