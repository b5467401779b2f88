"""The TLS certificates of HAProxy. HAProxy reads verified copies of the files, so that a working certificate is never
replaced by a half-written renewal, or by one whose key does not match.
"""

import glob
import hashlib
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.util.atomic_file import write_atomically
from kvstore.util.file_status import exists

_CERTIFICATE_LIST_FILE: Final = "haproxy-tls/list"


class TlsFiles(NamedTuple):
    """The paths of HAProxy's TLS files, relative to HAProxy's directory. `certificate_list` is "" if there is no
    certificate. `digest` is a hash of the files' content.
    """

    certificate_list: str = ""
    client_ca: str = ""
    digest: str = ""


class Certificates:
    """Keeps verified copies of HAProxy's certificates in `directory`/haproxy-tls."""

    def __init__(self, directory: Path, patterns: str | Sequence[str], client_ca: str) -> None:
        """`patterns`: the paths of certificate chains, which may contain wildcards. The first certificate is served to
        clients that send no server name (SNI).
        """
        self.problem = ""
        self._directory = directory
        self._patterns = [patterns] if isinstance(patterns, str) else patterns
        self._client_ca = client_ca

    def refresh(self) -> TlsFiles:
        """Copy the files that have changed. An unusable file is reported in `problem`, and its last good copy
        is kept.
        """
        problems: list[str] = []
        # A pattern without a match is kept as a path, so that it is reported as unreadable.
        paths = [path for pattern in self._patterns for path in sorted(glob.glob(pattern)) or [pattern]]
        certificates = [
            name for path in dict.fromkeys(paths) if (name := self._verify_and_copy(Path(path), problems, key=True))
        ]
        client_ca = self._verify_and_copy(Path(self._client_ca), problems, key=False) if self._client_ca else ""
        self.problem = problems[0] if problems else ""

        digest = hashlib.sha256()
        for name in filter(None, (*certificates, client_ca)):
            digest.update((self._directory / name).read_bytes())

        listing = self._directory / _CERTIFICATE_LIST_FILE
        text = "".join(f"{certificate}\n" for certificate in certificates)
        if certificates and (not exists(listing) or listing.read_text() != text):
            write_atomically(listing, text, mode=0o600)
        return TlsFiles(_CERTIFICATE_LIST_FILE if certificates else "", client_ca, digest.hexdigest()[:16])

    def _verify_and_copy(self, source: Path, problems: list[str], *, key: bool) -> str:
        """Verify a PEM file and copy it for HAProxy. If it is unusable, append the reason to `problems` and keep the
        previous copy. Returns the name of the copy, or "" if there is no copy.
        """
        name = f"haproxy-tls/{hashlib.sha256(repr((str(source), key)).encode()).hexdigest()[:16]}.pem"
        copy = self._directory / name
        try:
            text = _read_chain_and_key(source) if key else source.read_text()
            if not exists(copy) or copy.read_text() != text:
                copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                unverified = copy.with_suffix(".new")
                write_atomically(unverified, text, mode=0o600)
                _verify_pem_file(unverified, key=key)
                unverified.replace(copy)
        except ssl.SSLError, UnicodeError:
            expected = "a PEM certificate with a matching key that has no passphrase" if key else "a PEM certificate"
            problems.append(f"{str(source)!r} is not {expected}")
        except OSError as error:
            problems.append(f"{error.filename or str(source)!r} cannot be read: {error.strerror}")
        return name if exists(copy) else ""


def _read_chain_and_key(certificate: Path) -> str:
    """Read a certificate chain and its private key. The key is either in the same file, or in a neighbouring file that
    is named as the tools lego, certbot or `kv cert` name it.
    """
    chain = certificate.read_text()
    if "PRIVATE KEY-----" in chain:
        return chain

    key_files = [
        certificate.with_name(name)
        for name in (f"{certificate.stem}.key", f"{certificate.stem}-key.pem", "privkey.pem")
    ]
    key_file = next((path for path in key_files if exists(path)), key_files[0])
    return f"{chain}\n{key_file.read_text()}"


def _verify_pem_file(path: Path, *, key: bool) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    if key:
        context.load_cert_chain(path, password="")
    else:
        context.load_verify_locations(path)
