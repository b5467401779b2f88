"""The folder that an application needs to connect: a client profile, the CA's certificate, and a password."""

import json
import secrets
from pathlib import Path
from typing import Final

import click

from kvcli.connection.settings import Settings
from kvstore.util import secret_files
from kvstore.util.atomic_file import write_atomically

PROFILE: Final = "client.toml"
PASSWORD: Final = "password"
_CA: Final = "ca.pem"


def check_owner(folder: Path, user: str) -> None:
    """Raises click.UsageError if the folder has the profile of another user."""
    profile = folder / PROFILE
    if profile.exists() and _line("user", user) not in profile.read_text(errors="replace"):
        raise click.UsageError(f"{profile} is the profile of another user. Give another --out.")


def new_password(folder: Path) -> str:
    """A random password. It is saved before a user gets it, so that an interruption cannot lose it."""
    password = secrets.token_hex(24)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    secret_files.mark_new_folder(folder)
    secret_files.mark_secret(folder / PASSWORD)
    write_atomically(folder / PASSWORD, f"{password}\n", mode=0o600)
    return password


def write(folder: Path, user: str, chosen: Settings) -> Path:
    """Write the profile of `user`, for the endpoints and the CA of `chosen`. Its paths are relative to the folder."""
    profile: dict[str, object] = {"endpoints": list(chosen.endpoints)}
    if chosen.tls is not None and chosen.tls.cacert is not None:
        write_atomically(folder / _CA, Path(chosen.tls.cacert).read_bytes())
        profile["cacert"] = _CA
    profile |= {"user": user, "password_file": PASSWORD}
    lines = [_line(name, value) for name, value in profile.items()]
    write_atomically(folder / PROFILE, "".join(["[client]\n", *lines]))
    return folder / PROFILE


def _line(name: str, value: object) -> str:
    return f"{name} = {json.dumps(value)}\n"
