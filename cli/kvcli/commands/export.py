"""`kv export`: write keys and their contents to a file, for `kv import` or other programs."""

import io
from contextlib import ExitStack
from typing import TYPE_CHECKING, BinaryIO

import click

from kvcli import output
from kvcli.help import completing
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, key_bytes, run_with_client
from kvcli.transfer.output_files import in_place, names_directory
from kvstore.util.plurals import plural

if TYPE_CHECKING:
    from kvcli.transfer.exporter import Exporter
    from kvstore.client import AsyncClient, LevelName


@command(short_help="Export keys and values.")
@click.argument("file", default="-", type=click.Path(dir_okay=False, allow_dash=True))
@click.option("--prefix", metavar="P", shell_complete=completing.keys, default="", help="Only keys that begin with P.")
@click.option("--strip-prefix", metavar="P", default="", help="Export only keys with prefix P, and remove it.")
@click.option(
    "--format",
    "form",
    type=Choice(["ndjson", "json", "env"]),
    default="ndjson",
    show_default=True,
    help="ndjson: one line per key; json: one list; env: NAME='VALUE', for shells.",
)
@click.option("--strings-only", is_flag=True, help="Leave out other types; in format env, also keys that expire.")
@click.option("--strict", is_flag=True, help="With --strings-only: fail at other types and keys that expire.")
@click.option("--level", type=Choice(["one", "quorum"]), default="quorum", show_default=True, help="Consistency level.")
@global_options
def export(
    file: str, prefix: str, strip_prefix: str, form: str, strings_only: bool, strict: bool, level: LevelName
) -> None:
    """Write the keys of all types, with their deadlines, to FILE (- is standard output), sorted by key. 'kv import'
    reads all formats. Held locks and elections are left out. Format env holds only strings that do not expire: at
    any other key it fails, and prints nothing.

    FILE appears only when it is complete, and only its owner can read it. If the export fails or is killed, its
    output to a pipe is not valid JSON, so 'kv import' notices it. What a slow reader has not taken yet waits in an
    encrypted temporary file. On a terminal, control characters are escaped.

    All strings are of one revision, except at level one. Each other key is as it was at one moment: 'kv snapshot save'
    copies all keys at once.
    """
    if names_directory(file):
        raise click.UsageError(f"FILE cannot be a directory: {file!r}. To export the keys below it, use --prefix.")

    from kvcli.transfer.exporter import Exporter
    from kvcli.transfer.spool import spooled

    strip = key_bytes(strip_prefix)
    exporter = Exporter(form, strip, strings_only=strings_only, strict=strict)
    with in_place(file) as target, spooled(target.file) as stream:
        run_with_client(
            lambda client: _export(client, exporter, key_bytes(prefix) or strip, form, level, stream, quiet=file == "-")
        )

    for message in exporter.messages():
        output.message(message)
    if file != "-":
        output.message(f"exported {plural(exporter.keys, 'key')} to {file}")


async def _export(
    client: AsyncClient,
    exporter: Exporter,
    prefix: bytes,
    form: str,
    level: LevelName,
    file: BinaryIO,
    *,
    quiet: bool,
) -> None:
    from kvcli.display.progress import Progress

    escape = (output.visible if form == "env" else output.visible_json) if file.isatty() else None
    # A shell would evaluate the first variables of an export that fails later.
    variables = io.BytesIO()
    target = variables if form == "env" else file

    with ExitStack() as stack:
        progress = None if quiet else stack.enter_context(Progress("exported"))
        async for part in client.dump(prefix, level=level):
            data = exporter.encode(part)
            target.write(data if escape is None else escape(data.decode()).encode())
            if data and progress is not None:
                progress.advance(len(data), int(not part.more))  # a key counts with its last part
    file.write(variables.getvalue() + exporter.end())
