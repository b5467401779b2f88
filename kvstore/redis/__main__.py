"""Prints docs/reference/redis-commands.md."""

from kvstore.redis.page import page

print(page(), end="")
