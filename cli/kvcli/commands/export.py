"""`kv export`: write keys and values to a file, for `kv import` or other programs."""

from contextlib import ExitStack
from typing import TYPE_CHECKING, BinaryIO

import click

from kvcli import output
from kvcli.help import completing
from kvcli.help.pages import Choice, command
from kvcli.options import global_options, key_bytes, run_with_client
from kvcli.output import printable
from kvcli.transfer.data_files import in_place
from kvstore.errors import LocalError

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, LevelName


class NotExported(LocalError):
    """A key cannot be represented in the requested format."""

    exit_code = 7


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
    help="ndjson: one line per key; json: one list; env: NAME='VALUE', for shells and containers.",
)
@click.option("--level", type=Choice(["one", "quorum"]), default="quorum", show_default=True)
@global_options
def export(file: str, prefix: str, strip_prefix: str, form: str, level: "LevelName") -> None:
    """Write every key and value to FILE (- is standard output), sorted by key. 'kv import' reads all formats.

    FILE appears only when it is complete. Each page of keys is read at its own revision, so concurrent writes may or
    may not be included. On a terminal, control characters are escaped.
    """
    begins, strip = key_bytes(prefix), key_bytes(strip_prefix)
    with in_place(file) as target:
        keys = run_with_client(
            lambda client: _export(client, begins, strip, form, level, target.file, quiet=file == "-")
        )
    if file != "-":
        output.message(f"exported {keys:,} keys to {file}")


async def _export(
    client: "AsyncClient", prefix: bytes, strip: bytes, form: str, level: "LevelName", file: BinaryIO, *, quiet: bool
) -> int:
    from kvcli.display.progress import Progress
    from kvcli.transfer.data_files import encode_line

    def write(data: bytes) -> None:
        if on_terminal:
            data = (output.visible if form == "env" else output.visible_json)(data.decode()).encode()
        file.write(data)

    keys, on_terminal = 0, file.isatty()
    with ExitStack() as stack:
        progress = None if quiet else stack.enter_context(Progress("exported"))
        async for key, record in client.scan(prefix=prefix or strip, level=level):
            if not key.startswith(strip):
                continue
            name = key[len(strip) :]
            if form == "env":
                write(_variable(key, name, record.value))
            elif form == "json":
                write((b",\n" if keys else b"[\n") + encode_line(name, record.value).rstrip())
            else:
                write(encode_line(name, record.value))
            keys += 1
            if progress is not None:
                progress.advance(len(record.value))
    if form == "json":
        file.write(b"\n]\n" if keys else b"[]\n")
    return keys


def _variable(key: bytes, name: bytes, value: bytes) -> bytes:
    from kvstore.util.env_files import shell_assignment

    try:
        return shell_assignment(name.decode(), value.decode()).encode()
    except UnicodeDecodeError:
        problem = "it is not UTF-8"
    except ValueError as wrong:
        problem = f"{wrong}; --strip-prefix removes a prefix"
    raise NotExported(f"{printable(key, 200)!r} cannot be written as NAME=VALUE: {problem}")
