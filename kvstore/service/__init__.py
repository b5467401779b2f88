"""The service layer, between the protocols (HTTP, Redis, etcd) and the node.

    service.py          authenticates a request, finds its `Store`, writes the audit log and the slow log
    store.py            the node as one caller may use it: `write(op)`, `view(query)`, watches, members
    ordered_store.py    the same for a request that has to follow its client's pending writes on other nodes
    authorization.py    the permission check, and the retry of a write when users or roles change under it
    login.py            the caller of a connection that authenticates once: its checks and its audit entries
    guards.py           ends long-lived requests when their caller loses the permission
    groups.py           creates consumer groups, also for users who may not create their streams
    batch.py            many independent reads and writes in one call

A request is checked against the users and roles that this node has applied. A write carries the auth revision of that
check, and the state machine applies it only if the revision is still current (rule AU2 of `kvstore.state.auth`): that
is the check that decides. A read is checked again before its result is returned, if users or roles have changed.

May import `auth`, `node` and the layers below them.
"""

from kvstore.service.login import Login
from kvstore.service.service import Service
from kvstore.service.store import Store

__all__ = ["Login", "Service", "Store"]
