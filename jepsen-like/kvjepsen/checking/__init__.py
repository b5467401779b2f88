"""Checkers: pure functions from a history to a result with its witness, one property in each module.

May import `records` and the durability ledger, but no workload or nemesis.
"""
