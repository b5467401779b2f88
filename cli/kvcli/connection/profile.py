"""Defaults for the global options: the `[client]` table of the TOML file that KV_CONFIG names, which may also hold the
`[serve]` table.

    [client]
    endpoints = ["https://kv1.example:8480", "https://kv2.example:8480"]
    cacert = "/etc/kv/ca.pem"

Flags and variables take precedence.
"""

import os
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

import click

from kvcli.help.usage_errors import did_you_mean

VARIABLE: Final = "KV_CONFIG"
TABLE: Final = "client"
NAMES: Final = ("endpoints", "output", "timeout", "cacert", "cert", "key")


def lookup(name: str) -> tuple[str, str | None]:
    """The value's source, and the value as a variable would hold it (None if unset).

    Raises click.UsageError for an invalid file.
    """
    path = os.environ.get(VARIABLE)
    if not path:
        return "", None
    return f"{path}: {TABLE}.{name}", _read(path).get(name)


@lru_cache(maxsize=1)
def _read(path: str) -> Mapping[str, str]:
    from kvstore.config.loading import ConfigError, read_tables

    try:
        table = read_tables(path).get(TABLE, {})
    except ConfigError as wrong:
        raise click.UsageError(str(wrong)) from None
    found: dict[str, str] = {}
    for key, value in table.items():
        if key not in NAMES:
            suggestion = did_you_mean(key, NAMES)
            raise click.UsageError(
                f"{path}: no such setting: {TABLE}.{key}; known settings are {', '.join(NAMES)}.{suggestion}"
            )
        found[key] = ",".join(map(str, value)) if isinstance(value, list) else str(value)
    return found
