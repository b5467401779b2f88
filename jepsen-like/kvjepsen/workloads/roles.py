"""The roles workload: each client has its own user, grants and revokes that user's role, and sends requests as the
user.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

from kvjepsen.checking import roles
from kvjepsen.records import History
from kvjepsen.workloads.workload import READ_S_MAX, WRITE_S_MAX, Check, Worker, Workload, make_check
from kvstore.client import AsyncClient
from kvstore.errors import Forbidden, KvError, LocalError

_ROUNDS: Final = 10
_PAUSE_S: Final = 0.1
"""Every change of a role forces in-flight writes through another round."""


class Roles(Workload):
    """A workload in which each of four clients grants and revokes a user's role, and sends requests as that user."""

    name = "roles"
    title = "no request is served under a role that has been revoked"
    workers = 4
    needs_auth = True

    async def run_operation(self, worker: Worker) -> None:
        """Create a user, then alternately grant and revoke its role.

        After each change, send requests as that user. Stop if a change fails.
        """
        number = next(self._values)
        admin = worker.client
        name = f"user-{number}"
        key = f"roles/{number}"
        password = secrets.token_hex(16)
        try:
            await admin.add_role(name, timeout_s=WRITE_S_MAX)
            await admin.grant_permission(name, ("read", "write"), key=key, timeout_s=WRITE_S_MAX)
            await admin.add_user(name, password, timeout_s=WRITE_S_MAX)
            token, _ = await admin.get_token(name, password, timeout_s=WRITE_S_MAX)
        except KvError, LocalError:
            return

        async with replace(self.context.access, token=token).client([self.context.nodes[worker.node]]) as user:
            for f, change in _ROUNDS * [("grant", admin.grant_role), ("revoke", admin.revoke_role)]:
                await worker.mutate(f, key, None, partial(change, name, name, timeout_s=WRITE_S_MAX))
                if not worker.succeeded or self.context.stop.is_set():
                    return
                await self._request_as_user(worker, user, key)
                await asyncio.sleep(_PAUSE_S)

    @staticmethod
    async def _request_as_user(worker: Worker, user: AsyncClient, key: str) -> None:
        requests: dict[str, Callable[[], Awaitable[object]]] = {
            "get": partial(user.get, key, timeout_s=READ_S_MAX),
            "put": partial(user.put, key, b"1", timeout_s=WRITE_S_MAX),
        }
        for method in worker.rng.sample(list(requests), len(requests)):
            await worker.mutate("use", key, method, partial(_is_permitted, requests[method]), lambda served: served)

    @staticmethod
    def checks(history: History) -> list[Check]:
        promise = "a request at QUORUM that begins after its user's role was revoked is refused"
        return [make_check("roles", promise, roles.check(history), history)]


async def _is_permitted(request: Callable[[], Awaitable[object]]) -> bool:
    try:
        await request()
    except Forbidden:
        return False
    return True
