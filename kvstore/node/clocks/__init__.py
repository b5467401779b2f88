"""The clocks of a node: the hybrid clock of writes at level ONE, and the leader's log time.

Like the rest of `kvstore.node`, it may import `raft`, `storage`, `state` and the layers below them, but no client
protocol.
"""
