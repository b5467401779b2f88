"""`kv compact`: discard the history before a revision."""

import click

from kvcli import output
from kvcli.help.pages import command
from kvcli.options import global_options, run_with_client, settings
from kvcli.output import Mode
from kvstore import limits


@command(short_help="Discard the history before a revision.")
@click.argument("revision", type=click.IntRange(1, limits.REVISION_MAX))
@global_options
def compact(revision: int) -> None:
    """Discard the history before REVISION. Earlier revisions can no longer be read or watched.

    The store also compacts automatically. Exit code 7 if REVISION is already compacted or in the future.
    """
    run_with_client(lambda client: client.compact(revision))
    if settings().output is Mode.JSON:
        output.write_json({"compacted": revision})
        return
    output.message(f"compacted: revisions before {revision} can no longer be read.")
