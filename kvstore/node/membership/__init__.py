"""Membership: adding and removing members, and the readiness of a member that has just started.

Like the rest of `kvstore.node`, it may import `raft`, `storage`, `state` and the layers below them, but no client
protocol.
"""
