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
    hashed = hashlib.sha256(f"setting {value}".encode()).hexdigest()
    return f"sha256:{hashed[:12]}"


def summarize(config: ServerConfig) -> dict[str, str]:
    """The settings that differ from their defaults, by name."""
    summary = {}
    for setting in SETTINGS:
        value = getattr(config, setting.name)
        if setting.name not in _OMITTED and value != setting.parse(setting.default):
            is_private = setting.secret or setting.name in _PRIVATE
            summary[setting.name] = digest(_text(value)) if is_private else _text(value)
    return summary


def _text(value: object) -> str:
    if isinstance(value, Collection) and not isinstance(value, str | Address):
        items = ["=".join(map(str, item)) if isinstance(item, tuple) else str(item) for item in value]
        return ",".join(sorted(items))
    if isinstance(value, bool):
        return str(value).lower()
    return str(value).encode(errors="backslashreplace").decode()  # a path need not be UTF-8
