"""Loads certificates and keys from files into TLS contexts for servers and clients.

One certificate serves all ports of a node. `load` tests it with a handshake in memory, and checks that it has the
node's name. So a wrong key, an expired certificate or an unknown CA is reported by the node that has it, and not by the
other nodes.

A peer's name must equal a DNS name of its certificate; wildcards and the common name are ignored. Clients check the
host of their URL, as usual. Sessions are never resumed: a ticket would admit a client whose certificate has expired.
"""

import logging
import os
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Literal, NamedTuple

from kvstore import limits
from kvstore.errors import LocalError
from kvstore.tls.expiry import ca_expiry, explain_pem
from kvstore.tls.reasons import EXPIRED, REASONS, reason_of
from kvstore.util.text_files import NotText, ascii_of, without_mark

ClientAuth = Literal["none", "optional", "required"]

_VERIFY: Final[dict[str, ssl.VerifyMode]] = {
    "none": ssl.CERT_NONE,
    "optional": ssl.CERT_OPTIONAL,
    "required": ssl.CERT_REQUIRED,
}
VERSIONS: Final[dict[str, ssl.TLSVersion]] = {"1.2": ssl.TLSVersion.TLSv1_2, "1.3": ssl.TLSVersion.TLSv1_3}


class BadCertificates(LocalError):
    """Unusable certificate files. The message names the file, the problem and a remedy. Exit code 2."""

    exit_code: ClassVar[int] = 2


class ServerFiles(NamedTuple):
    """A node's TLS settings: the paths of PEM files, and its requirements for clients.

    `cert` may hold intermediate certificates after the node's own. `ca` holds the CAs of the other nodes; those of
    clients too, unless `client_ca` names another file.
    """

    cert: str
    key: str
    ca: str
    client_ca: str
    client_auth: ClientAuth
    version_min: str

    def read(self) -> bytes:
        """A value that changes whenever the files' content does. Raises BadCertificates for an unreadable file."""
        import hashlib  # too slow for every start of `kv`

        digest = hashlib.sha256()
        for path in (self.cert, self.key, self.ca, self.client_ca):
            if path:
                content = read_file(path)
                digest.update(len(content).to_bytes(8, "big") + content)
        return digest.digest()


class Contexts(NamedTuple):
    """A node's TLS contexts: for client ports, for the port that also serves HTTP/2, for the peer port, and for dialing
    peers.
    """

    clients: ssl.SSLContext
    http2: ssl.SSLContext
    peers: ssl.SSLContext
    dialing: ssl.SSLContext
    names: tuple[str, ...]
    expires_s: float
    """The expiry of the node's own certificate, as Unix time."""
    content: bytes
    """The result of `ServerFiles.read` for the files that these were built from."""
    ca_expires_s: float


def load(files: ServerFiles, node: str) -> Contexts:
    """Build the contexts from `files` and test them. Raises BadCertificates. Blocks for a few milliseconds."""
    files_digest = files.read()

    client_ca = files.client_ca or files.ca
    clients = _server_context(files, client_ca, _VERIFY[files.client_auth])
    http2 = _server_context(files, client_ca, _VERIFY[files.client_auth])
    http2.set_alpn_protocols(["h2", "http/1.1"])  # gRPC's clients refuse a server that does not offer h2
    peers = _server_context(files, files.ca, ssl.CERT_REQUIRED)
    dialing = client_context(files.ca, files.cert, files.key, version_min=files.version_min)
    dialing.check_hostname = False  # a peer's name is not that of its host; kvstore.transport.peer_tls checks it

    certificate = _verify_by_handshake(peers, dialing, files)
    names = names_of(certificate)
    if node not in names:
        raise BadCertificates(
            f"{files.cert}: the certificate is for {', '.join(names) or 'no name'}, and this node is {node}. "
            f"A node's certificate needs its name as a DNS name: kv cert node {node}"
        )

    ca_expires_s = ca_expiry(read_file(files.cert).decode(errors="replace") + ascii_of(read_file(files.ca)))
    if files.read() != files_digest:
        raise BadCertificates(f"{files.cert}, {files.key}, {files.ca}: the files changed while they were being read")
    expires_s = ssl.cert_time_to_seconds(str(certificate["notAfter"]))
    return Contexts(clients, http2, peers, dialing, names, expires_s, files_digest, ca_expires_s)


