"""Certificates for tests: CAs in directories of their own, good certificates and bad ones."""

import datetime
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cryptography.hazmat.primitives import serialization

from kvstore.tls import authority
from kvstore.tls.certificates import ServerFiles, Tls
from kvstore.tls.reloader import CertificateReloader


class Pki:
    """A certificate authority in `directory` that issues node and client certificates."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        authority.make_ca(directory)

    @property
    def ca(self) -> Path:
        return self.directory / "ca.pem"

    def node(self, name: str, *, age_days: int = 0) -> tuple[Path, Path]:
        """Issue a node certificate, and return it with its key. With an age above 365 days it has expired."""
        with issued_days_ago(age_days):
            issued = authority.make_node(self.directory, name, force=True)
        return issued.cert, issued.key

    def client(self, name: str = "alice", *, age_days: int = 0) -> tuple[Path, Path]:
        with issued_days_ago(age_days):
            issued = authority.make_client(self.directory, name, force=True)
        return issued.cert, issued.key

    def files(self, name: str, *, client_auth: str = "optional", version_min: str = "1.3") -> ServerFiles:
        """The TLS files of the node `name`."""
        cert, key = self.node(name)
        return ServerFiles(
            str(cert), str(key), str(self.ca), client_ca="", client_auth=client_auth, version_min=version_min
        )  # type: ignore[arg-type]

    def reloader(self, name: str, **settings: str) -> CertificateReloader:
        return CertificateReloader(self.files(name, **settings), name, check_s=0.05, settle_s=0.02)

    def tls(self, client: str | None = None) -> Tls:
        """TLS settings for the client library, with a certificate for the user `client` if one is given."""
        cert, key = (None, None) if client is None else map(str, self.client(client))
        return Tls(str(self.ca), cert, key)

    def context(
        self, certificate: tuple[Path, Path] | None = None, *, version_max: str | None = None
    ) -> ssl.SSLContext:
        """A standard library client context that trusts this CA and presents `certificate`."""
        context = ssl.create_default_context(cafile=str(self.ca))
        if certificate is not None:
            context.load_cert_chain(*map(str, certificate))
        if version_max == "1.2":
            context.maximum_version = ssl.TLSVersion.TLSv1_2
        return context


def with_passphrase(key: Path) -> bytes:
    """The key in PEM, encrypted."""
    loaded = serialization.load_pem_private_key(key.read_bytes(), password=None)
    return loaded.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"secret")
    )


@contextmanager
def issued_days_ago(days: float) -> Iterator[None]:
    """Within the block, certificates are issued as if `days` days ago."""
    now = authority._now
    authority._now = lambda: now() - datetime.timedelta(days=days)
    try:
        yield
    finally:
        authority._now = now
