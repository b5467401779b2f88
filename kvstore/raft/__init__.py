"""Raft: PySyncObj as a core without I/O, wrapped by a gate: pure rules that filter its input and output. `core.py` is
the only file that touches the library's private names.

May import `storage`, `transport` and the layers below them, but not `node`.
"""
