"""Redis clients that log in, at simulated nodes and their workers.

1. A client is served only after it has logged in, and only on its own keys and channels. Every refusal is audited.
2. Once a role has been revoked, nothing is read or written under it, even at a node that was paused meanwhile, and the
   subscribers that had it get no further message.
"""

from collections.abc import Sequence
from typing import Any, Final
from unittest import mock

import pytest

from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.redis.client import Command, Connection, Failure, Reply
from kvjepsen.simulator.redis.run import WORKLOADS
from kvjepsen.simulator.redis.workload import Workload
from kvjepsen.simulator.running.run import Run
from kvjepsen.simulator.running.workers import WorkersRun
from kvstore import limits
from kvstore.auth import passwords
from kvstore.errors import KvError
from kvstore.model import auth, commands
from kvstore.node import queries
from kvstore.telemetry.audit import AuditSink
from kvstore.testing.cluster import SimNode, silence_logs
from tests.support.harness.plans import plan

_PASSWORD: Final = "correct horse"
_OWN: Final = b"g:own"
_FOREIGN: Final = b"h:foreign"
_TIMEOUT_S: Final = 3.0
_ON_OWN_KEYS: Final[tuple[tuple[Command, ...], ...]] = (
    (("GET", _OWN),),
    (("SET", _OWN, "x"),),
    (("APPEND", _OWN, "x"),),
    (("MGET", _OWN, _OWN),),
    (("RPUSH", _OWN + b":list", "x"),),
    (("KEYS", b"g:*"),),
    (("MULTI",), ("SET", _OWN, "x"), ("EXEC",)),
)
_FORBIDDEN: Final[tuple[Command, ...]] = (
    ("GET", _FOREIGN),
    ("SET", _FOREIGN, "x"),
    ("RENAME", _OWN, _FOREIGN),
    ("PUBLISH", _FOREIGN, "x"),
    ("CLIENT", "LIST"),
)


class _AuditEntries(AuditSink):
    def __init__(self) -> None:
        super().__init__(("read", "write", "refused"))
        self.refusals = 0

    def note(self, *, keys: Sequence[bytes] = (), **entry: Any) -> None:
        self.refusals += entry.get("code") == "NOPERM"


class LoginsWorkload(Workload):
    """The users carol, who loses her role, and dave, who keeps it."""

    def prepare(self) -> None:
        self._audit = _AuditEntries()
        self.redis.audit = self._audit

    async def finish(self, voters: Sequence[str]) -> None:
        self._voters = voters
        try:
            await self._enable_auth()
            await self._check_permissions(self.rng.choice(voters))
            await self._check_revocation(self.rng.choice(voters))
            await self._change((auth.AUTH_DISABLE,))
            await self._await_auth(enabled=False)
        except KvError as error:
            raise Violation(f"users cannot be changed after the faults: {error!r}") from error

    async def _change(self, change: tuple[Any, ...]) -> None:
        async def write(node: SimNode) -> None:
            await node.view(queries.revision(), timeout_s=_TIMEOUT_S)
            op = commands.auth(*change)
            op = commands.checked(op, node.auth.revision) if node.auth.enabled else op
            await node.write(op, timeout_s=_TIMEOUT_S)

        await self.redis.cluster.call(self.redis.cluster.leader() or self._voters[0], write)

    async def _enable_auth(self) -> None:
        record = passwords.hash_password(_PASSWORD)
        await self._change((auth.ROLE_ADD, "app"))
        await self._change((auth.ROLE_GRANT, "app", auth.ALL_VERBS & ~(auth.ADMIN | auth.LEASE), b"g:", b"g;"))
        for user in ("carol", "dave"):
            await self._change((auth.USER_ADD, user, record))
            await self._change((auth.USER_GRANT, user, "app"))
        await self._change((auth.AUTH_ENABLE, bytes(limits.SIGNING_KEY_BYTES), record))
        await self._await_auth(enabled=True)

    async def _await_auth(self, *, enabled: bool) -> None:
        nodes = [self.redis.cluster.node(name) for name in self._voters]
        await self.eventually(
            lambda: all(node and node.auth.enabled == enabled for node in nodes), "a node misses a change of auth"
        )

    async def _log_in(self, node: str, user: str) -> Connection:
        connection = await self.connect(node)
        command = self.rng.choice([("AUTH", user, _PASSWORD), ("HELLO", 3, "AUTH", user, _PASSWORD)])
        await self._expect(connection, (command,), code=None)
        return connection

    async def _expect(self, connection: Connection, pipeline: Sequence[Command], code: str | None) -> None:
        """Raises Violation unless the first error among the replies has `code`; with None, unless there is none."""
        replies = await connection.request(*pipeline)
        if next((each.code for each in replies if isinstance(each, Failure)), None) != code:
            raise Violation(f"a wrong reply under auth: {pipeline} gave {replies}, and not {code or 'a result'}")
        self.counts["replies_under_auth"] += 1

    async def _check_permissions(self, node: str) -> None:
        stranger = await self.connect(node)
        await self._expect(stranger, self.rng.choice(_ON_OWN_KEYS), "NOAUTH")
        await self._expect(stranger, [("AUTH", "carol", "a wrong password")], "WRONGPASS")

        carol = await self._log_in(node, "carol")
        audited = self._audit.refusals
        for pipeline in self.rng.sample(_ON_OWN_KEYS, 3):
            await self._expect(carol, pipeline, code=None)
        for command in _FORBIDDEN:
            await self._expect(carol, [command], "NOPERM")
        if (count := self._audit.refusals - audited) != len(_FORBIDDEN):
            raise Violation(f"a refusal was not audited: {count} entries for {len(_FORBIDDEN)} commands")

    async def _check_revocation(self, node: str) -> None:
        cluster = self.redis.cluster
        carol = await self._log_in(node, "carol")
        subscriber = await self._log_in(node, "carol")
        await self._expect(subscriber, [("SUBSCRIBE", self.rng.choice((_OWN, b"__keyspace@0__:" + _OWN)))], code=None)

        if node != cluster.leader() and len(self._voters) > 2:
            cluster.pause(node)
        await self._change((auth.USER_REVOKE, "carol", "app"))
        cluster.loop.call_later(self.rng.uniform(0.0, 0.02), cluster.resume, node)

        pipeline = self.rng.choice(_ON_OWN_KEYS)
        reply = (await carol.request(*pipeline))[-1]
        if not isinstance(reply[0] if reply and isinstance(reply, list) else reply, Failure):  # EXEC may hold the error
            raise Violation(f"a revoked role was honoured: {pipeline} gave {reply!r} at {node}")

        await self._expect(await self._log_in(node, "dave"), [("SET", _OWN, "y"), ("PUBLISH", _OWN, "y")], code=None)
        message: Reply = await subscriber.read(0.2)
        if not isinstance(message, Failure):
            raise Violation(f"a revoked role was honoured: a subscriber at {node} received {message}")


@pytest.mark.parametrize("kind", [Run, WorkersRun])
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 20), marks=pytest.mark.long)], ids=str)
def test_permissions_and_revocations_hold(kind, seeds):
    silence_logs()
    for seed in seeds:
        with mock.patch.dict(WORKLOADS, logins=LoginsWorkload):
            result = kind(plan(seed=seed, redis=("logins",), faults=())).execute()
        assert result.problem is None
        assert result.counts["replies_under_auth"]
