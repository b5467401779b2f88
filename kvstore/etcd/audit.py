"""What the audit entry of an etcd call says: its kind and its keys. Never a value or a secret.

A new method that changes anything needs its kind here. Every new method also needs a row in
tests/support/security/permission_table.py.
"""

from typing import Any, Final

from kvstore.etcd.proto.election_pb2 import CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest
from kvstore.etcd.proto.lock_pb2 import LockRequest
from kvstore.etcd.proto.rpc_pb2 import DeleteRangeRequest, RangeRequest, TxnRequest
from kvstore.telemetry.audit import key_text

_METHODS_BY_KIND: Final = {
    "read": "Range Leader Hash HashKV",
    "write": "Put Txn Lock Campaign Proclaim",
    "delete": "DeleteRange Unlock Resign",
    "watch": "Observe",
    "lease": "LeaseGrant LeaseRevoke LeaseKeepAlive LeaseTimeToLive LeaseLeases",
    "admin": "Compact Snapshot MemberRemove MoveLeader",
    "auth": "AuthEnable AuthDisable AuthStatus "
    "UserAdd UserGet UserList UserDelete UserChangePassword UserGrantRole UserRevokeRole "
    "RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission RoleRevokePermission",
}

AUDIT_KINDS: Final = {method: kind for kind, methods in _METHODS_BY_KIND.items() for method in methods.split()}
"""The kind of each method. One that is not listed must change nothing: only its refusals are logged."""

AUDITED_ELSEWHERE: Final = frozenset({"Authenticate", "Watch"})
"""The authenticator audits logins, and a watch stream audits each of its watches."""


def audited_keys(request: Any) -> list[bytes]:
    """The keys that a request names, or the name of its lock or election."""
    if key := getattr(request, "key", b""):
        return [key]

    match request:
        case TxnRequest():
            ops = (*request.success, *request.failure)
            steps = [getattr(op, kind) for op in ops if (kind := op.WhichOneof("request"))]
            return [compare.key for compare in request.compare] + [key for step in steps for key in audited_keys(step)]
        case ProclaimRequest() | ResignRequest():
            return audited_keys(request.leader)
        case LockRequest() | CampaignRequest() | LeaderRequest():
            return [request.name]
    return []


def audited_range(request: object) -> dict[str, str]:
    """The bounds of a request for a range of keys; nothing for any other request."""
    if isinstance(request, RangeRequest | DeleteRangeRequest) and request.range_end:
        return {"start": key_text(request.key), "end": key_text(request.range_end)}
    return {}
