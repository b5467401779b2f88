"""Credentials: a token, or a user and password, from the environment, a file or a prompt. Never from an argument, which
every process on the machine can read.
"""

import os
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

import click

from kvcli import output
from kvstore.util.text_files import NotText, first_line, read_by_everybody

_FILE_BYTES_MAX: Final = 8_192


class Credentials(NamedTuple):
    """`token`, or `user` and `password`; or nothing at all."""

    token: str | None = None
    user: str | None = None
    password: str | None = None

    def __repr__(self) -> str:
        return f"Credentials(user={self.user!r})"


# Passwords cached by `kv shell`, so that it prompts once. None outside a shell.
_remembered: dict[tuple[str, str | None], str] | None = None


@contextmanager
def remembering() -> Iterator[None]:
    """Commands that run inside ask for a password once."""
    global _remembered
    _remembered = {}
    try:
        yield
    finally:
        _remembered = None


def without_prompt(user: str | None, token_file: str | None, password_file: str | None) -> Credentials:
    """The credentials that are available without a prompt or standard input. Raises click.UsageError."""
    if user is None:
        return Credentials() if token_file == "-" else load_credentials(None, token_file, None)
    if (known := (_remembered or {}).get((user, password_file))) is not None:
        return Credentials(None, user, known)
    if password_file not in (None, "-") or os.environ.get("KV_PASSWORD"):
        return load_credentials(user, None, password_file)
    return Credentials()


def load_credentials(user: str | None, token_file: str | None, password_file: str | None) -> Credentials:
    """The credentials from options and environment. On a terminal, prompts for a missing password."""
    # A variable that was read from a file may end with a newline.
    token = os.environ.get("KV_TOKEN", "").strip() or None
    if token_file:
        token = read_secret(token_file, "--token-file")
    if user is None:
        return Credentials(token)
    password = (_remembered or {}).get((user, password_file)) or password_of(user, password_file)
    if _remembered is not None:
        _remembered[user, password_file] = password
    return Credentials(None, user, password)


def password_of(user: str, password_file: str | None) -> str:
    """The password of `user`: from a file, from KV_PASSWORD, or typed. Raises click.UsageError."""
    if password_file:
        return read_secret(password_file, "--password-file")
    if from_environment := os.environ.get("KV_PASSWORD"):
        return from_environment
    if not sys.stdin.isatty():
        raise click.UsageError("Missing password. Set KV_PASSWORD, or use --password-file (- for standard input).")
    return str(click.prompt(f"Password of {user}", hide_input=True, err=True))


def new_password(user: str, password_file: str | None) -> str:
    """A password to be set: from a file, from KV_NEW_PASSWORD, or typed twice. Raises click.UsageError."""
    if password_file:
        return read_secret(password_file, "--new-password-file")
    if from_environment := os.environ.get("KV_NEW_PASSWORD"):
        return from_environment
    if not sys.stdin.isatty():
        raise click.UsageError(
            "Missing new password. Set KV_NEW_PASSWORD, or use --new-password-file (- for standard input)."
        )
    prompt = f"New password of {user}"
    return str(click.prompt(prompt, hide_input=True, confirmation_prompt=True, err=True))


def read_secret(file: str, option: str) -> str:
    """The first line of `file`, - for standard input. Raises click.UsageError."""
    if file == "-":
        data = sys.stdin.buffer.readline(_FILE_BYTES_MAX)
    else:
        try:
            with open(file, "rb") as opened:
                data = opened.read(_FILE_BYTES_MAX)
        except OSError as failed:
            # The file name is not echoed: the user may have passed the secret itself.
            raise click.UsageError(f"{option}: {failed.strerror}; it takes the name of a file") from failed
        if read_by_everybody(file):
            output.message(f"{option}: every user on this machine can read {file}: chmod 600 {shlex.quote(file)}")
    try:
        text = first_line(data)
    except NotText as wrong:
        raise click.UsageError(f"{option}: {file} {wrong}") from None
    if not text:
        raise click.UsageError(f"{option}: the first line of {file} is empty")
    return text
