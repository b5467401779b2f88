"""A node's settings as text that others may see, so that they can be compared with the intended ones."""

import hashlib
from collections.abc import Collection
from typing import Final

from kvstore.config.loading import ServerConfig
from kvstore.config.settings import SETTINGS
from kvstore.config.values import Address

# These may hold credentials, or the names of users.
_PRIVATE: Final = ("encryption_key_command", "initial_users")
# Only a first start needs these: afterwards the log has the members.
_OMITTED: Final = ("peers", "join")


def digest(value: str) -> str:
    """What `summarize` shows in place of a private value."""
    return f"sha256:{hashlib.sha256(f'setting {value}'.encode()).hexdigest()[:12]}"


def summarize(config: ServerConfig) -> dict[str, str]:
    """The settings that differ from their defaults, by name."""
    summary = {}
    for setting in SETTINGS:
        value = getattr(config, setting.name)
        if setting.name not in _OMITTED and value != setting.parse(setting.default):
            summary[setting.name] = digest(_text(value)) if setting.secret or setting.name in _PRIVATE else _text(value)
    return summary


def _text(value: object) -> str:
    if isinstance(value, Collection) and not isinstance(value, str | Address):
        return ",".join(sorted("=".join(map(str, each)) if isinstance(each, tuple) else str(each) for each in value))
    if isinstance(value, bool):
        return str(value).lower()
    return str(value).encode(errors="backslashreplace").decode()  # a path need not be UTF-8
