"""Idempotency keys for the writes of commands, so that a write with an unknown outcome can be retried safely."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click

from kvcli.connection.level import level_option
from kvcli.exit_codes import has_unknown_outcome, of_write
from kvstore.errors import CannotConnect, KvError, LocalError
from kvstore.util.shell import shell_line


def write_options[F: Callable[..., Any]](command: F) -> F:
    """Decorator: adds `--level`, `--if-revision` and `--idempotency-key`."""
    for option in (
        click.option(
            "--idempotency-key",
            metavar="KEY",
            help="A retry with the same key is applied only once. [default: random]",
        ),
        click.option(
            "--if-revision",
            type=click.IntRange(min=0),
            metavar="N",
            help="Only if the key was last changed at revision N; 0: only if it does not exist.",
        ),
        level_option,
    ):
        command = option(command)
    return command


def revision_condition(if_revision: int | None) -> dict[str, Any]:
    """The client's argument for `--if-revision`. It refuses None."""
    return {} if if_revision is None else {"if_revision": if_revision}


@contextmanager
def idempotent(idempotency_key: str | None) -> Iterator[str]:
    """Yield the given idempotency key, or a random one. Errors with an unknown outcome get a note on how to retry."""
    name = os.urandom(16).hex() if idempotency_key is None else idempotency_key
    try:
        yield name
    except CannotConnect as refused:
        of_write(refused)
        raise
    except (KvError, LocalError) as error:
        if has_unknown_outcome(error):
            error.add_note(_unknown_outcome_hint(name))
        elif isinstance(error, KvError) and error.outcome == "committed":
            error.add_note(_wait_hint(name))
        raise
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(_unknown_outcome_hint(name))
        raise


def _unknown_outcome_hint(name: str) -> str:
    return (
        f"To retry safely, repeat the command with {shell_line('--idempotency-key', name)}: "
        "it is applied only once and returns the original result."
    )


def _wait_hint(name: str) -> str:
    repeated = f"repeat the command with {shell_line('--idempotency-key', name)}"
    return f"To wait for the other members, {repeated}: nothing is applied twice."
