"""The operations that the log carries, and their results. Pure: no I/O.

May import `config`, `util`, `errors` and `limits`.
"""
