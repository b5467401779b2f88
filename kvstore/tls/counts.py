"""Counters of TLS handshakes. Refusals are also logged: the first at once, then at most every few seconds."""

import time
from typing import Any, Final, Literal

import structlog

from kvstore import limits
from kvstore.tls.reasons import CLOSED

_log = structlog.get_logger("kvstore.security")


ListenerName = Literal["http", "redis", "etcd", "peer", "peer_dial"]

_REMOTES: Final[dict[ListenerName, str]] = {
    "http": "a client of the HTTP API",
    "redis": "a client of the Redis protocol",
    "etcd": "a client of the etcd protocol",
    "peer": "a client of the peer port",
    "peer_dial": "the peer that this node dialed",
}


class TlsCounts:
    """The counters of a node's TLS connections, read by its metrics."""

    def __init__(self) -> None:
        self.handshakes: dict[str, float] = dict.fromkeys(_REMOTES, 0)
        """Completed handshakes, by listener."""
        self.refused: dict[tuple[str, ...], float] = {}
        """Refusals by (listener, reason). Reasons are those of kvstore.tls.reasons."""
        self.pending: dict[str, float] = dict.fromkeys(_REMOTES, 0)
        """Pending handshakes, by listener."""
        self.reloads: dict[str, float] = {"ok": 0, "failed": 0}
        """Reloads of the certificates, by outcome."""
        self._logged_at: dict[tuple[str, str], float] = {}
        self._unlogged: dict[tuple[str, str], int] = {}

    def refuse(self, listener: ListenerName, reason: str, detail: str, **about: Any) -> None:
        """Counts a refusal, and logs it unless one with this listener and reason was logged a moment ago."""
        labels = (listener, reason)
        self.refused[labels] = self.refused.get(labels, 0) + 1

        now = time.monotonic()
        logged_at = self._logged_at.get(labels)
        if logged_at is not None and now - logged_at < limits.TLS_REFUSALS_LOG_S:
            self._unlogged[labels] = self._unlogged.get(labels, 0) + 1
            return

        self._logged_at[labels] = now
        unlogged_count = self._unlogged.pop(labels, 0)
        # A port check also ends the connection during the handshake.
        log = _log.info if reason == CLOSED else _log.warning
        log(
            "tls_refused",
            door=listener,
            who=_REMOTES[listener],
            reason=reason,
            detail=detail,
            unsaid_before=unlogged_count,
            **about,
        )
