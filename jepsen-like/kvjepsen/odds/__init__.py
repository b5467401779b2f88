"""Measures the availability of real and simulated clusters, and compares it with the formulas of `kv odds`.

A trial takes down a chosen set of nodes, and tests at which consistency levels each kind of request is still served.

This package may import `mutants`, `programs`, `nemesis`, `simulator`, `report` and `run`.
"""
