"""Authentication: tokens, passwords and client certificates. Permissions are checked in `kvstore.service`.

May import `node` and the layers below it, but no client protocol.
"""

from kvstore.auth.authenticator import Authenticator, Caller

__all__ = ["Authenticator", "Caller"]
