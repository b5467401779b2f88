"""A user has only the access that it was granted, and loses it in whichever way it is taken away.

1. After a revocation is acknowledged, no node serves the user a read or write at QUORUM.
2. A node that has applied it, or has restarted with it on its disk, serves nothing at all.
3. A watch that was open delivers no later change.
4. No node serves a request for which the user lacks one verb (`forbidden_requests`).

The other clients of a run have no credentials, so auth stays disabled in the cluster, and the prober has an
authenticator of its own in each process. `kvjepsen.simulator.odd_requests.auth` tests enabling it, and the protocols.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from typing import Final

from kvjepsen.checking.excuses import Excuse
from kvjepsen.simulator.checks.history import Violation
from kvjepsen.simulator.planning.plan import Schedule
from kvjepsen.simulator.probers.base import TIMEOUT_S, Prober, unless_failed
from kvjepsen.simulator.probers.forbidden_requests import OTHER_USER, REQUESTS_BY_VERB, Target
from kvstore import limits
from kvstore.auth import Authenticator, tokens
from kvstore.errors import KvError
from kvstore.model import auth, commands
from kvstore.model.commands import Op
from kvstore.model.primitives import Level, successor
from kvstore.model.results import APPLIED, OpResult
from kvstore.node import queries
from kvstore.node.base.directory import DataDirectory
from kvstore.node.writes.awaited_writes import submit_future
from kvstore.service import Service, Store
from kvstore.testing.cluster import SimCluster, SimNode, SimProcess, write_key

_KEY: Final = b"prober/secret"
_VERBS: Final = auth.ALL_VERBS & ~auth.ADMIN
_PERMISSION: Final = (_VERBS, _KEY, successor(_KEY))
_FORBIDDEN_REQUESTS_CHANCE: Final = 0.5  # for each user
_TOKEN_EXPIRES_S: Final = 4e9
_SIGNING_KEY: Final = bytes(limits.SIGNING_KEY_BYTES)
_KEEP_PREVIOUS_KEY: Final = 0
_DROP_OTHER_KEYS: Final = 1
_LONG_AGO_MS: Final = 1  # in Unix time


def _grants(name: str) -> list[Op]:
    """The changes that create a user and its role, which are both called `name`."""
    return [
        commands.auth(auth.KEY_ADD, _SIGNING_KEY, _KEEP_PREVIOUS_KEY),
        commands.auth(auth.USER_ADD, name, b"password"),
        commands.auth(auth.ROLE_ADD, name),
        commands.auth(auth.ROLE_GRANT, name, *_PERMISSION),
        commands.auth(auth.USER_GRANT, name, name),
    ]


def revocations(name: str) -> dict[str, list[Op]]:
    """Each way to take away the access of the user `name`."""
    _, add_user, add_role, grant_permission, grant_role = _grants(name)
    delete_user = commands.auth(auth.USER_DELETE, name)
    delete_role = commands.auth(auth.ROLE_DELETE, name)
    return {
        "role revoked": [commands.auth(auth.USER_REVOKE, name, name)],
        "permission revoked": [commands.auth(auth.ROLE_REVOKE, name, *_PERMISSION)],
        "role deleted": [delete_role],
        "role replaced": [delete_role, add_role, grant_permission],
        "user deleted": [delete_user],
        "user replaced": [delete_user, add_user, grant_role],
        "password changed": [commands.auth(auth.USER_PASSWORD, name, b"new")],
        "old password expired": [commands.auth(auth.USER_ROTATE, name, b"new", _LONG_AGO_MS)],
        "signing keys forgotten": [commands.auth(auth.KEY_ADD, _SIGNING_KEY, _DROP_OTHER_KEYS)],
    }


class _AlwaysEnabled(Authenticator):
    def _needs_credentials(self) -> bool:
        return True


@dataclass(slots=True)
class _User:
    """A user whose access is taken away by `revocation`, which is in effect from the log index `revoked_index` on."""

    name: str
    token: str
    revocation: str
    revoked_index: float = math.inf


class PermissionProber(Prober):
    """Creates one user after another, uses it at every node, revokes its access, and tries again."""

    NAME = "revocations"
    TOLERATES_RANDOM_REQUESTS = False

    def __init__(self, cluster: SimCluster, schedule: Schedule) -> None:
        super().__init__(cluster, schedule)
        self._services: dict[SimNode, Service] = {}
        self._connections: dict[tuple[SimNode, str], Store] = {}
        self._last_revoked: _User | None = None

    async def run(self) -> None:
        ways = list(revocations(""))  # only their descriptions
        self.rng.shuffle(ways)
        for number, way in enumerate(cycle(ways)):
            await self.pause(0.6)
            # A name is never used again, so that a delayed grant cannot undo a revocation.
            if user := await self._create_user(f"prober-{number}", way):
                if self.rng.random() < _FORBIDDEN_REQUESTS_CHANCE:
                    self.tasks.start(self._exceed_rights(user, self.rng.choice([*REQUESTS_BY_VERB])))
                await self._use_and_revoke(user)

    def on_boot(self, process: SimProcess, opened: DataDirectory) -> None:
        node = process.node
        assert node is not None
        self._services[node] = Service("http", node, _AlwaysEnabled(node, clock=process.clock))

        if user := self._last_revoked:
            # The entry at `revoked_index`: `committed` begins at index 2.
            entry = self.cluster.invariants.committed[int(user.revoked_index) - 2]
            is_stored = opened.journal.log.term_at(entry.index) == entry.term
            self.tasks.start(self._expect_refusal(user, process.name, Level.ONE, is_stored=is_stored))

    async def _create_user(self, name: str, revocation: str) -> _User | None:
        revisions = await self._change(_grants(name))
        if revisions is None:
            return None
        # A signing key and a password are each numbered by the revision that created them.
        key_number, password_version, *_ = revisions
        token = tokens.sign(tokens.ShortToken(name, password_version, _TOKEN_EXPIRES_S), [(key_number, _SIGNING_KEY)])
        return _User(name, token, revocation)

    async def _exceed_rights(self, user: _User, verb: int) -> None:
        """Send the requests that need `verb` at once, while followers have yet to apply what forbids them."""

        async def send_requests(target: Target, node: SimNode) -> None:
            store = self._store(user, node)
            for name, request in REQUESTS_BY_VERB[verb](target).items():
                with suppress(KvError):
                    was_served = await request(store)
                    if was_served and self.is_active:
                        raise Violation(f"a request was served without {auth.NAMES[verb]}: {name} at {node.name}")

        if target := await self._create_target(user, verb):
            for host in self.nodes():
                self.tasks.start(unless_failed(self.cluster.call(host, partial(send_requests, target))))

    async def _create_target(self, user: _User, verb: int) -> Target | None:
        """Create a leased key on which `user` lacks `verb`; for ADMIN, a session. None if a write fails."""
        target = Target(f"prober/access/{user.name}/".encode())
        start, end = target.span
        grants = [
            commands.auth(auth.ROLE_GRANT, user.name, _VERBS, start, target.key),
            commands.auth(auth.ROLE_GRANT, user.name, _VERBS & ~verb, target.key, end),
        ]
        if verb == auth.ADMIN:
            revisions = await self._change([*grants, commands.open_session(OTHER_USER)])
            return None if revisions is None else target._replace(session=revisions[-1])

        grant_lease = self.rng.choice((commands.grant(1_000), commands.GrantTo(1_000, OTHER_USER)))
        revisions = await self._change([*grants, grant_lease])
        if revisions is None:
            return None
        target = target._replace(lease=revisions[-1])
        puts = [commands.put(key, b"", lease=target.lease) for key in (target.open_key, target.key)]
        was_written = await self._change(puts)
        return target if was_written else None

    async def _use_and_revoke(self, user: _User) -> None:
        await asyncio.sleep(0.15)  # followers learn of the user
        for host in self.nodes():
            self.tasks.start(unless_failed(self.cluster.call(host, partial(self._watch, user))))
        await self.pause(0.3)

        changes = [*revocations(user.name)[user.revocation], commands.put(_KEY, user.name.encode())]
        is_revoked = await self._change(changes)
        if is_revoked:
            user.revoked_index = self.cluster.invariants.commit_index
            self._last_revoked = user
            for _ in range(2):
                for host in self.nodes():
                    self.tasks.start(self._expect_refusal(user, host, Level.QUORUM))
                    self.tasks.start(self._expect_refusal(user, host, Level.ONE))
                await self.pause(0.3)

    async def _change(self, ops: Sequence[Op]) -> list[int] | None:
        """Send `ops` together. Returns the revision of each if all are acknowledged."""

        async def submit(node: SimNode) -> list[int] | None:
            results, _ = await submit_future(node, ops, Level.QUORUM, asyncio.get_running_loop().time() + TIMEOUT_S)
            revisions = [
                result.revision for result in results if isinstance(result, OpResult) and result.status == APPLIED
            ]
            return revisions if len(revisions) == len(ops) else None

        return await self.try_call(self.leading_host(), submit)

    def _store(self, user: _User, node: SimNode) -> Store:
        """The store of `user`. It authenticates with each request as in HTTP, or only once as in Redis."""
        connection = (node, user.name)
        if connection not in self._connections or self.rng.random() < 0.5:
            service = self._services[node]
            self._connections[connection] = service.store(service.authenticate(f"Bearer {user.token}", None))
        return self._connections[connection]

    async def _watch(self, user: _User, node: SimNode) -> None:
        """Watch until the revocation. This also fills the node's caches with the user's rights."""
        store = self._store(user, node)
        deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        watch = await store.watch(_KEY, prefix=False, start=node.machine.revision + 1, timeout_s=TIMEOUT_S)
        with closing(watch):
            values: list[bytes] = []
            while asyncio.get_running_loop().time() < deadline:
                events = await watch.changes(deadline)
                if not isinstance(events, list):
                    break
                values += [event.record.value for event in events if event.record]

        # The user's name is written just after its revocation.
        is_revoked = user.revoked_index < math.inf
        if is_revoked and user.name.encode() in values:
            raise Violation(f"revoked access was used: a watch at {node.name} went on ({user.revocation})")
        self.checked += 1

    async def _expect_refusal(self, user: _User, host: str, level: Level, *, is_stored: bool = False) -> None:
        """Check rules 1 and 2 at `host`. `is_stored`: it has restarted with the revocation on its disk."""

        async def request(node: SimNode) -> None:
            is_behind = not is_stored and node.machine.applied_index < user.revoked_index
            may_serve = level is Level.ONE and is_behind
            store = self._store(user, node)
            kind = "read" if may_serve else self.rng.choice(("read", "write"))
            if kind == "read":
                await store.view(queries.get(_KEY), level=level, timeout_s=TIMEOUT_S)
            else:
                await write_key(store, commands.put(_KEY, b"forbidden"), level, TIMEOUT_S)

            # The request was served: a refusal would have raised.
            if not Excuse.OLD_ROLE.covers(may_serve):
                raise Violation(f"revoked access was used: a {kind} at {level.value} at {host} ({user.revocation})")

        await unless_failed(self.cluster.call(host, request))
