"""The Redis protocol: RESP2 and RESP3 to the same services and errors as HTTP (docs/guides/redis.md).

Nothing outside this package knows the protocol; nothing inside knows how a node keeps its promises
(`kvstore.node.store` is all it needs of it).

May import `service` and the layers below it, but no other client protocol.
"""

from kvstore.redis.server import RedisServer

__all__ = ["RedisServer"]
