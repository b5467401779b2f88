"""The encodings in which a secret could leak."""

import base64


def spellings(secret: bytes) -> list[bytes]:
    """As it might be written down."""
    return [secret, secret.hex().encode(), base64.b64encode(secret), repr(secret).encode()]
