"""A certificate authority for development and small installations: a CA, and certificates of nodes and of clients.

    ca.pem          ca-key.pem              the CA
    node-NAME.pem   node-NAME-key.pem       a node: its name and its hosts; for serving and for dialing
    client-NAME.pem client-NAME-key.pem     a client: its name as common name; it cannot serve, and passes for no node

Keys are ECDSA over P-256: every TLS library has it, browsers and the public CAs use it, a handshake costs a fraction of
what RSA takes, and Python, Go, Java, OpenSSL, curl and redis-cli accept it. Ed25519 would be as good, but browsers and
Windows refuse certificates of it.

Keys are written with mode 0600, certificates with 0644, each in place by one rename. The library `cryptography` is
imported on first use, because it is slow to load.
"""

import datetime
import ipaddress
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar, Final, NamedTuple

from kvstore import limits
from kvstore.errors import LocalError
from kvstore.util import secret_files
from kvstore.util.atomic_file import write_atomically
from kvstore.util.file_status import exists
from kvstore.util.shell import shell_line
from kvstore.util.text_files import ascii_of

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

CA_DAYS: Final = 1_825
LEAF_DAYS: Final = 365
DEFAULT_HOSTS: Final = ("localhost", "127.0.0.1", "::1")

_CA: Final = "ca"
_KEY_MODE: Final = 0o600
_CERT_MODE: Final = 0o644
# A certificate's validity begins this long before it is made, so that hosts whose clocks are behind accept it at once.
_BEFORE: Final = datetime.timedelta(hours=1)


class CertError(LocalError):
    """A certificate that cannot be made: the message has the cause and a remedy. Wrong usage: exit 2."""

    exit_code: ClassVar[int] = 2


class IssuedCertificate(NamedTuple):
    """The paths of a new certificate and its key, and its expiry."""

    cert: Path
    key: Path
    expires: datetime.datetime
    hosts: tuple[str, ...] = ()


class Certificate(NamedTuple):
    """One certificate of a PEM file."""

    subject: str
    issuer: str
    expires: datetime.datetime
    pem: str


def read_certificates(pem: str) -> list[Certificate]:
    """The certificates in `pem`; none if it is empty or damaged."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    try:
        certificates = x509.load_pem_x509_certificates(pem.encode())
    except ValueError:
        return []
    return [
        Certificate(
            certificate.subject.rfc4514_string(),
            certificate.issuer.rfc4514_string(),
            certificate.not_valid_after_utc,
            certificate.public_bytes(Encoding.PEM).decode(),
        )
        for certificate in certificates
    ]


def make_ca(directory: Path, *, days: int = CA_DAYS, force: bool = False) -> IssuedCertificate:
    """Create a CA in `directory`, and the directory if needed. Raises CertError, OSError."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes

    cert_path, key_path = paths(directory, _CA)
    _check_days(days)
    _refuse_to_overwrite(force, cert_path, key_path)

    key = _new_key()
    # Every CA has a name of its own: two of one name in a bundle would be ambiguous.
    name = _x509_name(f"kvstore CA {secrets.token_hex(4)}")
    usage = _key_usage(is_ca=True)
    builder = (
        _builder(subject=name, issuer=name, key=key.public_key(), days=days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return _write(cert_path, key_path, builder.sign(key, hashes.SHA256()), key)


def make_node(
    directory: Path, name: str, hosts: Sequence[str] = DEFAULT_HOSTS, *, days: int = LEAF_DAYS, force: bool = False
) -> IssuedCertificate:
    """A certificate of the CA in `directory` for the node called `name`, which clients reach by `hosts`: names and
    addresses. Raises CertError, OSError.
    """
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    if len(hosts) > limits.CERT_HOSTS_MAX:
        raise CertError(f"{len(hosts)} hosts are given; a certificate has {limits.CERT_HOSTS_MAX} at most")

    names = list(dict.fromkeys([name, *hosts]))
    alternatives = x509.SubjectAlternativeName([_general_name(host) for host in names])
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH])
    issued = _make_leaf(directory, f"node-{name}", name, usage, alternatives, days=days, force=force)
    return issued._replace(hosts=tuple(names))


