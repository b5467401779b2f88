"""Raft consensus, built on the PySyncObj library.

`core.py` wraps PySyncObj so that it does no I/O, and is the only module that uses its private names. The pure functions
in `rules.py` check and correct the messages to and from it.

This package may import `storage`, `transport` and the layers below them, but not `node`.
"""
