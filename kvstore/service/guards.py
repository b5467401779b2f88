"""Guards of long-lived requests (watches, keepalive streams, backups): they end with the caller's permission."""

import asyncio
from collections.abc import Callable
from typing import Literal, NamedTuple

from kvstore import limits
from kvstore.auth import Authenticator, Caller
from kvstore.errors import KvError, Unauthenticated
from kvstore.model.permissions import Need
from kvstore.node.local.watches import Event
from kvstore.node.store import Backup, Watch, WatchEnd


class _Closed(NamedTuple):
    """A `kvstore.node.store.WatchEnd`."""

    why: Literal["closed"]
    revision: int


class GuardedWatch:
    """A watch that ends as soon as `check` raises."""

    def __init__(self, watch: Watch, authenticator: Authenticator, check: Callable[[], object]) -> None:
        self._watch = watch
        self._authenticator = authenticator
        self._check = check
        self.refused: Exception | None = None
        """What `check` raised, if that ended the watch."""
        authenticator.add_guard(self)

    @property
    def revision(self) -> int:
        """All changes up to this revision have been returned."""
        return self._watch.revision

    async def changes(self, deadline: float) -> list[Event] | WatchEnd:
        """The next changes, or the end. Changes that the caller may no longer see are dropped, and the end names the
        first of their revisions: a client that resumes with a new token misses nothing.
        """
        delivered = self.revision
        if self.allowed():
            changes = await self._watch.changes(deadline)
            if self.allowed():
                return changes
        self.close()
        return _Closed("closed", delivered + 1)

    def allowed(self) -> bool:
        """Whether the caller still has the permission."""
        try:
            self._check()
        except Exception as error:  # each protocol has its own exception for it
            self.refused = error
        return self.refused is None

    def recheck(self) -> None:
        """Make `changes` check the permission again, because users or roles have changed."""
        self.wake()

    def wake(self) -> None:
        """See `kvstore.node.store.Watch`."""
        self._watch.wake()

    def close(self) -> None:
        """End the watch. Idempotent."""
        self._authenticator.remove_guard(self)
        self._watch.close()


class GuardedLines:
    """A request body that arrives line by line. Once `caller` lacks `need`, `stop` interrupts the wait for the next
    line, which may be long. `caller` is None if the request began while auth was disabled.
    """

    def __init__(
        self, authenticator: Authenticator, caller: Caller | None, need: Need, stop: Callable[[], object]
    ) -> None:
        self._authenticator = authenticator
        self._caller = caller
        self._need = need
        self._stop = stop
        self._timer = asyncio.get_running_loop().call_later(limits.WATCH_PROGRESS_S, self._poll)
        authenticator.add_guard(self)

    def check(self) -> None:
        """Raise Unauthenticated or Forbidden unless the caller still has the permission."""
        if not self._authenticator.enabled:
            return
        if self._caller is None:
            raise Unauthenticated("auth is enabled now; send the request again with credentials")
        self._need(self._authenticator.rights(self._caller))

    def recheck(self) -> None:
        """Call `stop` if the caller has lost the permission."""
        try:
            self.check()
        except KvError:
            self._stop()

    def _poll(self) -> None:
        """Check periodically, because no event marks the expiry of a token."""
        self._timer = asyncio.get_running_loop().call_later(limits.WATCH_PROGRESS_S, self._poll)
        self.recheck()

    def close(self) -> None:
        """Ends the checks. Idempotent."""
        self._timer.cancel()
        self._authenticator.remove_guard(self)


class GuardedBackup:
    """A backup that breaks off as soon as `check` raises."""

    def __init__(self, backup: Backup, check: Callable[[], object]) -> None:
        self._backup = backup
        self._check = check
        self.index = backup.index
        self.size = backup.size

    async def read(self, offset: int) -> bytes:
        """The next bytes from `offset` on; none at the end."""
        try:
            self._check()
        except KvError as error:
            # The status has been sent. A broken connection keeps the client from taking a part for the whole.
            raise ConnectionAbortedError("the caller may no longer read the backup") from error
        return await self._backup.read(offset)

    def close(self) -> None:
        """Release the backup's file. Idempotent."""
        self._backup.close()
