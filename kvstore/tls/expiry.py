"""Messages about expired certificates: which one, since when, and how to renew it.

The ssl module does not show a certificate that failed verification. So it is read again, without verification and
without sending anything, and its name and expiry are taken from the DER encoding (RFC 5280, section 4.1).
"""

import math
import re
import ssl
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, NamedTuple

from kvstore import limits

_VERSION_TAG: Final = 0xA0
_UTC_TIME_TAG: Final = 0x17
_COMMON_NAME_OID: Final = b"\x55\x04\x03"
# The name is unverified, and is shown as part of a command.
_PLAIN_NAME: Final = re.compile(rb"[a-z0-9][a-z0-9_.-]{0,63}")
_PEM: Final = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)

CA_EXPIRED: Final = "the certificate of the CA has expired; replace the CA (docs/operations/tls.md)"


def expired_message(node: str, expires_s: float) -> str:
    """The message for the certificate of `node`, which expired at `expires_s` (seconds since 1970)."""
    date = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_s))
    return (
        f"the certificate of {node} expired on {date}; renew it with 'kv cert node {node} --host HOST --force' "
        "(for bundles: 'kv cluster renew') or at your CA, and replace the node's files, which it reloads without "
        "a restart"
    )


def explain_der(der: bytes) -> str | None:
    """Why a chain that starts with this certificate counts as expired; None if it cannot be parsed."""
    try:
        name, expires_s, _, _ = _parse(der)
    except ValueError, IndexError:
        return None
    return expired_message(name, expires_s) if expires_s <= time.time() else CA_EXPIRED


def explain_pem(pem: str) -> str | None:
    """Like `explain_der`, for the first certificate of a PEM file."""
    match = _PEM.search(pem)
    return None if match is None else explain_der(ssl.PEM_cert_to_DER_cert(match[0]))


async def explain_server(host: str, port: int) -> str | None:
    """Like `explain_der`, for the certificate that a server presents; None if it cannot be read."""
    import asyncio  # here, because the busy reporter loads this module and would grow by megabytes

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        async with asyncio.timeout(limits.CONNECT_S_MAX):
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port, ssl=context)
    except OSError:
        return None

    session = transport.get_extra_info("ssl_object")
    der = None if session is None else session.getpeercert(binary_form=True)
    transport.abort()
    return explain_der(der or b"")


def ca_expiry(pem: str) -> float:
    """When the first CA above the first certificate in `pem` expires, as Unix time; infinity if none is found.

    Other CAs in `pem` do not count, such as one that is being replaced. Of a CA that was reissued, the later one does.
    """
    certificates = []
    for text in _PEM.findall(pem):
        with suppress(ValueError, IndexError):
            certificates.append(_parse(ssl.PEM_cert_to_DER_cert(text)))

    by_subject = {ca.subject: ca for ca in sorted(certificates[1:], key=lambda ca: ca.expires_s)}
    chain = certificates[:1]
    while chain and chain[-1].issuer in by_subject:
        chain.append(by_subject.pop(chain[-1].issuer))
    return min((ca.expires_s for ca in chain[1:]), default=math.inf)


class _Certificate(NamedTuple):
    name: str
    expires_s: float
    subject: bytes
    issuer: bytes


def _parse(der: bytes) -> _Certificate:
    ((_, certificate),) = _elements(der)
    (_, signed_part), *_ = _elements(certificate)
    _serial, _algorithm, issuer, validity, subject, *_ = (
        content for tag, content in _elements(signed_part) if tag != _VERSION_TAG
    )

    _, (tag, not_after) = _elements(validity)
    if tag == _UTC_TIME_TAG:  # its year has two digits, and lies between 1950 and 2049
        century = b"20" if not_after < b"50" else b"19"
        not_after = century + not_after
    expires = datetime.strptime(not_after.decode(), "%Y%m%d%H%M%SZ").replace(tzinfo=UTC)

    name = "NODE"  # a placeholder for the command in the message

    for _, attributes in _elements(subject):
        for _, attribute in _elements(attributes):
            (_, oid), (_, value) = _elements(attribute)
            if oid == _COMMON_NAME_OID and _PLAIN_NAME.fullmatch(value):
                name = value.decode()
    return _Certificate(name, expires.timestamp(), subject, issuer)


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """(tag, content) of each DER element in `data`."""
    while data:
        length = data[1]
        start = 2
        if length & 0x80:  # the long form: the low bits count the bytes that hold the length
            start += length & 0x7F
            length = int.from_bytes(data[2:start], "big")
        yield data[0], data[start : start + length]
        data = data[start + length :]
