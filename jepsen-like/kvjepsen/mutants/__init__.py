"""Mutants: deliberate bugs in the product, which the harness and the simulator must detect.

May import the product that they patch, and the workloads that detect them.
"""
