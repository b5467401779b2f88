"""`kv delete`: delete one key or a range of keys."""

import secrets
import sys
from typing import TYPE_CHECKING

import click

from kvcli import output
from kvcli.connection.once import idempotent, write_options
from kvcli.exit_codes import Exit
from kvcli.help import completing
from kvcli.help.pages import command
from kvcli.options import global_options, key_bytes, run_with_client, settings
from kvcli.output import Mode

if TYPE_CHECKING:
    from kvstore.client import LevelName


@command(short_help="Delete a key, or a range of keys.")
@click.argument("key", required=False, shell_complete=completing.keys)
@write_options
@click.option(
    "--prefix",
    metavar="PREFIX",
    shell_complete=completing.keys,
    help="Delete every key with this prefix; '' means all keys.",
)
@click.option("--start", metavar="KEY", help="First key of the range.")
@click.option("--end", metavar="KEY", help="End of the range (exclusive).")
@click.option("--dry-run", is_flag=True, help="Count the keys of the range without deleting them.")
@click.option("--yes", is_flag=True, help="Do not ask before deleting all keys.")
@global_options
def delete(
    key: str | None,
    level: "LevelName",
    if_revision: int | None,
    idempotency_key: str | None,
    prefix: str | None,
    start: str | None,
    end: str | None,
    dry_run: bool,
    yes: bool,
) -> int:
    """Delete KEY. Exit code 1 if it does not exist (level one does not check).

    With --prefix, or --start and --end, delete a range of keys at one revision and print their number. On a terminal,
    deleting all keys needs confirmation.

    Levels, receipts and idempotency keys work as in 'kv put'.
    """
    ranged = prefix is not None or start is not None or end is not None
    if (key is not None) == ranged:
        raise click.UsageError("Give either a KEY or a range (--prefix, or --start and --end).")
    if dry_run and not ranged:
        raise click.UsageError("--dry-run requires a range.")
    if prefix is not None and (start is not None or end is not None):
        raise click.UsageError("--prefix cannot be combined with --start or --end.")
    if level == "one" and (ranged or if_revision is not None):
        raise click.UsageError(
            "--level one supports neither conditions nor ranges: the node may not have the current keys."
        )
    if ranged and if_revision is not None:
        raise click.UsageError("--if-revision requires a single key.")
    if key is None:
        if not (prefix or start or end or dry_run or yes) and sys.stdin.isatty() and not _confirmed():
            output.message("nothing was deleted.")
            return Exit.REFUSED
        _range(prefix, start, end, level, dry_run, idempotency_key)
        return Exit.OK
    target = key_bytes(key)
    with idempotent(target, level, idempotency_key) as name:
        removed = run_with_client(
            lambda client: client.delete(target, level=level, if_revision=if_revision, idempotency_key=name)
        )
    output.write_write(removed, settings().output)
    return Exit.OK


def _confirmed() -> bool:
    """Ask for confirmation to delete all keys."""
    count = run_with_client(lambda client: client.delete_range(prefix=b"", dry_run=True)).deleted
    try:
        return not count or click.confirm(f"kv: delete {_all(count)}?", err=True)
    except click.Abort:
        output.complain("")  # ends the prompt's line
        return False


def _all(keys: int) -> str:
    return "the only key" if keys == 1 else f"all {keys:,} keys"


def _range(
    prefix: str | None, start: str | None, end: str | None, level: "LevelName", dry_run: bool, name: str | None
) -> None:
    bounds = [None if each is None else key_bytes(each) for each in (prefix, start, end)]
    once = name or secrets.token_hex(16)
    result = run_with_client(
        lambda client: client.delete_range(
            prefix=bounds[0], start=bounds[1], end=bounds[2], dry_run=dry_run, level=level, idempotency_key=once
        )
    )
    mode = settings().output
    if mode is Mode.JSON:
        output.write_json(result._asdict())
    elif mode is Mode.RAW:
        output.write_line(str(result.deleted))
    else:
        keys = f"{result.deleted} key{'' if result.deleted == 1 else 's'}"
        output.write_line(f"{keys} {'would be removed' if dry_run else 'removed'}, revision {result.revision}")
