"""How a restored cluster recognizes the clusters that it replaces."""

import hashlib


def token_digest(cluster_token: str) -> str:
    """The name of a cluster in `fence_tokens`. It does not reveal the token."""
    return hashlib.blake2b(cluster_token.encode(), digest_size=16, person=b"kvstore fence").hexdigest()
