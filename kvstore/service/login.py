"""The user of a connection that authenticates once, not with each request, as a Redis client's does."""

from collections.abc import Mapping
from typing import Any

from kvstore.auth import Caller
from kvstore.errors import KvError
from kvstore.model.permissions import Need
from kvstore.service.service import Service


class Login:
    """Checks the permissions of one connection.

    Until `set_caller` names a user, it is that of the client's `certificate`. `address` is the client's host.
    """

    __slots__ = ("_certificate", "_service", "address", "caller", "store")

    def __init__(self, service: Service, address: str, certificate: Mapping[str, Any] | None) -> None:
        self._service = service
        self._certificate = certificate
        self.address = address
        self.caller: Caller | None = None
        self.store = service.anonymous
        """The store as the caller may use it."""

    def set_caller(self, caller: Caller | None) -> None:
        """Log in as `caller`, or log out if it is None."""
        self.caller = caller
        self.store = self._service.store(caller)

    def check(self, need: Need) -> None:
        """Raises Unauthenticated, Forbidden, and Unavailable before auth that is required has been enabled."""
        if self._service.authenticator.enabled:
            if self.caller is None:
                self.set_caller(self._service.authenticate(None, self._certificate))
            self.store.check(need)

    def allows(self, need: Need) -> bool:
        """Whether `check` would pass while auth is enabled. False does not count as a refused request."""
        try:
            if self.caller is None:
                self.set_caller(self._service.authenticator.caller(None, self._certificate))
            self.store.check(need, count_refusal=False)
        except KvError:
            return False
        return True
