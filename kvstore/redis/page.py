"""docs/reference/redis-commands.md, made from the tables of commands and of errors."""

from kvstore.redis.commands import COMMANDS
from kvstore.redis.commands.unsupported import UNSUPPORTED
from kvstore.redis.wire.error_replies import MEANINGS

# The targets of "See TOPIC." in the descriptions of commands.
_TOPICS = {
    "Channels": "redis.md#channels",
    "Databases": "../guides/redis.md#databases",
    "Failover": "../guides/redis-failover.md",
    "Parts of strings": "redis.md#parts-of-strings",
    "Scripts": "redis.md#scripts",
    "Times to live": "redis.md#times-to-live",
    "Transactions": "redis.md#transactions",
}


def commands_table() -> str:
    """The supported commands."""
    rows = [f"| `{command.name}` | {command.summary} | {command.needs} | {command.differs} |" for command in COMMANDS]
    return "\n".join(["| command | meaning | needs | differs from Redis |", "|---|---|---|---|", *rows])


def unsupported_table() -> str:
    """The unsupported commands, grouped by reason."""
    reasons: dict[str, list[str]] = {}
    for name, reason in UNSUPPORTED.items():
        reasons.setdefault(reason, []).append(f"`{name}`")
    rows = [f"| {reason} | {' '.join(names)} |" for reason, names in reasons.items()]
    return "\n".join(["| why | commands |", "|---|---|", *rows])


def errors_table() -> str:
    """The first word of every error."""
    rows = [f"| `{prefix}` | {meaning} |" for prefix, meaning in MEANINGS.items()]
    return "\n".join(["| first word | means |", "|---|---|", *rows])


def page() -> str:
    """The whole page."""
    commands = commands_table()
    for topic, target in _TOPICS.items():
        commands = commands.replace(f"See {topic}.", f"See [{topic}]({target}).")
    not_in_multi = ", ".join(f"`{command.name}`" for command in COMMANDS if not command.in_transactions)

    parts = [
        "# Redis commands",
        "<!-- Made by `make generate`; do not edit. -->",
        "[Redis semantics](redis.md) explains the differences from Redis, and [permissions](redis.md#permissions).",
        f"All commands work inside `MULTI`, except {not_in_multi}.",
        commands,
        "## Unsupported commands",
        unsupported_table(),
        "## Errors",
        errors_table(),
    ]
    return "\n\n".join(parts) + "\n"
