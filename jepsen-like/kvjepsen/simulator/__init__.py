"""The simulator: whole clusters on virtual time, with clients, faults and checks that a seed determines.

This package may import `mutants` and `kvstore.testing`.
"""
