"""Defaults for the global options: `KV_*` variables, KV_URL, and the profile that KV_CONFIG names. They are read by
kvstore.client.config, as for `Client.from_env()`. Flags take precedence.
"""

import os
from collections.abc import Mapping
from functools import lru_cache
from typing import TYPE_CHECKING

import click

from kvstore.util.file_status import is_file

if TYPE_CHECKING:
    from pathlib import Path

    from kvstore.client.config import Source


def lookup(name: str) -> tuple[str, str | None]:
    """The value's source, and the value as a variable would hold it (None if unset). Raises click.UsageError."""
    variable = f"KV_{name.upper()}"
    text = os.environ.get(variable)
    if text or not (os.environ.get("KV_URL") or os.environ.get("KV_CONFIG")):
        return variable, text or None  # a command that connects to no node need not import the client

    from kvstore.client import config

    return config.lookup(_sources(), name) or ("", None)


def identity(flags: Mapping[str, str]) -> dict[str, str]:
    """The user and the password or its file, or the token or its file, as far as `flags` and the defaults name them.
    Raises click.UsageError.
    """
    from kvstore.client import config

    variables, *other_sources = _sources()
    flags_and_variables = {**variables, **{name: config.Setting(name, text) for name, text in flags.items()}}
    return {name: setting.text for name, setting in config.identity([flags_and_variables, *other_sources]).items()}


def variables_that_set(*names: str) -> list[str]:
    """The variables through which any of the settings `names` is set, directly or not."""
    from kvstore.client import config

    variables = [f"KV_{name.upper()}" for name in names if name in config.variables()]
    if (url := os.environ.get("KV_URL", "").strip()) and config.url(url).keys() & names:
        variables.append("KV_URL")
    if (path := os.environ.get("KV_CONFIG")) and _read(path).keys() & names:
        variables.append(f"KV_CONFIG (the profile {path})")
    return variables


def _sources() -> list[Source]:
    from kvstore.client import config

    try:
        return config.environment(_read)
    except config.InvalidConfig as error:
        raise click.UsageError(str(error)) from None


@lru_cache(maxsize=1)
def _read(path: str) -> Source:
    """Read the profile. It is cached, because the file may be a pipe, which can be read only once."""
    from kvstore.client import config

    return config.profile(path)


def cluster_directory() -> Path | None:
    """The directory of `kv cluster init`, if the profile is in one."""
    from pathlib import Path

    from kvcluster.production.directory import PLAN_FILE
    from kvstore.config.loading import FILE_ENV

    profile = os.path.expanduser(os.environ.get(FILE_ENV, ""))
    return Path(profile).parent if profile and is_file(Path(profile).with_name(PLAN_FILE)) else None
