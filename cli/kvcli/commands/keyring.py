"""`kv keyring`: edit a node's file of encryption keys without losing any."""

from typing import TYPE_CHECKING

import click

from kvcli import output
from kvcli.help.pages import group
from kvcli.options import global_options, output_mode
from kvcli.output import Mode

if TYPE_CHECKING:
    from kvstore.encryption.keys import KeyRing

_NUMBER = click.IntRange(1, (1 << 32) - 1)


@group(short_help="Create and rotate keys for encryption at rest.")
def keyring() -> None:
    """Edit a file of encryption keys (--encryption-key-file of 'kv serve'). Running nodes reload it.

    The file is replaced atomically and keeps its owner and mode. Keep a copy away from the data: without the keys, the
    data is lost.
    """


@keyring.command()
@click.argument("file")
@click.option("--number", type=_NUMBER, help="Number of the key. [default: today's date, or the next free number]")
@global_options
def add(file: str, number: int | None) -> None:
    """Add a new active key to FILE. A missing FILE is created, readable only by its owner.

    Older keys stay, to decrypt existing files.
    """
    from kvstore.encryption.key_file import add_key

    _print_keys(file, add_key(file, number))


@keyring.command()
@click.argument("file")
@click.argument("number", type=_NUMBER)
@click.argument("to")
@global_options
def move(file: str, number: int, to: str) -> None:
    """Move the key NUMBER from FILE to the file TO, to keep it for old backups.

    First check that no node needs it: the metric kv_encryption_files must be 0 for this key.
    """
    from kvstore.encryption.key_file import move_key

    _print_keys(file, move_key(file, number, to))


def _print_keys(file: str, ring: KeyRing) -> None:
    mode = output_mode()
    others = [number for number in ring.keys if number != ring.active]
    if mode is Mode.JSON:
        output.write_json({"file": file, "active": ring.active, "others": others})
        return
    output.write_rows(["FILE", "ACTIVE", "OTHERS"], [[file, str(ring.active), " ".join(map(str, others)) or "-"]], mode)
