"""Raft: PySyncObj as a core without I/O, with a gate of pure rules around it. `core.py` is the only file that touches
the library's private names.

May import `storage`, `transport` and the layers below them, but not `node`.
"""
