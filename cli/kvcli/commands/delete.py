"""`kv delete`: delete one key or a range of keys."""

import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from kvcli import output
from kvcli.connection.level import level_refusal
from kvcli.connection.once import idempotent, revision_condition, write_options
from kvcli.exit_codes import Exit
from kvcli.help import completing
from kvcli.help.pages import command
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode, printable
from kvcli.parsing.prefixes import ALL_KEYS, PrefixOption, key_and_prefix, range_arguments
from kvstore.errors import Forbidden, KvError, LocalError, NotFound, PreconditionFailed, TooLarge, WrongType
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, LevelName, RangeDeleted, WriteResult

_KEY_CHARS_MAX = 200  # in messages


class _Selection(NamedTuple):
    """The keys of a range, and what the user has said about their types."""

    bounds: dict[str, Any]  # as arguments for the client
    all_types: bool
    strings_only: bool


@command(short_help="Delete a key, or a range of keys.")
@click.argument("key", required=False, shell_complete=completing.keys)
@write_options
@click.option("--missing-ok", is_flag=True, help="Exit with 0 if KEY does not exist.")
@click.option(
    "--prefix",
    cls=PrefixOption,
    metavar="PREFIX",
    shell_complete=completing.keys,
    help="Delete every key with this prefix.",
)
@click.option("--start", metavar="KEY", help="First key of the range.")
@click.option("--end", metavar="KEY", help="End of the range (exclusive).")
@click.option("--all-types", is_flag=True, help="Also collections and streams; any number of keys, in parts.")
@click.option("--strings-only", is_flag=True, help="Leave the collections and streams of the range.")
@click.option("--dry-run", is_flag=True, help="Count the keys of the range without deleting them.")
@click.option("--yes", is_flag=True, help="Accept an empty prefix (all keys) or an empty bound.")
@global_options
def delete(
    key: str | None,
    level: LevelName,
    if_revision: int | None,
    idempotency_key: str | None,
    missing_ok: bool,
    prefix: str | None,
    start: str | None,
    end: str | None,
    all_types: bool,
    strings_only: bool,
    dry_run: bool,
    yes: bool,
) -> int:
    """Delete KEY. Exit code 1 if it does not exist (level one does not check), or is not a string.

    With --prefix, or --start and --end, delete the strings of a range at one revision and print their number: by
    default at most 10,000. A range with other types needs --strings-only or --all-types. The latter deletes any number
    of keys, a few hundred at a time; that is not atomic, and can be repeated. Exit code 1 if keys are left.

    An empty prefix or bound needs --yes, or confirmation on a terminal.

    Levels, receipts and idempotency keys work as in 'kv put'.
    """
    key, prefix = key_and_prefix(key, prefix)
    is_range = prefix is not None or start is not None or end is not None
    if (key is not None) == is_range:  # both or neither
        raise click.UsageError("Give either a KEY or a range (--prefix, or --start and --end).")
    if (dry_run or strings_only) and not is_range:
        raise click.UsageError(f"{'--dry-run' if dry_run else '--strings-only'} requires a range.")
    if all_types and strings_only:
        raise click.UsageError("--all-types and --strings-only cannot be combined.")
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

    selection = _Selection(range_arguments(prefix, start, end), all_types, strings_only)
    if dry_run:
        count, revision = run_with_client(lambda client: _count(client, selection, level))
        _show(count, revision, dry_run=True)
        return Exit.OK

    if "" in (prefix, start, end) and not yes and not _confirmed(selection, level):
        output.message("nothing was deleted.")
        return Exit.REFUSED
    if all_types:
        return run_with_client(lambda client: _delete_in_batches(client, selection, level))
    return run_with_client(lambda client: _delete_strings(client, selection, level, idempotency_key))


def _delete_string(
    key: bytes, level: LevelName, if_revision: int | None, idempotency_key: str | None, missing_ok: bool
) -> int:
    # If there is no such string, the key's type is looked up. That only improves the error message, so it may fail.
    # With --missing-ok it decides the exit code, so it may fail only for lack of a permission.
    tolerated = (Forbidden,) if missing_ok else (KvError, LocalError)

    async def remove(client: AsyncClient, name: str | None) -> WriteResult | None:
        try:
            if if_revision == 0:
                raise await _nothing_to_delete(client, key, level)
            return await client.delete(key, level=level, idempotency_key=name, **revision_condition(if_revision))
        except (NotFound, PreconditionFailed, WrongType) as error:
            if isinstance(error, PreconditionFailed) and error.revision != 0:
                raise  # the key exists

            # No string has this key, but a collection or a stream may.
            other_types = []
            with suppress(*tolerated):
                other_types = [info.type async for info in client.list_keys(key=key) if info.type != "string"]
            if other_types:
                error.detail = f"'{printable(key, _KEY_CHARS_MAX)}' is a {other_types[0]}; --all-types deletes it"
            elif missing_ok and not isinstance(error, WrongType):
                return None
            raise

    with idempotent(idempotency_key) as name:
        removed = run_with_client(lambda client: remove(client, name))
    if removed is None:
        _show(deleted=0)
    else:
        output.write_acknowledgement(removed, settings().output)
    return Exit.OK


