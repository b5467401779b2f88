"""Measured availability of real and simulated clusters, by level and failed nodes, against the formulas.

May import `nemesis`, `simulator`, `report` and `run`.
"""
