"""The encodings in which a secret could leak."""

import base64


def spellings(secret: bytes) -> list[bytes]:
    """The encodings in which the secret might appear."""
    return [secret, secret.hex().encode(), base64.b64encode(secret), repr(secret).encode()]
