"""Supervision of the processes on one host: shims, restarts, logs and ports.

May import `registry`.
"""