async def _nothing_to_delete(client: AsyncClient, key: bytes, level: LevelName) -> KvError:
    """The error of a delete on condition that the key does not exist. It changes nothing, so a read decides it."""
    if await client.get(key, level=level) is None:
        return NotFound(f"key '{printable(key, _KEY_CHARS_MAX)}' does not exist")
    return PreconditionFailed(f"key '{printable(key, _KEY_CHARS_MAX)}' exists")


async def _delete_key_of_any_type(client: AsyncClient, key: bytes, level: LevelName, missing_ok: bool) -> int:
    deleted, _ = await client.delete_keys(key=key, level=level)
    if deleted or missing_ok:
        _show(deleted)
        return Exit.OK
    output.message(f"key '{printable(key, _KEY_CHARS_MAX)}' does not exist.")
    return Exit.ABSENT


def _confirmed(selection: _Selection, level: LevelName) -> bool:
    """Ask whether an empty prefix or bound is meant. Raises click.UsageError without a terminal."""
    is_everything = selection.bounds == ALL_KEYS
    if not sys.stdin.isatty():
        effect = "would delete all keys" if is_everything else "leaves the range open on that side"
        raise click.UsageError(f"An empty prefix or bound {effect}. If that is meant, add --yes.")

    count, _ = run_with_client(lambda client: _count(client, selection, level))
    if not count:
        return True

    if is_everything:
        question = "delete the only key?" if count == 1 else f"delete all {count:,} keys?"
    else:
        question = f"a bound is empty, so the range is open on that side. Delete {plural(count, 'key')}?"
    try:
        return click.confirm(f"kv: {question}", err=True)
    except click.Abort:
        output.write_stderr("")  # ends the prompt's line
        return False


async def _count(client: AsyncClient, selection: _Selection, level: LevelName) -> tuple[int, int | None]:
    """The number of keys that would be deleted, and for strings the revision at which they were counted."""
    if selection.all_types:
        return sum(await client.count_keys(**selection.bounds)), None

    counted = await _delete_range(client, selection, dry_run=True, level=level)
    return counted.deleted, counted.revision


async def _delete_range(client: AsyncClient, selection: _Selection, **options: Any) -> RangeDeleted:
    """Like `client.delete_range`, but a range with other types is a usage error that names them."""
    from kvstore.model.features import WHOLE_DELETES  # a slow import, which a delete of one key does not need

    # Below this level the cluster would leave them without an error.
    if not selection.strings_only and (await client.settings())["feature_level"] < WHOLE_DELETES:
        await _refuse_other_types(client, selection)
    try:
        return await client.delete_range(**selection.bounds, strings_only=selection.strings_only, **options)
    except WrongType:
        await _refuse_other_types(client, selection)
        raise


async def _refuse_other_types(client: AsyncClient, selection: _Selection) -> None:
    """Raises click.UsageError if the range holds collections or streams."""
    from kvcli.display.typed_keys import other_types

    try:
        counts = await client.count_keys(**selection.bounds)
    except Forbidden:  # the user may delete but not read
        return

    if others := other_types(counts):
        raise click.UsageError(
            f"The range holds {others}. Add --all-types to delete keys of every type, or --strings-only to leave them."
        )


async def _delete_strings(client: AsyncClient, selection: _Selection, level: LevelName, name: str | None) -> int:
    try:
        result = await _delete_range(client, selection, level=level, idempotency_key=name or os.urandom(16).hex())
    except TooLarge as error:
        error.add_note("To delete any number of keys in parts, including collections and streams, use --all-types.")
        raise

    _show(result.deleted, result.revision)
    return Exit.OK


async def _delete_in_batches(client: AsyncClient, selection: _Selection, level: LevelName) -> int:
    """Delete at most as many keys as existed at the start, so that it finishes even while a client keeps writing."""
    from kvcli.display.progress import Progress

    deleted, left = await client.delete_keys(**selection.bounds, level=level)
    total = deleted + left
    with Progress("deleted", total) as progress:
        progress.advance(units=deleted)
        try:
            while left and progress.keys < total:
                deleted, left = await client.delete_keys(**selection.bounds, level=level)
                progress.advance(units=deleted)
        except BaseException:
            progress.message(f"stopped after {progress.keys:,} of {plural(total, 'key')}; the command may be repeated")
            raise

    _show(progress.keys)
    if left:
        output.message(f"{plural(left, 'key is', 'keys are')} left, because a client is still writing to this range.")
        return Exit.ABSENT
    return Exit.OK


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
