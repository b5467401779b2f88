"""Messages between members, and the connections that carry them.

May import `tls`, `model` and the layers below them, but not `raft`.
"""
