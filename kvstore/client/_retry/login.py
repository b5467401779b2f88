"""Authentication: every request carries a token, which the client requests with a password and renews.

1. A token that was given is sent as it is, and never replaced.
2. With a user and a password, an attempt that has no valid token first logs in at its own endpoint. If that fails, the
   attempt has failed, and its request was not sent.
3. After two thirds of its lifetime a token is renewed in the background. Requests use the old one meanwhile.
4. A request that is refused with 401 had no effect: it is repeated once, with a new token.
5. If auth is not enabled, no token is requested again until a response is 401.
6. If a password from a file is refused, the file is read again, and a changed password is tried at once.
"""

import json
import math
from collections.abc import Callable
from functools import partial
from typing import Final

from kvstore import limits
from kvstore.client._retry.attempt import LOGIN_PATH, Attempt
from kvstore.client._retry.single_flight import SingleFlight
from kvstore.client.config import changed_password
from kvstore.client.results import foreign
from kvstore.client.transport import AttemptFailed, NotSent, QueueTimedOut, RepeatableRequest, Reply, Request
from kvstore.errors import AuthRefused, DeadlineExceeded, KvError, Unauthenticated

_HEADERS: Final = {"Accept": "application/json", "Content-Type": "application/json"}
_RENEW_AFTER: Final = 2 / 3


class Login:
    """The token of a client, given or requested. `now`: monotonic seconds."""

    def __init__(self, now: Callable[[], float], token: str | None, user: str | None, password: str | None) -> None:
        self._now = now
        self._user = user
        self._password = password or ""
        self._given = token is not None
        self._logins = SingleFlight()
        self._use(token, math.inf if self._given else 0.0)

    async def token(self, attempt: Attempt, request: Request) -> str | None:
        """See Credentials.token."""
        if request.path == LOGIN_PATH:
            return None
        now = self._now()
        if now < self._renew_at:
            return self._token

        # A keepalive must not wait for a login that is queued behind other requests. Discovery has its own transport.
        key = attempt.transport, attempt.endpoint, request.urgent
        log_in = partial(self._log_in, urgent=request.urgent)
        login = self._logins.join(key, attempt, log_in)  # type: ignore[arg-type]  # a transport is hashed by identity
        if now < self._expires_at:
            return self._token  # rule 3

        try:
            await login.wait(attempt)
        except QueueTimedOut:
            raise
        except (AttemptFailed, DeadlineExceeded) as error:
            raise NotSent(f"no token: {error}") from error
        except KvError as error:
            error.outcome = "not_applied" if request.write else None
            raise
        return self._token

    def discard(self, token: str | None) -> bool:
        """See Credentials.discard."""
        if self._given:
            return False
        if token == self._token:  # otherwise another call has replaced it already
            self._use(token, 0.0)
        return True

    async def close(self) -> None:
        """Cancels the logins in progress."""
        await self._logins.cancel()

    def _use(self, token: str | None, lifetime_s: float) -> None:
        now = self._now()
        self._token = token
        self._renew_at = now + _RENEW_AFTER * lifetime_s
        self._expires_at = now + lifetime_s

    async def _log_in(self, attempt: Attempt, *, urgent: bool) -> None:
        password = self._password
        body = json.dumps({"user": self._user, "password": password}).encode()
        # Hashing a password is slow, so a login gets as much time as a write.
        request = RepeatableRequest("POST", LOGIN_PATH, "", _HEADERS, body, write=True, timed=False, urgent=urgent)
        try:
            self._use(*_parse_token(await attempt.send(request)))
        except AuthRefused:
            self._use(None, math.inf)  # rule 5
        except Unauthenticated:
            changed = changed_password(password)
            if changed is None:
                # The next call reports it. Further renewals in the background would get the user locked out unnoticed.
                self.discard(self._token)
                raise
            self._password = changed
            await self._log_in(attempt, urgent=urgent)


def _parse_token(reply: Reply) -> tuple[str, float]:
    """A token, and its lifetime in seconds."""
    try:
        document = json.loads(reply.body)
        token, lifetime_s = document["token"], float(document["expires_seconds"])
    except ValueError, KeyError, TypeError:
        raise foreign("not a token", read=True) from None
    if not isinstance(token, str) or len(token) > limits.TOKEN_CHARS_MAX:
        raise foreign("not a token", read=True)
    return token, lifetime_s
