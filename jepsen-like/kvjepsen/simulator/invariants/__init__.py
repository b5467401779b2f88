"""Checks that look inside: they inspect nodes, or replay the log on the store's own state machine.

They see more than a client can, but they share any fault of the code that they call. So no checker of responses may
import them. The invariants of Raft are in `kvstore.testing.invariants`.
"""
