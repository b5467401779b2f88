"""Reloads a running node's certificates when the content of their files changes, checking every few seconds.

New handshakes use the new certificates; established connections are unaffected. Unusable files are counted and logged,
and the previous certificates stay in use. Files that are replaced one after the other mismatch for a moment, so a
problem is reported only after a second check.
"""

import asyncio
import ssl
import time
from collections.abc import Callable
from typing import NamedTuple

import structlog

from kvstore import limits
from kvstore.tls.certificates import BadCertificates, Contexts, ServerFiles, expires_soon, load
from kvstore.tls.counts import TlsCounts
from kvstore.util.reloader import Reloader
from kvstore.util.text_files import read_by_everybody

_log = structlog.get_logger("kvstore.security")


class _Problem(NamedTuple):
    """Unusable files. `content` identifies them: it is their digest, or the error if they cannot be read."""

    content: bytes | str
    message: str


class CertificateReloader(Reloader):
    """Holds a node's TLS contexts, and reloads them when the files change; checks every `check_s` seconds."""

    def __init__(
        self,
        files: ServerFiles,
        node: str,
        *,
        check_s: float = limits.TLS_FILES_CHECK_S,
        settle_s: float = limits.TLS_FILES_SETTLE_S,
    ) -> None:
        """Reads the files. Raises BadCertificates."""
        super().__init__(check_s)
        self.counts = TlsCounts()
        self.files = files
        self._node = node
        self._settle_s = settle_s
        self._contexts = load(files, node)
        # Called with the files' current problem, or None once it is resolved.
        self.on_problem: Callable[[str | None], None] = lambda _problem: None
        self._refused: bytes | str | None = None  # the content, or the problem, that was logged last
        self._log_warnings()

    @property
    def contexts(self) -> Contexts:
        """The current contexts."""
        return self._contexts

    def clients(self) -> ssl.SSLContext:
        """The current context for client ports."""
        return self._contexts.clients

    def http2(self) -> ssl.SSLContext:
        """The current context for the client port that offers HTTP/2."""
        return self._contexts.http2

    def peers(self) -> ssl.SSLContext:
        """The current context for the peer port."""
        return self._contexts.peers

    def dialing(self) -> ssl.SSLContext:
        """The current context for dialing peers."""
        return self._contexts.dialing

    def refresh_now(self) -> None:
        """Check the files now, without waiting for the next interval."""
        _log.info("certificates_looked_at", node=self._node)
        super().refresh_now()

    async def refresh(self) -> None:
        problem = await self._reload()
        if problem is None:
            return

        await asyncio.sleep(self._settle_s)  # there is no event to wait for: another process writes the files
        problem = await self._reload()
        if problem is None or problem.content == self._refused:
            return

        self._refused = problem.content
        self.counts.reloads["failed"] += 1
        self.on_problem(f"the node keeps its previous certificate, but a restart would fail: {problem.message}")
        _log.error(
            "certificates_not_reloaded",
            node=self._node,
            problem=problem.message,
            kept="the former ones, " + _validity_text(self._contexts.expires_s),
        )

    async def _reload(self) -> _Problem | None:
        """Load the files if they have changed. Returns None on success."""
        content: bytes | str = ""
        try:
            content = await asyncio.to_thread(self.files.read)
            if content == self._contexts.content:
                self._clear_problem()
                return None
            if content == self._refused:
                return _Problem(content, message="")  # it has been reported already
            loaded = await asyncio.to_thread(load, self.files, self._node)
        except BadCertificates as error:
            return _Problem(content or str(error), str(error))

        self._contexts = loaded
        self._clear_problem()
        self.counts.reloads["ok"] += 1
        _log.info("certificates_reloaded", node=self._node, names=loaded.names, valid=_validity_text(loaded.expires_s))
        self._log_warnings()
        return None

    def _clear_problem(self) -> None:
        if self._refused is not None:
            self._refused = None
            self.on_problem(None)

    def _log_warnings(self) -> None:
        if expires_soon(self._contexts):
            _log.warning("certificate_ends_soon", node=self._node, valid=_validity_text(self._contexts.expires_s))
        if read_by_everybody(self.files.key):
            _log.warning("key_readable_by_everybody", key=self.files.key, advice="chmod 600")


def _validity_text(expires_s: float) -> str:
    return time.strftime("valid until %Y-%m-%dT%H:%M:%SZ", time.gmtime(expires_s))
