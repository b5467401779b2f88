"""The folder that an application needs to connect: a client profile, the CA's certificate, and a password."""

import json
import secrets
from pathlib import Path
from typing import Final

from kvcli.connection.credentials import read_secret
from kvcli.connection.settings import Settings
from kvstore.util.atomic_file import write_atomically

PROFILE: Final = "client.toml"
PASSWORD: Final = "password"
_CA: Final = "ca.pem"


def password_in(folder: Path, *, create: bool) -> str | None:
    """The folder's password. With `create`, a missing one is made up and saved, before any user has it."""
    file = folder / PASSWORD
    if create and not file.exists():
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(file, f"{secrets.token_hex(24)}\n", mode=0o600)
    return read_secret(str(file), "--out") if file.exists() else None


def write(folder: Path, user: str, chosen: Settings) -> Path:
    """Write the profile of `user`, for the endpoints and the CA of `chosen`. Its paths are relative to the folder."""
    profile: dict[str, object] = {"endpoints": list(chosen.endpoints)}
    if chosen.tls is not None and chosen.tls.cacert is not None:
        write_atomically(folder / _CA, Path(chosen.tls.cacert).read_bytes())
        profile["cacert"] = _CA
    profile |= {"user": user, "password_file": PASSWORD}
    lines = [f"{name} = {json.dumps(value)}\n" for name, value in profile.items()]
    write_atomically(folder / PROFILE, "".join(["[client]\n", *lines]))
    return folder / PROFILE