def make_client(directory: Path, name: str, *, days: int = LEAF_DAYS, force: bool = False) -> IssuedCertificate:
    """A certificate of the CA in `directory` for a client called `name`. Raises CertError, OSError."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
    return _make_leaf(directory, f"client-{name}", name, usage, alternatives=None, days=days, force=force)


def paths(directory: Path, stem: str) -> tuple[Path, Path]:
    """Certificate and key of `ca`, `node-NAME` or `client-NAME`."""
    return directory / f"{stem}.pem", directory / f"{stem}-key.pem"


def _make_leaf(
    directory: Path,
    stem: str,
    name: str,
    usage: x509.ExtendedKeyUsage,
    alternatives: x509.SubjectAlternativeName | None,
    *,
    days: int,
    force: bool,
) -> IssuedCertificate:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes

    _check_days(days)
    cert_path, key_path = paths(directory, stem)
    _refuse_to_overwrite(force, cert_path, key_path)
    ca, ca_key = _read_ca(directory)

    key = _new_key()
    signing = _key_usage(is_ca=False)
    builder = (
        _builder(_x509_name(name), ca.subject, key.public_key(), days, ca.not_valid_after_utc)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(signing, critical=True)
        .add_extension(usage, critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False)
    )
    if alternatives is not None:
        builder = builder.add_extension(alternatives, critical=False)
    return _write(cert_path, key_path, builder.sign(ca_key, hashes.SHA256()), key)


def _key_usage(*, is_ca: bool) -> x509.KeyUsage:
    """The key of a CA signs certificates and revocation lists. Any other key signs handshakes."""
    from cryptography import x509

    return x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )


def _new_key() -> ec.EllipticCurvePrivateKey:
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.generate_private_key(ec.SECP256R1())


def _x509_name(name: str) -> x509.Name:
    from cryptography import x509
    from cryptography.x509.oid import NameOID

    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    days: int,
    at_latest: datetime.datetime | None = None,
) -> x509.CertificateBuilder:
    from cryptography import x509

    now = _now()
    expires = now + datetime.timedelta(days=days)
    if at_latest is not None:
        if at_latest <= now:
            raise CertError("the CA has expired: make another one, and trust both while certificates are replaced")
        expires = min(expires, at_latest)

    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BEFORE)
        .not_valid_after(expires)
    )


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC).replace(microsecond=0)


def _general_name(host: str) -> x509.GeneralName:
    from cryptography import x509

    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host)
    except ValueError:
        raise CertError(f"{host!r} is neither a host name nor an address") from None


def _read_ca(directory: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    cert_path, key_path = paths(directory, _CA)
    try:
        ca = x509.load_pem_x509_certificate(ascii_of(cert_path.read_bytes()).encode())
        key = load_pem_private_key(ascii_of(key_path.read_bytes()).encode(), password=None)
    except FileNotFoundError as missing:
        command = shell_line("kv", "cert", "ca", "--dir", directory)
        raise CertError(f"{missing.filename}: there is no CA; make one with: {command}") from None
    except (ValueError, TypeError) as error:
        raise CertError(f"{cert_path}, {key_path}: the CA cannot be read: {error}") from None

    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertError(f"{key_path}: this CA's key is not an elliptic-curve key, the only kind that kv cert supports")
    if ca.public_key() != key.public_key():
        raise CertError(f"{key_path}: is not the key of the CA in {cert_path}")
    return ca, key


def _check_days(days: int) -> None:
    if not 1 <= days <= limits.CERT_DAYS_MAX:
        raise CertError(f"{days} days: a certificate is valid for 1 to {limits.CERT_DAYS_MAX}")


def _refuse_to_overwrite(force: bool, *files: Path) -> None:
    existing = [str(file) for file in files if exists(file)]
    if existing and not force:
        raise CertError(f"{' and '.join(existing)} are there already; --force replaces them")


def _write(
    cert_path: Path, key_path: Path, cert: x509.Certificate, key: ec.EllipticCurvePrivateKey
) -> IssuedCertificate:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    cert_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    secret_files.mark_secret(key_path)
    write_atomically(key_path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), mode=_KEY_MODE)
    write_atomically(cert_path, cert.public_bytes(Encoding.PEM), mode=_CERT_MODE)
    return IssuedCertificate(cert_path, key_path, cert.not_valid_after_utc)
