"""Classifies failed TLS handshakes: a label from a small set for metrics, and a message for people. Pure.

OpenSSL reports errors as numbers for the faults of a certificate, and as names for all else; names that end in ALERT
something were sent by the other side.
"""

import ssl
from typing import Final

NOT_TLS: Final = "not_tls"
NO_CERTIFICATE: Final = "no_certificate"
UNKNOWN_CA: Final = "unknown_ca"
EXPIRED: Final = "expired"
NOT_YET_VALID: Final = "not_yet_valid"
WRONG_NAME: Final = "wrong_name"
BAD_CERTIFICATE: Final = "bad_certificate"
REJECTED: Final = "rejected"
VERSION: Final = "version"
GARBLED: Final = "garbled"
TIMEOUT: Final = "timeout"
CROWDED: Final = "crowded"
CLOSED: Final = "closed"

REASONS: Final[dict[str, str]] = {
    NOT_TLS: "the received data is not TLS",
    NO_CERTIFICATE: "no certificate was presented, but one is required",
    UNKNOWN_CA: "the certificate was not issued by a trusted CA",
    EXPIRED: "the certificate has expired",
    NOT_YET_VALID: "the certificate is not valid yet",
    WRONG_NAME: "the certificate is for another name",
    BAD_CERTIFICATE: "the certificate cannot be used for this purpose",
    REJECTED: "the other side rejected this side's certificate",
    VERSION: "the two sides have no TLS version or cipher in common",
    GARBLED: "the received data is damaged or unexpected",
    TIMEOUT: "the handshake took too long",
    CROWDED: "too many handshakes were in progress",
    CLOSED: "the connection ended during the handshake",
}

# X509_V_ERR_*, of x509_vfy.h.
_BY_VERIFY_CODE: Final = {
    2: UNKNOWN_CA,
    7: UNKNOWN_CA,  # a CA of the same name with another key
    9: NOT_YET_VALID,
    10: EXPIRED,
    18: UNKNOWN_CA,
    19: UNKNOWN_CA,
    20: UNKNOWN_CA,
    21: UNKNOWN_CA,
    62: WRONG_NAME,
    64: WRONG_NAME,
}
_BY_NAME: Final = {
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": NO_CERTIFICATE,
    "HTTP_REQUEST": NOT_TLS,
    "HTTPS_PROXY_REQUEST": NOT_TLS,
    "WRONG_VERSION_NUMBER": NOT_TLS,
    "UNSUPPORTED_PROTOCOL": VERSION,
    "NO_PROTOCOLS_AVAILABLE": VERSION,
    "VERSION_TOO_LOW": VERSION,
    "VERSION_TOO_HIGH": VERSION,
    "NO_SHARED_CIPHER": VERSION,
    "NO_SUITABLE_SIGNATURE_ALGORITHM": VERSION,
    "TLSV1_ALERT_PROTOCOL_VERSION": VERSION,
    "SSLV3_ALERT_HANDSHAKE_FAILURE": VERSION,
    "TLSV1_ALERT_INSUFFICIENT_SECURITY": VERSION,
}
# Alerts by which the other side refuses our certificate, or the lack of one.
_REJECTIONS: Final = ("CERTIFICATE", "UNKNOWN_CA", "ACCESS_DENIED")


def reason_of(error: ssl.SSLError) -> str:
    """The label for `error`, one of REASONS."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return _BY_VERIFY_CODE.get(error.verify_code, BAD_CERTIFICATE)
    name = error.reason or ""
    known = _BY_NAME.get(name)
    if known is not None:
        return known
    if is_rejection(error):
        return REJECTED
    return GARBLED


def is_rejection(error: BaseException) -> bool:
    """Whether the other side reports in `error` that it refuses the certificate of this one, or the lack of one.

    In TLS 1.3 this may come when the handshake is over for this side already. The other side has then read nothing that
    was sent after the handshake.
    """
    name = getattr(error, "reason", None)
    return isinstance(name, str) and "ALERT" in name and any(word in name for word in _REJECTIONS)


def describe_error(error: ssl.SSLError) -> str:
    """A readable description of `error`."""
    reason = reason_of(error)
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"{REASONS[reason]} ({error.verify_message})"
    return f"{REASONS[reason]} ({(error.reason or str(error)).lower().replace('_', ' ')})"
