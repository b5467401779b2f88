"""The folder that an application needs to connect: a client profile, the CA's certificate, and a password."""

import json
import secrets
from pathlib import Path
from typing import Final

import click

from kvcli.connection.settings import Settings
from kvstore.util import secret_files
from kvstore.util.atomic_file import write_atomically
from kvstore.util.file_status import exists

PROFILE: Final = "client.toml"
PASSWORD: Final = "password"
_CA: Final = "ca.pem"


def check_folder(folder: Path, user: str, settings: Settings, *, is_new_user: bool) -> None:
    """Raises click.UsageError if admitting `user` would replace a file that was not written for that user."""
    profile = folder / PROFILE
    password = folder / PASSWORD
    ca = folder / _CA

    old_profile = profile.read_text(errors="replace") if exists(profile) else ""
    if exists(profile) and _line("user", user) not in old_profile:
        raise click.UsageError(f"{profile} is the profile of another user. Give another --out.")
    if not is_new_user and not exists(password):
        return  # without a password, nothing is written

    # Files that the user's profile already names may be replaced.
    if _line("password_file", PASSWORD) not in old_profile:
        _require_absent(profile)
        if is_new_user and not secret_files.is_marked(password):  # a marked one is from an interrupted run
            _require_absent(password)

    new_ca = _ca_certificate(settings)
    if _line("cacert", _CA) not in old_profile and exists(ca) and new_ca not in (None, ca.read_bytes()):
        _require_absent(ca)


def _require_absent(path: Path) -> None:
    if exists(path):
        raise click.UsageError(f"{path} would be replaced. Move it away, or give another --out.")


def _ca_certificate(settings: Settings) -> bytes | None:
    return None if settings.tls is None or settings.tls.cacert is None else Path(settings.tls.cacert).read_bytes()


def new_password(folder: Path) -> str:
    """A random password. It is saved before a user gets it, so that an interruption cannot lose it."""
    password = secrets.token_hex(24)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    secret_files.mark_new_folder(folder)
    secret_files.mark_secret(folder / PASSWORD)
    write_atomically(folder / PASSWORD, f"{password}\n", mode=0o600)
    return password


def write(folder: Path, user: str, settings: Settings) -> Path:
    """Write the profile of `user`, for the endpoints and the CA of `settings`. Its paths are relative to the folder."""
    profile: dict[str, object] = {"endpoints": list(settings.endpoints)}
    if (certificate := _ca_certificate(settings)) is not None:
        write_atomically(folder / _CA, certificate)
        profile["cacert"] = _CA
    profile |= {"user": user, "password_file": PASSWORD}

    lines = [_line(name, value) for name, value in profile.items()]
    write_atomically(folder / PROFILE, "".join(["[client]\n", *lines]))
    return folder / PROFILE


def _line(name: str, value: object) -> str:
    return f"{name} = {json.dumps(value)}\n"
