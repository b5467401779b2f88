"""What every protocol does around a request: authenticate it, find the caller's store, audit it, log it if slow."""

import itertools
import secrets
from collections.abc import Mapping, Sequence
from typing import Any

from kvstore import limits
from kvstore.auth import Authenticator, Caller
from kvstore.errors import KvError
from kvstore.node.store import NodeStore
from kvstore.service.store import Store
from kvstore.telemetry.slow_requests import SlowRequests
from kvstore.util.tasks import Tasks


class Service:
    """The service layer of one protocol: "http", "redis" or "etcd". A node's services share one `authenticator`."""

    def __init__(
        self, protocol: str, node: NodeStore, authenticator: Authenticator | None, slow: SlowRequests | None = None
    ) -> None:
        self.protocol = protocol
        self.authenticator = authenticator or Authenticator(node)
        self._tasks = Tasks(f"{protocol} requests")
        self.anonymous = Store(node, self.authenticator, None, self._tasks)
        """The store for requests without a caller. It refuses everything while auth is enabled."""
        self.audited = self.authenticator.audit is not None
        self.slow = slow or SlowRequests()
        self.node = node
        """The node itself, which checks no permissions."""

        self._stores: dict[Caller, Store] = {}
        # The random part makes request ids unique across processes, the counter within one.
        self.id_stem = secrets.token_hex(6).encode()
        self._id_count = itertools.count(1)
        node.on_auth_changed(self._stores.clear)

    def new_request_id(self) -> bytes:
        """An id for a request that brings none."""
        return b"%b-%x" % (self.id_stem, next(self._id_count))

    def authenticate(self, authorization: str | None, certificate: Mapping[str, Any] | None) -> Caller:
        """The caller with this Authorization header or, without one, this certificate. Raises Unauthenticated."""
        try:
            return self.authenticator.caller(authorization, certificate)
        except KvError:
            self.authenticator.denied_total += 1
            raise

    def store(self, caller: Caller | None) -> Store:
        """The store as `caller` may use it."""
        if caller is None:
            return self.anonymous

        store = self._stores.get(caller)
        if store is None:
            if len(self._stores) >= limits.TOKENS_CACHED_MAX:
                self._stores.clear()
            store = Store(self.node, self.authenticator, caller, self._tasks)
            self._stores[caller] = store
        return store

    @property
    def auth_revision(self) -> int:
        """The revision of the users and roles that a check sees now; 0 while auth is disabled."""
        return self.node.auth.revision if self.authenticator.enabled else 0

    async def wait_for_auth_change(self, seen: int, *, timeout_s: float) -> None:
        """Waits until `auth_revision` is no longer `seen`, so that a check is worth repeating. Raises KvError."""
        if self.auth_revision == seen:
            await self.node.wait_for_auth_revision(self.node.auth.revision + 1, timeout_s=timeout_s)

    def audits(self, kind: str | None, *, refused: bool) -> bool:
        """Whether the audit log takes a request of this kind. `refused`: for lack of credentials or permission."""
        log = self.authenticator.audit
        return log is not None and log.wants(kind, refused=refused)

    def audit(
        self,
        caller: Caller | None,
        address: str,
        kind: str | None,
        what: str,
        keys: Sequence[bytes],
        details: Mapping[str, Any],
    ) -> None:
        """Writes an entry that `audits` has accepted. `details` must hold no values and no secrets."""
        assert self.authenticator.audit is not None
        user, source = (None, None) if caller is None else (caller.user, caller.source)
        self.authenticator.audit.note(
            keys=keys, door=self.protocol, user=user, source=source, address=address, kind=kind, what=what, **details
        )

    def log_slow(self, took_s: float, **details: Any) -> None:
        """Logs a request that took longer than `slow.threshold_s`. Callers compare first: few requests do."""
        self.slow.note("slow_request", took_s, protocol=self.protocol, **details)