def client_context(ca: str, cert: str, key: str, *, version_min: str = "1.3") -> ssl.SSLContext:
    """A client's TLS context. Raises BadCertificates.

    Without `ca` the system's CAs are trusted; without `cert` no certificate is presented.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = VERSIONS[version_min]
    context.options |= ssl.OP_NO_RENEGOTIATION
    if ca:
        _load_cas(context, ca)
    else:
        context.load_default_certs(ssl.Purpose.SERVER_AUTH)
    if cert:
        _load_own_certificate(context, cert, key)
    return context


def names_of(peercert: Mapping[str, Any]) -> tuple[str, ...]:
    """The DNS names of a certificate as `getpeercert` returns it."""
    return tuple(str(name) for kind, name in peercert.get("subjectAltName", ()) if kind == "DNS")


def read_file(path: str) -> bytes:
    """The content of a PEM file. Raises BadCertificates."""
    try:
        with open(path, "rb") as file:
            content = file.read(limits.TLS_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise BadCertificates(f"{path}: {error.strerror or error}") from None
    if len(content) > limits.TLS_FILE_BYTES_MAX:
        raise BadCertificates(f"{path}: has more than {limits.TLS_FILE_BYTES_MAX:,} bytes, too many for a certificate")
    return content


def _server_context(files: ServerFiles, ca: str, verify: ssl.VerifyMode) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = VERSIONS[files.version_min]
    context.options |= ssl.OP_NO_TICKET | ssl.OP_NO_RENEGOTIATION | ssl.OP_CIPHER_SERVER_PREFERENCE
    context.num_tickets = 0
    context.verify_mode = verify
    _load_own_certificate(context, files.cert, files.key)
    _load_cas(context, ca)
    return context


def _load_own_certificate(context: ssl.SSLContext, cert: str, key: str) -> None:
    def refuse_passphrase() -> str:
        """OpenSSL calls this only for an encrypted key. Without it, OpenSSL would prompt on the terminal."""
        raise BadCertificates(f"{key}: the key is encrypted; give one without a passphrase, readable by its owner only")

    # Read each file first, because the errors of `load_cert_chain` do not say which one is missing or not text.
    for path in (cert, key):
        try:
            without_mark(read_file(path))
        except NotText as error:
            raise BadCertificates(f"{path} {error}") from None

    try:
        context.load_cert_chain(cert, key, refuse_passphrase)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise BadCertificates(f"{key}: is not the key of the certificate in {cert}") from None
        raise BadCertificates(f"{cert}, {key}: no certificate and key in PEM ({_error_text(error)})") from None
    except (OSError, ValueError) as error:
        raise BadCertificates(f"{cert}, {key}: {error}") from None


def _load_cas(context: ssl.SSLContext, ca: str) -> None:
    try:
        context.load_verify_locations(cadata=ascii_of(read_file(ca)))
    except (ssl.SSLError, ValueError) as error:
        raise BadCertificates(f"{ca}: no certificates of CAs in PEM ({_error_text(error)})") from None
    if not context.get_ca_certs():
        raise BadCertificates(f"{ca}: holds certificates, but none of a CA")


def _verify_by_handshake(server: ssl.SSLContext, client: ssl.SSLContext, files: ServerFiles) -> Mapping[str, Any]:
    """The node's own certificate, as the other nodes will see it."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client_side = client.wrap_bio(to_client, to_server)
    server_side = server.wrap_bio(to_server, to_client, server_side=True)

    # The two sides take turns until both have completed the handshake.
    waiting = [client_side, server_side]
    try:
        while waiting:
            for side in list(waiting):
                try:
                    side.do_handshake()
                except ssl.SSLWantReadError:
                    continue
                waiting.remove(side)
    except ssl.SSLError as error:
        why = f"{REASONS[reason_of(error)]} ({_error_text(error)})"
        if reason_of(error) == EXPIRED:
            why = explain_pem(read_file(files.cert).decode(errors="replace")) or why
        raise BadCertificates(f"{files.cert}: not accepted by a node that trusts {files.ca}: {why}") from None
    return client_side.getpeercert() or {}


def _error_text(error: Exception) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    return str(getattr(error, "reason", None) or error).lower().replace("_", " ")


def expires_soon(contexts: Contexts) -> bool:
    """Whether the node's certificate is due for renewal."""
    return contexts.expires_s - time.time() < limits.TLS_EXPIRY_WARNING_S


# -- clients. Their files are read again when they change, so that a client can outlive its certificates.

_log: Final = logging.getLogger("kvstore.client")


@dataclass(frozen=True, slots=True)
class Tls:
    """Paths of PEM files. `cacert`: whose certificates are trusted, those of the system without it. `cert` and `key`:
    what the client shows of itself, nothing without them. `version_min`: "1.3" or "1.2".
    """

    cacert: str | None = None
    cert: str | None = None
    key: str | None = None
    version_min: str = "1.3"

    def __post_init__(self) -> None:
        """Raises ValueError for a certificate without its key, or a key without its certificate."""
        if (self.cert is None) != (self.key is None):
            raise ValueError("a client certificate needs its key: give both cert and key, or neither")
        if self.version_min not in VERSIONS:
            raise ValueError(f"version_min must be one of {', '.join(VERSIONS)}, not {self.version_min!r}")

    def context(self) -> ssl.SSLContext:
        """From the files as they are now. Raises BadCertificates."""
        return client_context(self.cacert or "", self.cert or "", self.key or "", version_min=self.version_min)


class ClientContext:
    """A client's TLS context, rebuilt when its files change. New connections then use the new context."""

    def __init__(self, tls: Tls) -> None:
        """Raises BadCertificates."""
        self._tls = tls
        self._signature = self._file_signature()
        self._context = tls.context()
        self._checked_at = time.monotonic()

    def now(self) -> ssl.SSLContext:
        """The current context. If the files have become unusable, the previous one."""
        now = time.monotonic()
        if now - self._checked_at >= limits.TLS_FILES_CHECK_S:
            self._checked_at = now
            signature = self._file_signature()
            if signature != self._signature:
                try:
                    self._context = self._tls.context()
                    self._signature = signature
                except BadCertificates as error:
                    _log.warning("certificates were not reloaded: %s", error)
        return self._context

    def _file_signature(self) -> tuple[tuple[int, int, int] | None, ...]:
        """A value that changes whenever one of the files does."""
        signatures: list[tuple[int, int, int] | None] = []
        for path in (self._tls.cacert, self._tls.cert, self._tls.key):
            try:
                status = None if path is None else os.stat(path)
            except OSError:
                status = None
            signatures.append(None if status is None else (status.st_ino, status.st_mtime_ns, status.st_size))
        return tuple(signatures)
