"""The HTTP API: its routes, their handlers, and the server.

May import `service` and the layers below it, but no other client protocol.
"""

from kvstore.http.server import HttpServer
from kvstore.service import Store

__all__ = ["HttpServer", "Store"]
