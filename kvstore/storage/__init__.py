"""Raft's durable state: the journal, its segments and snapshots, plain or encrypted.

May import `model`, `encryption` and the other low layers, but not `raft` or `state`.
"""
