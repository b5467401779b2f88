"""Raft consensus. The PySyncObj library serves as a core without I/O (the engine). Pure rules (the gate) filter the
engine's input and output. `core.py` is the only file that touches the library's private names.

May import `storage`, `transport` and the layers below them, but not `node`.
"""
