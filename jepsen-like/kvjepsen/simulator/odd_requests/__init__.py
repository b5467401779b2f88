"""Requests of all three protocols with odd values, drawn from the product's tables of routes, methods and commands.

    request = SOURCES["PUT /v1/kv/{key}"](Draw(seed, odd_share=0.1))

A new route, field or command is drawn without a change here. `workload` and `auth` send them in a simulated run.
"""

from collections.abc import Callable, Mapping
from typing import Final

from kvjepsen.simulator.odd_requests import http, redis
from kvjepsen.simulator.odd_requests.http import HttpRequest
from kvjepsen.simulator.odd_requests.redis import USUAL_DATA, Pipeline
from kvjepsen.simulator.odd_requests.values import Draw

__all__ = ["SOURCES", "USUAL_DATA", "WRITES", "Draw", "HttpRequest", "Pipeline"]

SOURCES: Final[Mapping[str, Callable[[Draw], HttpRequest | Pipeline]]] = {**http.sources(), **redis.sources()}
"""The function that draws a request, for each route ("POST /v1/txn") and each command ("ZADD")."""

WRITES: Final = tuple(name for name in SOURCES if not name.startswith("GET /") and name not in redis.READS)
"""The sources whose requests may reach the log."""
