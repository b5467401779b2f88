"""The addresses of nodes, as users write them."""

from collections.abc import Iterable
from typing import Final
from urllib.parse import urlsplit

from kvstore import limits

DEFAULT_PORT: Final = 8480
DEFAULT_ENDPOINT: Final = f"http://127.0.0.1:{DEFAULT_PORT}"


def parse_endpoints(texts: str | Iterable[str], default_port: int = DEFAULT_PORT) -> tuple[str, ...]:
    """Endpoints as `scheme://host[:port]`, in order, without duplicates. One string may hold several, separated by
    commas. A host without a scheme gets http, and `default_port` unless it has a port; a URL keeps its usual meaning.

    Raises ValueError for an invalid address, for none and for too many.
    """
    if isinstance(texts, str):
        texts = texts.split(",")
    parts = list(texts) if isinstance(texts, Iterable) else [texts]
    if not all(isinstance(part, str) for part in parts):
        raise TypeError("'endpoints' must be a string or a list of strings, such as \"http://127.0.0.1:8480\"")
    if any("@" in part for part in parts):  # before parsing any: a comma may have split a password
        # The message does not repeat it: it may hold a password.
        raise ValueError(
            "an endpoint is http://HOST:PORT, without a user and a password before HOST; KV_URL and Client.from_url() "
            "take kv://USER:PASSWORD@HOST:PORT"
        )

    endpoints = tuple(dict.fromkeys(_endpoint(part.strip(), default_port) for part in parts if part.strip()))
    if not endpoints:
        raise ValueError("no endpoint is given")
    if len(endpoints) > limits.ENDPOINTS_MAX:
        raise ValueError(f"{len(endpoints)} endpoints are given, at most {limits.ENDPOINTS_MAX} are allowed")
    return endpoints


def _endpoint(text: str, default_port: int) -> str:
    parts = urlsplit(text if "://" in text else f"http://{text}")
    try:
        port = parts.port
    except ValueError as error:
        raise ValueError(f"{text!r} is not an endpoint: {error}") from error
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError(f"{text!r} is not an endpoint; write http://HOST:PORT")
    if parts.path.strip("/") or parts.query or parts.fragment:
        raise ValueError(f"{text!r} is not an endpoint: it must end after the port")

    if port is None and "://" not in text:
        port = default_port
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}" + (f":{port}" if port is not None else "")
