"""Measures the availability of real and simulated clusters, and compares it with the formulas of `kv odds`.

A trial takes down a chosen set of nodes, and tests at which consistency levels a write is still acknowledged.
At QUORUM it also tests every other kind of request.

This package may import `mutants`, `programs`, `nemesis`, `simulator`, `report` and `run`.
"""
