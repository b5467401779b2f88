"""Base64 for URLs and headers, without padding (RFC 4648, section 5)."""

import base64
from typing import Final

# Not `altchars`, with which Python 3.15 warns of a client's `+` or `/`.
_TO_STANDARD: Final = bytes.maketrans(b"-_", b"+/")


def encode(data: bytes) -> str:
    """The text for `data`."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def decode(text: bytes) -> bytes:
    """The data of `text`. Raises ValueError."""
    padding = b"=" * (-len(text) % 4)
    return base64.b64decode(text.translate(_TO_STANDARD) + padding, validate=True)
