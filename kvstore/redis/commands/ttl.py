"""Validation of the times to live that commands take."""

from kvstore import limits
from kvstore.redis.wire.error_replies import CommandError


def ttl_ms_of(amount: int, unit_ms: int, command: str) -> int:
    """A time to live in milliseconds. Raises CommandError."""
    ttl_ms = amount * unit_ms
    if not 0 < ttl_ms < (1 << 63) - limits.KEY_TTL_MS_MAX:  # in Redis, adding the current time would overflow
        raise invalid_time(command)
    if ttl_ms > limits.KEY_TTL_MS_MAX:
        days = limits.KEY_TTL_MS_MAX // 86_400_000
        raise CommandError(f"invalid expire time in '{command}' command: a time to live is {days:,} days at most")
    return ttl_ms


def invalid_time(command: str) -> CommandError:
    """Redis' error for an invalid time to live."""
    return CommandError(f"invalid expire time in '{command}' command")
