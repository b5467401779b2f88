"""Checkers: pure functions from a history to a result with its witness, one property in each module.

This package may import `records` and the durability ledger, but no workload or nemesis.
"""
