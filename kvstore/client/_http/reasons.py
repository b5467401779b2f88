"""Why a connection failed, in words for the user."""

import os
import socket
import ssl

from kvstore.tls.reasons import EXPIRED, NOT_TLS, NOT_YET_VALID, REJECTED, WRONG_NAME, describe_error, reason_of


def distrust_reason(error: ssl.SSLError) -> str:
    """For a server certificate that was not accepted."""
    if reason_of(error) in (EXPIRED, NOT_YET_VALID):
        return f"{tls_reason(error)}; check its dates, and the clock of this machine"
    if reason_of(error) == WRONG_NAME:
        return f"{tls_reason(error)}; connect by a name or address that it lists"
    return f"{tls_reason(error)}; name its CA with --cacert or KV_CACERT, or in Python with Tls(cacert=...)"


def tls_reason(error: ssl.SSLError) -> str:
    """For any other failure of TLS."""
    reason = f"no TLS: {describe_error(error)}"
    if reason_of(error) == NOT_TLS:
        return reason + "; is this a port for http://?"
    if reason_of(error) == REJECTED and "EXPIRED" in error.reason:
        return (
            "no TLS: the client certificate has expired; renew it with 'kv cert client NAME --force', "
            "'kv cluster renew' or at your CA"
        )
    if reason_of(error) == REJECTED:
        return (
            f"{reason}; show one that is trusted there: --cert and --key, KV_CERT and KV_KEY (for kv and "
            "Client.from_env()), Tls(cert=, key=)"
        )
    return reason


def os_reason(error: Exception) -> str:
    """For an error of a socket or the resolver."""
    if isinstance(error, socket.gaierror) or (isinstance(error, OSError) and getattr(error, "winerror", None)):
        # os.strerror knows neither the resolver's numbers nor those of Windows.
        return str(error.strerror).lower()
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno).lower()
    return str(error) or type(error).__name__
